//! Ends the hold of a restored node. The caller asks for the plan, unwraps the KEKs that the node lacks, and then
//! returns the recovery key's signatures.

use std::{sync::Arc, time::Duration};

use restore::take_over::{self, Choices, Envelopes, NodeKeys, Plan, Report, Situation};
use state::{CommandBody, Right, State};
use types::KekEpoch;
use wire::{ErrorKind, parse::FieldError, v1};

use crate::{
    cluster::{hold::Held, succession},
    core::Core,
    error::ApiError,
    keys::run_blocking,
    operations::operation::{Need, Operation},
    request::call::Call,
};

/// Edges report every few seconds.
const REPORTS_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const LISTED_MAX: usize = 1000;

pub(crate) static TAKE_OVER: Operation<v1::TakeOverRequest, v1::TakeOverReply> =
    Operation::repeatable_change("backups.take_over", Need::Everywhere(Right::ManageDomains), &take_over);

async fn take_over(core: Arc<Core>, call: Call, message: v1::TakeOverRequest) -> Result<v1::TakeOverReply, ApiError> {
    let (caller, state) = core.require_everywhere(&call).await?;
    let Some(held) = core.hold.clone() else {
        if message.confirm_access && state.has_suspended_access()? {
            core.propose(&call, caller.principal(), CommandBody::ResumeAccess).await?;
        }
        return Ok(v1::TakeOverReply::default());
    };
    if held.has_ended() {
        return Err(ApiError::new(ErrorKind::Unavailable, "this node has taken over, and is restarting"));
    }

    let deadline = core.clock.monotonic() + REPORTS_TIMEOUT.min(call.time_left(&core) / 2);
    loop {
        if message.signatures.is_empty() && message.keys.is_empty() {
            while held.expects_reports(&core) && core.clock.monotonic() < deadline && core.pause(POLL_INTERVAL).await {}
        }
        let (core, held, state, message) = (core.clone(), held.clone(), state.clone(), message.clone());
        if let Some(reply) = run_blocking(move || run(&core, &held, &state, message)).await?? {
            return Ok(reply);
        }
    }
}

fn reject(error: impl std::fmt::Display) -> ApiError {
    ApiError::new(ErrorKind::Precondition, format!("{error:#}"))
}

/// Returns `None` if the plan ignores a replica that other edges must first make up for. Blocks.
fn run(
    core: &Core,
    held: &Held,
    state: &State,
    message: v1::TakeOverRequest,
) -> Result<Option<v1::TakeOverReply>, ApiError> {
    let v1::TakeOverRequest { keep, revoke, history, without_edges, confirm_access, keys, signatures } = message;
    let choices = Choices { keep, revoke, history, without_edges, confirm_access };
    let mut prepared = held.prepared.lock();

    let (replicas, reports) = held.list_evidence(core);
    let scripts = core.scripts.list_stored()?;
    let situation = Situation {
        hold: &held.hold,
        held: state,
        node: core.node,
        replicas: &replicas,
        reports: &reports,
        scripts: &scripts,
        now: core.now(),
    };
    let mut plan = take_over::plan(&situation, &choices).map_err(reject)?;
    if held.distrust(&plan.distrusted) {
        return Ok(None);
    }
    add_running_nodes(core, held, &mut plan)?;

    let mut reply = v1::TakeOverReply { plan: Some(show_report(&plan.report)), ..Default::default() };
    if !signatures.is_empty() {
        let changed = || reject("the plan has changed, so nothing was done: run the command again");
        let prepared = prepared.as_ref().filter(|prepared| prepared.report == plan.report).ok_or_else(changed)?;
        let signatures = signatures.iter().map(|signature| signature[..].try_into()).collect::<Result<Vec<_>, _>>();
        let signatures = signatures.map_err(|_| FieldError::new("signatures", "must have 64 bytes each"))?;

        let (begins, signers) = prepared.commit(&held.hold, &signatures).map_err(reject)?;
        held.end(signers);
        return Ok(Some(v1::TakeOverReply { begins: Some(begins.into()), ..reply }));
    }
    if !plan.report.blockers.is_empty() {
        return Ok(Some(reply));
    }

    let parse =
        |key: v1::WrappedBackupKey| Some(((key.domain.parse().ok()?, KekEpoch::new(key.epoch)), key.envelope.to_vec()));
    let rewrapped: Envelopes = keys.into_iter().filter_map(parse).collect();
    let locked = plan.list_locked_keys(&situation, &rewrapped).map_err(reject)?;
    if !locked.is_empty() {
        reply.locked_keys = Some(ask_for_keys(core, locked));
        return Ok(Some(reply));
    }

    let root = held.open_root_key().map_err(reject)?;
    let keys = NodeKeys { envelope: &core.enrolment.envelope_key(), root: root.as_ref(), rewrapped: &rewrapped };
    let ready = prepared.insert(plan.prepare(&situation, &keys).map_err(reject)?);
    reply.statements = ready.statements.iter().map(|statement| statement.clone().into()).collect();
    Ok(Some(reply))
}

/// A former node that still runs may be production.
fn add_running_nodes(core: &Core, held: &Held, plan: &mut Plan) -> Result<(), ApiError> {
    let tls = succession::load_unverified_tls(core, &held.config).map_err(reject)?;
    let mut nodes: Vec<_> = plan.former_nodes.iter().map(|(node, _)| (&node.address, &node.name)).collect();
    nodes.sort();
    nodes.dedup_by_key(|(address, _)| *address);

    let probes = futures::future::join_all(nodes.iter().map(|(address, _)| succession::connect(core, &tls, address)));
    for ((address, name), channel) in nodes.iter().zip(tokio::runtime::Handle::current().block_on(probes)) {
        if channel.is_some() {
            plan.report.blockers.push(format!("the former control node {name} still runs at {address}: stop it first"));
        }
    }
    Ok(())
}

fn ask_for_keys(core: &Core, locked: Envelopes) -> v1::LockedBackupKeys {
    let keys = locked.into_iter().map(|((domain, epoch), envelope)| v1::WrappedBackupKey {
        domain: domain.to_string(),
        epoch: epoch.get(),
        envelope: envelope.into(),
        ..Default::default()
    });
    v1::LockedBackupKeys {
        cluster_id: core.cluster.to_string(),
        backup_id: String::new(),
        node_id: core.node.get(),
        node_key: core.enrolment.envelope_key().public().encode().into(),
        keys: keys.collect(),
    }
}

fn show_report(report: &Report) -> v1::TakeOverPlan {
    let list = |items: &[String]| {
        let more = items.len().checked_sub(LISTED_MAX).filter(|more| *more > 0);
        items.iter().take(LISTED_MAX).cloned().chain(more.map(|more| format!("and {more} more"))).collect()
    };
    let (source, position) = report.source.clone().unzip();
    v1::TakeOverPlan {
        restored: Some(report.restored.into()),
        restored_ms: report.restored_time.get(),
        source: source.unwrap_or_default(),
        source_position: position.map(Into::into),
        gained: list(&report.gained),
        withdrawn: list(&report.withdrawn),
        lost: list(&report.lost),
        key_holders: list(&report.key_holders),
        silent: list(&report.silent),
        notes: list(&report.notes),
        blockers: list(&report.blockers),
        suspends_access: report.suspends_access,
    }
}
