//! The standard gRPC health service. It reads the same checks as `/readyz`, so the two always agree.

use futures::stream::{self, BoxStream};
use runtime::health::Readiness;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};
use tonic_health::pb::{
    HealthCheckRequest, HealthCheckResponse,
    health_check_response::ServingStatus,
    health_server::{Health, HealthServer},
};

/// Unauthenticated clients may call this service, and a request holds only a name.
const REQUEST_BYTES_MAX: usize = 1024;

#[derive(Clone)]
pub struct HealthService {
    service: &'static str,
    readiness: Readiness,
    stop: CancellationToken,
}

impl HealthService {
    /// Reports the node's status under the empty name and under `service`. It is `NOT_SERVING` once `stop` is cancelled.
    pub fn build_server(service: &'static str, readiness: Readiness, stop: CancellationToken) -> HealthServer<Self> {
        HealthServer::new(Self { service, readiness, stop }).max_decoding_message_size(REQUEST_BYTES_MAX)
    }

    fn is_serving(&self) -> bool {
        self.readiness.is_ready() && !self.stop.is_cancelled()
    }

    async fn wait_for_change(&self, was_serving: bool) {
        let changed = self.stop.run_until_cancelled(self.readiness.wait_until(!was_serving)).await;
        if changed.is_none() && !was_serving {
            std::future::pending().await
        }
    }
}

fn build_response(is_serving: bool) -> HealthCheckResponse {
    HealthCheckResponse { status: if is_serving { ServingStatus::Serving } else { ServingStatus::NotServing }.into() }
}

#[tonic::async_trait]
impl Health for HealthService {
    type WatchStream = BoxStream<'static, Result<HealthCheckResponse, Status>>;

    async fn check(&self, request: Request<HealthCheckRequest>) -> Result<Response<HealthCheckResponse>, Status> {
        if !["", self.service].contains(&request.get_ref().service.as_str()) {
            return Err(Status::not_found("service not registered"));
        }
        Ok(Response::new(build_response(self.is_serving())))
    }

    async fn watch(&self, request: Request<HealthCheckRequest>) -> Result<Response<Self::WatchStream>, Status> {
        self.check(request).await?;
        Ok(Response::new(Box::pin(stream::unfold((self.clone(), None), |(health, last)| async move {
            if let Some(was_serving) = last {
                health.wait_for_change(was_serving).await;
            }
            let is_serving = health.is_serving();
            Some((Ok(build_response(is_serving)), (health, Some(is_serving))))
        }))))
    }
}
