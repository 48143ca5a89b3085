"""A control node that is filled with apps, and edges of any build, for `scale.py`."""

import contextlib
import json
import os
import re
import shutil
import socket
import ssl
import subprocess
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPException, HTTPSConnection
from pathlib import Path
from typing import Any
from urllib.request import urlopen

import tomllib
from cluster import Cluster, Process, stop, wait_until, wait_until_idle

APP_SECRETS = 100
VALUE_BYTES = 256
WRITERS = 32
# A method, a path below the account's stores, and a body.
Request = tuple[str, str, object]


def list_free_ports() -> Iterator[int]:
    """Yields the first of six free ports, which is what a node takes."""
    for first in range(23_000, 32_000, 10):
        try:
            for port in range(first, first + 6):
                socket.create_server(("127.0.0.1", port)).close()
        except OSError:
            continue
        yield first


FREE_PORTS = list_free_ports()


def choose_addresses() -> list[str]:
    return ["--listen", "127.0.0.1", "--port", str(next(FREE_PORTS))]


class Node:
    def __init__(self, fleet: "Fleet", binary: str, config: Path) -> None:
        self.fleet = fleet
        self.binary = binary
        self.config = config
        self.settings = tomllib.loads(config.read_text())
        self.data = Path(self.settings["node"]["data_dir"])

    def launch(self) -> None:
        role = "control" if self.config.stem == "control" else "edge"
        with self.config.with_suffix(".log").open("ab") as log:
            command = [self.binary, "server", role, "--config", str(self.config)]
            self.process: Process = subprocess.Popen(command, stdout=log, stderr=log)
        self.fleet.processes.append(self.process)

    def start(self) -> None:
        self.launch()
        wait_until(str(self.config), lambda: self.read_page("readyz") != "")

    def read_page(self, path: str) -> str:
        with contextlib.suppress(OSError, HTTPException), urlopen(f"http://{self.settings['listen']['health']}/{path}", timeout=5) as page:
            return str(page.read().decode())
        return ""

    def settle(self) -> None:
        """Waits for the table. Two idle seconds in a row are not just a slow sync."""
        wait_until_idle(self.process.pid)
        wait_until_idle(self.process.pid)

    def read_number(self, file: str, name: str) -> int:
        return int(Path(f"/proc/{self.process.pid}/{file}").read_text().split(f"\n{name}:")[1].split()[0])

    def read_written_mib(self) -> float:
        return self.read_number("io", "wchar") / 2**20

    def read_peak_mib(self) -> float:
        return (self.read_number("status", "VmHWM") - self.read_number("status", "RssFile")) / 1024

    def read_disk_mib(self) -> float:
        """Includes the files that are deleted but still open."""
        named = [Path(folder, name) for folder, _, names in os.walk(self.data) for name in names]
        blocks = {}
        for path in [*named, *Path(f"/proc/{self.process.pid}/fd").iterdir()]:
            with contextlib.suppress(OSError):
                found = path.stat()
                blocks[found.st_dev, found.st_ino] = found.st_blocks
        return sum(blocks.values()) / 2048

    def connect(self) -> socket.socket:
        connection = socket.socket(socket.AF_UNIX)
        connection.connect(self.settings["listen"]["unix"]["path"])
        return connection


class Fleet(Cluster):
    def bootstrap_cluster(self) -> None:
        self.run("init", "--dir", "first", "--name", "control", "--advertise", "127.0.0.1", "--recovery-key-file", "-", *choose_addresses())
        config = self.folder / "first/control.toml"
        config.write_text(re.sub(r"\[backups]\n(.+\n)*", '[backups]\nevery = "never"\n', config.read_text()))
        self.start_control()

    def create(self, apps: int) -> None:
        self.bootstrap_cluster()

        self.run("account", "quota", "set", "--cluster-bytes", "2GiB")
        self.run("account", "quota", "set", "--secrets", str(apps * APP_SECRETS), "--stores", str(apps), "--bytes", "2GiB")
        sections = "".join(f"[apps.app-{app}]\n" for app in range(apps))
        (self.folder / "apps.toml").write_text(f'account = "default"\nowns = ["*"]\n{sections}[end]\n')
        self.run("apply", "-f", "apps.toml")

        pages = self.send([("GET", f"?per_page=100&page={page + 1}", None) for page in range((apps + 99) // 100)])
        ids = {store["name"]: store["id"] for page in pages for store in page}
        stores = [ids[f"app-{app}"] for app in range(apps)]
        secrets = [{"name": f"KEY_{key}", "value": "0" * VALUE_BYTES, "scopes": ["workers"]} for key in range(APP_SECRETS)]
        with (self.folder / "secrets").open("w") as paths:
            for first in range(0, apps, 500):
                for created in self.send([("POST", f"/{store}/secrets", secrets) for store in stores[first : first + 500]], 4):
                    paths.writelines(f"/{secret['store_id']}/secrets/{secret['id']}\n" for secret in created)
        self.run("consumer", "bind", "app-0", "ONLY=app-0/KEY_0")
        stop(self.leader.process)

    def start_control(self) -> None:
        self.leader = Node(self, self.binary, self.folder / "first/control.toml")
        self.leader.start()
        self.context = tomllib.loads((self.folder / "contexts.toml").read_text())["contexts"]["default"]
        self.account = re.findall("[0-9a-f]{32}", self.run("account", "list"))[0]

    def send(self, requests: Sequence[Request], writers: int = WRITERS) -> list[Any]:
        """Returns the results in the order of the requests."""
        headers = {"authorization": f"Bearer {self.context['token']}", "content-type": "application/json"}
        tls = ssl.create_default_context(cadata=self.context["ca"])
        results: list[Any] = [None] * len(requests)

        def send_share(first: int) -> None:
            with contextlib.closing(HTTPSConnection(self.context["control"], context=tls)) as connection:
                for index in range(first, len(requests), writers):
                    method, path, body = requests[index]
                    url = f"/client/v4/accounts/{self.account}/secrets_store/stores{path}"
                    while results[index] is None:
                        connection.request(method, url, json.dumps(body) if body else None, headers)
                        response = connection.getresponse()
                        reply = json.loads(response.read())
                        assert response.status in (200, 429), reply
                        results[index] = reply["result"]
                        time.sleep(0.1 if response.status == 429 else 0)

        with ThreadPoolExecutor(writers) as pool:
            list(pool.map(send_share, range(min(writers, len(requests)))))
        return results

    def join(self, binary: str, name: str, role: str = "edge", relay: Node | None = None) -> Node:
        """The node's cache is far smaller than the large replicas."""
        self.run("node", "token", "create", role, "--out", f"{name}.token")
        through = ["--relay", relay.settings["relay"]["listen"]] if relay else []
        advertised = ["--advertise", "127.0.0.1"] if role == "edge" else []
        self.run("join", f"{name}.token", "--dir", name, "--name", name, *advertised, *choose_addresses(), *through)

        config = self.folder / name / f"{role}.toml"
        text = re.sub(r"\[limits]\n.*\n", "", config.read_text())
        text += '[limits]\nindex_bytes_max = "32MiB"\n'
        if role == "edge":
            text += f'[[peer]]\nuid = {os.getuid()}\naccount = "{self.account}"\nconsumers = ["*"]\n'
        config.write_text(text)
        return Node(self, binary, config)


@contextlib.contextmanager
def start_fleet(binary: str, apps: int, kept: Path) -> Iterator[Fleet]:
    """Starts from the copy in `kept`, which the first call creates."""
    fleet = Fleet(binary, kept / str(apps))
    filled = kept / f"{apps}.filled"
    shutil.rmtree(fleet.folder, ignore_errors=True)
    try:
        if filled.exists():
            shutil.copytree(filled, fleet.folder)
        else:
            fleet.folder.mkdir(parents=True)
            fleet.create(apps)
            shutil.copytree(fleet.folder, filled)
        fleet.start_control()
        yield fleet
    finally:
        for process in fleet.processes:
            process.kill()
            process.wait()
