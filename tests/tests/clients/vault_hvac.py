"""The steps of vault.rs that use hvac."""

import json
import os
import time
from collections.abc import Iterator
from pathlib import Path

import hvac
import requests

EDGE, OTHER_EDGE = os.environ["VAULT_ADDR"], os.environ["OTHER_EDGE"]
TOKEN, JWT = Path("token").read_text(), Path("jwt").read_text()


def connect(url: str = EDGE, token: str = TOKEN) -> hvac.Client:
    return hvac.Client(url, token, verify="ca.pem")


def expect(status: int, line: str, token: str = TOKEN, body: object = None, **headers: str) -> str:
    method, path = line.split()
    response = requests.request(method, f"{EDGE}/v1/{path}", headers={"X-Vault-Token": token, **headers}, json=body, verify="ca.pem")
    assert response.status_code == status and response.headers["cache-control"] == "no-store", (line, response, response.text)
    return response.text


def read(client: hvac.Client, path: str, version: int | None = None) -> dict[str, object]:
    return client.secrets.kv.read_secret_version(path, version, raise_on_deleted_version=True)["data"]["data"]


def check_logins() -> None:
    auth = connect(token="").auth
    for login in [auth.approle.login("container/shop", TOKEN), auth.kubernetes.login("shop", JWT, mount_point="a/b")]:
        other = connect(OTHER_EDGE, login["auth"]["client_token"])
        assert other.is_authenticated() and 0 < other.auth.token.renew_self()["auth"]["lease_duration"] <= 3600
        assert other.auth.token.revoke_self().status_code == 204 and read(other, "shop/prod/db")["on"] is True
    expect(403, "GET secret/data/shop/prod/db", auth.jwt.jwt_login("other", JWT)["auth"]["client_token"])
    wrong = [{"role": "none", "jwt": JWT}, {"jwt": Path("default-jwt").read_text()}, {"role_id": "other", "secret_id": TOKEN}]
    for body in [*wrong, {"jwt": JWT + "a" * 20_000}, None]:
        assert TOKEN not in expect(400, "PUT auth/any/login", "", body)
    for token in ["", Path("revoked").read_text(), Path("operator").read_text(), f"role.none.{JWT}", f"role.shop.{TOKEN}"]:
        assert "invalid token" in expect(403, "GET secret/data/shop/prod/db", token)
        assert "invalid token" in expect(403, "GET secret/shop/prod/db", token)


def check_late_bodies() -> None:
    def send_late() -> Iterator[bytes]:
        time.sleep(0.2)
        yield b"{}"

    with requests.Session() as session:
        options = {"headers": {"X-Vault-Token": TOKEN}, "verify": "ca.pem"}
        for _ in range(2):
            renewed = session.post(f"{EDGE}/v1/auth/token/renew-self", data=send_late(), **options)
            assert renewed.status_code == 200 and "connection" not in renewed.headers
        for path in ["auth/token/revoke-self", "secret/data/shop/a"]:
            assert session.post(f"{EDGE}/v1/{path}", json={}, **options).headers["connection"] == "close"


def check_reads() -> None:
    client = connect()
    assert read(client, "shop/prod/db") == {"n": 12345678901234567890123, "on": True}
    assert read(client, "shop/tls.key") == {"base64": "/w=="}
    assert [read(client, "shop/a---b", version)["value"] for version in [0, 1, 2]] == ["text", "first", "text"]
    assert client.secrets.kv.v1.read_secret("key", "team/old")["data"] == {"value": "text"}
    for edge, value, versions in [(client, "text", ["1"]), (connect(OTHER_EDGE), "candidate", ["1", "2"])]:
        assert read(edge, "bank/one") == {"value": value}
        assert list(edge.secrets.kv.read_secret_metadata("bank/one")["data"]["versions"]) == versions
    for path, keys in {"": ["bank/", "shop/"], "shop/": ["a---b", "prod/", "tls.key"], "bank": ["one"]}.items():
        assert client.secrets.kv.list_secrets(path)["data"]["keys"] == keys, path
    for path in ["shop", "shop/none", "shop/prod--db", "shop/deep/hidden", "bank/one?version=2", "shop/" + "." * 99]:
        assert expect(404, f"GET secret/data/{path}") == '{"errors":[]}'
    denials = {expect(403, f"GET secret/{part}/{path}") for part in ["data", "metadata"] for path in ["bank/two", "bank/none", "shopx/a"]}
    assert len(denials) == 1 and "invalid token" not in denials.pop()
    for line in ["GET secret/data/shop/closed/key", "LIST secret/metadata/shop/closed", "GET team/old", "GET 2fa/data/key"]:
        expect(403, line)
    for line in ["GET secret/data/shop/closed/none", "GET secret/data/shop/deleted/key", "LIST secret/metadata/shop/deleted"]:
        expect(403, line)
    for line in ["GET secret/data/shop/workers/key", "GET secret/metadata/shop/workers/key", "LIST secret/metadata/shop/workers"]:
        assert "scope containers" in expect(403, line)
    assert "key domain" in expect(403, "GET europe/data/key")
    for line in ["POST secret/data/shop/a", "DELETE secret/data/shop/a", "GET secret/shop/a", "GET sys/policy", "POST auth/token/create"]:
        expect(405, line)
    for header in ["X-Vault-Namespace", "X-Vault-Wrap-TTL"]:
        expect(200, "GET secret/data/bank/one", **{header: ""})
        expect(400, "GET secret/data/bank/one", **{header: "60"})
    assert client.sys.read_health_status().status_code == 200 and not client.sys.is_sealed()


def check_mounts() -> None:
    for client in [connect(), connect(OTHER_EDGE)]:
        versions = {path: mount["options"]["version"] for path, mount in client.sys.list_mounted_secrets_engines()["data"].items()}
        assert versions == {"europe/": "2", "legacy/": "1", "pinned/": "2", "secret/": "2", "team/old/": "1"}, versions
        assert client.secrets.kv.v1.read_secret("key", "legacy")["data"] == {"value": "text"}
        assert client.sys.is_initialized()
    assert "legacy/" in expect(200, "GET sys/internal/ui/mounts")
    expect(403, "GET sys/mounts", "")
    allowed = {
        "secret/data/shop/new": ["read"],
        "secret/metadata/shop/prod": ["list", "read"],
        "secret/metadata/": ["list"],
        "secret/data/bank/two": ["deny"],
        "legacy/key": ["read"],
        "sys/policy": ["deny"],
    }
    assert connect().sys.get_capabilities(list(allowed))["data"] == allowed


def check_fast_path() -> None:
    """A request with a `Content-Length` goes through the HTTP server, and must get the same response."""
    for path in ["secret/data/shop/prod/db", "secret/data/shop/a---b?version=1", "secret/data/bank/one", "legacy/key"]:
        for token in [TOKEN, f"role.shop.{JWT}"]:
            slow, fast = (
                requests.get(f"{EDGE}/v1/{path}", headers={"X-Vault-Token": token, **extra}, verify="ca.pem")
                for extra in [{"Content-Length": "0"}, {}]
            )
            del slow.headers["date"], fast.headers["date"]
            assert (slow.status_code, slow.headers, slow.text) == (200, fast.headers, fast.text), (slow.headers, fast.headers)


def check_restarted_edge() -> None:
    expect(200, "GET secret/data/shop/prod/db")
    assert "just started" in expect(503, "GET secret/data/shop/none")


def check_unready_edge() -> None:
    for line in ["GET secret/data/shop/none", "GET secret/metadata/shop/none", "LIST secret/metadata", "GET team/old/a", "GET sys/health"]:
        expect(503, line)
    expect(503, "PUT auth/jwt/login", "", {"jwt": JWT})
    assert connect().sys.is_sealed()


PATHS = ["top", "shop", "shop/prod", "shop/prod/db", "shop/a/b/c/tls.key", "shop/-a--b-/_x2E", "zürich/密码 1", "9.x/a+b%20#?", "data/data"]
FIELDS = {"password": "hunter2", "big": 2**70, "ratio": 0.1, "on": False, "none": None, "list": [1, {"a": []}], "ü <&>": "\n\0\"'", "": ""}


def fill_vault(url: str) -> None:
    vault = connect(url, "root")
    kv = vault.secrets.kv
    for mount in ["team/old", "huge", "legacy", "upgraded"]:
        vault.sys.enable_secrets_engine("kv", mount)
    kv.v1.create_or_update_secret("n" * 300, {"a": "b" * 70_000}, mount_point="huge")
    for mount in ["huge", "legacy", "upgraded"]:
        kv.v1.create_or_update_secret("app/db", {"user": "shop", "password": "old"}, mount_point=mount)
    vault.sys.enable_secrets_engine("kv", "timed", options={"version": "2"})
    wait_for_versioning(vault, "timed")
    kv.update_metadata("app/guest", delete_version_after="24h", mount_point="timed")
    for password in "123":
        for path in ["app/guest", "app/closed"]:
            kv.create_or_update_secret(path, {"password": password}, mount_point="timed")
    rules = {"timed/metadata/": "list", "timed/metadata/app/": "list", "timed/data/app/guest": "read"}
    vault.sys.create_or_update_policy("narrow", {"path": {path: {"capabilities": [right]} for path, right in rules.items()}})
    vault.auth.token.create(id="narrow", policies=["narrow"])
    for path in [*PATHS, "shop/deleted", "shop/destroyed"]:
        kv.create_or_update_secret(path, {"password": "old"})
        kv.create_or_update_secret(path, {**FIELDS, "path": path})
        kv.v1.create_or_update_secret(path, {**FIELDS, "data": {"path": path}}, mount_point="team/old")
    kv.delete_secret_versions("shop/prod/db", [1])
    kv.delete_latest_version_of_secret("shop/deleted")
    kv.destroy_secret_versions("shop/destroyed", [2])


def wait_for_versioning(vault: hvac.Client, mount: str) -> None:
    for _ in range(300):
        try:
            vault.secrets.kv.read_configuration(mount)
            return
        except hvac.exceptions.VaultError:
            time.sleep(0.1)
    raise AssertionError(f"Vault did not upgrade {mount}")


def remove_expiry(url: str) -> None:
    kv = connect(url, "root").secrets.kv
    kv.update_metadata("app/guest", delete_version_after="0s", mount_point="timed")
    kv.create_or_update_secret("app/guest", {"password": "4"}, mount_point="timed")


def upgrade_mount(url: str) -> None:
    vault = connect(url, "root")
    vault.sys.tune_mount_configuration("upgraded", options={"version": "2"})
    wait_for_versioning(vault, "upgraded")


def compare_with_vault(url: str) -> None:
    vault, edge = connect(url, "root"), connect()
    directories, compared = [""], 0
    for directory in directories:
        theirs, ours = (client.secrets.kv.v1.list_secrets(directory, "team/old")["data"]["keys"] for client in [vault, edge])
        assert theirs == ours, (theirs, ours)
        theirs, ours = (client.secrets.kv.list_secrets(directory)["data"]["keys"] for client in [vault, edge])
        assert [key for key in theirs if key not in ["deleted", "destroyed"]] == ours, (theirs, ours)
        directories += [directory + key for key in ours if key.endswith("/")]
        for path in [directory + key for key in ours if not key.endswith("/")]:
            theirs, ours = (client.secrets.kv.v1.read_secret(path, "team/old")["data"] for client in [vault, edge])
            assert theirs == ours and read(vault, path) == read(edge, path), path
            compared += 1
    assert compared == len(PATHS)
    expect(404, "GET secret/data/shop/deleted")
    assert read(vault, "top", 2) == read(edge, "top", 2)
    expect(404, "GET secret/data/top?version=1")


def check_app() -> None:
    token = Path("app-token").read_text()
    client = connect(token=token)
    variables = {"DB_URL": "pg://db", "SHARED": "text"}
    assert read(client, "store-prod") == read(client, "store/prod") == variables
    assert client.sys.get_capabilities(["secret/data/store/prod"])["capabilities"] == ["read"]

    # Spring Cloud Vault with the profiles prod and eu.
    assert json.loads(expect(200, "GET sys/internal/ui/mounts/secret/store/prod", token))["data"]["options"]["version"] == "2"
    for path in ["store", "store/eu", "store-prod/prod", "application", "application/prod"]:
        assert expect(404, f"GET secret/data/{path}", token) == '{"errors":[]}'

    # External Secrets validates its token, and reads the metadata too.
    expect(200, "GET auth/token/lookup-self", token)
    version = client.secrets.kv.read_secret_metadata("store/prod")["data"]["current_version"]
    assert read(client, "store/prod", version) == variables
    expect(404, f"GET secret/data/store/prod?version={version + 1}", token)

    expect(403, "GET secret/data/other", token)
    expect(403, "GET secret/data/store/prod")


def check_imported_secret_comes_first() -> None:
    client = connect(token=Path("app-token").read_text())
    assert read(client, "store/prod") == {"value": "text"} and "DB_URL" in read(client, "store-prod")
