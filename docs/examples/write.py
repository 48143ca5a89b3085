"""Usage: write.py STORE NAME. Creates or updates a secret with each line of stdin."""

import os
import sys
import time
import uuid
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

import grpc
from cinnabar.v1 import common_pb2, receipts_pb2, receipts_pb2_grpc, secrets_pb2, secrets_pb2_grpc
from google.rpc.error_details_pb2 import ErrorInfo, RetryInfo
from grpc_status import rpc_status

Reply = TypeVar("Reply")
LOST = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED, grpc.StatusCode.CANCELLED)


def connect(addresses: str) -> grpc.Channel:
    tls = grpc.ssl_channel_credentials(Path(os.environ["CA_FILE"]).read_bytes())
    token = grpc.access_token_call_credentials(Path(os.environ["TOKEN_FILE"]).read_text().strip())
    options = [
        ("grpc.ssl_target_name_override", "control.cinnabar.internal"),
        ("grpc.keepalive_time_ms", 10_000),
        ("grpc.keepalive_timeout_ms", 5000),
        ("grpc.http2.ping_timeout_ms", 5000),
        ("grpc.service_config", '{"loadBalancingConfig": [{"round_robin": {}}], "healthCheckConfig": {"serviceName": ""}}'),
    ]
    target = f"ipv4:{addresses}" if "," in addresses else addresses
    return grpc.secure_channel(target, grpc.composite_channel_credentials(tls, token), options)


class MissingSecret(Exception):
    """The store has no secret of this name."""


def call(method: Callable[..., Reply], request: object) -> Reply:
    """Retries for a minute. Every attempt has the same request_id, so a write is applied once."""
    end = time.monotonic() + 60
    while True:
        try:
            return method(request, timeout=10)
        except grpc.RpcError as error:
            status, info, retry = rpc_status.from_call(error), ErrorInfo(), RetryInfo()
            for detail in status.details if status else []:
                detail.Unpack(info)
                detail.Unpack(retry)
            if info.reason == "NO_SECRET":
                raise MissingSecret from error
            if not (retry.HasField("retry_delay") or error.code() in LOST) or time.monotonic() > end:
                sys.exit(f"{info.reason or error.code().name}: {error.details()}")
            time.sleep(max(retry.retry_delay.ToMilliseconds() / 1000, 0.2))


channel = connect(os.environ["CONTROL"])
secrets, receipts = secrets_pb2_grpc.SecretsStub(channel), receipts_pb2_grpc.ReceiptsStub(channel)
store = common_pb2.StoreRef(store=sys.argv[1])
secret = common_pb2.SecretRef(store=sys.argv[1], secret=sys.argv[2])
version, is_staged = None, False

for value in (line.rstrip(b"\r\n") for line in sys.stdin.buffer):
    try:
        update = secrets_pb2.SetValueRequest(secret=secret, value=value, expect_version=version, request_id=str(uuid.uuid4()))
        reply = call(secrets.SetValue, update)
        version, receipt, is_staged = reply.version, reply.receipt, reply.HasField("rollout")
    except MissingSecret:
        new = secrets_pb2.NewSecret(name=secret.secret, value=value)
        reply = call(secrets.Create, secrets_pb2.CreateSecretsRequest(store=store, secrets=[new], request_id=str(uuid.uuid4())))
        version, receipt = reply.secrets[0].current_version, reply.receipt

if version is None:
    sys.exit("stdin is empty")
if is_staged:
    sys.exit(f"version {version} is being rolled out in stages, so the old value is still in use")
for _ in range(6):
    live = call(receipts.WaitLive, receipts_pb2.WaitLiveRequest(position=receipt.position, store=store, deadline_ms=5000))
    if live.edges_live >= live.edges_known and not live.controls_unheard:
        print(f"version {version} is live on {live.edges_live} edges")
        break
else:
    sys.exit(f"version {version} is saved, but has not reached every edge")
