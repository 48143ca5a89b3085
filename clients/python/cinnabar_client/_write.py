"""Writes an app's secrets through a control node."""

import base64
import json
import logging
import math
import os
import time
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple, TypedDict

from ._servers import Error, Response, ServerError, Servers, TransientError, read_setting, read_token

# Every control node has this name in its certificate, and no edge can obtain it.
CONTROL_NAME = "control.cinnabar.internal"
PATIENCE_SECONDS = 60.0
WAIT_STEP_SECONDS = 5.0
WITHHELD = "withheld"

log = logging.getLogger("cinnabar_client")

_token = ""
_servers: dict[tuple[int, str], Servers] = {}


class Put(TypedDict, total=False):
    """A value with conditions or options. The fields are those of `SecretPut` in the API reference."""

    value: str | bytes
    etag: str
    must_not_exist: bool
    allow_empty: bool
    plain: bool
    comment: str
    built_from: list[str]


class Written(NamedTuple):
    position: str
    # For each name, the condition for your next write.
    etags: dict[str, str]
    # True if the values are being rolled out, and the write has not waited for that.
    staged: bool
    warnings: list[str]


def _take_token() -> str:
    """Keeps the operator's token from child processes. They find a placeholder, so that they do not act with another token instead."""
    global _token
    given = read_setting("CINNABAR_TOKEN")
    _token = given if given not in ("", WITHHELD) else _token or given
    os.environ.update({variable: WITHHELD for variable in ("CINNABAR_TOKEN", "CINNABAR_CONTEXT_TOKEN") if os.environ.get(variable)})
    return _token


_take_token()


def write(
    app: str,
    values: Mapping[str, str | bytes | Put],
    *,
    delete: Iterable[str] = (),
    now: bool = False,
    wait: bool = True,
    timeout: float | None = None,
) -> Written:
    """Sets and deletes secrets of an app: all of them, or none. With `now`, the write skips the app's default rollout plan.

    With `wait`, it returns once the values are promoted and live on every edge. It waits for a rollout as long as that runs, and for
    anything else up to a minute. `timeout` limits the whole call instead.
    """
    store = {"account": read_setting("CINNABAR_ACCOUNT"), "store": app}
    request = {
        "store": store,
        "put": [_encode_put(name, value) for name, value in values.items()],
        "delete": [{"name": name} for name in ([delete] if isinstance(delete, str) else delete)],
        "plan": {} if now else None,
        "request_id": os.urandom(16).hex(),
    }
    deadline = time.monotonic() + (PATIENCE_SECONDS if timeout is None else timeout)
    try:
        reply = _call("/v1/write", request, deadline)
    except (TransientError, ServerError) as error:
        outcome = "may or may not have been applied" if error._was_sent else "was not sent"
        raise Error(f"the write {outcome}: {error}", error.kind, error.reason, error.arguments) from None

    warnings = [warning["message"] for warning in reply["warnings"]]
    for warning in warnings:
        log.warning("%s", warning)

    position = "{generation}.{revision}".format_map(reply["receipt"]["position"])
    promoted = {}
    if wait:
        target = {"rollout": reply["rollout"]} if "rollout" in reply else {"position": reply["receipt"]["position"]}
        try:
            promoted = _wait({"store": store, **target}, deadline, is_patient=timeout is None)["etags"]
        except Error as error:
            failure = Error(f"the write was committed, but the wait has failed: {error}", error.kind, error.reason, error.arguments)
            failure.position = position
            raise failure from None
    etags = {secret["name"]: promoted.get(secret["id"], secret["etag"]) for secret in reply["secrets"]}
    return Written(position, etags, "rollout" in reply and not wait, warnings)


def _encode_put(name: str, given: str | bytes | Put) -> dict[str, object]:
    fields: dict[str, object] = dict(given) if isinstance(given, dict) else {"value": given}
    value = fields.pop("value", None)
    if isinstance(value, str):
        try:
            value = value.encode(errors="surrogateescape")
        except UnicodeError:
            value = None
    if not isinstance(value, bytes):
        raise Error("each value must be valid text, or bytes. To remove a secret, name it in `delete`")
    if not fields.get("etag", True):
        raise Error("an etag is empty: leave it out to write without that condition")
    return {**fields, "name": name, "base64": base64.b64encode(value).decode()}


def _wait(request: dict[str, object], deadline: float, is_patient: bool) -> Any:  # noqa: ANN401
    while True:
        step = min(WAIT_STEP_SECONDS, deadline - time.monotonic())
        try:
            return _call("/v1/wait", {**request, "deadline_ms": max(1, math.ceil(step * 1000))}, deadline + 1)
        except Error as error:
            # A rollout outlasts an outage of the control plane.
            if is_patient and (error.reason == "rollout_running" or "rollout" in request and isinstance(error, TransientError)):
                deadline = time.monotonic() + PATIENCE_SECONDS
            elif error.reason not in ("rollout_running", "committed_not_live") or time.monotonic() >= deadline:
                raise


def _call(path: str, request: Mapping[str, object], deadline: float) -> Any:  # noqa: ANN401
    key = (os.getpid(), read_setting("CINNABAR_CONTROL"))
    servers = _servers.get(key) or _servers.setdefault(key, Servers(Servers.parse("CINNABAR_CONTROL", ""), CONTROL_NAME))
    body = json.dumps(request).encode()

    def send() -> Response:
        token = read_token("CINNABAR_TOKEN", _take_token())
        if not token:
            raise Error("set CINNABAR_TOKEN_FILE or CINNABAR_TOKEN, or run this under `cinnabar context exec`", "unauthenticated")
        if token == WITHHELD:
            raise Error("a parent process has withheld CINNABAR_TOKEN: set CINNABAR_TOKEN_FILE instead", "unauthenticated")
        headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
        return servers.send(path, headers, body, deadline - time.monotonic(), Error)

    return servers.retry(send, deadline).body
