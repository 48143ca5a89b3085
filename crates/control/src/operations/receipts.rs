//! Receipts: reports how many edges have received a write.

use std::{sync::Arc, time::Duration};

use state::{GrantScope, Right};
use types::Position;
use wire::{
    ErrorKind,
    parse::{FieldError, StoreTarget, required},
    v1,
};

use crate::{
    api::{
        call::Call,
        operation::{Need, Operation},
    },
    cluster::live::find_counted_domain,
    core::Core,
    error::{ApiError, shutting_down},
    operations::resolve,
};

/// The wait stops this long before the request timeout, so that the response still arrives.
const RESPONSE_MARGIN: Duration = Duration::from_secs(2);
/// A reply names at most this many edges that are behind, and this many control nodes that are silent.
const NAMES_MAX: usize = 100;

pub(crate) static WAIT_LIVE: Operation<v1::WaitLiveRequest, v1::WaitLiveReply> =
    Operation::read("receipts.wait_live", Need::Known, &wait_live).polled();

/// Waits until all edges that count for receipts have reached a position, or until the deadline.
async fn wait_live(core: Arc<Core>, call: Call, message: v1::WaitLiveRequest) -> Result<v1::WaitLiveReply, ApiError> {
    let position = Position::from(required("position", message.position)?);
    let _waiting = if message.deadline_ms > 0 { Some(call.begin_wait()?) } else { None };
    let store: Option<StoreTarget> =
        message.store.map(|store| resolve::parse_required("store", Some(store))).transpose()?;

    // Every identified caller may wait, because the number of edges reveals no secret. Only callers who may read the
    // cluster's metadata see the names of edges.
    let read = core.read(&call, |state, caller| {
        let store = store.as_ref().map(|store| resolve::store(state, caller, store)).transpose()?;
        let domain = store.and_then(|store| find_counted_domain(state, store.id));
        Ok((state.position(), caller.may(Right::ReadMetadata, GrantScope::Cluster), domain))
    });
    let (head, sees_names, domain) = read.await?;
    let domain = domain.as_ref();

    if position > head {
        return Err(FieldError::new(
            "position",
            format_args!("is {position}, which does not exist yet; the newest is {head}"),
        )
        .into());
    }

    let wait = Duration::from_millis(message.deadline_ms).min(core.request_timeout.saturating_sub(RESPONSE_MARGIN));
    if wait.is_zero() {
        core.refresh_receipts(position).await;
    }
    let (live, unheard) = tokio::select! {
        biased;
        live = core.wait_live(position, domain) => (live, Vec::new()),
        () = core.clock.sleep(wait) => (core.count_live(position, domain), core.connected_elsewhere()),
        () = core.tasks.token().cancelled() => {
            return Err(shutting_down());
        }
    };

    let (behind, behind_relays) = if sees_names && !live.is_complete() {
        core.name_missing(position, domain, NAMES_MAX)
    } else {
        Default::default()
    };
    Ok(v1::WaitLiveReply {
        position: Some(position.into()),
        edges_live: u32::try_from(live.live).unwrap_or(u32::MAX),
        edges_known: u32::try_from(live.of).unwrap_or(u32::MAX),
        behind,
        behind_relays,
        controls_unheard: u32::try_from(unheard.len()).unwrap_or(u32::MAX),
        unheard: if sees_names { core.name_nodes(unheard.into_iter().take(NAMES_MAX)) } else { Vec::new() },
    })
}
