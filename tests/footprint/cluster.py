"""A control node and an edge of one build, each as a process, for `measure.py`."""

import contextlib
import json
import os
import re
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from http.client import HTTPException
from pathlib import Path
from urllib.request import urlopen

TIMEOUT_SECONDS = 300
# A file for `secret import` is limited to 8 MiB.
IMPORT_SECRETS = 20_000
Process = subprocess.Popen[bytes]


def wait_until(what: str, is_done: Callable[[], bool]) -> None:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not is_done():
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited in vain for {what}")
        time.sleep(0.02)


def read_heap_mib(pid: int) -> float:
    """Returns the resident memory without mapped files."""
    status = Path(f"/proc/{pid}/status").read_text()
    return int(status.split("RssAnon:")[1].split()[0]) / 1024


def read_cpu_seconds(pid: int) -> float:
    """Reads the clock that `clock_getcpuclockid` names. It includes threads that have ended."""
    return time.clock_gettime((~pid << 3) | 2)


def wait_until_idle(pid: int) -> None:
    def is_idle() -> bool:
        before = read_cpu_seconds(pid)
        time.sleep(1)
        return read_cpu_seconds(pid) - before < 0.02

    wait_until("an idle process", is_idle)


def stop(process: Process) -> None:
    process.terminate()
    process.wait(TIMEOUT_SECONDS)


class Cluster:
    def __init__(self, binary: str, folder: Path) -> None:
        self.binary = binary
        self.folder = folder
        self.socket = str(folder / "dev/edge-1.sock")
        self.environment = {**os.environ, "CINNABAR_CONFIG": str(folder / "contexts.toml"), "CINNABAR_ANY_PORT": "1"}
        # Keeps `init` and `join` away from this machine's TPM. Older builds would reject `--keeper none`.
        self.environment["TPM2TOOLS_TCTI"] = "none"
        self.processes: list[Process] = []

    def start_nodes(self) -> None:
        # `dev` creates the cluster and a context. Its nodes share one process, so they are then started separately.
        dev = self.start("dev", "--serve", "--edges", "1", "--data", "dev")
        wait_until("the cluster", lambda: "Your turn" in (self.folder / "dev.log").read_text())
        stop(dev)

        self.control = self.start("server", "control", "--config", "dev/control.toml")
        self.wait_until_ready("control")
        self.start_edge()
        self.run("account", "quota", "set", "--secrets", "200000", "--stores", "100")

    def start(self, *arguments: str) -> Process:
        name = arguments[1] if arguments[0] == "server" else arguments[0]
        with (self.folder / f"{name}.log").open("ab") as log:
            command = [self.binary, *arguments]
            process = subprocess.Popen(command, cwd=self.folder, env=self.environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        self.processes.append(process)
        return process

    def run(self, *arguments: str, stdin: str = "") -> str:
        command = [self.binary, *arguments]
        done = subprocess.run(command, cwd=self.folder, env=self.environment, input=stdin, capture_output=True, text=True, check=False)
        if done.returncode != 0:
            raise RuntimeError(f"{' '.join(arguments)}: {done.stderr}")
        return done.stdout

    def read_setting(self, node: str, key: str) -> str:
        config = (self.folder / f"dev/{node}.toml").read_text()
        return str(re.findall(rf'^{key} = "(.*)"', config, re.MULTILINE)[0])

    def wait_until_ready(self, node: str) -> None:
        url = f"http://{self.read_setting(node, 'health')}/readyz"

        def is_ready() -> bool:
            with contextlib.suppress(OSError, HTTPException), urlopen(url, timeout=5):
                return True
            return False

        wait_until(node, is_ready)

    def start_edge(self) -> None:
        self.edge = self.start("server", "edge", "--config", "dev/edge-1.toml")
        self.wait_until_ready("edge-1")

    def restart_edge(self) -> None:
        stop(self.edge)
        self.start_edge()

    def write(self, store: str, count: int, length: int, version: int = 0) -> None:
        """Creates or updates the secrets KEY_0, KEY_1 and so on."""
        for first in range(0, count, IMPORT_SECRETS):
            lines = "".join(f"KEY_{number}={version:0{length}}\n" for number in range(first, min(count, first + IMPORT_SECRETS)))
            self.run("secret", "import", store, "-", "--update", "--timeout", "5m", stdin=lines)

    def create_store(self, store: str, count: int, length: int) -> None:
        self.run("store", "create", store)
        self.write(store, count, length)

    def create_reader(self, store: str) -> str:
        """Creates the consumer `worker/STORE`, binds it to the store, and returns its token."""
        self.run("consumer", "create", f"worker/{store}")
        self.run("consumer", "bind", f"worker/{store}", "--store", store)
        created = self.run("consumer", "token", "create", f"worker/{store}", "--wait", "--timeout", "5m", "--format", "json")
        return str(json.loads(created)["token"])


@contextlib.contextmanager
def start_cluster(binary: str) -> Iterator[Cluster]:
    with tempfile.TemporaryDirectory(dir=".", prefix="") as folder:
        cluster = Cluster(binary, Path(folder).resolve())
        try:
            cluster.start_nodes()
            yield cluster
        finally:
            for process in reversed(cluster.processes):
                stop(process)
