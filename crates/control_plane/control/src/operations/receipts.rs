//! Receipts: reports how many edges have received a write.

use std::{sync::Arc, time::Duration};

use state::{GrantScope, Right, State};
use types::{KeyDomain, Position, StoreId};
use wire::{
    parse::{FieldError, StoreTarget, required},
    v1,
};

use crate::{
    cluster::live::find_counted_domain,
    core::Core,
    error::{ApiError, shutting_down},
    operations::operation::{Need, Operation},
    request::{call::Call, caller::Caller, resolve},
};

/// The wait stops up to this long before the call's deadline, so that the response still arrives.
const RESPONSE_MARGIN: Duration = Duration::from_secs(2);
/// A reply names at most this many edges that are behind, and this many control nodes that are silent.
const NAMES_MAX: usize = 100;

pub(crate) static WAIT_LIVE: Operation<v1::WaitLiveRequest, v1::WaitLiveReply> =
    Operation::read("receipts.wait_live", Need::Known, &wait_live).polled();

/// Waits until all edges that count for receipts have reached a position, or until the deadline.
async fn wait_live(core: Arc<Core>, call: Call, message: v1::WaitLiveRequest) -> Result<v1::WaitLiveReply, ApiError> {
    let position = Position::from(required("position", message.position)?);
    wire::parse::check_position("position", position)?;
    let _waiting = if message.deadline_ms > 0 { Some(call.begin_wait()?) } else { None };
    let store: Option<StoreTarget> =
        message.store.map(|store| resolve::parse_required("store", Some(store))).transpose()?;

    let read = core.read(&call, |state, caller| {
        let store = store.as_ref().map(|store| resolve::store(state, caller, store)).transpose()?;
        Ok((state.position(), EdgeCounter::new(state, caller, store.map(|store| store.id))))
    });
    let (head, counter) = read.await?;
    if position > head {
        return Err(FieldError::new(
            "position",
            format_args!("is {position}, which does not exist yet; the newest is {head}"),
        )
        .into());
    }

    let reply = counter.wait(&core, &call, position, message.deadline_ms).await;
    if core.tasks.token().is_cancelled() && !reply.is_everywhere() {
        return Err(shutting_down());
    }
    Ok(reply)
}

/// Counts the edges that have a position. Every identified caller may do so, because the number reveals no secret.
pub(super) struct EdgeCounter {
    domain: Option<KeyDomain>,
    sees_names: bool,
}

impl EdgeCounter {
    pub(super) fn new(state: &State, caller: &Caller, store: Option<StoreId>) -> Self {
        let domain = store.and_then(|store| find_counted_domain(state, store));
        Self { domain, sees_names: caller.may(Right::ReadMetadata, GrantScope::Cluster) }
    }

    /// Returns the counts so far if the call's deadline is near, or the node stops.
    pub(super) async fn wait(&self, core: &Core, call: &Call, position: Position, wait_ms: u64) -> v1::WaitLiveReply {
        let domain = self.domain.as_ref();
        let left = call.time_left(core);
        let limit = left - RESPONSE_MARGIN.min(left / 4);
        let wait = Duration::from_millis(wait_ms).min(limit);
        if wait.is_zero() {
            seams::timeout(&*core.clock, limit, core.refresh_receipts(position)).await;
        }

        let (live, unheard) = tokio::select! {
            biased;
            live = core.wait_live(position, domain) => (live, Vec::new()),
            _ = core.pause(wait) => (core.count_live(position, domain), core.connected_elsewhere()),
        };

        let (behind, behind_relays) = if self.sees_names && !live.is_complete() {
            core.name_missing(position, domain, NAMES_MAX)
        } else {
            Default::default()
        };
        v1::WaitLiveReply {
            position: Some(position.into()),
            edges_live: u32::try_from(live.live).unwrap_or(u32::MAX),
            edges_known: u32::try_from(live.of).unwrap_or(u32::MAX),
            behind,
            behind_relays,
            controls_unheard: u32::try_from(unheard.len()).unwrap_or(u32::MAX),
            unheard: if self.sees_names { core.name_nodes(unheard.into_iter().take(NAMES_MAX)) } else { Vec::new() },
        }
    }
}
