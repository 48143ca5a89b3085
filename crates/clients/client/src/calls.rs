//! One typed method for each unary call of the public API. Most are generated from the files in `proto`, and named
//! after their request: `CreateStoreRequest` becomes `create_store`.
//!
//! A call that creates a token is retried like any write. If the server no longer returns the token, the call fails
//! with an error that contains the token's id. If the caller chose the request id, the call succeeds instead, and the
//! reply lacks the secret token.

use std::{pin::Pin, time::Duration};

use bytes::Bytes;
use http::uri::PathAndQuery;
use tokio::time::Instant;
use tonic::{Request, Response, Status, Streaming, client::Grpc, transport::Channel};
use types::{Position, to_millis};
use wire::{
    LOOKUP_REPLY_BYTES_MAX, PublicError, internal, reason,
    requirement::Requirement,
    rpc::{ByteCodec, FieldLimitCodec, Payload, Rpc},
    v1,
};

use crate::{Client, ClientError, client::CallPolicy};

/// These calls may be slow to respond, so a single attempt gets the client's whole timeout.
const SLOW_CALLS: [&str; 9] = [
    "access.preview",
    "backups.take_over",
    "cluster.add",
    "cluster.promote",
    "cluster.remove",
    "cluster.transfer",
    "issuers.create",
    "logins.create",
    "receipts.wait_live",
];

macro_rules! write_methods {
    ($($service:ident $_module:ident $_server:ident $_client:path {
        $(
            $doc:literal $retry:ident $method:ident =
                $rpc:ident $_function:ident $_operation:ident($request:ident) -> $reply:ident;
        )*
    } streams $_streams:tt)*) => {
        impl Client {
            $($(
                #[doc = concat!(" Calls `", stringify!($service), ".", stringify!($rpc), "`.\n", $doc)]
                pub async fn $method(&self, request: v1::$request) -> Result<v1::$reply, ClientError> {
                    write_methods!(@call $retry self $request request)
                }
            )*)*
        }
    };
    (@call repeatable $client:ident $type:ident $request:ident) => {
        $client.decode_reply::<v1::$type>($client.send(choose_read_policy(v1::$type::OPERATION), $request).await)
    };
    (@call change $client:ident $type:ident $request:ident) => {{
        let mut request = $request;
        $client.decode_reply::<v1::$type>($client.send(CallPolicy::change(&mut request.request_id), request).await)
    }};
    (@call change_or_plan $client:ident $type:ident $request:ident) => {{
        let mut request = $request;
        let policy = CallPolicy::change(&mut request.request_id).for_dry_run(request.dry_run);
        $client.decode_reply::<v1::$type>($client.send(policy, request).await)
    }};
    (@call once $client:ident $type:ident $request:ident) => {{
        let mut request = $request;
        let needs_text = request.request_id.is_empty();
        let policy = CallPolicy::change(&mut request.request_id);
        let id = request.request_id.clone();

        let reply = $client.decode_reply::<v1::$type>($client.send(policy, request).await)?;
        if needs_text && reply.token.is_empty() {
            Err($client.explain_lost_token(v1::$type::OPERATION, &id, &reply.token_id))
        } else {
            Ok(reply)
        }
    }};
}

wire::with_services!(write_methods);

fn choose_read_policy(call: &str) -> CallPolicy {
    if SLOW_CALLS.contains(&call) { CallPolicy::slow() } else { CallPolicy::read() }
}

/// The RPC to call, and the release that a node needs for the request.
#[derive(Clone, Copy)]
struct Target {
    path: &'static str,
    requirement: Option<&'static Requirement>,
}

impl Target {
    fn choose_path(self) -> PathAndQuery {
        if let Some(proposal) = self.requirement.filter(|requirement| requirement.path.is_empty()) {
            return proposal.name_call(self.path).parse().unwrap_or_else(|_| PathAndQuery::from_static("/"));
        }
        PathAndQuery::from_static(match self.requirement.map_or(self.path, |requirement| requirement.path) {
            // Kept for the upgrade from 0.4.0. Its nodes know only these names, and clients are upgraded first.
            v1::SaveBackupRequest::PATH => "/cinnabar.v1.Snapshots/Save",
            v1::ConfirmBackupRequest::PATH => "/cinnabar.v1.Snapshots/Confirm",
            v1::RecoverSecretsRequest::PATH => "/cinnabar.v1.Snapshots/Recover",
            path => path,
        })
    }

    fn explain_status(self, status: Status) -> Status {
        match self.requirement {
            Some(requirement) => requirement.explain_status(status),
            None => status,
        }
    }
}

async fn prepare(channel: Channel) -> Result<Grpc<Channel>, Status> {
    let mut grpc = Grpc::new(channel);
    grpc.ready().await.map_err(|error| Status::unknown(format!("the connection is not ready: {error}")))?;
    Ok(grpc)
}

/// Makes one attempt to open a stream at a control node. A part may have up to 4 MiB, which is tonic's default.
pub(crate) async fn start_stream<M: Rpc>(
    channel: Channel,
    request: Request<M>,
) -> Result<Response<Streaming<M::Reply>>, Status> {
    let target = Target { path: M::PATH, requirement: Requirement::find(M::OPERATION, &request.get_ref().to_vec()) };
    let response =
        prepare(channel).await?.server_streaming(request, target.choose_path(), FieldLimitCodec::default()).await;
    response.map_err(|status| target.explain_status(status))
}

type Sending<'a> = Pin<Box<dyn Future<Output = Result<Bytes, ClientError>> + Send + 'a>>;

impl Client {
    fn send<M: Rpc>(&self, policy: CallPolicy, request: M) -> Sending<'_> {
        self.send_encoded(M::OPERATION, M::PATH, policy, request.to_vec())
    }

    /// Boxed and not generic, so that the retry loop and the gRPC stack are compiled once for all calls.
    fn send_encoded(
        &self,
        call: &'static str,
        path: &'static str,
        policy: CallPolicy,
        request: Vec<u8>,
    ) -> Sending<'_> {
        let requirement = Requirement::find(call, &request).or(self.is_proposing().then_some(Requirement::PROPOSAL));
        let target = Target { path, requirement };
        let send = move |channel, request| async move {
            let response = prepare(channel).await?.unary(request, target.choose_path(), ByteCodec).await;
            response.map_err(|status| target.explain_status(status))
        };
        Box::pin(self.call(call, policy.for_size(request.len()), Bytes::from(request), send))
    }

    fn decode_reply<M: Rpc>(&self, reply: Result<Bytes, ClientError>) -> Result<M::Reply, ClientError> {
        let reply = reply?;
        self.relay_warnings(&reply);
        M::Reply::from_bytes(reply).map_err(|error| self.explain_malformed_reply(M::OPERATION, &error))
    }
}

/// The longest time that one `wait_live` request waits at the server. Longer waits are split, so that a lost connection
/// is noticed.
const WAIT_STEP: Duration = Duration::from_secs(20);
/// The extra time that the client allows for a `wait_live` response, on top of the wait at the server.
const WAIT_MARGIN: Duration = Duration::from_secs(5);

impl Client {
    /// Registers a token signed with the recovery key. The client's own token is ignored. Repeating the call changes
    /// nothing and returns an `already_exists` error.
    pub async fn recover_access(&self, request: internal::RecoverRequest) -> Result<(), ClientError> {
        self.call("enrol.recover", CallPolicy::once(), request, |channel, request| async move {
            internal::enrol_client::EnrolClient::new(channel).recover(request).await
        })
        .await
        .map(drop)
    }

    /// Waits until `position` is live on every edge that must have it. With a `wait` of zero, it only counts the edges.
    ///
    /// # Errors
    /// Fails with [`wire::ErrorKind::NotLive`] if `wait` has elapsed, or if an edge that is away may still accept what the
    /// change withdraws.
    pub async fn wait_live(&self, position: Position, wait: Duration) -> Result<v1::WaitLiveReply, ClientError> {
        self.wait_live_for_store(None, position, wait).await
    }

    /// Like [`Client::wait_live`], for a change in one store. Only edges in the store's key domain are counted.
    pub async fn wait_live_for_store(
        &self,
        store: Option<v1::StoreRef>,
        position: Position,
        wait: Duration,
    ) -> Result<v1::WaitLiveReply, ClientError> {
        let deadline = Instant::now() + wait;
        loop {
            let step = deadline.saturating_duration_since(Instant::now()).min(WAIT_STEP);
            let deadline_ms = to_millis(step).max((!wait.is_zero()).into());
            let request = v1::WaitLiveRequest {
                position: Some(position.into()),
                deadline_ms,
                store: store.clone(),
                rollout: None,
            };

            let error = match self.timeout(step + WAIT_MARGIN).wait_live_once(request).await {
                Ok(reply) if reply.is_everywhere() || wait.is_zero() => return Ok(reply),
                // Kept for the upgrade from 0.4.0, whose nodes report an unmet wait as a success.
                Ok(reply) => {
                    let problem = format!("live on only {} of {} edges", reply.edges_live, reply.edges_known);
                    let error = reply.reject(reason::COMMITTED_NOT_LIVE, &problem);
                    ClientError::new(v1::WaitLiveRequest::OPERATION, "a control node", error)
                }
                Err(error) => error,
            };
            if error.error.reason != reason::COMMITTED_NOT_LIVE || Instant::now() >= deadline {
                return Err(error);
            }
        }
    }

    /// Reads one value.
    pub async fn get(&self, mut request: v1::GetRequest) -> Result<v1::Found, ClientError> {
        self.raise_freshness(&mut request.freshness);
        let send = |channel, request| async move { v1::lookup_client::LookupClient::new(channel).get(request).await };
        self.call("lookup.get", CallPolicy::lookup(), request, send)
            .await
            .inspect(|found| self.require_position(found.position))
    }

    /// Reports which values this instance has in use.
    pub async fn report_use(&self, request: v1::ReportUseRequest) -> Result<v1::ReportUseReply, ClientError> {
        let send =
            |channel, request| async move { v1::lookup_client::LookupClient::new(channel).report_use(request).await };
        self.call("lookup.report_use", CallPolicy::lookup(), request, send).await
    }

    /// Lists the names under which the caller reads secrets, without their values.
    pub async fn list_bound(&self, mut request: v1::ListBoundRequest) -> Result<v1::ListBoundReply, ClientError> {
        self.raise_freshness(&mut request.freshness);
        self.call("lookup.list", CallPolicy::lookup(), request, |channel, request| async move {
            let client = v1::lookup_client::LookupClient::new(channel);
            client.max_decoding_message_size(LOOKUP_REPLY_BYTES_MAX).list(request).await
        })
        .await
        .inspect(|listed| self.require_position(listed.position))
    }

    /// Reads several values as they were at one moment. Returns one result per value, in the order of the request. An
    /// error for one value does not affect the others.
    ///
    /// # Errors
    /// Returns [`ClientError`] if there is no reply at all.
    pub async fn get_many(
        &self,
        mut request: v1::GetManyRequest,
    ) -> Result<Vec<Result<v1::Found, PublicError>>, ClientError> {
        self.raise_freshness(&mut request.freshness);

        let reply = self.call("lookup.get_many", CallPolicy::lookup(), request, |channel, request| async move {
            let client = v1::lookup_client::LookupClient::new(channel);
            let reply = client.max_decoding_message_size(LOOKUP_REPLY_BYTES_MAX).get_many(request).await?;
            let reply = reply.map(|reply| reply.outcomes.into_iter().map(v1::Outcome::into_result).collect::<Vec<_>>());

            // With remote edges, fail the whole call if any value has a transient error. The retry goes to another
            // edge, which may have a KEK that this edge lacks.
            let transient = reply
                .get_ref()
                .iter()
                .filter_map(|outcome| outcome.as_ref().err())
                .find(|error| error.kind.retryable());
            match transient {
                Some(error) if self.remote().is_some() => Err(error.clone().into()),
                _ => Ok(reply),
            }
        });

        reply
            .await
            .inspect(|outcomes| self.require_position(outcomes.iter().flatten().find_map(|found| found.position)))
    }
}
