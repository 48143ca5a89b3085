"""The measurements of `scripts/bench/libraries`. Each round takes the rows in turn, and each row shows its median."""

import contextlib
import os
import socket
import subprocess
import sys
import time
from statistics import median

import cinnabar_client
import hvac
from cluster import Cluster, start_cluster, stop, wait_until

ROUNDS = 15
SIZES = (100, 3000)
# Beyond this, one request for each secret only takes longer in proportion.
SINGLE_READS_MAX = 100
VAULT_CLIENT = "kv = hvac.Client(verify=os.environ['VAULT_CACERT']).secrets.kv.v2"
NODE_START = """
const { load } = await import("cinnabar-client");
const began = performance.now();
await load();
console.log((performance.now() - began) / 1000);
"""
PYTHON_FOLLOWER = """
import cinnabar_client, time
cinnabar_client.load().on_change(lambda _: print(time.time_ns()))
print()
input()
"""
NODE_FOLLOWER = """
import { load } from "cinnabar-client";
(await load()).onChange(() => console.log(String(Temporal.Now.instant().epochNanoseconds)));
console.log();
process.stdin.resume();
"""
FOLLOWERS = {"Python": [sys.executable, "-uc", PYTHON_FOLLOWER], "Node": ["node", "--input-type=module", "-e", NODE_FOLLOWER]}


def build_timed(module: str, statement: str) -> list[str]:
    return [sys.executable, "-c", f"import os, time, {module}\nbegan = time.monotonic()\n{statement}\nprint(time.monotonic() - began)"]


def start_vault(cluster: Cluster, program: str) -> hvac.Client:
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"
    ca = cluster.folder / "vault-ca.pem"
    os.environ.update(VAULT_ADDR=f"https://{address}", VAULT_TOKEN=os.urandom(16).hex(), VAULT_CACERT=str(ca))
    options = ["-dev-tls", f"-dev-tls-cert-dir={cluster.folder}", f"-dev-listen-address={address}", "-dev-no-store-token"]
    environment = {"VAULT_DEV_ROOT_TOKEN_ID": os.environ["VAULT_TOKEN"], "HOME": str(cluster.folder)}
    log = cluster.folder / "vault.log"
    with log.open("wb") as output:
        cluster.processes.append(subprocess.Popen([program, "server", *options], env=environment, stdout=output, stderr=output))
    wait_until("Vault", lambda: "Development mode should NOT" in log.read_text())
    return hvac.Client(verify=str(ca))


def create_app(cluster: Cluster, app: str, values: dict[str, str]) -> dict[str, str]:
    """Returns the environment of its readers."""
    cluster.run("app", "create", app, "--from", "-", stdin="".join(f"{name}={value}\n" for name, value in values.items()))
    cluster.run("consumer", "token", "create", app, "--wait", "--out", f"{app}.token")
    return {**os.environ, "CINNABAR_EDGE": cluster.socket, "CINNABAR_CONSUMER_TOKEN_FILE": str(cluster.folder / f"{app}.token")}


def measure_start(cluster: Cluster, vault: hvac.Client, count: int) -> None:
    app = f"app-{count}"
    values = {f"KEY_{number}": os.urandom(20).hex() for number in range(count)}
    local = create_app(cluster, app, values)
    remote = {**local, "CINNABAR_EDGE": f"https://{cluster.read_setting('edge-1', 'grpc')}"}
    vault.secrets.kv.v2.create_or_update_secret(app, values)

    python = build_timed("cinnabar_client", f"assert len(cinnabar_client.load().snapshot()) == {count}")
    rows = {
        "Python, socket": (python, local),
        "Python, TLS": (python, remote),
        "Node, socket": (["node", "--input-type=module", "-e", NODE_START], local),
        "hvac, one map": (build_timed("hvac", f"{VAULT_CLIENT}\nkv.read_secret('{app}', 'secret', True)"), local),
    }
    if count <= SINGLE_READS_MAX:
        for name, value in values.items():
            vault.secrets.kv.v2.create_or_update_secret(f"{app}/{name}", {"value": value})
        reads = f"{VAULT_CLIENT}\nfor number in range({count}): kv.read_secret(f'{app}/KEY_{{number}}', 'secret', True)"
        rows["hvac, one secret each"] = (build_timed("hvac", reads), local)

    samples: dict[str, list[tuple[float, float]]] = {name: [] for name in rows}
    for _ in range(ROUNDS):
        for name, (command, environment) in rows.items():
            began = time.monotonic()
            printed = subprocess.run(command, env=environment, stdout=subprocess.PIPE, check=True).stdout
            samples[name].append((float(printed), time.monotonic() - began))

    print(f"\n| start with {count} variables | reading, ms | whole process, ms |\n|---|---|---|")
    for name, pairs in samples.items():
        print(f"| {name} | {median(read for read, _ in pairs) * 1000:.1f} | {median(whole for _, whole in pairs) * 1000:.0f} |")


def measure_change(cluster: Cluster) -> None:
    service = ["sh", "-c", "date +%s%N; exec sleep 600"]
    supervised = [cluster.binary, "exec", "worker/exec", "--on-change", "restart", "--spread", "0s", "--", *service]
    samples: dict[str, list[float]] = {}
    with contextlib.ExitStack() as stack:
        readers = {}
        for name, command in {**FOLLOWERS, "exec": supervised}.items():
            environment = create_app(cluster, name.lower(), {f"KEY_{number}": "first" for number in range(SIZES[0])})
            reader = subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
            stack.callback(stop, reader)
            assert reader.stdout
            reader.stdout.readline()
            readers[name] = reader.stdout

        for number in range(ROUNDS):
            # `exec` polls every two seconds, so the writes are spread over that interval.
            time.sleep(2 * number / ROUNDS)
            for name, lines in readers.items():
                began = time.time_ns()
                cinnabar_client.write(name.lower(), {"KEY_0": str(number)}, wait=False)
                samples.setdefault(name, []).append((int(lines.readline()) - began) / 1e6)

    print("\n| from the start of a write to | ms |\n|---|---|")
    for name, times in samples.items():
        print(f"| {name} | {median(times):.1f} |")


def main() -> None:
    with start_cluster(sys.argv[1]) as cluster:
        cluster.run("cluster", "ca", "export", "ca.pem")
        cluster.run("token", "create", "writer", "--grant", "admin@dev", "--out", "writer.token")
        os.environ["CINNABAR_CA_FILE"] = str(cluster.folder / "ca.pem")
        vault = start_vault(cluster, sys.argv[2])
        for count in SIZES:
            measure_start(cluster, vault, count)

        os.environ["CINNABAR_CONTROL"] = cluster.read_setting("control", "grpc")
        os.environ["CINNABAR_TOKEN_FILE"] = str(cluster.folder / "writer.token")
        measure_change(cluster)


if __name__ == "__main__":
    main()
