"""Measures for `scripts/bench/growth`, and prints one table. Times are the CPU time of the control node."""

import argparse
import itertools
from collections.abc import Callable
from functools import partial
from pathlib import Path

from cluster import read_cpu_seconds, stop, wait_until_idle
from fleet import Fleet, Request
from measure import Row, alternate, format_row

PAGE = 100
# A cluster has ten secrets and twenty audit entries for each unit of its size.
SIZES = [100, 1000]


class Sized(Fleet):
    def create(self, size: int) -> None:
        self.size = size
        self.numbers = itertools.count()
        self.bootstrap_cluster()
        self.run("account", "quota", "set", "--secrets", "20000", "--stores", "10000")
        self.run("store", "create", "listed")
        self.run("store", "create", "other")

        for first in range(0, 10 * size, PAGE):
            names = range(first, first + PAGE)
            self.send([("POST", "/listed/secrets", [{"name": f"KEY_{name}", "value": "0", "scopes": ["workers"]} for name in names])])
        self.run("secret", "create", "other/KEY", "--generate", "20")
        self.send([("PATCH", "/other/secrets/KEY", {"value": str(number)}) for number in range(20 * size)])

    def list_while_writing(self) -> None:
        requests: list[Request] = []
        for page in range(10 * self.size // PAGE):
            requests += [
                ("GET", f"/listed/secrets?order=created&per_page={PAGE}&page={page + 1}", None),
                ("PATCH", "/other/secrets/KEY", {"value": f"next {next(self.numbers)}"}),
            ]
        self.send(requests, 1)

    def search_audit_log(self) -> None:
        self.run("audit", "list", "--secret", "listed/KEY_1")

    def apply(self, prefix: str, sections: str) -> None:
        (self.folder / f"{prefix}.toml").write_text(f'account = "default"\nowns = ["{prefix}*"]\n{sections}[end]\n')
        self.run("apply", "-f", f"{prefix}.toml")

    def bind_secrets(self) -> None:
        prefix = f"reader{next(self.numbers)}-"
        bindings = "".join(f'bindings.V_{name} = "listed/KEY_{name}"\n' for name in range(self.size))
        self.apply(prefix, f"[consumers.{prefix}all]\n{bindings}")

    def create_apps(self) -> None:
        prefix = f"app{next(self.numbers)}-"
        self.apply(prefix, "".join(f'[apps.{prefix}{app}]\nstores = ["other"]\n' for app in range(self.size)))

    def time(self, work: Callable[["Sized"], None]) -> float:
        before = read_cpu_seconds(self.leader.process.pid)
        work(self)
        return (read_cpu_seconds(self.leader.process.pid) - before) * 1000


WORK: dict[str, Callable[[Sized], None]] = {
    "list 1,000 or 10,000 secrets by time, with a write after each page": Sized.list_while_writing,
    "search 2,000 or 20,000 audit entries for a secret again": Sized.search_audit_log,
    "`apply` 100 or 1,000 bindings to one consumer": Sized.bind_secrets,
    "`apply` 100 or 1,000 new apps": Sized.create_apps,
}


def main() -> None:
    parser = argparse.ArgumentParser(prog="bench-growth")
    parser.add_argument("binary")
    binary = parser.parse_args().binary

    clusters = [Sized(binary, Path(str(size)).resolve()) for size in SIZES]
    try:
        for cluster, size in zip(clusters, SIZES, strict=True):
            cluster.folder.mkdir()
            cluster.create(size)
            wait_until_idle(cluster.leader.process.pid)

        print("| work | small | ten times as large | ratio |\n|---|---|---|---|")
        for name, work in WORK.items():
            print(format_row(Row(name, "ms", alternate([partial(cluster.time, work) for cluster in clusters]))), flush=True)
    finally:
        for process in (process for cluster in clusters for process in cluster.processes):
            stop(process)


if __name__ == "__main__":
    main()
