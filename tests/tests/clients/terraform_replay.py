"""Replays the calls of Cloudflare's Terraform provider 5.22 (its resources `secrets_store_secret` and `workers_script`).

The provider uses the Go SDK, which retries as this one does: it obeys `x-should-retry` and `retry-after`, and repeats a 409.
"""

import json
import os

import httpx
from cloudflare import Cloudflare, ConflictError, NotFoundError

client = Cloudflare()
account = os.environ["ACCOUNT"]
secrets = client.secrets_store.stores.secrets
store = client.secrets_store.stores.create(account_id=account, name="terraform").id
place = {"account_id": account, "store_id": store}


def create_secret(name: str) -> str:
    [created] = secrets.create(**place, body=[{"name": name, "value": name.lower(), "scopes": ["workers"], "comment": None}])
    return created.id


def put_script(secret_name: str) -> None:
    binding = {"type": "secrets_store_secret", "name": "DB", "store_id": store, "secret_name": secret_name}
    metadata = {"main_module": "worker.js", "compatibility_date": "2025-09-01", "bindings": [binding]}
    parts = {
        "worker.js": ("worker.js", "export default { fetch: () => new Response('hi') };", "application/javascript+module"),
        "metadata": (None, json.dumps(metadata), "application/json"),
    }
    url = f"{client.base_url}accounts/{account}/workers/scripts/shop"
    httpx.put(url, files=parts, headers=client.auth_headers).raise_for_status()


def read_bound_name() -> str:
    client.get(f"accounts/{account}/workers/services/shop", cast_to=object)
    settings = client.get(f"accounts/{account}/workers/scripts/shop/settings", cast_to=object)
    client.workers.scripts.content.get("shop", account_id=account)
    return settings["result"]["bindings"][0]["secret_name"]


# The first apply.
old = create_secret("DB")
put_script("DB")

# Without create_before_destroy, Terraform would begin with the deletion.
try:
    secrets.delete(old, **place)
    raise AssertionError("a secret of the deployed version was deleted")
except ConflictError as error:
    assert error.response.headers["x-should-retry"] == "false" and "create_before_destroy" in error.response.text

# The second apply refreshes both resources, and renames the secret.
assert secrets.get(old, **place).name == read_bound_name() == "DB"
new = create_secret("DB_V2")
put_script("DB_V2")
deleted = secrets.with_raw_response.delete(old, **place)
assert deleted.http_request.headers["x-stainless-retry-count"] == "1", "one wait must be enough"

# The next plan finds no drift, and the destruction needs no wait.
assert secrets.get(new, **place).name == read_bound_name() == "DB_V2"
try:
    secrets.get(old, **place)
    raise AssertionError("the old secret still exists")
except NotFoundError:
    pass
client.workers.scripts.delete("shop", account_id=account)
client.with_options(max_retries=0).secrets_store.stores.secrets.delete(new, **place)
client.secrets_store.stores.delete(store, account_id=account)
