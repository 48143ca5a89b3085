"""Measures for `scripts/bench/footprint`, and prints one table. Each function is a section, and yields its rows."""

import argparse
import json
import os
import re
import resource
import socket
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from http.client import HTTPConnection
from pathlib import Path
from statistics import median

from cluster import Cluster, read_cpu_seconds, read_heap_mib, start_cluster, stop, wait_until, wait_until_idle

ROUNDS = 5
SERVICES = 10
SERVICE_SECRETS = 35
# The time that memory gets to settle before it is read.
SETTLE_SECONDS = 15
# An edge folds its changes into the table after 30 seconds.
FOLD_SECONDS = 35


@dataclass
class Builds:
    new: str
    old: str | None

    def list_all(self) -> list[str]:
        return [self.old, self.new] if self.old else [self.new]


@dataclass
class Row:
    work: str
    unit: str
    # The baseline, if there is one, and then this build's figure.
    figures: list[float]


def alternate(measurements: list[Callable[[], float]]) -> list[float]:
    """Returns each one's median. The measurements take turns, so that a change in the machine's speed affects all."""
    rounds = [[measure() for measure in measurements] for _ in range(ROUNDS)]
    return [median(figures) for figures in zip(*rounds, strict=True)]


def read_children_cpu_seconds() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def list_children(pid: int) -> list[int]:
    return [int(child) for path in Path(f"/proc/{pid}/task").glob("*/children") for child in path.read_text().split()]


@dataclass
class ServerHeap:
    services: float
    edge_followed: float
    edge_restarted: float


def measure_server_heap(binary: str, versions: int | None) -> ServerHeap:
    with start_cluster(binary) as cluster:
        cluster.run("store", "create", "history", *(["--versions", str(versions)] if versions else []))
        for version in range(64):
            cluster.write("history", 1000, 64, version)
        cluster.create_store("service", SERVICE_SECRETS, 64)
        cluster.create_reader("service")

        command = ["exec", "worker/service", "--edge", cluster.socket, "--on-change", "restart", "--", "sleep", "3600"]
        fronts = [cluster.start(*command).pid for _ in range(SERVICES)]
        wait_until_idle(cluster.edge.pid)
        time.sleep(SETTLE_SECONDS)

        # Each service has two processes of Cinnabar above its command.
        supervisors = [child for front in fronts for child in list_children(front)]
        assert len([child for supervisor in supervisors for child in list_children(supervisor)]) == SERVICES
        services = sum(map(read_heap_mib, fronts + supervisors))
        followed = read_heap_mib(cluster.edge.pid)

        cluster.restart_edge()
        time.sleep(SETTLE_SECONDS)
        return ServerHeap(services, followed, read_heap_mib(cluster.edge.pid))


def measure_server(builds: Builds) -> Iterator[Row]:
    baseline = [measure_server_heap(builds.old, None)] if builds.old else []
    new = measure_server_heap(builds.new, None)
    limited = measure_server_heap(builds.new, 10)

    yield Row("heap of one supervised service", "MiB", [heap.services / SERVICES for heap in [*baseline, new]])
    for heaps, note in [([*baseline, new], ""), ([*baseline, limited], ", limit of 10 versions")]:
        yield Row(f"heap of one server{note}", "MiB", [heap.services + heap.edge_followed for heap in heaps])
        yield Row("the same after a restart of the edge", "MiB", [heap.services + heap.edge_restarted for heap in heaps])


def time_exec(cluster: Cluster) -> float:
    runs = 50
    before = read_children_cpu_seconds()
    for _ in range(runs):
        cluster.run("exec", "worker/service", "--edge", cluster.socket, "--", "/bin/true")
    return (read_children_cpu_seconds() - before) / runs * 1e3


def measure_exec(builds: Builds) -> Iterator[Row]:
    with ExitStack() as stack:
        clusters = [stack.enter_context(start_cluster(binary)) for binary in builds.list_all()]
        for cluster in clusters:
            cluster.create_store("service", SERVICE_SECRETS, 64)
            cluster.create_reader("service")
        yield Row("CPU time of `exec` with 35 secrets", "ms", alternate([partial(time_exec, cluster) for cluster in clusters]))


def measure_heap_of_reads(binary: str) -> float:
    count = 20_000
    with start_cluster(binary) as cluster:
        cluster.create_store("many", count, 256)
        headers = {"authorization": f"Bearer {cluster.create_reader('many')}"}
        # The fold's memory must not count towards the reads.
        time.sleep(FOLD_SECONDS)
        wait_until_idle(cluster.edge.pid)
        cluster.restart_edge()
        time.sleep(SETTLE_SECONDS)
        before = read_heap_mib(cluster.edge.pid)

        connection = HTTPConnection("localhost")
        connection.sock = socket.socket(socket.AF_UNIX)
        connection.sock.connect(cluster.socket)
        for number in range(count):
            connection.request("GET", f"/v1/secrets/many/KEY_{number}", headers=headers)
            assert len(connection.getresponse().read()) == 256
        connection.close()

        time.sleep(SETTLE_SECONDS)
        return read_heap_mib(cluster.edge.pid) - before


def measure_reads(builds: Builds) -> Iterator[Row]:
    yield Row("heap added by reading 20,000 values", "MiB", [measure_heap_of_reads(binary) for binary in builds.list_all()])


def time_import(cluster: Cluster, store: str) -> float:
    runs = 20
    before = read_children_cpu_seconds() + read_cpu_seconds(cluster.control.pid)
    for _ in range(runs):
        cluster.write(store, 1, 256, time.time_ns())
    return (read_children_cpu_seconds() + read_cpu_seconds(cluster.control.pid) - before) / runs * 1e3


def measure_import(builds: Builds) -> Iterator[Row]:
    with start_cluster(builds.new) as cluster:
        cluster.create_store("small", 500, 256)
        cluster.create_store("large", 10_000, 256)
        wait_until_idle(cluster.control.pid)
        times = alternate([partial(time_import, cluster, store) for store in ("small", "large")])
        yield Row("CPU time of importing one value into 10,000 secrets (baseline: into 500)", "ms", times)


def run_wrk(url: str, token: str) -> float:
    command = ["wrk", "-t1", "-c64", "-d5s", "-H", f"Authorization: Bearer {token}", url]
    report = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    assert "Non-2xx" not in report and "Socket errors" not in report, report
    return float(re.findall(r"Requests/sec:\s*(\S+)", report)[0])


def start_nginx(cluster: Cluster) -> str:
    """Starts nginx with the edge's certificate, and returns its address."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{probe.getsockname()[1]}"

    temp_paths = " ".join(f"{name}_temp_path temp;" for name in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    (cluster.folder / "nginx.conf").write_text(f"""
        daemon off; pid nginx.pid; worker_processes auto; events {{}}
        http {{
            access_log off; keepalive_requests 1000000000; {temp_paths}
            server {{
                listen {address} ssl reuseport; ssl_protocols TLSv1.3;
                ssl_certificate {cluster.read_setting("edge-1", "cert")}; ssl_certificate_key {cluster.read_setting("edge-1", "key")};
                return 200 '{"0" * 256}';
            }}
        }}""")
    cluster.processes.append(subprocess.Popen(["nginx", "-p", str(cluster.folder), "-c", "nginx.conf", "-e", "stderr"]))
    wait_until("nginx", (cluster.folder / "nginx.pid").exists)
    return address


def measure_https(builds: Builds) -> Iterator[Row]:
    with start_cluster(builds.new) as cluster:
        cluster.create_store("one", 1, 256)
        token = cluster.create_reader("one")
        nginx, edge = (f"https://{host}/v1/secrets/one/KEY_0" for host in (start_nginx(cluster), cluster.read_setting("edge-1", "grpc")))
        rates = alternate([partial(run_wrk, url, token) for url in (nginx, edge)])
        yield Row("HTTPS lookups, 64 callers (baseline: nginx)", "a second", rates)


def find_bench(binary: str) -> list[str]:
    """Returns the command for a build's benchmarks. They run nodes in their own process, so they must be from the same build."""
    if subprocess.run([binary, "server", "bench", "--help"], capture_output=True, check=False).returncode == 0:
        return [binary, "server", "bench"]  # The binary of 0.4.0 contains them.

    program = os.path.join(os.path.dirname(binary), "bench-nodes")
    if not os.path.isfile(program):
        raise SystemExit(f"{program} is missing: `scripts/bench/nodes --help` builds it")
    return [program]


def compare_bench(builds: Builds, arguments: str, works: dict[str, str]) -> Iterator[Row]:
    """Runs a benchmark of each build in turn. `works` maps the names of its rows to ours."""
    binaries = builds.list_all()
    all_reports: list[list[dict[str, float]]] = [[] for _ in binaries]
    for _ in range(ROUNDS):
        for binary, reports in zip(binaries, all_reports, strict=True):
            command = [*find_bench(binary), *arguments.split(), "--rounds", "1", "--format", "json", "--quiet"]
            rows = json.loads(subprocess.run(command, capture_output=True, check=True).stdout)["rows"]
            reports.append({row["what"]: row["also"]["cpu us"] for row in rows if row["what"] in works})

    for what, work in works.items():
        yield Row(work, "us", [median(report[what] for report in reports) for reports in all_reports])


def measure_writes(builds: Builds) -> Iterator[Row]:
    return compare_bench(builds, "write --writers 64 --duration 3s", {"write over TLS": "CPU time of a write, 64 writers"})


def measure_lookups(builds: Builds) -> Iterator[Row]:
    works = {
        "plain HTTP, a connection each": "CPU time of an HTTP lookup, 64 callers",
        "pipelined stream, depth 32": "CPU time of a pipelined lookup, 64 callers",
    }
    return compare_bench(builds, "lookup --callers 64 --duration 1s", works)


def time_restart(cluster: Cluster) -> float:
    cluster.start_edge()
    wait_until_idle(cluster.edge.pid)
    seconds = read_cpu_seconds(cluster.edge.pid)
    stop(cluster.edge)
    return seconds * 1e3


def measure_restart(builds: Builds) -> Iterator[Row]:
    with ExitStack() as stack:
        clusters = [stack.enter_context(start_cluster(binary)) for binary in builds.list_all()]
        for cluster in clusters:
            cluster.create_store("many", 100_000, 256)
            cluster.create_reader("many")
            wait_until_idle(cluster.edge.pid)
            stop(cluster.edge)
        times = alternate([partial(time_restart, cluster) for cluster in clusters])
        yield Row("CPU time of an edge's restart, 100,000 secrets", "ms", times)


SECTIONS = {
    "server": measure_server,
    "exec": measure_exec,
    "reads": measure_reads,
    "import": measure_import,
    "https": measure_https,
    "writes": measure_writes,
    "lookups": measure_lookups,
    "restart": measure_restart,
}


def format_figure(figure: float) -> str:
    return f"{figure:,.0f}" if figure >= 100 else f"{figure:.1f}"


def format_row(row: Row) -> str:
    cells = [f"{format_figure(figure)} {row.unit}" for figure in row.figures]
    if len(cells) == 1:
        return f"| {row.work} | | {cells[0]} | |"
    return f"| {row.work} | {cells[0]} | {cells[1]} | {row.figures[1] / row.figures[0]:.2f} |"


def main() -> None:
    parser = argparse.ArgumentParser(prog="bench-footprint")
    parser.add_argument("binary")
    parser.add_argument("--beside")
    parser.add_argument("--only", default=",".join(SECTIONS))
    arguments = parser.parse_args()
    names = arguments.only.split(",")
    if not set(names) <= SECTIONS.keys():
        parser.error(f"--only takes some of {','.join(SECTIONS)}")

    print(f"{os.cpu_count()} cores. The baseline is the build from --beside, unless a row names another.\n")
    print("| work | baseline | this build | ratio |\n|---|---|---|---|")
    for name in names:
        for row in SECTIONS[name](Builds(arguments.binary, arguments.beside)):
            print(format_row(row), flush=True)


if __name__ == "__main__":
    main()
