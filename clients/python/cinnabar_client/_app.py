"""Keeps a copy of an app's variables up to date, with a long poll to an edge."""

import base64
import binascii
import inspect
import itertools
import logging
import os
import socket
import sys
import threading
import time
import traceback
import weakref
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, TypeVar
from urllib.parse import quote, urlencode

from ._servers import RESPONSE_SECONDS, Error, Response, ServerError, Servers, choose_pause, read_setting, read_token

DEFAULT_SOCKET = "/run/cinnabar/edge.sock"
# More would not fit into a URL.
OUTDATED_NAMES_MAX = 20

log = logging.getLogger("cinnabar_client")

Default = TypeVar("Default")
Callback = TypeVar("Callback", bound=Callable[["Values"], object])


class Values(Mapping[str, str]):
    """An app's variables at one moment. They never change, and printing them shows only their names."""

    def __init__(self, response: Response, old: "Values | None" = None) -> None:
        body = response.body
        binary = {name: base64.b64decode(value) for name, value in body["base64"].items()}
        # A name that gains a second source is skipped, and must not vanish from a running program.
        kept = {name: old._all[name] for name in body["skipped"] if old is not None and name in old._all}
        self._all: dict[str, str | bytes] = {**body["variables"], **binary, **kept}
        self._text = {name: value for name, value in self._all.items() if isinstance(value, str)}
        self._etag: str = response.headers["ETag"]
        self._candidates: list[str] = body["candidates"]
        self._skipped: dict[str, str] = body["skipped"]

    def __getitem__(self, name: str) -> str:
        try:
            return self._text[name]
        except KeyError:
            reason = "it is binary: use get_bytes()" if name in self._all else self._skipped.get(name)
            raise KeyError(f"{name} is not passed: {reason}" if reason else name) from None

    def get_bytes(self, name: str) -> bytes:
        value = self._all[name] if name in self._all else self[name]
        return value.encode() if isinstance(value, str) else value

    def __iter__(self) -> Iterator[str]:
        return iter(self._text)

    def __len__(self) -> int:
        return len(self._text)

    def __repr__(self) -> str:
        return f"<cinnabar_client.Values {', '.join(self._all)}>"


@dataclass
class _Subscriber:
    callback: Callable[[Values], object]
    # The last values that it was given, and how it failed with them.
    values: Values
    failure: str | None = None


_in_callback: ContextVar[Values | None] = ContextVar("cinnabar_client", default=None)
_followers: set["_Follower"] = set()
_loads = itertools.count()


class _Follower:
    def __init__(self, app: str | None, timeout: float) -> None:
        account = read_setting("CINNABAR_ACCOUNT")
        self._path = "/v1" + (f"/accounts/{quote(account)}" if account else "")
        self._path += (f"/consumers/{quote(app if '/' in app else f'worker/{app}')}" if app else "") + "/variables"
        # The edge recognises a crash loop by this number, which is the same for each start.
        self._program = binascii.crc32(ascii((sys.orig_argv, next(_loads))).encode())
        self._reset()

        deadline = time.monotonic() + timeout
        response = self._servers.retry(lambda: self._ask({"using": ""}, {}, min(3.0, deadline - time.monotonic())), deadline)
        self.values = self._loaded = Values(response)
        self._position: str = response.headers["Cinnabar-Position"]
        self._warn_of_skipped(self.values, {})

        self.subscribers: list[_Subscriber] = []
        self._has_changed = False
        # What the program has read: its last snapshot, and single values.
        self.taken: dict[str, str | bytes] = {}
        self.read: dict[str, str | bytes | None] = {}
        self._start()

    def _reset(self) -> None:
        """Makes everything that a forked child must not share with its parent."""
        edge = os.environ.get("CINNABAR_EDGE") or DEFAULT_SOCKET
        self._is_remote = "://" in edge or "/" not in edge
        self._servers = Servers(Servers.parse("CINNABAR_EDGE", "https://") if self._is_remote else [edge])
        self._instance = f"{quote(socket.gethostname())}#{os.urandom(3).hex()}"
        self._turn = threading.Lock()
        self._closed = threading.Event()
        self.loading: Values | None = None
        self.pid = os.getpid()

    def _start(self) -> None:
        _followers.add(self)
        threading.Thread(target=self._follow, name="cinnabar_client", daemon=True).start()

    def restart_after_fork(self) -> None:
        if self.pid != os.getpid() and self in _followers:
            self._servers.close()
            # Children may be recycled workers, or short tasks, so they count as another program.
            self._program = binascii.crc32(b"child", self._program)
            self._reset()
            self._start()

    def close(self) -> None:
        _followers.discard(self)
        self._closed.set()

    def close_if_unused(self) -> None:
        if not self.subscribers:
            self.close()

    def _ask(self, query: dict[str, str], headers: dict[str, str], seconds: float) -> Response:
        token = read_token("CINNABAR_CONSUMER_TOKEN", os.environ.get("CINNABAR_CONSUMER_TOKEN", ""))
        if token and not _is_for_edges(token, self._is_remote):
            raise Error("the token was not sent: an edge takes a consumer token, or a JWT for lookups", "unauthenticated")

        headers = {**headers, "Cinnabar-Reader": "requests", "Cinnabar-Instance": self._instance}
        if token:
            headers["Authorization"] = f"Bearer {token}"
        return self._servers.send(f"{self._path}?program={self._program}&{urlencode(query)}", headers, None, seconds, ServerError)

    def _list_outdated(self) -> str:
        """Without a callback, a program keeps each value that it has read, until it reads that name again."""
        held = {} if self.subscribers else {**self.taken, **self.read}
        names = [name for name, value in held.items() if value not in (None, self.values._all.get(name))]
        return ",".join(names) if len(names) <= OUTDATED_NAMES_MAX else "*"

    def _follow(self) -> None:
        self._catch_up()
        received = self.values._etag
        rejection = None
        failures = 0
        while not self._closed.is_set():
            # After an error, ask without waiting, so that the recovery is logged at once.
            query = {"using": self.values._etag, "min_position": self._position, "wait": "0s" if failures else "10s"}
            if outdated := self._list_outdated():
                query["outdated"] = outdated
            if failure := rejection or next((one.failure for one in self.subscribers if one.failure), None):
                query["failure"] = failure
            try:
                response = self._ask(query, {"If-None-Match": received}, RESPONSE_SECONDS)
            except Error as error:
                if not failures:
                    log.warning("cannot follow the secrets, so the present values stay: %s", error)
                failures += 1
                self._closed.wait(choose_pause(failures // len(self._servers.addresses)))
                continue

            if failures:
                log.warning("following the secrets again")
            failures = 0
            self._position = response.headers["Cinnabar-Position"]
            if response.body is not None and not self._closed.is_set():
                received = response.headers["ETag"]
                rejection = self._apply(Values(response, self.values))
        self._servers.close()

    def _apply(self, new: Values) -> str | None:
        """Returns the failure if a callback has rejected the candidates of a rollout."""
        with self._turn:
            old = self.values
            self._has_changed = True
            self._warn_of_skipped(new, old._skipped)
            is_trial = any(new._all[name] != old._all.get(name) for name in new._candidates)

            failure = self._notify(new, stops_at_failure=is_trial)
            if failure and is_trial:
                log.warning("keeping the old values, and rolling the new ones back")
                self._notify(old)
            else:
                self.values = new
            self.loading = None
            return failure if is_trial else None

    def _notify(self, values: Values, stops_at_failure: bool = False) -> str | None:
        self.loading = values
        _in_callback.set(values)
        for subscriber in self.subscribers:
            if subscriber.values._all == values._all:
                continue
            subscriber.values, subscriber.failure = values, None
            try:
                subscriber.callback(values)
            except BaseException as error:  # noqa: BLE001
                # The message is left out, because it often has a value, such as a database's URL.
                subscriber.failure = f"a callback raised {type(error).__name__}"
                log.error("%s at:\n%s", subscriber.failure, "".join(traceback.format_tb(error.__traceback__)).rstrip())
                if stops_at_failure:
                    return subscriber.failure
        return None

    def _catch_up(self) -> None:
        with self._turn:
            self._notify(self.values)
            self.loading = None

    def call_and_subscribe(self, callback: Callable[[Values], object]) -> None:
        values = self.values
        try:
            callback(values)
        except BaseException as error:
            try:
                if values._candidates:
                    query = {"using": "", "failure": f"a callback raised {type(error).__name__} at the start"}
                    self._ask(query, {"If-None-Match": values._etag}, RESPONSE_SECONDS)
            except Error as unsent:
                log.warning("cannot report the failure: %s", unsent)
            raise
        self.subscribe(callback, values)

    def subscribe(self, callback: Callable[[Values], object], used: Values | None = None) -> None:
        # Without `used`, the program may have used any values since `load`.
        self.subscribers.append(_Subscriber(callback, self._loaded if used is None else used))
        if self._has_changed:
            threading.Thread(target=self._catch_up, name="cinnabar_client", daemon=True).start()

    @staticmethod
    def _warn_of_skipped(values: Values, known: dict[str, str]) -> None:
        for name in sorted(values._skipped.keys() - known.keys()):
            log.warning("%s is not passed: %s", name, values._skipped[name])


def _is_for_edges(token: str, is_remote: bool) -> bool:
    """An edge on another machine could replay any other credential elsewhere."""
    if not is_remote or token.startswith("cbc_"):
        return not token.startswith("cbo_")
    try:
        return b':lookup"' in base64.urlsafe_b64decode(token.split(".")[1] + "==")
    except (IndexError, ValueError):
        return False


def _restart_followers() -> None:
    for follower in list(_followers):
        follower.restart_after_fork()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_restart_followers)


class App:
    """An app's variables, which a background thread keeps up to date. Reading one makes no call."""

    # Iterating could mix two states.
    __iter__ = None

    def __init__(self, follower: _Follower) -> None:
        self._follower = follower
        weakref.finalize(self, follower.close_if_unused)

    def snapshot(self) -> Values:
        """Returns all variables at one moment. Use this for values that belong together, such as a user and a password."""
        values = self._find_values()
        self._follower.taken = values._all
        return values

    def _read(self, name: str) -> Values:
        values = self._find_values()
        follower = self._follower
        if name in values._all or name in follower.taken or name in follower.read:
            follower.read[name] = values._all.get(name)
        return values

    def _find_values(self) -> Values:
        follower = self._follower
        # Some servers, such as uWSGI, fork without telling Python.
        if follower.pid != os.getpid():
            follower.restart_after_fork()
        loading = follower.loading
        return loading if loading is not None and _in_callback.get() is loading else follower.values

    def __getitem__(self, name: str) -> str:
        return self._read(name)[name]

    def __contains__(self, name: str) -> bool:
        return name in self._find_values()

    def get(self, name: str, default: Default = None) -> str | Default:  # type: ignore[assignment]
        return self._read(name).get(name, default)

    def on_change(self, callback: Callback) -> Callback:
        """Calls `callback` with the new values after each change. Other code sees them once all callbacks have returned.

        If a callback raises during a rollout, the callbacks get the old values again, and the rollout is rolled back. Otherwise the new
        values apply anyway, and the edge reports this process as failing.

        A function runs in a background thread. A coroutine function runs in the event loop in which it was registered.
        """
        inspect.signature(callback).bind(None)
        self._follower.subscribe(_run_in_this_loop(callback) if inspect.iscoroutinefunction(callback) else _reject_coroutines(callback))
        return callback

    def follow(self, callback: Callable[[Values], object]) -> None:
        """Like `on_change`, but first calls `callback` with the present values, and raises its error.

        If those values are being rolled out, that error also rolls them back.
        """
        self._follower.call_and_subscribe(_reject_coroutines(callback))

    async def follow_async(self, callback: Callable[[Values], Awaitable[object]]) -> None:
        """Like `follow`, for a coroutine function."""
        import asyncio

        await asyncio.to_thread(self._follower.call_and_subscribe, _run_in_this_loop(callback))

    def close(self) -> None:
        """Stops following changes. A process need not call this before it exits."""
        self._follower.close()

    def __repr__(self) -> str:
        return f"<cinnabar_client.App {', '.join(self._find_values()._all)}>"


def _run_in_this_loop(callback: Callable[[Values], Any]) -> Callable[[Values], object]:
    # Only programs that use asyncio should wait for its import.
    import asyncio

    loop = asyncio.get_running_loop()
    pid = os.getpid()

    def call(values: Values) -> None:
        if loop.is_closed() or pid != os.getpid():
            log.warning("a callback is not called, because its event loop has ended or belongs to the parent process")
        else:
            asyncio.run_coroutine_threadsafe(callback(values), loop).result()

    return call


def _reject_coroutines(callback: Callable[[Values], object]) -> Callable[[Values], object]:
    """A lambda that returns a coroutine would count as a success, although nothing has run."""

    def call(values: Values) -> None:
        if inspect.iscoroutine(callback(values)):
            raise TypeError("give the `async def` itself to on_change or follow_async")

    return call


def load(app: str | None = None, *, timeout: float = 10.0) -> App:
    """Reads an app's variables from an edge, and follows their changes.

    Name the app if this user may read several. While the edge is unavailable, this retries for `timeout` seconds.
    """
    return App(_Follower(app, timeout))
