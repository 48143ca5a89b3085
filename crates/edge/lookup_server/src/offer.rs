//! The services on a node's lookup listeners: lookups, health, and any others that the node adds.

use std::{sync::Arc, time::Duration};

use axum::Router;
use lookup::{Authenticator, Lookup};
use runtime::health::Readiness;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use types::NodeName;
use wire::v1::lookup_server::SERVICE_NAME;

use crate::{
    HealthService, http,
    service::{Service, ServiceOptions},
};

/// The configured limits of lookups.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LookupLimits {
    /// The maximum number of open watches.
    pub watches_max: usize,
    /// The maximum number of lookups per stream that may wait for a position.
    pub pipelined_max: usize,
    /// The listener aborts a call after this time.
    pub request_timeout: Duration,
}

pub struct LookupServices {
    /// Serves frames and systemd credentials.
    pub(crate) service: Service,
    /// Serves gRPC and HTTP.
    pub(crate) routes: Routes,
    pub(crate) readiness: Readiness,
}

impl LookupServices {
    /// Creates the lookup and health services of the node `name`. Watches and lookup streams close when `stop` is
    /// cancelled.
    pub fn lookups(
        lookup: Arc<Lookup>,
        authenticator: Authenticator,
        name: NodeName,
        limits: LookupLimits,
        readiness: Readiness,
        stop: CancellationToken,
    ) -> Self {
        let options = ServiceOptions {
            watches_max: limits.watches_max,
            stream_waiting_max: limits.pipelined_max,
            // A lookup must time out before the listener aborts the call, so that the caller gets its error.
            timeout_max: limits.request_timeout / 10 * 9,
            ..ServiceOptions::default()
        };

        let health = HealthService::build_server(vec![SERVICE_NAME.to_owned()], readiness.clone(), stop.clone());
        let service = Service::new(lookup, authenticator, name, options, stop);
        let routes =
            Routes::from(http::router(service.clone())).add_service(health).add_service(service.clone().into_server());
        Self { routes, service, readiness }
    }

    /// Adds more services with `add`.
    #[must_use]
    pub fn with_grpc(self, add: impl FnOnce(Routes) -> Routes) -> Self {
        Self { routes: add(self.routes), ..self }
    }

    /// Adds plain HTTP routes.
    #[must_use]
    pub fn with_http(self, paths: Router) -> Self {
        Self { routes: Routes::from(self.routes.into_axum_router().merge(paths)), ..self }
    }
}
