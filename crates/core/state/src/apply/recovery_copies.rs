//! Gives edges a copy of three facts that only a restore reads, since feature level 12: the recovery key's envelope of
//! each new KEK, the place and key domain of each store that appears or moves, and when operator access was withdrawn.
//!
//! What has not changed since the cluster reached that level has no copy. Any backup at that level has it.

use std::collections::BTreeSet;

use types::{StoreId, UnixMillis};

use super::{Halt, View, keys::domains, places};
use crate::{
    EnvelopeHolder, Feature, Keyspace, Propagated, RecordError, State, TypedKey, key,
    record::{Place, StoreReachRecord},
};

/// Runs after each command, whichever kind it is.
pub(super) fn update(view: &mut View<'_>) -> Result<(), Halt> {
    let changed = view.list_changed_keys(&[Keyspace::Store, Keyspace::Envelope, Keyspace::StorePlace]);
    if changed.is_empty() || !view.state.supports(Feature::RecoveryCopies)? {
        return Ok(());
    }

    let mut stores = BTreeSet::new();
    for key in changed {
        match key.decode() {
            Ok(TypedKey::Envelope { domain, epoch, recipient: recipient @ EnvelopeHolder::Recovery }) => {
                let copy = key::RecoveryEnvelope { domain: domain.clone(), epoch };
                view.copy_record(key::Envelope { domain, epoch, recipient }, copy);
            }
            // A move to another key domain changes the store's record too. Only the adoption of a label does not,
            // because it can move more stores than a change set holds.
            Ok(TypedKey::Store { store } | TypedKey::StorePlace { store }) => drop(stores.insert(store)),
            _ => {}
        }
    }
    stores.into_iter().try_for_each(|store| copy_reach(view, store))
}

/// Runs after each command that withdraws something. Edges hold none of these records.
pub(super) fn mark_operator_withdrawal(view: &mut View<'_>) -> Result<(), Halt> {
    let access = [Keyspace::OperatorToken, Keyspace::Member, Keyspace::ReadGrant, Keyspace::Rule, Keyspace::Protection];
    if !view.list_changed_keys(&access).is_empty() && view.state.supports(Feature::RecoveryCopies)? {
        let time = view.time;
        view.put(key::OperatorWithdrawal, &time);
    }
    Ok(())
}

pub(super) fn copy_reach(view: &mut View<'_>, store: StoreId) -> Result<(), Halt> {
    if view.has(key::Store { store }) {
        let reach = StoreReachRecord {
            place: places::read_place(view, store)?,
            domain: domains::read_store_domain(view, store)?,
        };
        view.put(key::StoreReach { store }, &reach);
    } else {
        view.delete(key::StoreReach { store });
    }
    Ok(())
}

impl State {
    /// Whether the feature level gives edges these copies, and backups the Workers' scripts.
    pub fn has_recovery_copies(&self) -> Result<bool, RecordError> {
        self.supports(Feature::RecoveryCopies)
    }

    pub fn reach_of_store(&self, store: StoreId) -> Result<StoreReachRecord, RecordError> {
        Ok(StoreReachRecord { place: self.place_of_store(store)?, domain: self.domain_of_store(store)? })
    }
}

impl Propagated {
    pub fn last_operator_withdrawal(&self) -> Result<Option<UnixMillis>, RecordError> {
        self.read(key::OperatorWithdrawal)
    }

    /// Works out a store's reach from this replica and an `earlier` state. Returns `None` if the store may have moved
    /// below feature level 12.
    pub fn infer_reach(&self, store: StoreId, earlier: &State) -> Result<Option<StoreReachRecord>, RecordError> {
        let Some(record) = self.store(store)? else { return Ok(None) };
        let mut reach = match self.read(key::StoreReach { store })? {
            Some(reach) => reach,
            None if earlier.store(store)?.is_some_and(|old| old.modified == record.modified) => {
                earlier.reach_of_store(store)?
            }
            None if !self.has_several_domains() => earlier.reach_of_store(store)?,
            None if record.modified == record.created => match self.find_domain_of_values(store)? {
                Some(domain) => StoreReachRecord { place: Place::default(), domain },
                None => return Ok(None),
            },
            None => return Ok(None),
        };

        if let Some(name) = &reach.place.environment
            && let Some(domain) = self.domain_of_environment(record.account, name)?
        {
            reach.domain = domain;
        }
        Ok(Some(reach))
    }

    fn find_domain_of_values(&self, store: StoreId) -> Result<Option<types::KeyDomain>, RecordError> {
        let prefix = crate::Prefix::secrets(store);
        for (key, _) in self.scan(&prefix) {
            if let Ok(TypedKey::Secret { store, secret }) = key.decode()
                && let Some(record) = self.secret(store, secret)?
                && let Some(entry) = record.current_entry()
            {
                return Ok(self.value(secret, entry)?.map(|value| value.domain));
            }
        }
        Ok(None)
    }

    /// The recovery key's envelope of a KEK, if that was made at feature level 12 or later.
    pub fn recovery_envelope(
        &self,
        domain: &types::KeyDomain,
        epoch: types::KekEpoch,
    ) -> Result<Option<crate::record::EnvelopeRecord>, RecordError> {
        self.read(key::RecoveryEnvelope { domain: domain.clone(), epoch })
    }
}
