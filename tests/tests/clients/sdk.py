# Does what users of the current version of Cloudflare's Python library do. The exit code is 0 if everything works as they expect.
import os
from collections.abc import Iterator
from contextlib import contextmanager

from cloudflare import (
    APIStatusError,
    AuthenticationError,
    BadRequestError,
    Cloudflare,
    ConflictError,
    NotFoundError,
    PermissionDeniedError,
)

client = Cloudflare()
account = os.environ["ACCOUNT"]
stores, secrets = client.secrets_store.stores, client.secrets_store.stores.secrets


@contextmanager
def refused(kind: type[APIStatusError], status: int, code: int) -> Iterator[None]:
    try:
        yield
    except kind as error:
        assert error.status_code == status, error
        assert error.body["success"] is False and error.body["errors"][0]["code"] == code, error.body
    else:
        raise AssertionError(f"not refused with {status}")


store = stores.create(account_id=account, name="python")
assert store.name == "python" and len(store.id) == 32, store
assert stores.get(store.id, account_id=account) .created == store.created
assert [store.name for store in stores.list(account_id=account, per_page=1)].count("python") == 1
place = {"store_id": store.id, "account_id": account}

# These fill more than two pages of the default length. The library must fetch all pages by itself.
names = [f"KEY_{number:02}" for number in range(45)]
for start in range(0, 45, 15):
    body = [{"name": name, "value": f"of {name}", "scopes": ["workers", "ai_gateway"]} for name in names[start : start + 15]]
    body[0].update({"scopes": ["containers"], "comment": "the first of a batch"})
    made = list(secrets.create(**place, body=body))
    assert [secret.name for secret in made] == [item["name"] for item in body], made
    assert made[1].scopes == ["ai_gateway", "workers"] and made[1].store_id == store.id, made[1]
assert [secret.name for secret in secrets.list(**place, order="name")] == names
assert [secret.name for secret in secrets.list(**place, order="name", direction="desc", per_page=7)] == names[::-1]
assert [secret.name for secret in secrets.list(**place, search="KEY_07")] == ["KEY_07"]
assert len(list(secrets.list(**place, scopes=["containers"], per_page=2))) == 3
assert len(list(secrets.list(**place, search="first of a batch"))) == 3
# A page after the end is empty. It is neither the last page again nor an error.
assert secrets.list(**place, page=99).result == []

one = next(iter(secrets.list(**place, search="KEY_07")))
assert secrets.get(one.id, **place).name == "KEY_07"
assert secrets.edit(one.id, **place, comment="edited").comment == "edited"
assert secrets.edit(one.id, **place, value="another").comment == "edited"
assert secrets.edit(one.id, **place, scopes=["workers"]).scopes == ["workers"]
# A secret without `scopes` has those of its store. With an empty list, no service may use it, and null makes it follow its store again.
free, shut = secrets.create(**place, body=[{"name": "FREE", "value": "v"}, {"name": "SHUT", "value": "v", "scopes": []}])
assert (free.scopes, shut.scopes) == (["workers"], []), (free, shut)
assert secrets.edit(shut.id, **place, scopes=None).scopes == ["workers"]
assert secrets.duplicate(one.id, **place, name="SHUT_COPY", scopes=[]).scopes == []
copy = secrets.duplicate(one.id, **place, name="COPY", scopes=["workers"], comment="copied")
assert (copy.name, copy.comment, copy.scopes) == ("COPY", "copied", ["workers"]), copy
assert client.secrets_store.quota.get(account_id=account).secrets.usage == 49

# If one secret of a batch is refused, none of them is created.
with refused(ConflictError, 409, 1003):
    secrets.create(**place, body=[{"name": name, "value": "v", "scopes": ["workers"]} for name in ["NEW", "COPY"]])
with refused(ConflictError, 409, 1003):
    secrets.create(**place, body=[{"name": "NEW", "value": "v", "scopes": ["workers"]}] * 2)
assert list(secrets.list(**place, search="NEW")) == []
with refused(BadRequestError, 400, 1001):
    secrets.create(**place, body=[{"name": "NEW", "value": "v" * 65_537, "scopes": ["workers"]}])
with refused(BadRequestError, 400, 1001):
    secrets.create(**place, body=[{"name": "NEW", "value": "v", "scopes": ["nowhere"]}])
with refused(NotFoundError, 404, 1001):
    secrets.get("0" * 32, **place)
with refused(NotFoundError, 404, 1001):
    stores.get("0" * 32, account_id=account)
with refused(PermissionDeniedError, 403, 10000):
    stores.list(account_id="0" * 32)
with refused(AuthenticationError, 401, 10000):
    Cloudflare(api_token="nobody").secrets_store.stores.list(account_id=account)
viewer = Cloudflare(api_token=os.environ["VIEWER"])
assert viewer.secrets_store.stores.get(store.id, account_id=account).name == "python"
with refused(PermissionDeniedError, 403, 9109):
    viewer.secrets_store.stores.secrets.delete(copy.id, **place)

# The library's own call sends no ids, so it must delete nothing. With a body, the call deletes the named secrets.
with refused(BadRequestError, 400, 1001):
    secrets.bulk_delete(**place)
assert len(list(secrets.list(**place))) == 49
secrets.bulk_delete(**place, extra_body={"ids": [secret.id for secret in made]})
assert len(list(secrets.list(**place))) == 34
assert secrets.delete(copy.id, **place) is None
with refused(NotFoundError, 404, 1001):
    secrets.delete(copy.id, **place)
with refused(ConflictError, 409, 1003):
    stores.delete(store.id, account_id=account)
assert stores.delete(store.id, account_id=account, extra_query={"force": "true"}) is None
with refused(NotFoundError, 404, 1001):
    secrets.list(**place)

# A worker is uploaded, listed, read and deleted. The list of its versions must end.
scripts = client.workers.scripts
for greeting in ["hello", "again"]:
    code = f"export default {{ fetch: () => new Response('{greeting}') }}"
    uploaded = scripts.update(
        "greeter",
        account_id=account,
        metadata={"main_module": "src/index.js", "compatibility_date": "2025-09-01"},
        files=[("src/index.js", code.encode(), "text/javascript+module")],
    )
    assert uploaded.id == "greeter"
scripts.secrets.update("greeter", account_id=account, name="KEY", text="v", type="secret_text")
assert scripts.secrets.get("KEY", account_id=account, script_name="greeter").name == "KEY"
assert [script.id for script in scripts.list(account_id=account)] == ["greeter"]
assert [version.number for version in scripts.versions.list("greeter", account_id=account, per_page=2)] == [3, 2, 1]
assert code in scripts.get("greeter", account_id=account)
scripts.delete("greeter", account_id=account)
with refused(NotFoundError, 404, 10007):
    scripts.get("greeter", account_id=account)
