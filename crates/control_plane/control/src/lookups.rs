//! A control node can be configured to serve lookups too. It runs the `lookup` crate over its own state.
//!
//! An edge serves only what a verified signature covers. A control node computed its state itself, so it serves what it
//! has applied, with its own keys. The state's age is measured from the last applied tick, as an edge's is from a
//! checkpoint. Ticks are commands, so a node that is cut off from the quorum applies none. Its state becomes stale, and
//! the node enforces `max_age` and `edge_offline_max` like any edge (P5, P7).
//!
//! **Invariants**
//! 1. Nothing is served before the log is replayed and a quorum has confirmed it (`open_when_recovered`). From then on
//!    the state is at least as new as before the restart, so the position that readers see never goes back (P3). Until
//!    then the response is "not synced".
//! 2. The state's age is unknown until the first new tick, because a replayed tick does not prove freshness.
//! 3. A control node that applies its own revocation serves nothing more.
//!
//! **Concurrency**: the task that applies commands calls [`Lookups::applied`] and [`Lookups::ticked`], so these return
//! without blocking.
//!
//! **Failure**: a locked node returns "unavailable". A listener error is logged, and stops only that listener.
//!
//! **Left out**: an edge can serve after a restart without a quorum, but a control node cannot. Before the restart it
//! may have served a newer state than its log is known to have committed.

mod listeners;

use std::{
    net::SocketAddr,
    sync::{Arc, OnceLock},
};

use lookup::{Checkpoint, Serving};
use parking_lot::Mutex;
use seal::KeyRing;
use seams::Clock;
use state::State;
use types::{NodeId, UnixMillis};

pub(crate) use self::listeners::{bind, open};
use super::clock::LookupClock;

pub(crate) struct Lookups {
    node: NodeId,
    serving: Arc<Serving>,
    pub(crate) clock: Arc<LookupClock>,
    /// False until the state may be served.
    open: Mutex<bool>,
    /// Lookups over TLS are served at this address.
    pub(crate) address: OnceLock<SocketAddr>,
    pub(crate) access_log: OnceLock<Arc<lookup_server::AccessLog>>,
}

impl Lookups {
    /// Nothing is served until [`Lookups::open`] is called.
    pub(crate) fn new(node: NodeId, clock: Arc<dyn Clock>, keys: Arc<KeyRing>) -> Self {
        let clock = Arc::new(LookupClock::new(clock));
        let serving = Arc::new(Serving::new(clock.clone(), keys));
        Self { node, serving, clock, open: Mutex::new(false), address: OnceLock::new(), access_log: OnceLock::new() }
    }

    pub(crate) fn serving(&self) -> &Arc<Serving> {
        &self.serving
    }

    /// Publishes the state after a batch was applied, or after the whole state was replaced.
    pub(crate) fn applied(&self, state: &State) {
        let open = self.open.lock();
        if *open {
            self.publish(state);
        }
    }

    /// Records the time of an applied tick, from which the state's age is measured.
    pub(crate) fn ticked(&self, time: UnixMillis) {
        if *self.open.lock() {
            self.serving.record_checkpoint(Checkpoint::received(time, &**self.serving.clock()));
        }
    }

    /// Starts serving. `local` returns the newest state. It is called under the lock, so that its result cannot
    /// overwrite a newer batch that was published in the meantime.
    pub(crate) fn open(&self, local: impl FnOnce() -> State) {
        let mut open = self.open.lock();
        *open = true;
        self.publish(&local());
    }

    fn publish(&self, state: &State) {
        match state.node(self.node) {
            Ok(Some(record)) if record.revoked.is_some() => {
                if !self.serving.is_revoked() {
                    tracing::error!(node = %self.node, "this node has been revoked and no longer serves lookups");
                }
                self.serving.revoke();
            }
            Ok(_) => {}
            Err(error) => tracing::error!(%error, "cannot read this node's record: the state is corrupt"),
        }

        self.serving.publish_own(state.propagated().clone());
    }
}
