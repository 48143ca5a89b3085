//! Streams the changes to a store's metadata.
//!
//! A watch keeps only the names that it has yet to send. It builds a part when the reader has room for one, from the
//! state of that moment, so a slow reader gets merged updates and keeps no old state in memory. An update is complete
//! when no name is left.
//!
//! It learns which secrets have changed from `caches/recent.rs`.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use state::{Key, Right, State};
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use types::{Position, SecretName, StoreId};
use wire::{
    parse::{self, IdOrName, StoreTarget},
    v1,
};

use crate::{
    caches::recent::identify_history,
    core::Core,
    error::{ApiError, shutting_down},
    operations::{
        lists,
        operation::{Need, Operation},
    },
    request::{
        call::Call,
        caller::Caller,
        resolve::{self, parse_required},
    },
};

/// At this interval, a watch confirms with a quorum that it has missed nothing, and says so.
const CONFIRM_INTERVAL: Duration = Duration::from_secs(5);
/// As many as one write can change. Such a part has at most 2 MiB.
const PART_SECRETS_MAX: usize = state::limits::ITEMS_MAX;

type Part = Result<v1::WatchSecretsReply, Status>;

pub(crate) static WATCH: Operation<v1::WatchSecretsRequest, ReceiverStream<Part>> =
    Operation::read("secrets.watch", Need::Of(Right::ReadMetadata), &start);

async fn start(
    core: Arc<Core>,
    call: Call,
    message: v1::WatchSecretsRequest,
) -> Result<ReceiverStream<Part>, ApiError> {
    let target: StoreTarget = parse_required("store", message.store)?;
    let after = Position::from(message.after.unwrap_or_default());
    parse::check_position("after", after)?;

    let (caller, state) = core.identify_on_newest(&call).await?;
    let store = resolve::store(&state, &caller, &target)?;
    let permits = (call.begin_wait()?, core.watches.acquire(caller.token_id())?);

    let mut tracked = core.recent.watch_tracked();
    tracked.wait_for(|tracked| *tracked >= state.position()).await.map_err(|_| shutting_down())?;
    let can_continue = match message.history {
        0 => after <= state.position(),
        history if after == state.position() => history == identify_history(state.chain_hash()),
        history => core.recent.has_passed(after, history),
    };

    let mut watch = StoreWatch {
        tracked,
        core: core.clone(),
        call,
        // A name could come to mean another store.
        target: StoreTarget {
            account: Some(IdOrName { id: Some(store.account), name: None }),
            store: IdOrName { id: Some(store.id), name: None },
        },
        seen: if can_continue { after } else { Position::default() },
        unsent: BTreeSet::new(),
        listing: Listing::Done,
        owes_part: true,
        confirm_at: core.clock.monotonic() + CONFIRM_INTERVAL,
    };

    // One of the two slots is for the error, so that a stream never ends with OK.
    let (sender, receiver) = mpsc::channel(2);
    let last_slot = sender.clone().reserve_owned().await.map_err(|_| shutting_down())?;
    let stop = core.tasks.token().clone();
    core.spawn("watch_store", async move {
        let _permits = permits;
        let error = tokio::select! {
            Err(error) = watch.run(&sender) => error,
            () = stop.cancelled() => shutting_down(),
            () = sender.closed() => return,
        };
        last_slot.send(Err(error.with_request_id(watch.call.origin.request).into()));
    });
    Ok(ReceiverStream::new(receiver))
}

/// The progress of sending all secrets.
enum Listing {
    Due,
    After(Key),
    Done,
}

struct StoreWatch {
    core: Arc<Core>,
    call: Call,
    target: StoreTarget,
    tracked: watch::Receiver<Position>,
    /// Every change up to here was sent, or is covered by `unsent` or `listing`.
    seen: Position,
    unsent: BTreeSet<SecretName>,
    listing: Listing,
    /// The next part is sent even if it is empty.
    owes_part: bool,
    confirm_at: Duration,
}

impl StoreWatch {
    async fn run(&mut self, sender: &mpsc::Sender<Part>) -> Result<(), ApiError> {
        while let Ok(slot) = sender.reserve().await {
            let state = self.wait_for_state().await?;
            let caller = Caller::identify(&state, &self.call, self.core.now())?;
            let store = resolve::store(&state, &caller, &self.target)?.id;

            self.note_changes(&state, store)?;
            if self.owes_part {
                slot.send(Ok(self.build_part(&state, store)?));
            }
        }
        Ok(())
    }

    /// Waits until there may be something to send. All changes up to the returned state are tracked.
    async fn wait_for_state(&mut self) -> Result<State, ApiError> {
        let core = &self.core;
        if !self.owes_part {
            let idle = self.confirm_at.saturating_sub(core.clock.monotonic());
            let seen = self.seen;
            seams::timeout(&*core.clock, idle, self.tracked.wait_for(|tracked| *tracked > seen)).await;
        }

        let mut state = core.consensus.local_state();
        if core.clock.monotonic() >= self.confirm_at {
            state = core.newest_state().await?;
            self.confirm_at = core.clock.monotonic() + CONFIRM_INTERVAL;
            self.owes_part = true;
            core.used_credentials.lock().extend(self.call.lock_trace().token.map(state::AccessItem::OperatorToken));
        }

        let position = state.position();
        self.tracked.wait_for(|tracked| *tracked >= position).await.map_err(|_| shutting_down())?;
        Ok(state)
    }

    fn note_changes(&mut self, state: &State, store: StoreId) -> Result<(), ApiError> {
        let seen = std::mem::replace(&mut self.seen, state.position());
        let Some(changes) = self.core.recent.list_changes(store, seen, self.seen) else {
            self.unsent.clear();
            self.listing = Listing::Due;
            self.owes_part = true;
            return Ok(());
        };

        self.unsent.extend(changes.removed);
        for secret in changes.secrets {
            // A reseal is tracked too, but leaves the stamp.
            if let Some(record) = state.secret(store, secret)?
                && record.extras.changed.is_none_or(|stamp| stamp.revision > seen.revision)
            {
                self.unsent.insert(record.name);
            }
        }
        self.owes_part |= !self.unsent.is_empty();
        Ok(())
    }

    fn build_part(&mut self, state: &State, store: StoreId) -> Result<v1::WatchSecretsReply, ApiError> {
        let from_scratch = matches!(self.listing, Listing::Due);
        let mut found = Vec::new();
        let mut removed = Vec::new();

        if let Listing::Done = self.listing {
            for name in std::iter::from_fn(|| self.unsent.pop_first()).take(PART_SECRETS_MAX) {
                match state.secret_by_name(store, &name)? {
                    Some(secret) => found.push(secret),
                    None => removed.push(name.into()),
                }
            }
        } else {
            let after = if let Listing::After(key) = &self.listing { Some(key) } else { None };
            let page = state.secrets(store, after, PART_SECRETS_MAX)?;
            found = page.items;
            self.listing = page.next.map_or(Listing::Done, Listing::After);
        }

        let complete = matches!(self.listing, Listing::Done) && self.unsent.is_empty();
        self.owes_part = !complete;
        let changed = lists::show_secrets(&self.core, state, &found)?;
        Ok(v1::WatchSecretsReply {
            from_scratch,
            changed,
            removed,
            complete,
            position: complete.then(|| self.seen.into()),
            history: if complete { identify_history(state.chain_hash()) } else { 0 },
        })
    }
}
