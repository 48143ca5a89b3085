"""Measures for `scripts/bench/scale`, and prints one table. Each function is a section, and yields its rows."""

import argparse
import contextlib
import os
import random
import re
import socket
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import median

from cluster import read_cpu_seconds, read_heap_mib, stop, wait_until
from fleet import APP_SECRETS, VALUE_BYTES, Fleet, Node, Request, start_fleet
from measure import FOLD_SECONDS, SETTLE_SECONDS, Row, alternate, format_row

APPS = 10_000
LOOKUPS = 100_000
WRITES = 100_000


@dataclass
class Plan:
    # The build to compare with, if there is one, and then this build. The first also runs the control node.
    builds: list[str]
    kept: Path


def encode_request(path: str, token: str = "") -> bytes:
    authorization = f"authorization: Bearer {token}\r\n" if token else ""
    return f"GET {path} HTTP/1.1\r\nhost: edge\r\n{authorization}\r\n".encode()


def name_secret(number: int) -> bytes:
    return encode_request(f"/v1/consumers/worker/app-{number // APP_SECRETS}/secrets/KEY_{number % APP_SECRETS}")


def choose_lookups(apps: int, count: int) -> list[bytes]:
    return [name_secret(random.randrange(apps * APP_SECRETS)) for _ in range(count)]


def ask(connection: socket.socket, request: bytes) -> int:
    """Returns the status. A response is small enough to arrive in one piece."""
    connection.sendall(request)
    return int(connection.recv(4096)[9:12] or 0)


def ask_once(edge: Node, request: bytes) -> int:
    with contextlib.suppress(OSError), edge.connect() as connection:
        return ask(connection, request)
    return 0


def time_lookups(edge: Node, requests: Sequence[bytes]) -> float:
    """Returns the edge's CPU time per lookup, in microseconds."""
    with edge.connect() as connection:
        before = read_cpu_seconds(edge.process.pid)
        assert {ask(connection, request) for request in requests} == {200}
        return (read_cpu_seconds(edge.process.pid) - before) / len(requests) * 1e6


def time_single_lookups(edge: Node, requests: Sequence[bytes]) -> float:
    """Like `time_lookups`, with a new connection for each lookup, as with curl."""
    before = read_cpu_seconds(edge.process.pid)
    assert {ask_once(edge, request) for request in requests} == {200}
    return (read_cpu_seconds(edge.process.pid) - before) / len(requests) * 1e6


def time_first_lookups(edge: Node) -> float:
    """A new instance name makes the edge check each lookup again."""
    marks = [f"cinnabar-instance: {time.time_ns()}\r\nhost:".encode() for _ in range(3)]
    return time_lookups(edge, [name_secret(number).replace(b"host:", mark) for mark in marks for number in range(1000)])


def choose_writes(fleet: Fleet, count: int) -> list[Request]:
    paths = (fleet.folder / "secrets").read_text().split()
    return [("PATCH", random.choice(paths), {"value": f"{number + 1:0{VALUE_BYTES}}"}) for number in range(count)]


def read_all_cpu(edges: list[Node]) -> list[float]:
    return [read_cpu_seconds(edge.process.pid) for edge in edges]


def subtract(after: list[float], before: list[float]) -> list[float]:
    return [one - other for one, other in zip(after, before, strict=True)]


def start_edges(plan: Plan, fleet: Fleet) -> list[Node]:
    edges = [fleet.join(build, f"edge-{number}") for number, build in enumerate(plan.builds)]
    for edge in edges:
        edge.launch()
    for edge in edges:
        wait_for_lookup(edge)
        edge.settle()
    return edges


def wait_for_lookup(edge: Node) -> None:
    wait_until("a lookup", lambda: ask_once(edge, name_secret(0)) == 200)


def measure_small(plan: Plan) -> Iterator[Row]:
    with start_fleet(plan.builds[0], 10, plan.kept) as fleet:
        edges = start_edges(plan, fleet)
        for edge in edges:
            time_lookups(edge, [name_secret(number) for number in range(1000)])
        fleet.send(choose_writes(fleet, 100), 1)
        time.sleep(FOLD_SECONDS + SETTLE_SECONDS)
        yield Row("1,000 secrets: heap", "MiB", [read_heap_mib(edge.process.pid) for edge in edges])
        yield Row("1,000 secrets: first lookup", "us", alternate([partial(time_first_lookups, edge) for edge in edges]))

        before = read_all_cpu(edges)
        fleet.send(choose_writes(fleet, 1000), 1)
        yield Row("1,000 secrets: following a write", "us", [seconds * 1e3 for seconds in subtract(read_all_cpu(edges), before)])
        delays = [time_revocation(fleet, edges) for _ in range(100)]
        yield Row("1,000 secrets: from a revocation to its denial", "ms", [median(own) for own in zip(*delays, strict=True)])


def measure_sync(_plan: Plan, _fleet: Fleet, edges: list[Node]) -> Iterator[Row]:
    yield Row("first sync", "s", read_all_cpu(edges))
    yield Row("first sync: written", "MiB", [edge.read_written_mib() for edge in edges])
    yield Row("heap after it", "MiB", [read_heap_mib(edge.process.pid) for edge in edges])
    yield Row("disk at rest", "MiB", [edge.read_disk_mib() for edge in edges])


def measure_heap_after_lookups(edge: Node, apps: int) -> float:
    time_lookups(edge, choose_lookups(apps, LOOKUPS))
    return read_heap_mib(edge.process.pid)


def measure_lookups(plan: Plan, _fleet: Fleet, edges: list[Node]) -> Iterator[Row]:
    repeated = [partial(time_lookups, edge, [name_secret(1)] * 20_000) for edge in edges]
    new = edges[-1]
    unnamed = partial(time_lookups, new, [encode_request("/v1/secrets/ONLY")] * 20_000)
    times = alternate([*repeated, unnamed])
    yield Row("repeated lookup", "us", times[:-1])
    yield Row("lookup that names no consumer (baseline: one that does)", "us", times[-2:])

    def compare_uncached(measure: Callable[[Node, Sequence[bytes]], float]) -> list[float]:
        def time_repeated() -> float:
            # The access log of the previous round must not count towards the baseline.
            time.sleep(2)
            return measure(new, [name_secret(1)] * 5000)

        return alternate([time_repeated, lambda: measure(new, choose_lookups(APPS, 1000))])

    yield Row("uncached lookup on a new connection (baseline: a repeated one)", "us", compare_uncached(time_single_lookups))
    yield Row("the same on an open connection", "us", compare_uncached(time_lookups))
    yield Row("first lookup of a secret", "us", [time_lookups(edge, choose_lookups(APPS, 2000)) for edge in edges])

    heaps = [measure_heap_after_lookups(edge, APPS) for edge in edges]
    yield Row("heap after 100,000 random lookups", "MiB", heaps)
    with start_fleet(plan.builds[0], APPS // 10, plan.kept) as smaller:
        edge = smaller.join(plan.builds[-1], "edge")
        edge.start()
        edge.settle()
        yield Row("the same (baseline: 100,000 secrets)", "MiB", [measure_heap_after_lookups(edge, APPS // 10), heaps[-1]])


def time_restart(edge: Node) -> float:
    stop(edge.process)
    began = time.monotonic()
    edge.launch()
    wait_for_lookup(edge)
    return (time.monotonic() - began) * 1e3


def measure_restart(_plan: Plan, _fleet: Fleet, edges: list[Node]) -> Iterator[Row]:
    rounds = [[time_restart(edge) for edge in edges] for _ in range(3)]
    yield Row("from a restart to the first lookup", "ms", [median(own) for own in zip(*rounds, strict=True)])


def measure_writes(_plan: Plan, fleet: Fleet, edges: list[Node]) -> Iterator[Row]:
    def write_and_settle() -> None:
        fleet.send(choose_writes(fleet, WRITES))
        time.sleep(FOLD_SECONDS)
        for edge in edges:
            edge.settle()

    cpu = read_all_cpu(edges)
    written = [edge.read_written_mib() for edge in edges]
    disk = []
    with ThreadPoolExecutor() as pool:
        writing = pool.submit(write_and_settle)
        while not writing.done():
            disk.append([edge.read_disk_mib() for edge in edges])
            time.sleep(0.5)
        writing.result()

    yield Row("following 100,000 scattered writes", "s", subtract(read_all_cpu(edges), cpu))
    yield Row("the same: written", "MiB", subtract([edge.read_written_mib() for edge in edges], written))
    yield Row("the same: peak on disk", "MiB", [max(own) for own in zip(*disk, strict=True)])


def time_revocation(fleet: Fleet, edges: list[Node]) -> list[float]:
    """Returns the milliseconds from the start of the command until each edge denies the token."""
    created = fleet.run("consumer", "token", "create", "app-1", "--format", "json")
    request = encode_request("/v1/secrets/KEY_0", re.findall(r'"token": *"(.*?)"', created)[0])
    wait_until("the token", lambda: all(ask_once(edge, request) == 200 for edge in edges))

    def wait_for_denial(edge: Node) -> float:
        with edge.connect() as connection:
            while (status := ask(connection, request)) == 200:
                time.sleep(0.001)
        assert status in (401, 403), status
        return (time.monotonic() - began) * 1e3

    began = time.monotonic()
    with ThreadPoolExecutor() as pool:
        delays = pool.map(wait_for_denial, edges)
        fleet.run("consumer", "token", "revoke", "app-1", re.findall(r'"(?:token_)?id": *"(.*?)"', created)[0])
        return list(delays)


def measure_reseal(plan: Plan, fleet: Fleet, edges: list[Node]) -> Iterator[Row]:
    """This build's edge is replaced by one behind a relay."""
    stop(edges[-1].process)
    relay = fleet.join(plan.builds[-1], "relay", "relay")
    relay.start()
    behind = fleet.join(plan.builds[-1], "behind", relay=relay)
    behind.start()
    edges = [*edges[:-1], behind]

    delays = []
    reseal = fleet.start("key", "reseal")
    while reseal.poll() is None:
        delays.append(time_revocation(fleet, edges))
        time_lookups(behind, choose_lookups(APPS, 200))
        time.sleep(2)
    assert reseal.returncode == 0

    for name, choose in (("median", median), ("longest", max)):
        yield Row(f"reseal: from a revocation to its denial, {name}", "ms", [choose(own) for own in zip(*delays, strict=True)])
    yield Row("peak memory of a sync through a relay, lookups and a reseal", "MiB", [edge.read_peak_mib() for edge in edges])
    yield Row("the same, for the relay", "MiB", [relay.read_peak_mib()])
    yield Row("from a restart right after it to the first lookup", "ms", [time_restart(behind)])
    yield Row("peak memory of that restart", "MiB", [behind.read_peak_mib()])


LARGE_SECTIONS: dict[str, Callable[[Plan, Fleet, list[Node]], Iterator[Row]]] = {
    "sync": measure_sync,
    "restart": measure_restart,
    "lookups": measure_lookups,
    "writes": measure_writes,
    "reseal": measure_reseal,
}


def measure_all(plan: Plan, names: list[str]) -> Iterator[Row]:
    if "small" in names:
        yield from measure_small(plan)
    if sections := [section for name, section in LARGE_SECTIONS.items() if name in names]:
        with start_fleet(plan.builds[0], APPS, plan.kept) as fleet:
            edges = start_edges(plan, fleet)
            for section in sections:
                yield from section(plan, fleet, edges)


def main() -> None:
    known = ["small", *LARGE_SECTIONS]
    parser = argparse.ArgumentParser(prog="bench-scale")
    parser.add_argument("binary")
    parser.add_argument("--beside")
    parser.add_argument("--only", default=",".join(known))
    parser.add_argument("--keep", type=Path, default=Path())
    arguments = parser.parse_args()
    names = arguments.only.split(",")
    if not set(names) <= set(known):
        parser.error(f"--only takes some of {','.join(known)}")

    print(f"{os.cpu_count()} cores. Unless a row says otherwise, it is for a million secrets, and the baseline is from --beside.")
    print("Times are the edge's CPU time, except for those from one event to another.\n")
    print("| work | baseline | this build | ratio |\n|---|---|---|---|")
    builds = [build for build in (arguments.beside, arguments.binary) if build]
    for row in measure_all(Plan(builds, arguments.keep.resolve()), names):
        print(format_row(row), flush=True)


if __name__ == "__main__":
    main()
