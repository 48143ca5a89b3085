//! The standard gRPC health service.

use tonic_health::pb::{HealthCheckRequest, health_check_response::ServingStatus, health_client::HealthClient};

use crate::harness::{Fixture, until};

#[tokio::test]
async fn grpc_health_status_follows_node_readiness() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    until("the node is ready", async || node.control.readiness().is_ready().then_some(())).await;
    let mut health = HealthClient::new(node.channel(None));

    for service in ["", "cinnabar.v1.Secrets"] {
        let request = HealthCheckRequest { service: service.into() };
        let mut watch = health.watch(request.clone()).await.unwrap().into_inner();
        let mut expect = async |status: ServingStatus| {
            assert_eq!(health.check(request.clone()).await.unwrap().into_inner().status(), status);
            assert_eq!(watch.message().await.unwrap().unwrap().status(), status);
        };

        expect(ServingStatus::Serving).await;
        let check = node.control.readiness().check("test");
        expect(ServingStatus::NotServing).await;
        check.ready_with_limits("a warning");
        expect(ServingStatus::Serving).await;
    }

    assert_eq!(
        health.check(HealthCheckRequest { service: "other".into() }).await.unwrap_err().code(),
        tonic::Code::NotFound
    );
    node.stop().await;
}
