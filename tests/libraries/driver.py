"""Drives the Python library for tests/clients/libraries.rs, which describes the commands."""

import os
import subprocess
import sys
import threading
import time

import cinnabar_client

prefix = ""


def say(line: str) -> None:
    os.write(1, f"{prefix}{line}\n".encode())


def describe(values: cinnabar_client.Values) -> str:
    return f"{values['DB_USER']} {values['DB_PASSWORD']}"


def reconnect(values: cinnabar_client.Values) -> None:
    say(f"changed {describe(app.snapshot())}")
    if "bad" in values["DB_PASSWORD"]:
        time.sleep(0.1)
        raise ValueError(values["DB_PASSWORD"])


def watch_values() -> None:
    last = ""
    while True:
        if (now := describe(app.snapshot())) != last:
            say(f"seen {now}")
        last = now
        time.sleep(0.002)


def fork() -> None:
    global prefix
    reading, writing = os.pipe()
    if os.fork() == 0:
        prefix = "child "
        os.close(writing)
        say(f"token={subprocess.run(['printenv', 'CINNABAR_TOKEN'], check=False, capture_output=True).stdout.decode()}")
        os.read(reading, 1)
        os._exit(0)


def run(command: str, word: str = "", count: str = "0", size: str = "0") -> str:
    global app
    if command == "load":
        app = cinnabar_client.load()
        threading.Thread(target=watch_values, daemon=True).start()
        return describe(app.snapshot())
    if command == "open":
        app = cinnabar_client.load()
    if command in ("open", "get"):
        return app["DB_USER"]
    if command == "write":
        padding = {f"PAD_{number}": b"\xff" * int(size) for number in range(int(count))}
        written = cinnabar_client.write(sys.argv[1], {"DB_USER": f"user-{word}", "DB_PASSWORD": f"password-{word}", **padding})
        return str(len(written.etags))
    if command == "follow":
        app.on_change(reconnect)
    if command == "start":
        try:
            app.follow(reconnect)
        except ValueError:
            return "failed"
        return "started"
    if command == "leave":
        os.chdir("/")
    if command == "fork":
        fork()
    return str(len(app.snapshot().get_bytes(word))) if command == "size" else f"{app!r} {app.snapshot()}"


for line in sys.stdin:
    try:
        say(f"= {run(*line.split())}")
    except cinnabar_client.Error as error:
        say(f"= error {error.kind} {error.reason} committed={bool(error.position)} {error}".lower())
