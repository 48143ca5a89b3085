//! Validates change sets before an edge applies them.

use types::{
    ChainId, FeatureLevel, Generation, Hash, Position,
    mutation::{self, Mutation},
};

use super::Propagated;
use crate::{
    Change, ChangeSet, FEATURE_LEVEL_MAX, FormatError, KeyError, TypedKey,
    change_set::record_bytes,
    digest::merkle,
    limits::{CHANGE_SET_BYTES_MAX, CHANGES_MAX, RECORD_BYTES_MAX},
    record::SettingsRecord,
};

/// The reason why a change set was rejected. No part of it has taken effect.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ChainError {
    #[error("change set {got} belongs to chain {chain}, but this replica follows chain {own}")]
    Chain { got: Position, chain: ChainId, own: ChainId },
    /// The set belongs to another generation. Only a statement by the offline recovery key moves an edge to a new
    /// generation.
    #[error("change set {got} does not belong to this replica's generation ({own})")]
    Generation { got: Position, own: Generation },
    #[error("gap: this replica is at {have} and cannot apply change set {got}; earlier change sets are missing")]
    Gap { have: Position, got: Position },
    #[error("duplicate: this replica is at {have} and received change set {got} again")]
    Repeat { have: Position, got: Position },
    #[error("fork: change set {got} follows {previous}, but this replica's chain ends at {own}")]
    Previous {
        got: Position,
        /// The previous hash in the set's header.
        previous: Hash,
        /// The hash of the state's last set.
        own: Hash,
    },
    #[error("change set {got}: hash mismatch")]
    OwnHash { got: Position },
    #[error("change set {got}: its changes do not match the Merkle root and count in its header")]
    ChangesRoot { got: Position },
    #[error("change set {got} carries a control-only record of keyspace {keyspace:#04x}")]
    ControlOnly { got: Position, keyspace: u8 },
    #[error("change set {got} contains an unrecognised key")]
    Key {
        got: Position,
        #[source]
        source: KeyError,
    },
    #[error("change set {got}: its changes are not sorted by key")]
    Order { got: Position },
    #[error("change set {got} has {what} of {size}, at most {max} are allowed")]
    Oversize { got: Position, what: &'static str, size: usize, max: usize },
    #[error(
        "change set {got} raises the feature level to {level}; this build supports up to {}: upgrade this node",
        FEATURE_LEVEL_MAX
    )]
    Level { got: Position, level: FeatureLevel },
    #[error("change set {got}: the settings cannot be decoded")]
    Settings {
        got: Position,
        #[source]
        source: FormatError,
    },
}

impl Propagated {
    /// Validates and atomically applies the next change set.
    ///
    /// This checks the chain, generation, revision, previous hash, own hash, Merkle root and size limits, and that the
    /// keys are propagated, known and sorted.
    ///
    /// It does **not** authenticate the set. That requires a verified signature over the resulting position, hash and
    /// [state root](Propagated::state_root). Accept sets on a clone, and discard it unless such a signature covers it.
    ///
    /// # Errors
    /// Returns a [`ChainError`] and leaves the state unchanged.
    pub fn accept(&mut self, set: &ChangeSet) -> Result<(), ChainError> {
        if !mutation::is_on(Mutation::ChainUnchecked) {
            self.check_follows(set)?;
        }
        check_integrity(set)?;
        for change in &set.changes {
            check_change(set, change)?;
        }

        self.advance(set);
        Ok(())
    }

    /// Checks that the set is the next one of this chain.
    fn check_follows(&self, set: &ChangeSet) -> Result<(), ChainError> {
        let header = &set.header;
        let have = self.head.position;
        let got = set.header.position;

        if header.chain != self.head.chain {
            return Err(ChainError::Chain { got, chain: header.chain, own: self.head.chain });
        }

        // An empty state has no generation yet, so it may start in any.
        let is_empty = have == Position::default();
        if got.generation != have.generation && !(is_empty && got.generation > have.generation) {
            return Err(ChainError::Generation { got, own: have.generation });
        }

        if got.revision <= have.revision {
            return Err(ChainError::Repeat { have, got });
        }
        if Some(got.revision) != have.revision.next() {
            return Err(ChainError::Gap { have, got });
        }

        if header.previous != self.head.hash {
            return Err(ChainError::Previous { got, previous: header.previous, own: self.head.hash });
        }
        Ok(())
    }
}

/// Checks the set's size limits, hashes and key order.
fn check_integrity(set: &ChangeSet) -> Result<(), ChainError> {
    let got = set.header.position;
    for (what, size, max) in [
        ("a size in bytes", set.encoded().len(), CHANGE_SET_BYTES_MAX),
        ("a number of changes", set.changes.len(), CHANGES_MAX),
    ] {
        if size > max {
            return Err(ChainError::Oversize { got, what, size, max });
        }
    }

    if set.header.hash() != set.hash {
        return Err(ChainError::OwnHash { got });
    }

    let leaves: Vec<Hash> = set.changes.iter().map(Change::leaf).collect();
    if merkle(&leaves) != set.header.changes_root || set.changes.len() != set.header.count as usize {
        return Err(ChainError::ChangesRoot { got });
    }

    if !set.changes.is_sorted_by(|one, next| one.key < next.key) {
        return Err(ChainError::Order { got });
    }
    Ok(())
}

/// Checks that a change set may contain this change.
fn check_change(set: &ChangeSet, change: &Change) -> Result<(), ChainError> {
    let got = set.header.position;
    if !change.key.is_propagated() {
        let keyspace = change.key.as_bytes().first().copied().unwrap_or_default();
        return Err(ChainError::ControlOnly { got, keyspace });
    }
    let typed = change.key.decode().map_err(|source| ChainError::Key { got, source })?;

    let size = record_bytes(&change.key, change.value.as_deref());
    if size > RECORD_BYTES_MAX {
        return Err(ChainError::Oversize { got, what: "a record in bytes", size, max: RECORD_BYTES_MAX });
    }

    if let (TypedKey::Settings, Some(value)) = (typed, &change.value) {
        let settings = SettingsRecord::decode(value).map_err(|source| ChainError::Settings { got, source })?;
        if settings.feature_level > FEATURE_LEVEL_MAX {
            return Err(ChainError::Level { got, level: settings.feature_level });
        }
    }
    Ok(())
}
