"""Usage: write.py STORE. Each line of stdin has a user and a password, which are written together."""

import os
import sys
import uuid
from pathlib import Path

import grpc
from cinnabar.v1.secrets_pb2 import WriteSecretsRequest
from cinnabar.v1.secrets_pb2_grpc import SecretsStub

tls = grpc.ssl_channel_credentials(Path(os.environ["CA_FILE"]).read_bytes())
token = grpc.access_token_call_credentials(Path(os.environ["TOKEN_FILE"]).read_text().strip())
options = [
    ("grpc.service_config", Path("service-config.json").read_text()),
    ("grpc.ssl_target_name_override", "control.cinnabar.internal"),
    ("grpc.per_rpc_retry_buffer_size", 9 << 20),
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.http2.ping_timeout_ms", 5000),
]
nodes = os.environ["CONTROL"]
channel = grpc.secure_channel(f"ipv4:{nodes}" if "," in nodes else nodes, grpc.composite_channel_credentials(tls, token), options)

for line in sys.stdin.buffer:
    user, _, password = line.rstrip(b"\r\n").partition(b" ")
    put = [{"name": "DB_USER", "value": user}, {"name": "DB_PASSWORD", "value": password}]
    request = WriteSecretsRequest(store={"store": sys.argv[1]}, put=put, wait_ms=5000, request_id=str(uuid.uuid4()))
    reply = SecretsStub(channel).Write(request, timeout=60)

    for warning in reply.warnings:
        print(f"warning: {warning.message}", file=sys.stderr)
    state = "staged" if reply.HasField("rollout") else "live"
    print(f"version {reply.secrets[1].version} is {state} on {reply.live.edges_live} of {reply.live.edges_known} edges", flush=True)
