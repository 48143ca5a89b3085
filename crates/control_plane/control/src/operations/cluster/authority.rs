//! Shows and rotates the certificate authority (CA). [`replace`] describes the steps.

use std::sync::Arc;

use state::{CommandBody, CommandKind, GrantScope, State, record::TrustRecord};
use types::UnixMillis;
use wire::{ErrorKind, v1};

use crate::{
    cluster::enrol::{
        authority::{self, TrustOverlap},
        replace::{self, RenewalProgress, nodes_behind},
    },
    core::Core,
    error::{ApiError, broken},
    operations::{
        operation::{Need, Operation},
        write,
    },
    request::{call::Call, caller::Caller},
};

/// By default, people and services have this long to switch to the new CA.
const DEFAULT_KEEP_MS: u64 = 7 * 24 * 60 * 60 * 1000;
/// A response names at most this many nodes.
const NAMED_MAX: usize = 1000;

pub(crate) static SHOW_AUTHORITY: Operation<v1::ShowAuthorityRequest, v1::ShowAuthorityReply> =
    Operation::read("cluster.show_authority", Need::Known, &show);

async fn show(core: Arc<Core>, call: Call, _: v1::ShowAuthorityRequest) -> Result<v1::ShowAuthorityReply, ApiError> {
    let (caller, state) = core.identify_on_newest(&call).await?;
    show_authorities(&state, caller.may(CommandKind::RotateAuthority.right(), GrantScope::Cluster))
}

pub(crate) static SHOW_TRUST: Operation<v1::ShowTrustRequest, v1::ShowAuthorityReply> =
    Operation::read("logins.show_trust", Need::OwnProof, &show_trust).polled();

async fn show_trust(core: Arc<Core>, _: Call, _: v1::ShowTrustRequest) -> Result<v1::ShowAuthorityReply, ApiError> {
    // The local state could bring back a CA that was dropped. The permit bounds the work that reaches the leader.
    let busy = || ApiError::new(ErrorKind::Busy, "this node is serving too many callers without a token: try again");
    let _permit = core.limits.try_acquire_catch_up_permit().ok_or_else(busy)?;

    let reply = show_authorities(&core.newest_state().await?, false)?;
    Ok(v1::ShowAuthorityReply { exposed: false, ..reply })
}

pub(crate) static ROTATE_AUTHORITY: Operation<v1::RotateAuthorityRequest, v1::ShowAuthorityReply> =
    Operation::change("cluster.rotate_authority", Need::Everywhere(CommandKind::RotateAuthority.right()), &rotate);

async fn rotate(
    core: Arc<Core>,
    call: Call,
    message: v1::RotateAuthorityRequest,
) -> Result<v1::ShowAuthorityReply, ApiError> {
    if core.first_response(&call).await?.is_some() {
        return show_authorities(&core.newest_state().await?, true);
    }

    let terms = TrustOverlap { keep_ms: message.keep_ms.unwrap_or(DEFAULT_KEEP_MS), drop_after_ms: None };
    for _ in 0..replace::ATTEMPTS_MAX {
        let (caller, state) = core.require_everywhere(&call).await?;
        if replace::try_rotate(&core, &call, caller.principal(), &state, terms).await? {
            return show_authorities(&core.newest_state().await?, true);
        }
    }

    Err(ApiError::new(ErrorKind::Busy, "the set of control nodes kept changing: try again"))
}

pub(crate) static FINISH_AUTHORITY: Operation<v1::FinishAuthorityRequest, v1::ShowAuthorityReply> =
    Operation::change("cluster.finish_authority", Need::Everywhere(CommandKind::FinishAuthority.right()), &finish);

/// Finishes a CA rotation by dropping the former CAs.
async fn finish(
    core: Arc<Core>,
    call: Call,
    message: v1::FinishAuthorityRequest,
) -> Result<v1::ShowAuthorityReply, ApiError> {
    let plan = |state: &State, caller: &Caller| {
        caller.require(GrantScope::Cluster)?;
        Ok(CommandBody::FinishAuthority { number: authority::issuing_number(state)?, force: message.force })
    };
    write::commit_command(&core, &call, plan).await?;
    show_authorities(&core.newest_state().await?, true)
}

fn describe_authority(number: u32, certificate: &[u8]) -> Result<v1::Authority, ApiError> {
    let fingerprint = runtime::tls::authority_fingerprint(certificate)
        .ok_or_else(|| broken("cannot read a stored CA certificate"))?
        .to_string();
    Ok(v1::Authority { number, certificate: certificate.to_vec().into(), fingerprint, ..Default::default() })
}

/// Describes the CAs. If `is_admin` is true, the response also names the nodes that still need a new certificate.
fn show_authorities(state: &State, is_admin: bool) -> Result<v1::ShowAuthorityReply, ApiError> {
    let unavailable = || ApiError::new(ErrorKind::Unavailable, "the cluster is not initialised yet");
    let first = state.authority()?.ok_or_else(unavailable)?.certificate;
    let trust = state.trust()?.unwrap_or_else(|| TrustRecord::first(first));

    let mut authorities = vec![v1::Authority {
        issuing: true,
        since_ms: trust.since.get(),
        ..describe_authority(trust.issuing, &trust.certificate)?
    }];
    for former in trust.former.iter().rev() {
        let drop_by_ms = former.drop_by.map_or(0, UnixMillis::get);
        authorities.push(v1::Authority {
            keep_until_ms: former.keep_until.get(),
            drop_by_ms,
            ..describe_authority(former.number, &former.certificate)?
        });
    }

    let mut behind =
        if is_admin { nodes_behind(state, trust.issuing)? } else { RenewalProgress { all: 0, names: Vec::new() } };
    let behind_left_out = behind.names.len().saturating_sub(NAMED_MAX) as u32;
    behind.names.truncate(NAMED_MAX);

    Ok(v1::ShowAuthorityReply {
        version: trust.version,
        authorities,
        exposed: trust.exposed.is_some(),
        behind: behind.names,
        behind_left_out,
        nodes: behind.all,
    })
}
