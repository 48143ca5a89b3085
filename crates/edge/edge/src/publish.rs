//! Connects replication to lookups. Each verified and durable state goes first to the key ring, and then to readers.

use std::sync::Arc;

use feed::{Publish, VerifiedCheckpoint};
use lookup::{Checkpoint, Serving};
use state::ServedState;
use tokio_util::sync::CancellationToken;
use types::{NodeId, Position};

use crate::{
    EdgeObserver, denials::Denials, keys::EdgeKeys, reporter::succession::FormerNodes, revoked::RevocationFlag,
};

/// Passes each state that the follower has verified to the key ring and to lookups.
#[derive(Clone)]
pub(crate) struct StatePublisher {
    pub(crate) node: NodeId,
    pub(crate) serving: Arc<Serving>,
    pub(crate) keys: Arc<EdgeKeys>,
    pub(crate) revocation_flag: Arc<RevocationFlag>,
    pub(crate) revoked: CancellationToken,
    pub(crate) denials: Arc<Denials>,
    pub(crate) former_nodes: Arc<FormerNodes>,
    pub(crate) observer: Option<Arc<dyn EdgeObserver>>,
}

impl StatePublisher {
    /// Permanently stops serving: drops the keys, deletes their envelopes, and marks the data directory so that the
    /// revocation survives a restart. Returns false if a disk operation failed; the caller should then retry.
    pub(crate) fn revoke_node(&self, by: &'static str) -> bool {
        if !self.serving.is_revoked() {
            tracing::error!(
                node = %self.node,
                by,
                remedy = self.revocation_flag.remedy(),
                "this node has been revoked: stopping lookups and dropping its keys"
            );
        }

        // Stop lookups first, because the remaining steps may block on the disk.
        self.serving.keys().lock();
        self.serving.revoke();

        self.keys.forget();
        let erased = self.keys.erase();
        let flagged = self.revocation_flag.set();
        if let Err(error) = &flagged {
            tracing::error!(
                %error,
                "cannot write the revocation marker, which prevents serving after a restart; retrying"
            );
        }

        self.revoked.cancel();
        erased && flagged.is_ok()
    }
}

impl enrol::KeyHolder for StatePublisher {
    fn read_state(&self) -> Option<state::Propagated> {
        Some(self.serving.served_state()?.state.clone())
    }

    fn use_envelope_key(&self, key: seal::NodeKeyPair) {
        *self.keys.pair.lock() = key;
    }
}

impl Publish for StatePublisher {
    fn publish(&self, served: Arc<ServedState>) {
        // Unlock new KEK epochs first, because values in this state may need them.
        self.keys.follow(&served.state);

        // Stop serving if this state revokes the node.
        match served.state.node(self.node) {
            Ok(Some(record)) if record.revoked.is_some() => {
                // The result does not matter: this state is on disk, so the next start finds the revocation again.
                self.revoke_node("the signed state lists it as revoked");
            }
            Ok(_) => {}
            Err(error) => tracing::error!(%error, "cannot read this node's record: the replica is corrupt"),
        }

        if let Some(before) = self.serving.served_state()
            && before.state.generation() < served.state.generation()
        {
            let time = before.state.head().time.max(self.serving.checkpoint_time().unwrap_or_default());
            self.denials.compare(&before.state, time, &served.state);
            self.former_nodes.add(&before.state);
        }

        // Make the state visible to lookups.
        let position = served.state.position();
        let is_new = self.serving.position() != Some(position);
        self.serving.publish(self.denials.apply(served));

        // Drop destroyed KEKs only now, because lookups needed them until the new state was published.
        self.keys.drop_old_keys();

        if let Some(observer) = &self.observer
            && is_new
        {
            observer.readable(position);
        }
    }

    fn restrict(&self, newer: &state::Propagated) {
        self.serving.restrict(newer);
    }

    fn verified(&self, position: Position) {
        if let Some(observer) = &self.observer {
            observer.verified(position);
        }
    }

    fn checkpoint(&self, verified: VerifiedCheckpoint) {
        let clock = &**self.serving.clock();
        self.serving.record_checkpoint(match verified.restored_wall {
            None => Checkpoint::received(verified.time, clock),
            Some(wall) => Checkpoint::restored(verified.time, wall, verified.passed, clock),
        });
    }
}
