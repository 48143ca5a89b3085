//! Key encryption keys (KEKs), their envelopes, and wrapped data keys. All of it is public or encrypted.

use std::{collections::BTreeSet, fmt};

use serde::{Deserialize, Serialize};
use types::{AccountId, DekId, KekEpoch, KeyDomain, UnixMillis};

use super::{AccountRecord, PreviousDek};
use crate::format::stored;

/// The key domains that a node holds, or that a join token gives.
pub type DomainSet = BTreeSet<KeyDomain>;

/// The states of a KEK epoch, in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum KekState {
    /// Nodes can fetch their envelopes. Nothing is wrapped under the epoch yet.
    Announced,
    /// New data keys are wrapped under the epoch. Each domain has one active epoch.
    Active,
    /// Nothing new is wrapped under the epoch. Data keys that it wraps can still be opened.
    Retired,
    /// The KEK is no longer needed. Each node deletes its copy when it sees this state.
    Destroyed,
}

/// The public part of a KEK epoch, stored under its domain and number. Propagated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KekEpochRecord {
    pub domain: KeyDomain,
    /// The number of the epoch, starting at 1.
    pub n: KekEpoch,
    /// A commitment to the KEK, with which a node verifies the key in its envelope.
    pub commitment: [u8; 32],
    pub state: KekState,
    /// When it was announced, in log time.
    pub created: UnixMillis,
}
stored!(KekEpochRecord, "a KEK epoch record");

impl KekEpochRecord {
    /// Returns whether an epoch is destroyed, given all epoch records of a state. Records of old destroyed epochs are
    /// deleted, so a missing epoch counts as destroyed if a later epoch exists.
    pub fn is_destroyed_among(records: &[Self], domain: &KeyDomain, epoch: KekEpoch) -> bool {
        let first_since = records.iter().find(|record| record.domain == *domain && record.n >= epoch);
        first_since.is_some_and(|record| record.n > epoch || record.state == KekState::Destroyed)
    }
}

/// A data key that is wrapped under a KEK epoch. This crate cannot open it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WrappedDek {
    pub domain: KeyDomain,
    pub epoch: KekEpoch,
    #[serde(with = "crate::packed::vec")]
    pub bytes: Vec<u8>,
}

impl fmt::Debug for WrappedDek {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "WrappedDek({} epoch {}, {} bytes)", self.domain, self.epoch, self.bytes.len())
    }
}

/// Whether new values may be sealed under a data key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DekState {
    /// The key is the current or the previous data key of its account and domain.
    Active,
    /// The key only opens old values.
    Retired,
}

/// A wrapped data key, stored under its account and id. Propagated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DekRecord {
    pub account: AccountId,
    pub id: DekId,
    /// The key, wrapped under a KEK. Since feature level 8 there is exactly one entry, because a key shared by two
    /// domains would decrypt the values of both.
    pub wraps: Vec<WrappedDek>,
    /// When it was minted, in log time.
    pub created: UnixMillis,
    pub state: DekState,
    /// The era in which the key was created. The era is a cluster-wide counter that a node revocation, a new KEK or a
    /// reseal increments. Keys from earlier eras cannot seal new values.
    pub era: u32,
}
stored!(DekRecord, "a data key record");

impl DekRecord {
    pub fn wrap(&self, domain: &KeyDomain) -> Option<&WrappedDek> {
        self.wraps.iter().find(|wrap| wrap.domain == *domain)
    }
}

/// The data keys that may seal an account's new values in one key domain. Control only.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CurrentDeksRecord {
    /// The current data key; `None` until the first value is written.
    pub current: Option<DekId>,
    /// The previous data key. It is still accepted from control nodes that have not seen the current key yet.
    pub previous: Option<PreviousDek>,
}
stored!(CurrentDeksRecord, "a record of current data keys");

impl AccountRecord {
    pub(crate) const fn global_deks(&self) -> CurrentDeksRecord {
        CurrentDeksRecord { current: self.current_dek, previous: self.previous_dek }
    }
}

/// A key that is encrypted for one recipient: a KEK, or the private key of the certificate authority. Control only.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EnvelopeRecord {
    /// The envelope, which this crate cannot open.
    #[serde(with = "crate::packed::vec")]
    pub bytes: Vec<u8>,
}
stored!(EnvelopeRecord, "a wrapped KEK record");

impl fmt::Debug for EnvelopeRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "EnvelopeRecord({} bytes)", self.bytes.len())
    }
}

/// The latest root rotation. Propagated. Each node rewraps its keys when it sees a rotation that it has not handled
/// yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RootRotationRecord {
    /// The log time at which the rotation began, which also serves as its id. A counter could repeat after a restore,
    /// and edges would then mistake a new rotation for one that they have handled.
    pub began: UnixMillis,
}
stored!(RootRotationRecord, "a record of the root's rotation");

/// Records that keepers have replaced the root key files, which no longer get KEK envelopes. Control only.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RootKeyRetiredRecord {
    pub since: UnixMillis,
}
stored!(RootKeyRetiredRecord, "a record of the root key's retirement");
