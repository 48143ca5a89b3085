//! A control node can serve lookups too, if it is configured to. It follows the path of crate `lookup` over its own
//! state.
//!
//! An edge serves only what a verified signature covers. A control node has judged its state itself, so it serves what
//! it has applied, with its own keys. The age of the state counts from the last tick that was applied, as an edge
//! counts from a checkpoint. Ticks are commands, so a node that is cut off from its quorum applies none. Its state
//! grows old, and the node obeys `max_age` and `edge_offline_max` like any edge (P5, P7).
//!
//! **Invariants**
//! 1. Nothing is served before the log is replayed and a quorum has confirmed it (`open_when_recovered`). From then on
//!    the state is at least as new as before the restart, so the position that readers see never goes back (P3). Until
//!    then the response is "not synced".
//! 2. The age is unknown until the first tick after that, because a replayed tick says nothing about now.
//! 3. A control node that applies its own revocation serves nothing more.
//!
//! **Concurrency**: the task that applies commands calls [`Lookups::applied`] and [`Lookups::ticked`], so these return
//! at once.
//!
//! **Failure**: a locked node answers "unavailable". An error at one listener ends only that listener, and the log
//! names it.
//!
//! **Left out**: an edge can serve after a restart without a quorum, but a control node cannot. Before the restart it
//! may have shown a newer state than its log is known to have committed.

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

pub(crate) struct Lookups {
    node: NodeId,
    serving: Arc<Serving>,
    /// This is false until the state may be shown.
    open: Mutex<bool>,
    /// Lookups over TLS are served at this address.
    pub(crate) address: OnceLock<SocketAddr>,
    pub(crate) access_log: OnceLock<Arc<lookup_server::AccessLog>>,
}

impl Lookups {
    /// Makes lookups that serve nothing yet.
    pub(crate) fn new(node: NodeId, clock: Arc<dyn Clock>, keys: Arc<KeyRing>) -> Self {
        let serving = Arc::new(Serving::new(clock, keys));
        Self { node, serving, open: Mutex::new(false), address: OnceLock::new(), access_log: OnceLock::new() }
    }

    pub(crate) fn serving(&self) -> &Arc<Serving> {
        &self.serving
    }

    /// Shows the state after a batch was applied, or after the whole state was replaced.
    pub(crate) fn applied(&self, state: &State) {
        let open = self.open.lock();
        if *open {
            self.show(state);
        }
    }

    /// Takes the time of a tick that was applied. The age counts from it.
    pub(crate) fn ticked(&self, time: UnixMillis) {
        if *self.open.lock() {
            self.serving.record_checkpoint(Checkpoint::received(time, &**self.serving.clock()));
        }
    }

    /// Shows the state from now on. `local` returns the newest one. It is called under the lock, so that it cannot
    /// replace a newer batch that was shown meanwhile.
    pub(super) fn open(&self, local: impl FnOnce() -> State) {
        let mut open = self.open.lock();
        *open = true;
        self.show(&local());
    }

    fn show(&self, state: &State) {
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
