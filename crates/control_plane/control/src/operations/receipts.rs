//! Receipts: reports how many edges have received a write.

use std::{sync::Arc, time::Duration};

use feed::Liveness;
use state::{GrantScope, Right, State};
use types::{KeyDomain, NodeId, Position, Revision, StoreId, UnixMillis, join_first, join_first_of, to_millis};
use wire::{
    ErrorKind, PublicError,
    parse::{FieldError, StoreTarget, required},
    reason, v1,
};

use crate::{
    cluster::{absences::AwayEdges, live::find_counted_domain, rollouts::wording},
    core::Core,
    error::ApiError,
    operations::{
        operation::{Need, Operation},
        rollouts::classify_end,
    },
    request::{
        call::Call,
        caller::Caller,
        resolve::{self, ResolvedStore},
    },
};

/// The wait stops up to this long before the call's deadline, so that the response still arrives.
const RESPONSE_MARGIN: Duration = Duration::from_secs(2);
const ROLLOUT_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A reply names at most this many edges that are behind, and this many control nodes that are silent.
const NAMES_MAX: usize = 100;
const NAMES_SHOWN: usize = 8;
const RELAYS_SHOWN: usize = 3;

pub(crate) static WAIT_LIVE: Operation<v1::WaitLiveRequest, v1::WaitLiveReply> =
    Operation::read("receipts.wait_live", Need::Known, &wait_live).polled();

async fn wait_live(core: Arc<Core>, call: Call, message: v1::WaitLiveRequest) -> Result<v1::WaitLiveReply, ApiError> {
    let position = Position::from(required("position", message.rollout.or(message.position))?);
    wire::parse::check_position("position", position)?;
    let _waiting = if message.deadline_ms > 0 { Some(call.begin_wait()?) } else { None };
    let store: Option<StoreTarget> =
        message.store.map(|store| resolve::parse_required("store", Some(store))).transpose()?;

    let read = core.read(&call, |state, caller| {
        let store = store.as_ref().map(|store| resolve::store(state, caller, store)).transpose()?;
        if state.is_lost(position) {
            let message = format!("a restore has discarded the write at {position}: write it again");
            return Err(ApiError::new(ErrorKind::Precondition, message).with_reason(reason::POSITION_LOST));
        }
        Ok((state.position(), EdgeCounter::new(state, caller, store.as_ref().map(|store| store.id)), store))
    });
    let (head, counter, store) = read.await?;
    if position > head {
        return Err(FieldError::new(
            "position",
            format_args!("is {position}, which does not exist yet; the newest is {head}"),
        )
        .into());
    }

    if message.rollout.is_none() {
        return counter.wait(&core, &call, position, message.deadline_ms, true).await;
    }

    let started = core.clock.monotonic();
    let wait = limit_wait(&core, &call).min(Duration::from_millis(message.deadline_ms));
    let promotion = wait_for_promotion(&core, &required("store", store)?, position, started + wait).await?;
    let left = wait.saturating_sub(core.clock.monotonic() - started);
    let live = counter.wait(&core, &call, promotion.position, to_millis(left).max(1), true).await?;
    Ok(v1::WaitLiveReply { etags: promotion.etags.into_iter().collect(), ..live })
}

struct Promotion {
    /// A position at which the rollout's values are current.
    position: Position,
    /// The id and the etag of each secret that a rollout has promoted.
    etags: Vec<(String, String)>,
}

/// `deadline` is on the monotonic clock.
async fn wait_for_promotion(
    core: &Core,
    store: &ResolvedStore,
    rollout: Position,
    deadline: Duration,
) -> Result<Promotion, ApiError> {
    loop {
        if let Some(promotion) = find_promotion(&core.consensus.local_state(), store, rollout)? {
            return Ok(promotion);
        }
        if core.clock.monotonic() >= deadline || !core.pause(ROLLOUT_POLL_INTERVAL).await {
            let message = format!("committed at {rollout}, but its rollout is still running");
            let error = ApiError::new(ErrorKind::NotLive, message).with_reason(reason::ROLLOUT_RUNNING);
            return Err(error.with_argument("position", rollout));
        }
    }
}

fn find_promotion(state: &State, store: &ResolvedStore, rollout: Position) -> Result<Option<Promotion>, ApiError> {
    let Some(record) = state.rollout(store.account, rollout)?.filter(|record| record.store == store.id) else {
        let message = format!("the store has no rollout {rollout}, or it has ended too long ago");
        return Err(ApiError::new(ErrorKind::NotFound, message).with_subject("rollout"));
    };
    let Some((_, end)) = &record.end else { return Ok(None) };

    if classify_end(end) != v1::RolloutState::Promoted {
        let message = format!("the new values were rolled back: {}", wording::describe_result(end, &record));
        let error = ApiError::new(ErrorKind::Precondition, message).with_reason(reason::ROLLOUT_NOT_PROMOTED);
        return Err(error.with_argument("position", rollout));
    }

    let mut last_change = rollout.revision;
    let mut etags = Vec::new();
    for (id, version) in &record.secrets {
        let secret = state.secret(store.id, *id)?;
        last_change =
            last_change.max(secret.as_ref().map_or(state.position().revision, |secret| secret.stamp().revision));
        if let Some(secret) = secret.filter(|secret| secret.current == *version) {
            etags.push((id.to_string(), state.compute_etag(*id, secret.stamp()).to_text()));
        }
    }
    Ok(Some(Promotion { position: skip_withdrawals(state, state.position(), last_change), etags }))
}

/// How long a call may wait, so that its response still arrives.
fn limit_wait(core: &Core, call: &Call) -> Duration {
    let left = call.time_left(core);
    left - RESPONSE_MARGIN.min(left / 4)
}

/// Returns the receipt of a write that has changed nothing. The newest position may be somebody else's withdrawal, whose
/// wait an edge that is away would fail. Any position since `last_change` of the write's secrets will do instead.
pub(super) fn skip_withdrawals(state: &State, newest: Position, last_change: Revision) -> Position {
    let mut position = newest;
    while position.revision > last_change && state.is_known_withdrawal(position) {
        position.revision = Revision::new(position.revision.get() - 1);
    }
    position
}

/// Counts the edges that have a position. Every identified caller may do so, because the number reveals no secret.
#[derive(Default)]
pub(super) struct EdgeCounter {
    domain: Option<KeyDomain>,
    sees_names: bool,
}

impl EdgeCounter {
    pub(super) fn new(state: &State, caller: &Caller, store: Option<StoreId>) -> Self {
        let domain = store.and_then(|store| find_counted_domain(state, store));
        Self { domain, sees_names: caller.may(Right::ReadMetadata, GrantScope::Cluster) }
    }

    /// Fails unless every edge that must have the position gets it in time. The wait ends early if the call's deadline
    /// is near. Without a wait, this only counts.
    ///
    /// A node that stops has lost its edges, so it sends a call that `is_repeatable` to another node.
    pub(super) async fn wait(
        &self,
        core: &Core,
        call: &Call,
        position: Position,
        wait_ms: u64,
        is_repeatable: bool,
    ) -> Result<v1::WaitLiveReply, ApiError> {
        let domain = self.domain.as_ref();
        let limit = limit_wait(core, call);
        let mut wait = Duration::from_millis(wait_ms).min(limit);

        // A cluster without edges waits for its first. But nobody waits for those that are away.
        if core.count_live(position, domain).of == 0 && !AwayEdges::find(core, position, domain)?.lingering.is_empty() {
            wait = Duration::ZERO;
        }
        if wait.is_zero() {
            seams::timeout(&*core.clock, limit, core.refresh_receipts(position)).await;
        }

        let (live, unheard) = tokio::select! {
            biased;
            live = core.wait_live(position, domain) => (live, Vec::new()),
            _ = core.pause(wait) => (core.count_live(position, domain), core.connected_elsewhere()),
        };

        let reply = self.show(core, position, live, &unheard)?;
        if is_repeatable && !reply.is_everywhere() && core.tasks.token().is_cancelled() {
            let message = format!(
                "committed at {position}, but the node is shutting down: repeat the same request at another node"
            );
            return Err(ApiError::new(ErrorKind::Unavailable, message));
        }
        if wait_ms == 0 || reply.is_everywhere() { Ok(reply) } else { Err(explain_unmet_wait(&reply).into()) }
    }

    fn show(
        &self,
        core: &Core,
        position: Position,
        live: Liveness,
        unheard: &[NodeId],
    ) -> Result<v1::WaitLiveReply, ApiError> {
        let domain = self.domain.as_ref();
        let away = AwayEdges::find(core, position, domain)?;
        let (behind, behind_relays) = if self.sees_names && !live.is_complete() {
            core.name_missing(position, domain, NAMES_MAX)
        } else {
            Default::default()
        };

        let count = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
        let names_max = if self.sees_names { NAMES_MAX } else { 0 };
        let name = |nodes: &[NodeId]| core.name_nodes(nodes.iter().copied().take(names_max));
        Ok(v1::WaitLiveReply {
            position: Some(position.into()),
            edges_live: count(live.live),
            edges_known: count(live.of + away.lingering.len()),
            behind,
            behind_relays,
            controls_unheard: count(unheard.len()),
            unheard: name(unheard),
            edges_away: count(away.others.len()),
            away: name(&away.others),
            edges_lingering: count(away.lingering.len()),
            lingering: name(&away.lingering),
            lingering_until_ms: away.lingering_until.map_or(0, UnixMillis::get),
            ..Default::default()
        })
    }
}

fn explain_unmet_wait(reply: &v1::WaitLiveReply) -> PublicError {
    let v1::WaitLiveReply { edges_live: live, edges_known: known, edges_lingering: lingering, .. } = *reply;
    let behind = known.saturating_sub(live + lingering);

    let mut problems = Vec::new();
    if known == 0 {
        problems.push("no edge is there to serve it".to_owned());
    }
    if behind > 0 {
        let who = name_some(&reply.behind, behind, "edge");
        problems.push(format!("live on only {live} of {known} edges; behind: {who}{}", describe_relays(reply, behind)));
    }
    if reply.controls_unheard > 0 {
        let who = name_some(&reply.unheard, reply.controls_unheard, "control node");
        problems.push(format!("this control node cannot reach {who}, so other edges may be behind"));
    }

    let is_final = problems.is_empty();
    if lingering > 0 {
        let who = name_some(&reply.lingering, lingering, "edge");
        let until = match reply.lingering_until_ms {
            0 => "for ever".to_owned(),
            time => format!("until {}", runtime::date(time)),
        };
        let is = if lingering == 1 { "is" } else { "are" };
        problems.push(format!("{who} {is} away, and may accept what this change withdraws {until}"));
    }

    let problem = problems.join("; ");
    if is_final {
        reply.reject(reason::COMMITTED_EDGE_AWAY, &problem).with_argument("until_ms", reply.lingering_until_ms)
    } else {
        reply.reject(reason::COMMITTED_NOT_LIVE, &problem)
    }
}

fn describe_relays(reply: &v1::WaitLiveReply, behind: u32) -> String {
    let describe = |relay: &v1::MissingBehindRelay| {
        let silent = if relay.silent { ", which is silent or was removed" } else { "" };
        format!("downstream of {}{silent}", relay.relay)
    };
    match &reply.behind_relays[..] {
        [] => String::new(),
        [only] if only.edges >= behind => format!(" ({})", describe(only)),
        relays => {
            let counted: Vec<_> = relays.iter().map(|relay| format!("{} {}", relay.edges, describe(relay))).collect();
            format!(" ({})", join_first(&counted, RELAYS_SHOWN))
        }
    }
}

/// A caller who may not see the names gets the number.
fn name_some(names: &[String], total: u32, kind: &str) -> String {
    match (names, total) {
        ([], 1) => format!("1 {kind}"),
        ([], _) => format!("{total} {kind}s"),
        _ => join_first_of(names, NAMES_SHOWN, total as usize),
    }
}
