//! Calls and request fields that another release does not have.

use tonic::{Request, Response, Status, client::Grpc};
use wire::{
    ErrorKind, PublicError,
    internal::{self, peers_server::PeersServer},
    reason, v1,
};

use super::create_secret;
use crate::harness::{Cluster, Fixture, leader, store, until, with_store};

/// A control node of release 0.4, which knows an operation only by its plain name.
#[derive(Clone)]
struct OldPeer;

#[tonic::async_trait]
impl internal::peers_server::Peers for OldPeer {
    type WatermarksStream = tokio_stream::Empty<Result<internal::WatermarksReply, Status>>;

    async fn hand_over(
        &self,
        request: Request<internal::HandOverRequest>,
    ) -> Result<Response<internal::HandOverReply>, Status> {
        if request.get_ref().operation != "secrets.write" {
            return Err(PublicError::new(ErrorKind::InvalidArgument, "this node cannot decode the request").into());
        }
        let outcome = Some(internal::hand_over_reply::Outcome::Reply(Default::default()));
        Ok(Response::new(internal::HandOverReply { outcome, ..Default::default() }))
    }

    async fn watermarks(
        &self,
        _: Request<internal::WatermarksRequest>,
    ) -> Result<Response<Self::WatermarksStream>, Status> {
        Err(Status::unavailable("not needed here"))
    }

    async fn read_audit(
        &self,
        _: Request<internal::ReadAuditRequest>,
    ) -> Result<Response<internal::ReadAuditReply>, Status> {
        Err(Status::unavailable("not needed here"))
    }

    async fn seen(&self, _: Request<internal::SeenRequest>) -> Result<Response<internal::SeenReply>, Status> {
        Err(Status::unavailable("not needed here"))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn new_field_is_forwarded_only_to_a_node_that_knows_it() {
    let cluster = Cluster::new(3).await;
    cluster.fixture(2).lock();
    cluster.fixture(3).lock();
    let mut nodes = cluster.start_three_voters().await;
    with_store(&cluster.client(&[1])).await;
    let at_locked = cluster.client(&[2]);
    create_secret(&at_locked, "A").await;

    let write = |candidate| v1::WriteSecretsRequest {
        store: store("default"),
        put: vec![v1::SecretPut { name: "A".into(), value: "next".into(), candidate, ..Default::default() }],
        ..Default::default()
    };
    let written = at_locked.write_secrets(write(true)).await.unwrap().secrets.remove(0).secret.unwrap();
    assert_eq!((written.current_version, written.candidate_version), (1, 2));

    // The only unlocked node is rolled back.
    nodes.remove(0).stop().await;
    let old = cluster.serve_fake(1, PeersServer::new(OldPeer)).await;
    leader(&cluster.client(&[2, 3])).await;
    until("the old node takes a write without new fields", async || at_locked.write_secrets(write(false)).await.ok())
        .await;

    let error = at_locked.write_secrets(write(true)).await.unwrap_err().error;
    assert_eq!((error.kind, error.reason.as_str()), (ErrorKind::Unsupported, reason::NODE_TOO_OLD));

    drop(old);
    for node in nodes {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unknown_call_says_which_side_to_upgrade() {
    let fixture = Fixture::new();
    let node = fixture.start().await;

    for (path, expected) in [
        ("/cinnabar.v1.Secrets/Removed", reason::UNKNOWN_CALL),
        ("/cinnabar.v1.Removed/List", reason::UNKNOWN_CALL),
        ("/cinnabar.v1.Secrets/Write@99.0", reason::NODE_TOO_OLD),
        ("/cinnabar.v1.Added/List@99.0", reason::NODE_TOO_OLD),
    ] {
        let mut request = Request::new(());
        request.metadata_mut().insert("authorization", format!("Bearer {}", fixture.first_token()).parse().unwrap());
        let mut grpc = Grpc::new(node.channel(None));
        grpc.ready().await.unwrap();

        let codec = tonic_prost::ProstCodec::<(), ()>::default();
        let error = PublicError::from_status(&grpc.unary(request, path.parse().unwrap(), codec).await.unwrap_err());
        assert_eq!((error.kind, error.reason.as_str()), (ErrorKind::Unsupported, expected), "{path}");
    }
    node.stop().await;
}
