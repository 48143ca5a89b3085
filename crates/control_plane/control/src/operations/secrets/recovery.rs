//! Brings secrets back from a backup in this node's directory, as new versions.
//!
//! **Invariants**
//! 1. No value leaves the node, and a secret's value never goes into a plain variable.
//! 2. Only values come back. A missing store or secret gets a new id, so no old role or binding reaches it.
//! 3. All writes are rehearsed before the first one, and none replaces a value that has changed since then.
//! 4. Equal values are left alone, so repeating an interrupted request continues it.

mod history;
mod plan;
mod source;

use std::{sync::Arc, time::Duration};

use state::{Principal, Reply, ReplyBody, Right, State};
use wire::{ErrorKind, v1};

use self::{
    history::History,
    plan::{Plan, Step},
    source::{Opening, Source},
};
use crate::{
    core::Core,
    error::ApiError,
    keys::run_blocking,
    operations::{
        operation::{Need, Operation},
        write,
    },
    request::{call::Call, caller::Caller, limits::acquire_permit, supervise::run_detached},
};

/// Only a Super Administrator has this right. A recovery can move values between key domains.
pub(crate) static RECOVER: Operation<v1::RecoverSecretsRequest, v1::RecoverSecretsReply> =
    Operation::repeatable_change("backups.recover", Need::Everywhere(Right::ManageDomains), &recover)
        .open_to_proposals();

async fn recover(
    core: Arc<Core>,
    call: Call,
    message: v1::RecoverSecretsRequest,
) -> Result<v1::RecoverSecretsReply, ApiError> {
    let (caller, state) = core.require_everywhere(&call).await?;
    call.count_change(&core)?;
    let busy = "this node has reached its limit of concurrent backups: try again later";
    let permit = acquire_permit(&core.saves, busy, Duration::from_secs(1))?;
    crate::backups::log::flush(&core).await;

    let is_dry_run = message.dry_run;
    let principal = caller.principal();
    let shared = (core.clone(), call.clone());
    let prepared = run_blocking(move || {
        let _permit = permit;
        prepare(&shared.0, &shared.1, &caller, state, &message)
    });
    let (mut reply, plans) = prepared.await??;

    if !plans.is_empty() && !is_dry_run {
        let writing = Box::pin(commit(core.clone(), Call { deadline: None, ..call }, principal, plans));
        reply.receipt = run_detached(&core, "backups.recover", writing).await?;
    }
    Ok(reply)
}

/// Returns a plan for each store, or none if the caller must unwrap keys first. Blocks.
fn prepare(
    core: &Core,
    call: &Call,
    caller: &Caller,
    mut state: State,
    message: &v1::RecoverSecretsRequest,
) -> Result<(v1::RecoverSecretsReply, Vec<Plan>), ApiError> {
    let mut reply = v1::RecoverSecretsReply { file: source::choose_file(core, message)?, ..Default::default() };
    let sources = match Source::open(core, caller, &state, &reply.file, message)? {
        Opening::Open(sources) => sources,
        Opening::Locked(keys) => return Ok((v1::RecoverSecretsReply { locked_keys: Some(keys), ..reply }, Vec::new())),
    };
    reply.time_ms = sources.first().map_or(0, |source| source.state.last_time().get());

    let histories = History::read(core, &state, &sources)?;
    let mut plans = Vec::new();
    for store in sources.into_iter().zip(histories) {
        let plan = Plan::new(core, &state, store, message, &mut reply)?;
        for step in &plan.steps {
            let planned = plan.build_command(core, &state, step)?;
            let (_, rehearsed) = write::apply_to_copy(core, call, &mut state, caller.principal(), planned)?;
            warn_about_rollout(call, &rehearsed);
        }
        plans.push(plan);
    }

    if call.proposal_note.is_some() && plans.iter().map(|plan| plan.steps.len()).sum::<usize>() > 1 {
        let message =
            "this recovery takes several changes, so it cannot be proposed: name one secret, or a smaller store";
        return Err(ApiError::new(ErrorKind::Precondition, message));
    }
    Ok((reply, plans))
}

fn warn_about_rollout(call: &Call, reply: &Reply) {
    let has_warned = !call.lock_trace().warnings.is_empty();
    if matches!(reply.body, ReplyBody::SecretsWritten { rollout: Some(_), .. }) && !has_warned {
        let message = "the store's default plan rolls the values out in stages: see `cinnabar rollout list`";
        call.warn(wire::reason::ROLLOUT_AFFECTED, message);
    }
}

async fn commit(
    core: Arc<Core>,
    call: Call,
    principal: Principal,
    plans: Vec<Plan>,
) -> Result<Option<v1::Receipt>, ApiError> {
    let mut receipt = None;
    let steps: Vec<_> = plans.iter().flat_map(|plan| plan.steps.iter().map(move |step| (plan, step))).collect();
    for (plan, step) in steps {
        let result = match propose(&core, &call, principal, plan, step).await {
            // Another write has replaced the data key.
            Err(error) if error.kind == ErrorKind::Reseal => propose(&core, &call, principal, plan, step).await,
            result => result,
        };
        receipt = Some(result?.position.into());
    }
    Ok(receipt)
}

async fn propose(core: &Core, call: &Call, principal: Principal, plan: &Plan, step: &Step) -> Result<Reply, ApiError> {
    let planned = plan.build_command(core, &core.newest_state().await?, step)?;
    core.propose(call, principal, planned).await
}
