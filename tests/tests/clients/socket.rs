//! An edge's socket, used with the gRPC library of another language.

use tests::support::api::TestCluster;

/// The first call in `docs/reference/grpc.md`, which looks up the binding `DB`. The request is pre-encoded, so no
/// code generation is needed. The token identifies the consumer.
const GET: &str = r#"
import os, grpc
channel = grpc.insecure_channel("unix:" + os.environ["SOCKET"])
get = channel.unary_unary("/cinnabar.v1.Lookup/Get")
headers = [("authorization", "Bearer " + os.environ["TOKEN"])]
for _ in range(2):
    print(get(b"\x12\x04\x0a\x02DB", metadata=headers, timeout=30).count(b"hunter2"))
"#;

#[tokio::test(flavor = "multi_thread")]
async fn python_grpc_reads_from_socket_with_default_options() {
    let cluster = TestCluster::new(1).await;
    let operator = cluster.fleet.operator();
    let (_, token) = operator.consumer_token().await;
    operator.until_live(operator.create_bound("DB", b"hunter2").await).await;

    let socket = cluster.fleet.socket("edge-1").display().to_string();
    let user = cluster.user("python", &token, None).with(&[("SOCKET", &socket), ("TOKEN", &token)]);
    let run = user.python("grpc", GET).await;
    assert_eq!((run.code, run.stdout.as_str()), (0, "1\n1\n"), "{}", run.stderr);
}
