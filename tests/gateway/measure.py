"""Measures for `scripts/bench/gateway`, which starts the servers, and prints the report."""

import argparse
import asyncio
import json
import os
import re
import subprocess
import sys
import time
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from urllib.parse import urlsplit
from urllib.request import urlopen

CALLERS = 64
STREAMS = 1000
STREAM_SECONDS = 5
HEADERS = {"authorization": f"Bearer {os.environ['TOKEN']}", "content-type": "application/json"}
# wrk prints its own summary with rounded figures. This adds a last line with exact ones.
WRK_SCRIPT = """
wrk.method, wrk.body = "POST", [==[%s]==]
function done(summary, latency)
  local e = summary.errors
  print(latency:percentile(50), latency:percentile(99), summary.requests / summary.duration * 1e6,
        e.connect + e.read + e.write + e.status + e.timeout)
end
"""


@dataclass
class Round:
    p50_ms: float
    p99_ms: float
    rate: float


def chat_body(**fields: object) -> str:
    return json.dumps({"messages": [{"role": "user", "content": "x" * 1000}], **fields})


def run_wrk(url: str, callers: int, seconds: int) -> Round:
    headers = [f"--header={name}: {value}" for name, value in HEADERS.items()]
    command = ["wrk", "--threads=1", f"--connections={callers}", f"--duration={seconds}", "--timeout=10", "--script=post.lua"]
    output = subprocess.run([*command, *headers, url], check=True, capture_output=True, text=True).stdout
    p50, p99, rate, errors = map(float, output.splitlines()[-1].split())
    if errors or not rate:
        sys.exit(f"Requests failed, so the figures would mean nothing:\n{output}")
    return Round(p50 / 1000, p99 / 1000, rate)


def run_rounds(urls: dict[str, str], callers: int, rounds: int, seconds: int) -> dict[str, list[Round]]:
    """Takes the ways in turn, and begins each round with another one, so that a disturbance hits them all alike."""
    ways = list(urls)
    results: dict[str, list[Round]] = {way: [] for way in ways}
    for number in range(rounds):
        first = number % len(ways)
        for way in ways[first:] + ways[:first]:
            results[way].append(run_wrk(urls[way], callers, seconds))
    return results


def read_memory_mib(pid: int, field: str) -> float:
    fields = dict(line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines())
    return int(fields[field].split()[0]) / 1024


async def open_stream(url: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    address, body = urlsplit(url), chat_body(model="endless", stream=True)
    reader, writer = await asyncio.open_connection(address.hostname, address.port)
    head = "".join(f"{name}: {value}\r\n" for name, value in {**HEADERS, "host": address.netloc, "content-length": len(body)}.items())
    writer.write(f"POST {address.path} HTTP/1.1\r\n{head}\r\n{body}".encode())
    status = await reader.readline()
    if b" 200 " not in status:
        sys.exit(f"A stream was refused: {status!r}")
    return reader, writer


async def follow_stream(reader: asyncio.StreamReader) -> None:
    while await reader.read(65536):
        pass


async def measure_streams(url: str, pid: int) -> tuple[float, float]:
    """Returns the gateway's memory before the streams, and its peak with them."""
    before = read_memory_mib(pid, "VmRSS")
    streams = []
    while len(streams) < STREAMS:
        streams += await asyncio.wait_for(asyncio.gather(*(open_stream(url) for _ in range(100))), 60)
    ended, _ = await asyncio.wait([asyncio.create_task(follow_stream(reader)) for reader, _ in streams], timeout=STREAM_SECONDS)
    if ended:
        sys.exit(f"{len(ended)} streams ended early.")
    peak = read_memory_mib(pid, "VmHWM")
    for _, writer in streams:
        writer.close()
    return before, peak


def wait_until_streams_are_closed(metrics_url: str) -> None:
    for _ in range(600):
        with urlopen(metrics_url) as page:
            if re.search(rb"^cinnabar_gateway_open_requests.* 0$", page.read(), re.MULTILINE):
                return
        time.sleep(0.1)
    sys.exit("The gateway keeps streams open whose callers have left.")


def print_report(alone: dict[str, list[Round]], crowd: dict[str, list[Round]], memory: tuple[float, float]) -> None:
    added = {way: median(own.p50_ms - base.p50_ms for own, base in zip(alone[way], alone["direct"], strict=True)) for way in alone}
    share = {way: median(own.rate / base.rate for own, base in zip(crowd[way], crowd["nginx"], strict=True)) for way in crowd}
    print(f"| way | p50, 1 caller | added | p99 | requests/s, {CALLERS} callers | slowest and fastest round | of nginx's rate |")
    print("|---|---|---|---|---|---|---|")
    for way, rounds in alone.items():
        p50, p99, rates = median(one.p50_ms for one in rounds), median(one.p99_ms for one in rounds), [one.rate for one in crowd[way]]
        times = f"{p50:.3f} ms | {added[way]:.3f} ms | {p99:.3f} ms"
        print(f"| {way} | {times} | {median(rates):,.0f} | {min(rates):,.0f} to {max(rates):,.0f} | {share[way]:.2f} |")
    before, peak = memory
    print()
    for is_met, goal, found in [
        (added["gateway"] <= 0.5, "adds at most 0.5 ms at p50", f"{added['gateway']:.3f} ms"),
        (share["gateway"] >= 0.5, f"reaches half of nginx's rate at {CALLERS} callers", f"{share['gateway']:.2f}"),
        (peak < 100, f"holds {STREAMS:,} streams in under 100 MiB", f"{peak:.1f} MiB at the peak, {before:.1f} MiB before"),
    ]:
        print(f"{'met' if is_met else 'missed':7}the gateway {goal}: {found}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    for name in ["direct", "nginx", "gateway", "streams", "metrics"]:
        parser.add_argument(f"--{name}", required=True, metavar="URL")
    for name in ["pid", "rounds"]:
        parser.add_argument(f"--{name}", required=True, type=int)
    arguments = parser.parse_args()
    urls = {"direct": arguments.direct, "nginx": arguments.nginx, "gateway": arguments.gateway}
    Path("post.lua").write_text(WRK_SCRIPT % chat_body(model="small"))

    # The streams come first, because the kernel reports the peak of the process's whole life.
    memory = asyncio.run(measure_streams(arguments.streams, arguments.pid))
    wait_until_streams_are_closed(arguments.metrics)
    # This round is not counted. It fills the pools of connections.
    run_rounds(urls, CALLERS, rounds=1, seconds=2)
    print_report(run_rounds(urls, 1, arguments.rounds, seconds=2), run_rounds(urls, CALLERS, arguments.rounds, seconds=3), memory)


main()
