//! Keeps the cluster within the feature levels that this build runs at.
//!
//! Data from an older release opens at its own level. The control nodes then raise it to [`FEATURE_LEVEL_MIN`] with
//! ordinary log commands, as soon as every member supports that. So no handler has to work at a lower level. Until
//! then, [`check_command`] rejects changes, except those that withdraw access or repair the cluster.
//!
//! **Invariants**
//! 1. No command reaches the log while a member may be unable to decode it. That member would halt.
//! 2. Only Raft members hold up the minimum level. A removed voter or an old edge cannot keep the cluster read-only.

use std::fmt;

use feed::AckRow;
use state::{
    CommandBody, FEATURE_LEVEL_MIN, Modifier, Principal, Reason, RecordError, Right, RolloutAction, State,
    properties::AuditType,
};
use types::{FeatureLevel, join_first};
use wire::{ErrorKind, reason};

use crate::{
    core::Core,
    error::{ApiError, from_rejection},
};

/// Returns the modifier if the cluster's feature level knows it. Use it where the rule that it concerns is as new.
pub(crate) fn if_supported(state: &State, modifier: Modifier) -> Result<Option<Modifier>, ApiError> {
    Ok((modifier.level() <= state.feature_level()?).then_some(modifier))
}

/// A rejection names at most this many nodes.
pub(crate) const NAMED_MAX: usize = 8;

/// A node that does not support a feature level.
pub(crate) struct OutdatedNode {
    pub(crate) name: String,
    /// The highest level that it supports.
    pub(crate) level: FeatureLevel,
}

impl fmt::Display for OutdatedNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (level {})", self.name, self.level)
    }
}

/// Returns the level that an edge supports. Its replication stream reports that sooner than the registry has it.
pub(crate) fn find_reported(row: Option<AckRow>, registered: FeatureLevel) -> FeatureLevel {
    match row {
        Some(row) if row.level > FeatureLevel::default() => row.level,
        _ => registered,
    }
}

/// Lists the members that do not support the minimum level.
pub(crate) fn list_blockers(core: &Core, state: &State) -> Result<Vec<OutdatedNode>, RecordError> {
    let members = core.consensus.membership();
    let mut blockers = Vec::new();
    for (node, record) in state.control_nodes()? {
        let level = if node == core.node { core.level_max } else { record.feature_level };
        if members.is_member(node) && level < FEATURE_LEVEL_MIN {
            blockers.push(OutdatedNode { name: record.name.to_string(), level });
        }
    }
    Ok(blockers)
}

/// Whether a member still runs the last release.
pub(crate) fn has_voter_of_last_release(core: &Core) -> Result<bool, RecordError> {
    let state = core.consensus.local_state();
    if state.feature_level()? > FEATURE_LEVEL_MIN {
        return Ok(false);
    }

    let members = core.consensus.membership();
    let nodes = state.control_nodes()?;
    Ok(nodes.iter().any(|(node, record)| members.is_member(*node) && record.feature_level <= FEATURE_LEVEL_MIN))
}

/// Rejects a command that the cluster's feature level does not allow.
pub(crate) fn check_command(
    core: &Core,
    state: &State,
    principal: Principal,
    body: &CommandBody,
    modifiers: &[Modifier],
) -> Result<(), ApiError> {
    let level = state.feature_level()?;
    let needed = modifiers.iter().map(Modifier::level).fold(body.level(), FeatureLevel::max);

    if level < FEATURE_LEVEL_MIN {
        let is_operator = matches!(principal, Principal::Operator { .. });
        if level < needed || (is_operator && !runs_below_minimum(body)) {
            return Err(explain_minimum(level, &list_blockers(core, state)?));
        }
    } else if level < needed {
        return Err(from_rejection(Reason::CommandNeedsLevel { command: body.kind().name(), needed, level }.into()));
    }
    Ok(())
}

/// Whether an operator's command signs in, withdraws access, stops a rollout or maintains the cluster.
fn runs_below_minimum(body: &CommandBody) -> bool {
    if let CommandBody::SteerRollout { action, .. } = body {
        return matches!(action, RolloutAction::Pause | RolloutAction::Abort);
    }

    let kind = body.kind();
    match kind.right() {
        Right::ManageAccounts
        | Right::ManageStores
        | Right::ManageSecrets
        | Right::Propose
        | Right::SetQuota
        | Right::DeployWorkers
        | Right::ManageDomains
        | Right::RunRotator => false,

        Right::Bind | Right::ManageConsumers | Right::ManageTokens | Right::ManageJoinTokens => {
            kind.properties().audit == AuditType::Delete
        }

        Right::ReadMetadata
        | Right::ReadTokens
        | Right::ReadAudit
        | Right::ReadCluster
        | Right::SaveBackups
        | Right::ManageDataKeys
        | Right::ManageKekEpochs
        | Right::ManageNodes
        | Right::RevokeNode
        | Right::EnrolNodes
        | Right::ManageMembership
        | Right::ManageAuthority
        | Right::RaiseLevel
        | Right::Housekeep => true,
    }
}

fn explain_minimum(level: FeatureLevel, blockers: &[OutdatedNode]) -> ApiError {
    if blockers.is_empty() {
        let message = format!("the cluster is raising its feature level to {FEATURE_LEVEL_MIN}: try again");
        return ApiError::new(ErrorKind::Unavailable, message);
    }

    let nodes = join_first(&Vec::from_iter(blockers.iter().map(ToString::to_string)), NAMED_MAX);
    let message = format!(
        "the cluster is at feature level {level}, and accepts this change only from level {FEATURE_LEVEL_MIN} on. It \
         raises the level once these control nodes are upgraded, or removed with `cinnabar cluster remove`: {nodes}"
    );
    ApiError::new(ErrorKind::Level, message)
        .with_reason(reason::LEVEL_NEEDED)
        .with_argument("needed", FEATURE_LEVEL_MIN)
}

/// Raises the level of older data, if every member supports the minimum.
pub(crate) async fn raise_to_minimum(core: &Core) -> Result<(), ApiError> {
    let state = core.consensus.local_state();
    let from = state.feature_level()?;
    if from >= FEATURE_LEVEL_MIN || core.history.is_lost() || !list_blockers(core, &state)?.is_empty() {
        return Ok(());
    }

    // One node does it: the leader, unless that runs the previous release, which never raises the level by itself.
    let Some(leader) = core.consensus.status().leader else { return Ok(()) };
    let leader_raises = state.node(leader)?.is_some_and(|record| record.feature_level > FEATURE_LEVEL_MIN);
    if leader != core.node && leader_raises {
        return Ok(());
    }
    drop(state);

    prepare_raise(core, FEATURE_LEVEL_MIN).await?;
    raise_stepwise(core, FEATURE_LEVEL_MIN).await?;
    tracing::info!(%from, to = %FEATURE_LEVEL_MIN, "raised the feature level; follow the changelog's steps for each level");
    Ok(())
}

/// Brings the cluster to the level below `to`, from where one command completes the raise. The caller has checked that
/// every member supports `to`.
pub(crate) async fn prepare_raise(core: &Core, to: FeatureLevel) -> Result<(), ApiError> {
    // `apply` checks every registered control node, because it does not know the members. A node that is no member
    // applies no log, so it is recorded as supporting the level. If it joins with an older build, it stops and says why.
    let nodes = core.newest_state().await?.control_nodes()?;
    let members = core.consensus.membership();
    for (node, record) in nodes {
        if record.feature_level < to && !members.is_member(node) {
            core.propose_own(CommandBody::UpdateNode { node, address: record.address, feature_level: to }).await?;
        }
    }

    raise_stepwise(core, FeatureLevel::new(to.get().saturating_sub(1))).await
}

/// Each level has its own command, which runs that level's migrations.
async fn raise_stepwise(core: &Core, to: FeatureLevel) -> Result<(), ApiError> {
    loop {
        let level = core.newest_state().await?.feature_level()?;
        let Some(next) = level.next().filter(|next| *next <= to) else { return Ok(()) };

        match core.propose_own(CommandBody::RaiseFeatureLevel { to: next }).await {
            // Another node has taken this step.
            Err(_) if core.consensus.local_state().feature_level()? >= next => {}
            result => drop(result?),
        }
    }
}
