//! Payloads of commands about data keys and KEK epochs.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use types::{AccountId, DekId, EnvironmentName, KekEpoch, KeyDomain, NodeId};

use crate::{
    AuthorityShare, EnvelopeHolder,
    record::{EnvelopeRecord, RecoveryLink, RecoveryRecord, WrappedDek},
};

/// A data key that should become the current one of an account in a key domain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewDek {
    pub id: DekId,
    /// The data key, wrapped under the domain's active KEK epoch. Since feature level 8 there must be exactly one
    /// entry.
    pub wraps: Vec<WrappedDek>,
    /// The data key that this one replaces. `apply` rejects the command if another key has become current meanwhile. So
    /// if two nodes create a key concurrently, only the first succeeds.
    pub replaces: Option<DekId>,
}

/// A data key that is wrapped again under another KEK epoch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rewrap {
    pub account: AccountId,
    pub dek: DekId,
    /// The epoch that wraps the key now. The item is skipped if the key has moved to another epoch meanwhile.
    pub from: KekEpoch,
    pub wrap: WrappedDek,
}

/// A KEK epoch that becomes active immediately, without being announced first. Used when a node is revoked or a key
/// domain is created.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewEpoch {
    pub domain: KeyDomain,
    /// One more than the newest epoch of the domain.
    pub epoch: KekEpoch,
    /// A commitment to the KEK, with which a node verifies the key in its envelope.
    pub commitment: [u8; 32],
    pub envelopes: Vec<(EnvelopeHolder, EnvelopeRecord)>,
}

/// A lifecycle step of a KEK epoch. An epoch is announced, activated, retired and destroyed, in that order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum KekStep {
    /// Publishes a new epoch, so that nodes can fetch their envelopes.
    Announce {
        /// A commitment to the KEK, with which a node verifies the key in its envelope.
        commitment: [u8; 32],
        envelopes: Vec<(EnvelopeHolder, EnvelopeRecord)>,
    },
    /// Adds envelopes for recipients that have none, such as a new node.
    AddEnvelopes {
        /// One envelope per recipient.
        envelopes: Vec<(EnvelopeHolder, EnvelopeRecord)>,
    },
    /// Starts wrapping new data keys under this epoch, and retires the previously active one.
    Activate,
    /// Retires an epoch that was announced but never activated.
    Retire,
    /// Makes every node delete the key. This is rejected while the epoch wraps a data key.
    Destroy,
}

/// Creates an environment if it is missing, and changes which edges hold it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EnvironmentChange {
    pub account: AccountId,
    pub name: EnvironmentName,
    /// The environment's key domain. A new environment gets a new one.
    pub domain: KeyDomain,
    pub add_edges: BTreeSet<NodeId>,
    pub remove_edges: BTreeSet<NodeId>,
    /// The first epoch of a new environment, or the one that replaces what the removed edges know.
    pub new_epoch: Option<NewEpoch>,
    /// The envelopes of the existing epochs for the added edges. The leader adds those that are missing.
    pub envelopes: Vec<(KekEpoch, EnvelopeHolder, EnvelopeRecord)>,
}

/// The successor of the recovery key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewRecoveryKey {
    pub key: RecoveryRecord,
    pub link: RecoveryLink,
    /// A control node whose own key has signed the link too.
    pub confirmed_by: Option<NodeId>,
    /// The operator has done the review that the previous replacement asked for.
    pub is_reviewed: bool,
    pub envelopes: RecoveryEnvelopes,
}

/// An envelope of every open KEK epoch and of the CA key, for a recovery key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryEnvelopes {
    /// The Ed25519 public key of that recovery key.
    pub signing_key: [u8; 32],
    pub keks: Vec<(KeyDomain, KekEpoch, EnvelopeRecord)>,
    pub authority: AuthorityShare,
}
