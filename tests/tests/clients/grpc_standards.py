"""Uses reflection, health and error details through gRPC's own libraries."""

import os
from pathlib import Path

import grpc
from cinnabar.v1.receipts_pb2 import WaitLiveRequest
from cinnabar.v1.receipts_pb2_grpc import ReceiptsStub
from cinnabar.v1.secrets_pb2 import WriteSecretsRequest
from cinnabar.v1.secrets_pb2_grpc import SecretsStub
from google.protobuf.descriptor_pool import DescriptorPool
from google.rpc.error_details_pb2 import ErrorInfo
from grpc_health.v1.health_pb2 import HealthCheckRequest, HealthCheckResponse
from grpc_health.v1.health_pb2_grpc import HealthStub
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import ProtoReflectionDescriptorDatabase
from grpc_status import rpc_status

tls, token = grpc.ssl_channel_credentials(Path("ca.pem").read_bytes()), grpc.access_token_call_credentials(Path("token").read_text())
control, edge = (grpc.secure_channel(os.environ[name], grpc.composite_channel_credentials(tls, token)) for name in ["CONTROL", "EDGE"])

database, health = ProtoReflectionDescriptorDatabase(control), HealthStub(control)
services, pool = list(database.get_services()), DescriptorPool(database)
assert {"cinnabar.v1.Secrets", "grpc.health.v1.Health"} <= set(services), services
assert pool.FindMessageTypeByName("google.rpc.ErrorInfo").fields
for service in services:
    assert "internal" not in service and "Lookup" not in service and pool.FindServiceByName(service).methods, service
    assert health.Check(HealthCheckRequest(service=service)).status == HealthCheckResponse.SERVING
assert next(health.Watch(HealthCheckRequest(service="other"))).status == HealthCheckResponse.SERVICE_UNKNOWN

for channel, size, compression, kind in [
    (control, 1, None, "invalid_argument"),
    (control, 12 << 20, None, "too_large"),
    (control, 1000, grpc.Compression.Gzip, "unsupported"),
    (edge, 1, None, "unsupported"),
]:
    request = WriteSecretsRequest(put=[{"value": bytes(size)}])
    error, info = SecretsStub(channel).Write.future(request, compression=compression).exception(), ErrorInfo()
    assert "cinnabar-error-bin" in dict(error.trailing_metadata()), error
    assert rpc_status.from_call(error).details[0].Unpack(info) and info.metadata["error_kind"] == kind, info

# One edge is down. The error arrives although the call's deadline is shorter than the wait.
write = WriteSecretsRequest(store={"store": "default"}, put=[{"name": "KEY", "value": b"2"}])
position = SecretsStub(control).Write(write).receipt.position
try:
    ReceiptsStub(control).WaitLive(WaitLiveRequest(position=position, deadline_ms=60_000), timeout=5)
    raise AssertionError("an unmet wait has succeeded")
except grpc.RpcError as error:
    assert error.code() == grpc.StatusCode.FAILED_PRECONDITION and "committed" in error.details(), error
live = ReceiptsStub(control).WaitLive(WaitLiveRequest(position=position), timeout=5)
assert live.edges_live < live.edges_known == 2, live
