//! `Enrol` serves nodes that join, renew or leave, and operators who have lost their tokens. Each call has its own
//! checks.

use std::sync::Arc;

use runtime::listen::Peer;
use seal::JoinToken;
use tonic::{Request, Response, Status, async_trait};
use wire::{
    internal::{
        BecomeMemberReply, BecomeMemberRequest, DescribeJoinReply, DescribeJoinRequest, EnrolledRole, JoinReply,
        JoinRequest, LeaveReply, LeaveRequest, RecoverReply, RecoverRequest, RegisterKeysReply, RegisterKeysRequest,
        RenewReply, RenewRequest, enrol_server::Enrol,
    },
    parse::FieldError,
};
use zeroize::Zeroize;

use super::{Services, run_grpc};
use crate::{
    cluster::enrol::{
        self,
        terms::{Proof, invalid_join_token},
    },
    core::Core,
    error::ApiError,
    operations::cluster::voting,
    operations::operation::{Need, Operation},
    request::call::Call,
};

/// A message together with its connection's peer, whose certificate identifies the calling node.
struct FromPeer<M> {
    peer: Option<Peer>,
    message: M,
}

fn attach_peer<M>(request: Request<M>) -> Request<FromPeer<M>> {
    let peer = request.extensions().get::<Peer>().cloned();
    request.map(|message| FromPeer { peer, message })
}

static JOIN: Operation<JoinRequest, JoinReply> = Operation::repeatable_change("enrol.join", Need::OwnProof, &join);

async fn join(core: Arc<Core>, call: Call, mut message: JoinRequest) -> Result<JoinReply, ApiError> {
    let proof = match message.pod_token.trim() {
        "" => JoinToken::hash_of_secret(&message.token).map(Proof::from_join_token),
        _ if message.role() != EnrolledRole::Edge => {
            return Err(FieldError::new("role", "must be edge when joining with a pod token").into());
        }
        text => Some(Proof::from_pod_token(&core, &call, text).await?),
    };
    message.token.zeroize();

    let join_limiter = &core.enrolment.join_limiter;
    let now = core.clock.monotonic();
    let _permit = match proof.as_ref().filter(|proof| proof.is_pod_token() || is_usable(&core, proof.hash)) {
        Some(proof) => join_limiter.enter_with_token(proof.hash, now)?,
        None => join_limiter.enter(call.address, now)?,
    };

    // This future is boxed because it is large.
    Box::pin(enrol::join::join(&core, &call, &proof.ok_or_else(invalid_join_token)?, message)).await
}

/// Whether a join token is usable. Checks only the local state, so that an unauthenticated client causes no work on
/// other nodes.
fn is_usable(core: &Core, token: [u8; 32]) -> bool {
    matches!(core.consensus.local_state().join_token(token), Ok(Some(record)) if record.is_usable(core.now()))
}

static DESCRIBE: Operation<DescribeJoinRequest, DescribeJoinReply> =
    Operation::read("enrol.describe", Need::OwnProof, &describe);

async fn describe(core: Arc<Core>, call: Call, message: DescribeJoinRequest) -> Result<DescribeJoinReply, ApiError> {
    let token = JoinToken::hash_of_secret(&message.token);
    let join_limiter = &core.enrolment.join_limiter;
    let now = core.clock.monotonic();
    let _permit = match token.filter(|token| is_usable(&core, *token)) {
        Some(token) => join_limiter.enter_with_token(token, now)?,
        None => join_limiter.enter(call.address, now)?,
    };

    enrol::describe::describe(&core, token.ok_or_else(invalid_join_token)?, &message).await
}

static BECOME_MEMBER: Operation<FromPeer<BecomeMemberRequest>, BecomeMemberReply> =
    Operation::repeatable_change("enrol.become_member", Need::OwnProof, &become_member);

async fn become_member(
    core: Arc<Core>,
    call: Call,
    FromPeer { peer, message }: FromPeer<BecomeMemberRequest>,
) -> Result<BecomeMemberReply, ApiError> {
    voting::admit(&core, &call, peer.as_ref(), message).await.map(|()| BecomeMemberReply {})
}

static RECOVER: Operation<RecoverRequest, RecoverReply> =
    Operation::repeatable_change("enrol.recover", Need::OwnProof, &recover);

async fn recover(core: Arc<Core>, call: Call, message: RecoverRequest) -> Result<RecoverReply, ApiError> {
    let _permit = core.enrolment.join_limiter.enter(call.address, core.clock.monotonic())?;
    enrol::recover::recover(&core, &call, message).await
}

static RENEW: Operation<FromPeer<RenewRequest>, RenewReply> =
    Operation::repeatable_change("enrol.renew", Need::OwnProof, &renew);

async fn renew(
    core: Arc<Core>,
    call: Call,
    FromPeer { peer, message }: FromPeer<RenewRequest>,
) -> Result<RenewReply, ApiError> {
    enrol::renew::renew(&core, &call, peer.as_ref(), message).await
}

static REGISTER_KEYS: Operation<FromPeer<RegisterKeysRequest>, RegisterKeysReply> =
    Operation::repeatable_change("enrol.register_keys", Need::OwnProof, &register_keys);

async fn register_keys(
    core: Arc<Core>,
    call: Call,
    FromPeer { peer, message }: FromPeer<RegisterKeysRequest>,
) -> Result<RegisterKeysReply, ApiError> {
    enrol::node_keys::register(&core, &call, peer.as_ref(), &message.envelope_key).await.map(|()| RegisterKeysReply {})
}

static LEAVE: Operation<Option<Peer>, LeaveReply> = Operation::repeatable_change("enrol.leave", Need::OwnProof, &leave);

async fn leave(core: Arc<Core>, call: Call, peer: Option<Peer>) -> Result<LeaveReply, ApiError> {
    enrol::leave::leave(&core, &call, peer.as_ref()).await
}

#[async_trait]
impl Enrol for Services {
    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<JoinReply>, Status> {
        run_grpc(&self.0, &JOIN, request).await
    }

    async fn describe(&self, request: Request<DescribeJoinRequest>) -> Result<Response<DescribeJoinReply>, Status> {
        run_grpc(&self.0, &DESCRIBE, request).await
    }

    async fn become_member(
        &self,
        request: Request<BecomeMemberRequest>,
    ) -> Result<Response<BecomeMemberReply>, Status> {
        run_grpc(&self.0, &BECOME_MEMBER, attach_peer(request)).await
    }

    async fn recover(&self, request: Request<RecoverRequest>) -> Result<Response<RecoverReply>, Status> {
        run_grpc(&self.0, &RECOVER, request).await
    }

    async fn renew(&self, request: Request<RenewRequest>) -> Result<Response<RenewReply>, Status> {
        run_grpc(&self.0, &RENEW, attach_peer(request)).await
    }

    async fn register_keys(
        &self,
        request: Request<RegisterKeysRequest>,
    ) -> Result<Response<RegisterKeysReply>, Status> {
        run_grpc(&self.0, &REGISTER_KEYS, attach_peer(request)).await
    }

    async fn leave(&self, request: Request<LeaveRequest>) -> Result<Response<LeaveReply>, Status> {
        let peer = request.extensions().get::<Peer>().cloned();
        run_grpc(&self.0, &LEAVE, request.map(|_| peer)).await
    }
}
