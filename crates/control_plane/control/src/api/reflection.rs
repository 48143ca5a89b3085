//! Both versions of gRPC's reflection service. They are built at the first call, because indexing the descriptors takes
//! longer than the rest of a small node's start, and most nodes are never asked.

use std::{collections::BTreeSet, sync::LazyLock};

use axum::{BoxError, Router, extract::Request, response::Response, routing::any};
use tonic::{Status, service::Routes};
use tonic_reflection::server::Builder;
use tower::ServiceExt;

use crate::operations::rpcs::rpcs;

/// A request has only a host, and the name of a file or a symbol.
const REQUEST_BYTES_MAX: usize = 4096;

/// Lists the services that an operator can call on a control node.
pub(super) fn list_services() -> Vec<String> {
    let own: BTreeSet<_> = rpcs().filter_map(|(rpc, _)| rpc.split('.').next()).collect();
    let standard = ["health.v1.Health", "reflection.v1.ServerReflection"].map(|name| format!("grpc.{name}"));
    own.iter().map(|name| format!("cinnabar.v1.{name}")).chain(standard).collect()
}

pub(super) fn router() -> Router {
    Router::new()
        .route("/grpc.reflection.v1.ServerReflection/{*method}", any(respond))
        .route("/grpc.reflection.v1alpha.ServerReflection/{*method}", any(respond))
}

async fn respond(request: Request) -> Response {
    static SERVICES: LazyLock<Result<Router, BoxError>> = LazyLock::new(build_services);

    match &*SERVICES {
        Ok(services) => {
            let Ok(response) = services.clone().oneshot(request).await;
            response
        }
        Err(error) => Status::internal(format!("cannot describe the API: {error}")).into_http(),
    }
}

fn build_services() -> Result<Router, BoxError> {
    let api = wire::describe_public_api()?;
    let configure = || {
        list_services()
            .into_iter()
            .fold(Builder::configure(), Builder::with_service_name)
            .register_file_descriptor_set(api.clone())
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
            .register_encoded_file_descriptor_set(tonic_types::pb::FILE_DESCRIPTOR_SET)
            .register_encoded_file_descriptor_set(tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET)
    };
    let v1 = configure().build_v1()?.max_decoding_message_size(REQUEST_BYTES_MAX);
    let v1alpha = configure().build_v1alpha()?.max_decoding_message_size(REQUEST_BYTES_MAX);
    Ok(Routes::new(v1).add_service(v1alpha).into_axum_router())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reflection_lists_every_public_service_except_lookups() {
        let files = wire::describe_public_api().unwrap().file;
        let names =
            files.iter().flat_map(|file| &file.service).map(|service| format!("cinnabar.v1.{}", service.name()));
        let unlisted: Vec<_> = names.filter(|name| !list_services().contains(name)).collect();

        assert_eq!(unlisted, [wire::v1::lookup_server::SERVICE_NAME]);
        assert!(build_services().unwrap().has_routes());
    }
}
