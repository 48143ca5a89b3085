"""Usage: read.py SOCKET. Prints a user and a password whenever they change."""

import os
import sys
import time
from pathlib import Path

import grpc
from cinnabar.v1.lookup_pb2 import ReportUseRequest, WatchAllRequest, WatchedValue
from cinnabar.v1.lookup_pb2_grpc import LookupStub

lookup = LookupStub(grpc.insecure_channel(f"unix:{sys.argv[1]}", [("grpc.max_reconnect_backoff_ms", 2000)]))
request = WatchAllRequest()
values: dict[str, WatchedValue] = {}
report = ReportUseRequest(following=True)

while True:
    token = [("authorization", "Bearer " + Path(os.environ["TOKEN_FILE"]).read_text().strip())]
    draft = values
    try:
        for part in lookup.WatchAll(request, metadata=token):
            draft = {} if part.from_scratch else {name: draft[name] for name in draft.keys() - set(part.removed)}
            draft.update((item.name, item) for item in part.changed)
            if not part.complete:
                continue
            values, request.resume_token = draft, part.resume_token
            if part.age_ms > 60_000:
                print("the edge is cut off, so the values may be old", file=sys.stderr)

            pair = [item for name in ("DB_USER", "DB_PASSWORD") for item in values.values() if item.variable == name]
            if len(pair) == 2 and report.tags != [item.tag for item in pair]:
                print(pair[0].value.decode(), pair[1].value.decode(), flush=True)  # A service reconnects here.
                report.tags[:] = [item.tag for item in pair]
            lookup.ReportUse(report, metadata=token, timeout=5)
    except grpc.RpcError as error:
        print("keeping the last values:", error.details(), file=sys.stderr)
        time.sleep(1)
