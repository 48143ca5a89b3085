"""Sends HTTP requests to one of several servers, and fails over between them."""

import base64
import json
import os
import random
import re
import socket
import ssl
import time
from collections.abc import Callable
from http.client import HTTPConnection, HTTPException, HTTPMessage
from typing import Any, NamedTuple
from urllib.parse import unquote, urlsplit

# A frozen server still accepts connections, but does not finish the TLS handshake.
CONNECT_SECONDS = 3.0
RESPONSE_SECONDS = 15.0
TRANSIENT_STATUSES = (429, 502, 503, 504)

# A relative path keeps its meaning when the program changes its directory.
try:
    FIRST_DIRECTORY = os.getcwd()
except OSError:
    FIRST_DIRECTORY = ""


class Error(Exception):
    """A failed call. It never contains a value or a token.

    `kind` and `reason` are stable names to match on. `position` is set if a write was committed, and only the wait for it has failed.
    """

    def __init__(self, message: str, kind: str = "invalid_argument", reason: str = "", arguments: dict[str, str] | None = None) -> None:
        super().__init__(message)
        self.kind = kind
        self.reason = reason
        self.arguments = arguments or {}
        self.position: str | None = None
        self._was_sent = True


class TransientError(Error):
    """The same request may succeed later."""


class ServerError(Error):
    """Waiting does not help, but another server may."""


class Response(NamedTuple):
    headers: HTTPMessage
    # None for status 304.
    body: Any


def read_setting(variable: str) -> str:
    """`cinnabar context exec` gives its settings other names, which only the libraries read."""
    return os.environ.get(variable) or os.environ.get(variable.replace("_", "_CONTEXT_", 1), "")


def read_token(variable: str, text: str) -> str:
    """Returns the token in the file that `variable` with `_FILE` names, or else `text`."""
    if path := os.environ.get(f"{variable}_FILE"):
        variable += "_FILE"
        try:
            with open(os.path.join(FIRST_DIRECTORY, path), encoding="utf-8-sig", errors="replace") as file:
                text = file.read()
        except OSError as error:
            # The variable may hold the token itself by mistake.
            raise Error(f"cannot read the file in {variable}: {error.strerror}") from None
    elif not text:
        return ""

    if not re.fullmatch(r"[!-~]+", text.strip()):
        raise Error(f"{variable} must give a token and nothing else, in ASCII or UTF-8")
    return text.strip()


def choose_pause(failures: int) -> float:
    return min(0.05 * 2.0 ** min(failures, 6), 2.0) * random.uniform(0.5, 1.0)


class Servers:
    """Each address is the path of a UNIX socket, or a host and a port. Threads may share an instance, but processes may not."""

    def __init__(self, addresses: list[str | tuple[str, int]], tls_name: str | None = None) -> None:
        self.addresses = addresses
        self._tls_name = tls_name
        self._current = 0
        self._idle: list[tuple[int, HTTPConnection]] = []

    @staticmethod
    def parse(variable: str, prefix: str) -> list[str | tuple[str, int]]:
        form = re.compile(rf"{prefix}(?:\[([0-9a-fA-F:.]+)\]|([\w.-]+)):(\d{{1,5}})/?")
        found = [form.fullmatch(part) for part in read_setting(variable).replace(",", " ").split()]
        if not found or not all(match and 0 < int(match[3]) < 65536 for match in found):
            raise Error(f"set {variable} to {prefix}HOST:PORT, and separate several with commas")
        return [(match[1] or match[2], int(match[3])) for match in found if match]

    def retry(self, send: Callable[[], Response], deadline: float) -> Response:
        """Repeats `send` until it succeeds, no server can help, or the deadline has passed."""
        failures = 0
        hopeless = 0
        was_sent = False
        while True:
            try:
                return send()
            except (TransientError, ServerError) as error:
                error._was_sent = was_sent = was_sent or error._was_sent
                failures += 1
                hopeless = hopeless + 1 if isinstance(error, ServerError) else 0
                pause = choose_pause(failures // len(self.addresses)) if failures % len(self.addresses) == 0 else 0
                if hopeless == len(self.addresses) or time.monotonic() + pause >= deadline:
                    raise
            time.sleep(pause)

    def send(self, path: str, headers: dict[str, str], body: bytes | None, seconds: float, rejection: type[Error]) -> Response:
        """Makes one attempt, and moves on to the next server if this one is to blame. A final error has the class `rejection`."""
        index = self._current
        try:
            return self._exchange(index, path, headers, body, max(0.1, min(seconds, RESPONSE_SECONDS)), rejection)
        except (TransientError, ServerError):
            self._current = (index + 1) % len(self.addresses)
            raise

    def _exchange(
        self, index: int, path: str, headers: dict[str, str], body: bytes | None, seconds: float, rejection: type[Error]
    ) -> Response:
        address = self.addresses[index]
        name = address if isinstance(address, str) else f"{address[0]}:{address[1]}"
        idle = self._take_idle(index)
        connection = idle
        try:
            connection = connection or self._connect(address, min(seconds, CONNECT_SECONDS))
            connection.sock.settimeout(seconds)
            connection.request("GET" if body is None else "POST", path, body, headers)
            response = connection.getresponse()
            content = response.read()
        except (OSError, HTTPException) as cause:
            if connection:
                connection.close()
            # A healthy server closes old connections too.
            if idle and not isinstance(cause, TimeoutError):
                try:
                    return self._exchange(index, path, headers, body, seconds, rejection)
                except Error as second:
                    second._was_sent = True
                    raise
            is_lasting = isinstance(cause, (ssl.SSLCertVerificationError, PermissionError))
            text = str(cause) if isinstance(cause, OSError) else "the connection broke"
            failure = (ServerError if is_lasting else TransientError)(f"{name}: {text}", "unavailable")
            failure._was_sent = connection is not None
            raise failure from None

        if not response.will_close:
            self._idle.append((index, connection))
        try:
            parsed = json.loads(content) if response.status != 304 else None
            if response.status in (200, 304):
                return Response(response.headers, parsed)
            error = parsed["error"]  # type: ignore[index]
            details = (f"{name}: {error['message']}", error["kind"], error.get("reason", ""), error.get("arguments"))
        except (ValueError, KeyError, TypeError):
            rejection = ServerError
            details = (f"{name} sent status {response.status}: it is the wrong kind of server, or older than 0.5", "unsupported", "", None)
        raise (TransientError if response.status in TRANSIENT_STATUSES else rejection)(*details)

    def _take_idle(self, index: int) -> HTTPConnection | None:
        while True:
            try:
                server, connection = self._idle.pop()
            except IndexError:
                return None
            if server == index:
                return connection
            connection.close()

    def close(self) -> None:
        self._take_idle(-1)

    def _connect(self, address: str | tuple[str, int], seconds: float) -> HTTPConnection:
        if isinstance(address, str):
            connection = HTTPConnection("edge")
            connection.sock = socket.socket(socket.AF_UNIX)
        else:
            context = _load_authorities()
            connection = _prepare_tcp(*address, seconds)
        # It would otherwise reconnect by itself, without TLS.
        connection.auto_open = 0

        try:
            if isinstance(address, str):
                connection.sock.settimeout(seconds)
                connection.sock.connect(address if os.path.exists(address) else os.path.join(FIRST_DIRECTORY, address))
            else:
                connection.connect()
                connection.sock = context.wrap_socket(connection.sock, server_hostname=self._tls_name or address[0])
        except BaseException:
            connection.close()
            raise
        return connection


def _load_authorities() -> ssl.SSLContext:
    """Each connection reads the file again, because the cluster may have rotated its CA."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    try:
        context.load_verify_locations(os.path.join(FIRST_DIRECTORY, read_setting("CINNABAR_CA_FILE")))
    except OSError:
        raise Error("set CINNABAR_CA_FILE to a readable file with the output of `cinnabar cluster ca export`") from None
    return context


def _prepare_tcp(host: str, port: int, seconds: float) -> HTTPConnection:
    url = read_setting("CINNABAR_PROXY")
    if url in ("", "none"):
        return HTTPConnection(host, port, timeout=seconds)
    if not re.fullmatch(r"http://([^@/]*@)?(\[[0-9a-fA-F:.]+\]|[\w.-]+):\d{1,5}/?", url):
        raise Error("set CINNABAR_PROXY to http://[USER:PASSWORD@]HOST:PORT")

    proxy = urlsplit(url)
    login = base64.b64encode(unquote(f"{proxy.username}:{proxy.password or ''}").encode()).decode()
    connection = HTTPConnection(proxy.hostname or "", proxy.port, timeout=seconds)
    connection.set_tunnel(host, port, {"Proxy-Authorization": f"Basic {login}"} if proxy.username else {})
    return connection
