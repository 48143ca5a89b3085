//! Every request passes the admission layer before its body is read. [`admit`] takes three steps:
//!
//! 1. If this node does not know the request's token or session, it catches up with the cluster.
//! 2. It rejects a sender that may not use the service ([`Access`]).
//! 3. It sets a timeout for receiving the body.

use std::{net::IpAddr, sync::Arc};

use axum::{
    Router,
    body::Body,
    extract::{Request, State},
    middleware::{self, Next},
    response::{IntoResponse, Response},
};
use futures::stream;
use http::{Extensions, HeaderMap, request::Parts};
use http_body_util::{BodyExt, StreamBody};
use runtime::listen::Peer;
use state::record::NodeRole;
use tonic::Status;
use types::NodeId;
use wire::ErrorKind;

use crate::{
    audit,
    core::Core,
    error::ApiError,
    request::{
        call::{Call, Credential, find_session, read_session, read_token},
        caller::{Caller, find_valid_token},
    },
};

/// Client-streaming calls, which have no body timeout. They detect an idle caller themselves.
const STREAMS: [&str; 3] = [
    "/cinnabar.internal.v1.Feed/Subscribe",
    "/cinnabar.internal.v1.History/SendReplica",
    "/cinnabar.internal.v1.Raft/Append",
];
/// The sign-in calls, which a browser makes before it has a credential.
const SIGN_IN: [&str; 3] =
    ["/cinnabar.v1.Sessions/Start", "/cinnabar.v1.Logins/Describe", "/cinnabar.v1.Logins/Create"];
/// The internal services that edges call. A relay with `nodes_only` exposes nothing else.
const NODE_SERVICES: [&str; 8] = ["Enrol", "Feed", "History", "Reads", "Runners", "Scripts", "Succession", "Usage"];

const ENROL: &str = "/cinnabar.internal.v1.Enrol/";
const RESET_TIME: &str = "/cinnabar.v1.Cluster/ResetTime";

/// The senders that the admission layer lets through to a service.
#[derive(Clone, Copy)]
pub(crate) enum Access {
    /// Callers with a valid token or a control node's certificate, once this node is up. The request gets a [`Call`].
    Callers,
    /// Browsers with a valid session or token, and browsers that are signing in. They are admitted once this node is
    /// up. The request gets a [`Call`].
    Browsers,
    /// Nodes whose key is in the registry, once this node is up. The request gets a [`CallingNode`].
    Nodes,
    /// Anyone, once this node is up. The service authenticates its callers itself.
    AllOnceUp,
    /// Anyone, at any time. The service authenticates its callers itself, if it needs to.
    All,
    /// Anyone, at any time. REST handles its own authentication and body timeouts.
    Rest,
}

#[derive(Clone, Copy)]
pub(crate) struct CallingNode {
    pub(crate) id: NodeId,
    pub(crate) role: NodeRole,
}

impl CallingNode {
    pub(crate) fn from_request<M>(request: &tonic::Request<M>) -> Result<Self, Status> {
        request
            .extensions()
            .get()
            .copied()
            .ok_or_else(|| Status::internal("the caller was not identified, which is a bug in Cinnabar"))
    }
}

/// Marks a request that exceeded the rate limit for unknown tokens. Services that need no token ignore the marker.
#[derive(Clone)]
struct OverLimit(ApiError);

/// Puts the admission layer in front of `routes`.
pub(crate) fn guard_routes(core: &Arc<Core>, access: Access, routes: Router) -> Router {
    routes.layer(middleware::from_fn_with_state((core.clone(), access), admit))
}

async fn admit(State((core, access)): State<(Arc<Core>, Access)>, request: Request, next: Next) -> Response {
    let (mut head, body) = request.into_parts();
    if head.extensions.get().is_some_and(Peer::is_nodes_only) && !is_node_call(head.uri.path()) {
        // gRPC clients map HTTP 403 to PERMISSION_DENIED.
        return http::StatusCode::FORBIDDEN.into_response();
    }

    // Authenticate the sender. Only an unknown token makes the node catch up first.
    if let Some(call) = read_call_of_known_caller(&core, access, &head) {
        head.extensions.insert(call);
    } else {
        if let Err(error) = catch_up_for_unknown_token(&core, access, &head).await {
            head.extensions.insert(OverLimit(error));
        }
        if let Err(error) = check_access(&core, access, &mut head) {
            return Status::from(error).into_http();
        }
    }

    // Set the body timeout. Exemptions depend on the route rather than the content type, because a caller can send any
    // content type to a gRPC service.
    let has_own_timeout = matches!(access, Access::Rest) || STREAMS.contains(&head.uri.path());
    let body = if has_own_timeout { body } else { with_body_timeout(&core, body) };

    next.run(Request::from_parts(head, body)).await
}

fn is_node_call(path: &str) -> bool {
    let call = path.strip_prefix("/cinnabar.internal.v1.").and_then(|rest| rest.split_once('/'));
    call.is_some_and(|(service, method)| NODE_SERVICES.contains(&service) && (service, method) != ("Enrol", "Recover"))
}

/// Returns the parsed call if this node already knows the caller. This is the fast path, which nearly all calls take.
/// It hashes and looks up the token only once.
fn read_call_of_known_caller(core: &Core, access: Access, head: &Parts) -> Option<Call> {
    if !matches!(access, Access::Callers) || !core.is_open() || core.hold.is_some() {
        return None;
    }

    let call = Call {
        resets_time: head.uri.path() == RESET_TIME,
        ..Call::from_grpc(core, &head.headers, head.extensions.get())
    };
    Caller::identify(&core.consensus.local_state(), &call, core.now()).is_ok().then_some(call)
}

/// Catches up with the cluster if the request's token is unknown, because another node may have just created the token.
/// Catching up is rate limited, and a caller over the limit gets a retry delay.
///
/// An expired token takes the same path as an unknown one, so that response time does not distinguish them.
async fn catch_up_for_unknown_token(core: &Core, access: Access, head: &Parts) -> Result<(), ApiError> {
    let Some(token) = read_token(&head.headers) else { return Ok(()) };
    if !core.is_open() {
        return Ok(());
    }

    let session = if matches!(access, Access::Browsers) { read_session(&head.headers) } else { None };
    let is_unknown = || match (&token, session) {
        (_, Some(session)) => find_session(core, session).is_none(),
        (Credential::Token(hash), None) => {
            matches!(find_valid_token(&core.consensus.local_state(), hash, core.now()), Ok(None))
        }
        _ => true,
    };

    if !is_unknown() {
        return Ok(());
    }

    core.limits.count_unknown_token(peer_ip(&head.extensions))?;

    if !core.is_leader()
        && (session.is_some() || matches!(token, Credential::Token(_)))
        && let Some(_permit) = core.limits.try_acquire_catch_up_permit()
    {
        // If catching up fails, the token is checked against this node's local state.
        let _ = core.newest_state().await;
    }

    if is_unknown() {
        metrics::counter!("cinnabar_control_failed_logins_total").increment(1);
    }

    Ok(())
}

fn check_access(core: &Core, access: Access, head: &mut Parts) -> Result<(), ApiError> {
    match access {
        Access::Browsers if SIGN_IN.contains(&head.uri.path()) => {
            check_open(core)?;
            let call = Call::from_dashboard(core, &HeaderMap::new(), head.extensions.get());
            head.extensions.insert(call);
        }
        Access::Callers | Access::Browsers => {
            let read_call = if matches!(access, Access::Browsers) { Call::from_dashboard } else { Call::from_grpc };
            let call = Call {
                resets_time: head.uri.path() == RESET_TIME,
                ..read_call(core, &head.headers, head.extensions.get())
            };
            check_caller(core, &call, &head.extensions)
                .map_err(|error| error.with_request_id(call.origin.request.clone()))?;
            head.extensions.insert(call);
        }
        Access::Nodes => {
            check_open(core)?;
            let unknown =
                || ApiError::new(ErrorKind::Unauthenticated, "only nodes of this cluster may call this method");
            let node = identify_node(core, head.extensions.get()).ok_or_else(unknown)?;
            head.extensions.insert(node);
        }
        Access::AllOnceUp => check_open(core)?,
        Access::All if core.hold.is_some() && head.uri.path().starts_with(ENROL) => check_open(core)?,
        Access::All | Access::Rest => {}
    }
    Ok(())
}

pub(crate) fn check_open(core: &Core) -> Result<(), ApiError> {
    if core.hold.is_some() {
        return Err(crate::cluster::hold::reject_call());
    }
    if core.is_open() {
        return Ok(());
    }

    Err(ApiError::new(
        ErrorKind::Unavailable,
        "this control node is not ready yet: try another node, or check its /readyz",
    ))
}

/// Rejects a caller that is unknown to this node's local state. Each operation identifies its caller again, on the
/// state that it works with.
pub(crate) fn check_caller(core: &Core, call: &Call, extensions: &Extensions) -> Result<(), ApiError> {
    let is_restorer = |held: &Arc<crate::cluster::hold::Held>| matches!(call.credential, Credential::Token(hash) if hash == held.hold.token());
    if !core.is_open() || !core.hold.as_ref().is_some_and(is_restorer) {
        check_open(core)?;
    }
    if let Some(OverLimit(error)) = extensions.get() {
        return Err(error.clone());
    }

    let result = Caller::identify(&core.consensus.local_state(), call, core.now()).map(drop);
    // An expired token has a known owner, so its rejection is audited. Rejections of unknown callers are not.
    result.inspect_err(|error| audit::note_rejection(core, call, "door", error))
}

fn identify_node(core: &Core, peer: Option<&Peer>) -> Option<CallingNode> {
    let (id, certificate) = core.certified_node(peer)?;
    let record = core.consensus.local_state().node(id).ok()??;

    let is_valid =
        !certificate.is_expired(core.now()) && record.revoked.is_none() && certificate.continues(&record.public_key);
    is_valid.then_some(CallingNode { id, role: record.role })
}

/// Fails a body that does not arrive within the request timeout. Otherwise a caller could hold a slot and memory by
/// announcing a message and sending it late, or never.
fn with_body_timeout(core: &Core, body: Body) -> Body {
    let timeout = core.request_timeout;
    let timeout_error = move || {
        let message = format!(
            "the request was not received within {timeout:?}, so nothing was changed: try again. On a slow link, \
             send less data or raise `connections.request_timeout`"
        );
        axum::Error::new(Status::from(ApiError::new(ErrorKind::DeadlineExceeded, message)))
    };

    let frames = stream::unfold(Some((body, core.clock.sleep(timeout))), move |pending| async move {
        let (mut body, mut deadline) = pending?;
        tokio::select! {
            biased;
            frame = body.frame() => Some((frame?, Some((body, deadline)))),
            () = &mut deadline => Some((Err(timeout_error()), None)),
        }
    });
    Body::new(StreamBody::new(frames))
}

fn peer_ip(extensions: &Extensions) -> Option<IpAddr> {
    extensions.get().and_then(Peer::address).map(|address| address.ip())
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;

    #[test]
    fn every_client_streaming_rpc_is_exempt_from_body_timeout() {
        let files = prost_types::FileDescriptorSet::decode(wire::DESCRIPTORS).unwrap().file;
        let mut client_streaming: Vec<_> = files
            .iter()
            .flat_map(|file| file.service.iter().map(move |service| (file, service)))
            .flat_map(|(file, service)| service.method.iter().map(move |method| (file, service, method)))
            .filter(|(_, service, method)| method.client_streaming() && service.name() != "Lookup")
            .map(|(file, service, method)| format!("/{}.{}/{}", file.package(), service.name(), method.name()))
            .collect();
        client_streaming.sort();

        assert_eq!(client_streaming, STREAMS);
    }
}
