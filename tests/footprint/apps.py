"""Measures for `scripts/bench/apps`, and prints one table. Times are the CPU time of the control node and the command."""

import argparse
import contextlib
import re
import subprocess
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from http.client import HTTPConnection
from pathlib import Path
from urllib.parse import urlencode

from cluster import read_cpu_seconds, stop, wait_until_idle
from fleet import Fleet
from measure import Row, alternate, format_row, read_children_cpu_seconds

# An account holds at most 10,000 consumers, and some commands add one.
SIZES = [1000, 9999]
READERS = 1000
SECRETS = 20

# `{}` stands for the account's path.
PAGES = """
    {} {}/apps {}/apps?page=9 {}/apps?search=app-77 {}/apps?project=project-3 {}/apps/worker/app-7 {}/apps/worker/app-7?view=history
    {}/new-app {}/secrets {}/stores {}/stores/app-7 {}/stores/shared {}/stores/app-7/secrets/KEY_1 {}/stores/shared/secrets/SHARED_1
    {}/stores/app-7/new {}/stores/app-7/import {}/stores/app-7/scopes {}/stores/app-7/secrets/KEY_1/edit
    {}/stores/app-7/secrets/KEY_1/value {}/stores/app-7/secrets/KEY_1/delete {}/stores/shared/secrets/SHARED_1/delete
    {}/stores/app-7/access {}/stores/shared/access {}/consumers/worker/app-7 {}/consumers/worker/app-7/access
    {}/consumers/worker/app-7/bind {}/services {}/compare {}/search?search=SHARED_1 {}/rollouts {}/quota
    /accounts /members /people?person=ana /tokens /issuers /fleet /fleet/keys /audit
"""

# A row with several commands leaves the cluster as it was.
COMMANDS = """
    app list
    app show app-7
    app show app-seven
    app history app-7
    app promote app-6 app-7 --dry-run
    app create extra --all-environments; app delete extra --yes
    app allow app-7 --variable NODE_OPTIONS; app deny app-7 --variable NODE_OPTIONS
    secret list app-7
    secret list --search SHARED_1
    secret show shared/SHARED_1
    secret versions app-7/KEY_1
    secret usage app-7/KEY_1
    secret usage shared/SHARED_1
    secret set app-7/KEY_1 --generate 20
    secret set shared/SHARED_1 --generate 20
    secret create app-7/NEW --generate 20; secret delete app-7/NEW --force --yes
    secret create shared/NEW --generate 20; secret delete shared/NEW --force --yes
    secret import app-7 one.env --update --dry-run
    secret copy app-7/KEY_1 app-8/COPY; secret delete app-8/COPY --force --yes
    store list
    store show shared
    store compare app-6 app-7
    store edit shared --versions 10 --yes
    store create spare --all-environments; store delete spare --yes
    consumer list
    consumer bindings worker/app-7
    consumer bind worker/app-7 ONE=app-8/KEY_1; consumer unbind worker/app-7 ONE
    consumer token list worker/app-7
    consumer token list
    consumer grant list worker/app-7
    access list --store app-7
    access list --store shared
    access list --consumer worker/app-7
    access list --person ana
    role grant bo reporter@default; role revoke bo reporter@default
    role list
    token list
    issuer list
    rollout list
    rotator list
    worker list
    account show
    audit list
    apply -f one.toml --dry-run
    node list
    key status
    cluster status
    status
    doctor
    whoami
""".strip().splitlines()
FAILING = ["app show app-seven"]


def describe_app(number: int) -> str:
    shared = 'stores = ["shared"]\n' if number < READERS else ""
    return f'[apps.app-{number}]\nproject = "project-{number // 2}"\nenvironment = "env-{number % 2}"\n{shared}'


class Company(Fleet):
    def create(self, apps: int) -> None:
        self.bootstrap_cluster()
        self.dashboard = self.leader.settings["dashboard"]["listen"]

        self.run("account", "quota", "set", "--secrets", str(2 * apps * SECRETS), "--stores", str(2 * apps), "--bytes", "400MiB")
        for name in ("env-0", "env-1"):
            self.run("environment", "set", name)
        sections = "".join(map(describe_app, range(apps)))
        (self.folder / "apps.toml").write_text(f'account = "default"\nowns = ["*"]\n[stores.shared]\nenvironment = "*"\n{sections}[end]\n')
        (self.folder / "one.toml").write_text('account = "default"\nowns = ["other"]\n[apps.other]\nenvironment = "*"\n[end]\n')
        (self.folder / "one.env").write_text("KEY_1=other\n")
        self.run("apply", "-f", "apps.toml")
        self.run("role", "grant", "ana", "reporter@default")

        def list_secrets(store: str) -> object:
            prefix = "SHARED" if store == "shared" else "KEY"
            return [{"name": f"{prefix}_{key}", "value": "0" * 64, "scopes": ["workers"]} for key in range(SECRETS)]

        pages = self.send([("GET", f"?per_page=100&page={page + 1}", None) for page in range(apps // 100 + 1)])
        self.send([("POST", f"/{store['id']}/secrets", list_secrets(store["name"])) for page in pages for store in page], 4)
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(lambda app: self.run("consumer", "token", "create", f"worker/app-{app}"), range(READERS)))
        self.sign_in()

    def sign_in(self) -> None:
        with contextlib.closing(HTTPConnection(self.dashboard)) as connection:
            headers = {"origin": f"http://{self.dashboard}", "content-type": "application/x-www-form-urlencoded"}
            connection.request("POST", "/sign-in", urlencode({"token": self.context["token"]}), headers)
            response = connection.getresponse()
            self.cookie = response.headers["set-cookie"].split(";")[0]
            self.base = response.headers["location"].rstrip("/")

    def open_page(self, page: str) -> int:
        """Returns the size of the output, as `run_commands` does."""
        with contextlib.closing(HTTPConnection(self.dashboard)) as connection:
            connection.request("GET", self.base + page.format(f"/accounts/{self.account}"), headers={"cookie": self.cookie})
            response = connection.getresponse()
            assert response.status in (200, 303), f"{page}: {response.status}"
            return len(response.read())

    def run_commands(self, row: str) -> int:
        size = 0
        for command in row.split("; "):
            done = subprocess.run([self.binary, *command.split()], cwd=self.folder, env=self.environment, capture_output=True, check=False)
            # `doctor` has its own code for warnings.
            assert done.returncode == 0 or command in [*FAILING, "doctor"], f"{command}: {done.stderr.decode()}"
            size += len(done.stdout)
        return size

    def time(self, work: Callable[["Company"], int]) -> float:
        """Takes the least of three runs, which leaves out the node's background work."""
        times = []
        for _ in range(3):
            before = read_cpu_seconds(self.leader.process.pid) + read_children_cpu_seconds()
            work(self)
            times.append(read_cpu_seconds(self.leader.process.pid) + read_children_cpu_seconds() - before)
        return min(times) * 1000


def main() -> None:
    parser = argparse.ArgumentParser(prog="bench-apps")
    parser.add_argument("binary")
    parser.add_argument("--only", default="")
    arguments = parser.parse_args()

    rows: dict[str, Callable[[Company], int]] = {page.format("ACCOUNT"): partial(Company.open_page, page=page) for page in PAGES.split()}
    rows |= {row.strip(): partial(Company.run_commands, row=row.strip()) for row in COMMANDS}
    companies = [Company(arguments.binary, Path(str(apps)).resolve()) for apps in SIZES]
    try:
        for company, apps in zip(companies, SIZES, strict=True):
            company.folder.mkdir()
            company.create(apps)
            wait_until_idle(company.leader.process.pid)

        print("| page or command | 1,000 apps | 10,000 apps | ratio | ratio of the output |\n|---|---|---|---|---|")
        for name, work in rows.items():
            if re.search(arguments.only, name):
                small, large = (max(1, work(company)) for company in companies)
                times = alternate([partial(company.time, work) for company in companies])
                print(f"{format_row(Row(f'`{name}`', 'ms', times))} {large / small:.1f} |", flush=True)
    finally:
        for process in (process for company in companies for process in company.processes):
            stop(process)


if __name__ == "__main__":
    main()
