"""Stands in for the kubelets, the DNS and the network of a Kubernetes cluster, so that many machines fit on this one.

    kubelet.py NUMBER

It runs in a directory with the cluster's `kubeconfig`, inside the namespaces that `isolate` in simulate.sh has made. Each pod
gets a network namespace with only an IPv6 address, in fd00::NUMBER:0/112. Each container gets its own user, its volumes, this machine's
/usr, and the binary `../images/TAG/cinnabar`. Nothing shows the effect of images, capabilities, storage drivers or a NetworkPolicy.

    pods/NAMESPACE/POD/CONTAINER.sh COMMAND...    runs a command in a container
    pods/NAMESPACE/POD/running                    the name of the container that runs
    logs/NAMESPACE/POD                            the output of all its containers
    machines/NODE                                 the root of its hostPath volumes
"""

import base64
import contextlib
import http.client
import itertools
import json
import os
import shlex
import shutil
import signal
import socket
import ssl
import subprocess
import sys
import threading
import time
import urllib.parse
from pathlib import Path
from typing import Any

Object = dict[str, Any]
# Objects by kind, and then by namespace and name.
Objects = dict[str, dict[tuple[str, str], Object]]

NUMBER = sys.argv[1]
GATEWAY = f"fd00::{NUMBER}:1"
KUBECONFIG = json.loads(Path("kubeconfig").read_text())
SERVER = urllib.parse.urlsplit(KUBECONFIG["clusters"][0]["cluster"]["server"])
TRUST = ssl.create_default_context(cafile="certs/apiserver.crt")
# Containers mount this file, so it is rewritten in place, and always has this size.
HOSTS_BYTES = 1 << 14
link_numbers = itertools.count()
addresses: dict[tuple[str, str], str] = {}


def call(method: str, path: str, body: Object | None = None) -> Object:
    media_type = "application/merge-patch+json" if method == "PATCH" else "application/json"
    headers = {"Authorization": f"Bearer {KUBECONFIG['users'][0]['user']['token']}", "Content-Type": media_type}
    with contextlib.closing(http.client.HTTPSConnection(SERVER.netloc, context=TRUST, timeout=30)) as connection:
        connection.request(method, f"/api/v1/{path}", body and json.dumps(body), headers)
        response = connection.getresponse()
        if response.status >= 300:
            raise OSError(f"{method} {path}: {response.read()!r}")
        return json.load(response)


def write_file(path: Path, content: bytes, mode: int, group: int) -> None:
    if path.exists() and path.read_bytes() == content:
        return
    new = path.with_name(".new")
    new.write_bytes(content)
    new.chmod(mode)
    os.chown(new, 0, group)
    new.rename(path)


class Pod:
    def __init__(self, pod: Object) -> None:
        self.metadata = pod["metadata"]
        self.spec = pod["spec"]
        self.namespace = self.metadata["namespace"]
        self.name = self.metadata["name"]
        self.path = f"namespaces/{self.namespace}/pods/{self.name}"
        self.directory = Path("pods", self.namespace, self.name).absolute()
        self.address = addresses.setdefault((self.namespace, self.name), f"fd00::{NUMBER}:{len(addresses) + 16:x}")
        self.link = f"pod{NUMBER}-{next(link_numbers)}"
        self.volumes: dict[str, Path] = {}
        self.tokens: dict[str, tuple[float, bytes]] = {}
        self.secret_variables: dict[str, dict[str, str]] = {}
        self.is_ready = False
        self.stopping = threading.Event()
        self.thread = threading.Thread(target=self.run, daemon=True)

    def mount_volumes(self, objects: Objects) -> None:
        """Creates or updates the volumes. Raises KeyError while an object is missing."""
        group = self.spec["securityContext"].get("fsGroup", 0)
        for volume in self.spec.get("volumes", []):
            path = self.directory / "volumes" / volume["name"]
            if "hostPath" in volume:
                path = Path("machines", self.spec["nodeName"], volume["hostPath"]["path"].lstrip("/")).absolute()
            elif "persistentVolumeClaim" in volume:
                claim = objects["persistentvolumeclaims"][self.namespace, volume["persistentVolumeClaim"]["claimName"]]
                path = Path("claims", claim["metadata"]["uid"]).absolute()

            if not path.exists():
                path.mkdir(parents=True)
                if "emptyDir" in volume or "persistentVolumeClaim" in volume:
                    path.chmod(0o777)
            self.volumes[volume["name"]] = path

            source = volume.get("secret") or volume.get("configMap") or volume.get("projected")
            if source:
                files = {}
                for part in source.get("sources", [volume]):
                    files |= self.project(part, objects)
                for name, content in files.items():
                    write_file(path / name, content, source["defaultMode"], group)
                for stale in set(os.listdir(path)) - set(files):
                    (path / stale).unlink()

    def read_secret_variables(self, objects: Objects) -> None:
        """Resolves each container's `envFrom`. Raises KeyError while a Secret is missing."""
        for container in self.spec["containers"]:
            variables = {}
            for source in container.get("envFrom", []):
                data = objects["secrets"][self.namespace, source["secretRef"]["name"]]["data"]
                variables |= {name: base64.b64decode(text).decode() for name, text in data.items()}
            self.secret_variables[container["name"]] = variables

    def project(self, part: Object, objects: Objects) -> dict[str, bytes]:
        if "downwardAPI" in part:
            return {"namespace": self.namespace.encode()}
        if "serviceAccountToken" in part:
            return {part["serviceAccountToken"]["path"]: self.issue_token(part["serviceAccountToken"])}

        source = part.get("secret") or part["configMap"]
        found = objects["secrets" if "secret" in part else "configmaps"]
        key = (self.namespace, source.get("secretName") or source["name"])
        data = (found.get(key, {}) if source.get("optional") else found[key]).get("data", {})
        files = {name: base64.b64decode(text) if "secret" in part else text.encode() for name, text in data.items()}
        return {item["path"]: files[item["key"]] for item in source["items"]} if "items" in source else files

    def issue_token(self, wanted: Object) -> bytes:
        audience = wanted.get("audience", "")
        if self.tokens.get(audience, (0, b""))[0] < time.monotonic():
            spec = {
                "audiences": [audience] if audience else [],
                "expirationSeconds": wanted["expirationSeconds"],
                "boundObjectRef": {"apiVersion": "v1", "kind": "Pod", "name": self.name, "uid": self.metadata["uid"]},
            }
            reply = call("POST", f"namespaces/{self.namespace}/serviceaccounts/{self.spec['serviceAccountName']}/token", {"spec": spec})
            self.tokens[audience] = (time.monotonic() + 0.8 * wanted["expirationSeconds"], reply["status"]["token"].encode())
        return self.tokens[audience][1]

    def write_launcher(self, container: Object) -> Path:
        context = {"runAsUser": 7400, "runAsGroup": 7400} | self.spec["securityContext"] | container.get("securityContext", {})
        groups = [context.get("fsGroup", context["runAsGroup"]), *context.get("supplementalGroups", [])]
        variables = {"PATH": "/image:/usr/bin", "HOSTNAME": self.name, "KUBERNETES_SERVICE_HOST": "kubernetes.default.svc"}
        variables |= self.secret_variables.get(container["name"], {})
        variables |= {variable["name"]: variable.get("value", self.spec["nodeName"]) for variable in container.get("env", [])}

        mounts = {f"/{name}": Path("/", name) for name in ("usr", "etc", "dev", "proc", "bin", "lib", "lib64") if Path("/", name).exists()}
        image = Path("../images", container["image"].rpartition(":")[2]).resolve()
        mounts |= {"/image": image} if image.exists() else {}
        mounts |= {mount["mountPath"]: self.volumes[mount["name"]] for mount in container.get("volumeMounts", [])}

        steps = [f"hostname {self.name}", "mount -t tmpfs -o mode=755 none /mnt"]
        steps += [f"mkdir -p /mnt{target} && mount --rbind {source} /mnt{target}" for target, source in sorted(mounts.items())]
        steps += [f"mount --bind {Path('hosts').absolute()} /mnt/etc/hosts", "mount -o remount,ro /mnt"]
        enter = ["chroot", f"--userspec={context['runAsUser']}:{context['runAsGroup']}", "--groups=" + ",".join(map(str, groups)), "/mnt"]
        enter += ["env", "-i", "-C", container.get("workingDir", "/"), *(f"{name}={value}" for name, value in variables.items())]
        script = "umask 022 && " + " && ".join(steps) + f' && exec {shlex.join(enter)} "$@"'

        launcher = self.directory / f"{container['name']}.sh"
        isolate = f"nsenter --net=/run/netns/{self.link} unshare --mount --uts"
        launcher.write_text(f'#!/bin/sh\nexec {isolate} sh -c {shlex.quote(script)} - "$@"\n')
        launcher.chmod(0o755)
        return launcher

    def run(self) -> None:
        link = self.link
        outside = f"netns add {link}\nlink add {link} type veth peer eth0 netns {link}\nlink set {link} master pods up\n"
        subprocess.run(["ip", "-batch", "-"], input=outside, text=True, check=True)
        inside = f"link set lo up\naddress add {self.address}/64 dev eth0 nodad\nlink set eth0 up\n"
        subprocess.run(["ip", "-netns", link, "-batch", "-"], input=inside, text=True, check=True)

        for container in self.spec.get("initContainers", []):
            while not self.stopping.is_set() and self.run_container(container) != 0:
                self.stopping.wait(2)
        while not self.stopping.is_set():
            code = self.run_container(self.spec["containers"][0])
            self.stopping.wait(None if code == 0 and self.spec["restartPolicy"] != "Always" else 2)
        subprocess.run(["ip", "-batch", "-"], input=f"link delete {link}\nnetns delete {link}\n", text=True, check=True)

    def run_container(self, container: Object) -> int:
        launcher = self.write_launcher(container)
        log = Path("logs", self.namespace, self.name)
        log.parent.mkdir(parents=True, exist_ok=True)
        with log.open("ab") as output:
            words = [launcher, *container.get("command", ["cinnabar"]), *container.get("args", [])]
            process = subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=output, stderr=output, start_new_session=True)
        (self.directory / "running").write_text(container["name"])

        while process.poll() is None and not self.stopping.wait(1) and self.is_alive(container, launcher):
            self.report(container in self.spec["containers"] and self.probe(container, launcher))
        self.report(False)

        if process.poll() is None:
            if hook := container.get("lifecycle", {}).get("preStop"):
                subprocess.run([launcher, *hook["exec"]["command"]], check=False)
            process.terminate()
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(self.spec["terminationGracePeriodSeconds"])
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        (self.directory / "running").write_text("")
        return process.wait()

    def is_alive(self, container: Object, launcher: Path) -> bool:
        """Runs only liveness probes that are commands, and allows no failure."""
        probe = container.get("livenessProbe", {})
        return "exec" not in probe or subprocess.run([launcher, *probe["exec"]["command"]], check=False).returncode == 0

    def probe(self, container: Object, launcher: Path) -> bool:
        probe = container.get("readinessProbe")
        if not probe:
            return True
        if "exec" in probe:
            return subprocess.run([launcher, *probe["exec"]["command"]], check=False).returncode == 0

        port = next(port["containerPort"] for port in container["ports"] if port["name"] == probe["httpGet"]["port"])
        with contextlib.suppress(OSError), contextlib.closing(http.client.HTTPConnection(self.address, port, timeout=10)) as connection:
            connection.request("GET", probe["httpGet"]["path"])
            return connection.getresponse().status == 200
        return False

    def report(self, is_ready: bool) -> None:
        if is_ready == self.is_ready:
            return
        ready = {"type": "Ready", "status": str(is_ready), "lastTransitionTime": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())}
        status = {"phase": "Running", "podIP": self.address, "podIPs": [{"ip": self.address}], "conditions": [ready]}
        # The pod may be gone, or the API server may be restarting.
        with contextlib.suppress(OSError):
            call("PATCH", f"{self.path}/status", {"metadata": {"uid": self.metadata["uid"]}, "status": status})
            self.is_ready = is_ready


def write_hosts(pods: list[Pod], services: list[Object]) -> None:
    lines = ["127.0.0.1 localhost", f"{GATEWAY} kubernetes.default.svc", Path("../hosts").read_text()]
    for pod in pods:
        if "subdomain" in pod.spec:
            lines.append(f"{pod.address} {pod.name}.{pod.spec['subdomain']}.{pod.namespace}.svc")

        for service in services:
            selector = service["spec"].get("selector")
            is_selected = selector and selector.items() <= pod.metadata.get("labels", {}).items()
            if is_selected and pod.is_ready and service["metadata"]["namespace"] == pod.namespace:
                name = f"{service['metadata']['name']}.{pod.namespace}"
                lines.append(f"{pod.address} {name} {name}.svc {name}.svc.cluster.local")

    with Path("hosts").open("r+b") as hosts:
        hosts.write("\n".join(lines).encode().ljust(HOSTS_BYTES, b"\n"))


def sync_pods(pods: dict[str, Pod]) -> None:
    objects: Objects = {}
    for kind in ("nodes", "pods", "secrets", "configmaps", "persistentvolumeclaims", "services"):
        objects[kind] = {(item["metadata"].get("namespace", ""), item["metadata"]["name"]): item for item in call("GET", kind)["items"]}
    machines = {name for (_, name), node in objects["nodes"].items() if node["metadata"]["labels"]["kubernetes.io/os"] == "linux"}

    listed = {pod["metadata"]["uid"]: pod for pod in objects["pods"].values()}
    ending = {uid for uid, pod in listed.items() if "deletionTimestamp" in pod["metadata"]}
    wanted = {uid for uid, pod in listed.items() if pod["spec"].get("nodeName") in machines} - ending

    for uid in set(pods) - wanted:
        pods[uid].stopping.set()
        if not pods[uid].thread.is_alive():
            shutil.rmtree(pods.pop(uid).directory, ignore_errors=True)
    for uid in ending - set(pods):
        metadata = listed[uid]["metadata"]
        options = {"gracePeriodSeconds": 0, "preconditions": {"uid": uid}}
        call("DELETE", f"namespaces/{metadata['namespace']}/pods/{metadata['name']}", options)

    # A pod that was deleted by force may still run, and have the directory of its successor.
    taken = {pod.path for pod in pods.values()}
    for uid in wanted - set(pods):
        pod = Pod(listed[uid])
        if pod.path not in taken:
            pods[uid] = pod

    write_hosts(list(pods.values()), list(objects["services"].values()))
    for uid in wanted & set(pods):
        with contextlib.suppress(KeyError):
            pods[uid].mount_volumes(objects)
            pods[uid].read_secret_variables(objects)
            if pods[uid].thread.ident is None:
                pods[uid].thread.start()


def copy_bytes(source: socket.socket, target: socket.socket) -> None:
    with contextlib.suppress(OSError):
        while data := source.recv(1 << 16):
            target.sendall(data)
    with contextlib.suppress(OSError):
        target.shutdown(socket.SHUT_RDWR)


def serve_api_service(listener: socket.socket) -> None:
    """Forwards kubernetes.default.svc to the API server."""
    while True:
        client, _ = listener.accept()
        try:
            server = socket.create_connection((SERVER.hostname, SERVER.port))
        except OSError:
            client.close()
            continue
        for ends in ((client, server), (server, client)):
            threading.Thread(target=copy_bytes, args=ends, daemon=True).start()


def main() -> None:
    os.umask(0o022)
    Path("hosts").touch()
    subprocess.run(["ip", "address", "add", f"{GATEWAY}/64", "dev", "pods", "nodad"], check=True)
    listener = socket.create_server((GATEWAY, 443), family=socket.AF_INET6)
    threading.Thread(target=serve_api_service, args=(listener,), daemon=True).start()

    pods: dict[str, Pod] = {}
    while True:
        try:
            sync_pods(pods)
        except (OSError, http.client.HTTPException) as error:
            print(error, flush=True)
        time.sleep(1)


main()
