//! The standard gRPC health service. It reads the same checks as `/readyz`, so the two always agree.

use std::sync::Arc;

use futures::{
    StreamExt,
    stream::{self, BoxStream},
};
use runtime::{health::Readiness, listen::WaitPermit};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};
use tonic_health::pb::{
    HealthCheckRequest, HealthCheckResponse,
    health_check_response::ServingStatus,
    health_server::{Health, HealthServer},
};

/// The maximum request size. Small, because unauthenticated clients may call this service and a request holds only a
/// name.
const REQUEST_BYTES_MAX: usize = 1024;

#[derive(Clone)]
pub struct HealthService {
    services: Arc<[String]>,
    readiness: Readiness,
    stop: CancellationToken,
}

impl HealthService {
    /// Reports the node's status under the empty name and under each of `services`. It is `NOT_SERVING` once `stop` is
    /// cancelled.
    pub fn build_server(services: Vec<String>, readiness: Readiness, stop: CancellationToken) -> HealthServer<Self> {
        HealthServer::new(Self { services: services.into(), readiness, stop })
            .max_decoding_message_size(REQUEST_BYTES_MAX)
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
        let name = &request.get_ref().service;
        if !name.is_empty() && !self.services.contains(name) {
            return Err(Status::not_found("service not registered"));
        }
        Ok(Response::new(build_response(self.is_serving())))
    }

    async fn watch(&self, request: Request<HealthCheckRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let waiting = WaitPermit::acquire(request.extensions().get())
            .map_err(|error| wire::PublicError::new(wire::ErrorKind::Busy, error.to_string()))?;
        let hold_permit = move |_: &Result<HealthCheckResponse, Status>| {
            let _held = &waiting;
        };

        if self.check(request).await.is_err() {
            // The gRPC health specification requires the stream to stay open for an unknown service.
            let unknown = HealthCheckResponse { status: ServingStatus::ServiceUnknown.into() };
            return Ok(Response::new(
                stream::iter([Ok(unknown)]).chain(stream::pending()).inspect(hold_permit).boxed(),
            ));
        }

        let changes = stream::unfold((self.clone(), None), |(health, last)| async move {
            if let Some(was_serving) = last {
                health.wait_for_change(was_serving).await;
            }
            let is_serving = health.is_serving();
            Some((Ok(build_response(is_serving)), (health, Some(is_serving))))
        });
        Ok(Response::new(changes.inspect(hold_permit).boxed()))
    }
}
