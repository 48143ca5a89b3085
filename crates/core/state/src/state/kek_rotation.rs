//! Queries for key rotation: its jobs, the values that they iterate over, and unused keys.

use std::collections::BTreeMap;

use types::{DekId, KeyDomain, SecretId, StoreId, ValueId};

use super::State;
use crate::{
    Keyspace, Prefix, RecordError, TypedKey, ValueSlot, key,
    propagated::{decode_content as decode, decode_value},
    record::{
        DekRecord, DekState, KekRotationRecord, KeySettingsRecord, OriginRecord, ResealRecord, SecretRecord,
        ValueRecord, VersionEntry,
    },
};

/// The data keys and origin records that no stored value needs.
#[derive(Default)]
pub struct Unused {
    pub deks: Vec<DekRecord>,
    /// The values that no longer exist, but still have an origin record.
    pub origins: Vec<(SecretId, ValueId)>,
}

/// A secret with all its sealed values, whether it is deleted or not.
pub struct KeptSecret {
    pub id: SecretId,
    pub record: SecretRecord,
    pub values: BTreeMap<ValueId, ValueRecord>,
}

impl State {
    pub fn key_settings(&self) -> Result<KeySettingsRecord, RecordError> {
        Ok(self.read_control(key::KeySettings)?.unwrap_or_default())
    }

    /// The rotation of KEKs that is in progress.
    pub fn kek_rotation(&self) -> Result<Option<KekRotationRecord>, RecordError> {
        self.read_control(key::KekRotation)
    }

    /// Finds a key domain whose KEK rotation is incomplete: an old epoch is still active, or still wraps a data key.
    pub fn find_unfinished_domain(&self, rotation: &KekRotationRecord) -> Result<Option<KeyDomain>, RecordError> {
        let all = Prefix::keyspace(Keyspace::EpochUses);
        for (domain, replaces) in &rotation.replaces {
            let is_replaced = self.active_kek_epoch(domain)?.is_some_and(|active| active.n > *replaces);
            // An `EpochUses` record exists only while its epoch wraps a data key, so the counts need not be read.
            if !is_replaced
                || self.keys_of::<key::EpochUses>(&all).any(|key| key.domain == *domain && key.epoch <= *replaces)
            {
                return Ok(Some(domain.clone()));
            }
        }
        Ok(None)
    }

    /// Lists the reseal jobs, each with its store. The cluster-wide job comes first, with `None` as its store.
    pub fn reseals(&self) -> Result<Vec<(Option<StoreId>, ResealRecord)>, RecordError> {
        let all = Prefix::keyspace(Keyspace::Reseal);
        let read = |key: key::Reseal| Ok(self.read_control(key.clone())?.map(|job| (key.store, job)));
        self.keys_of(&all).map(read).filter_map(Result::transpose).collect()
    }

    /// Whether a job is resealing this store's values, or those of all stores for `None`.
    pub fn is_resealing(&self, store: Option<StoreId>) -> Result<bool, RecordError> {
        Ok(self.read_control(key::Reseal { store })?.is_some_and(|job| job.ended.is_none()))
    }

    /// Returns the domains that the plaintext of a version was ever sealed for. `domain` is the one that it is sealed
    /// for now.
    pub fn origin(
        &self,
        secret: SecretId,
        entry: &VersionEntry,
        domain: &KeyDomain,
    ) -> Result<OriginRecord, RecordError> {
        let stored = self.read_control(key::Origin { secret, value: entry.value_id })?;
        Ok(stored.unwrap_or_else(|| OriginRecord { domains: vec![(domain.clone(), entry.created)] }))
    }

    /// Counts the secrets of a store, or of all stores for `None`. Includes deleted secrets that are kept for undelete.
    pub(crate) fn count_secrets_even_deleted(&self, store: Option<StoreId>) -> u64 {
        let (live, deleted) = secret_prefixes(store);
        (self.scan(&live).count() + self.scan_control(&deleted).count()) as u64
    }

    /// Finds the next live or deleted secret after `after`, in order of store and id. `within` limits the search to one
    /// store.
    pub fn next_kept_secret(
        &self,
        within: Option<StoreId>,
        after: Option<(StoreId, SecretId)>,
    ) -> Result<Option<KeptSecret>, RecordError> {
        let (live, deleted) = secret_prefixes(within);
        let after_live = after.map(|(store, secret)| TypedKey::Secret { store, secret }.encode());
        let after_deleted = after.map(|(store, secret)| TypedKey::Deleted { store, secret }.encode());
        let firsts = [
            self.scan_after(&live, after_live.as_ref()).next(),
            self.scan_control_after(&deleted, after_deleted.as_ref()).next(),
        ];

        let ids = firsts.into_iter().flatten().filter_map(|(key, _)| match key.decode() {
            Ok(TypedKey::Secret { store, secret } | TypedKey::Deleted { store, secret }) => Some((store, secret)),
            _ => None,
        });
        let Some((store, secret)) = ids.min() else { return Ok(None) };
        self.kept_secret(store, secret)
    }

    /// Merges the live record and the deleted copy, because both exist while a secret is being deleted.
    fn kept_secret(&self, store: StoreId, id: SecretId) -> Result<Option<KeptSecret>, RecordError> {
        let live = self.secret_even_deleting(store, id)?;
        let deleted = self.read_control(key::Deleted { store, secret: id })?.map(|deleted| deleted.secret);

        let mut values = BTreeMap::new();
        for entry in deleted.iter().flat_map(|record| &record.inline_versions) {
            values.extend(self.deleted_value(id, entry.value_id)?.map(|value| (entry.value_id, value)));
        }
        if let Some(live) = &live {
            for entry in self.versions(id, live)? {
                values.extend(self.value(id, &entry)?.map(|value| (entry.value_id, value)));
            }
        }
        Ok(live.or(deleted).map(|record| KeptSecret { id, record, values }))
    }

    /// Finds up to `limit` unused data keys, and up to `limit` unused origin records. This may scan the header of every
    /// stored value. A reference count would be faster, but a wrong count could delete a key that a value still needs.
    pub fn find_unused(&self, limit: usize) -> Result<Unused, RecordError> {
        let Some(settings) = self.settings()? else { return Ok(Unused::default()) };

        let mut retired: BTreeMap<DekId, DekRecord> = BTreeMap::new();
        for (key, content) in self.scan(&Prefix::keyspace(Keyspace::Dek)) {
            let dek: DekRecord = decode(key, content)?;
            if dek.state == DekState::Retired || dek.era != settings.dek_era {
                retired.insert(dek.id, dek);
            }
        }

        let live = Prefix::keyspace(Keyspace::Value);
        let deleted = Prefix::keyspace(Keyspace::DeletedValue);
        for (key, content) in self.scan(&live).chain(self.scan_control(&deleted)) {
            if retired.is_empty() {
                break;
            }
            retired.remove(&decode_value(key, content.as_bytes())?.dek);
        }

        let mut origins = Vec::new();
        for key::Origin { secret, value } in self.keys_of(&Prefix::keyspace(Keyspace::Origin)) {
            if origins.len() == limit {
                break;
            }
            if !self.has_value(secret, value)? {
                origins.push((secret, value));
            }
        }
        Ok(Unused { deks: retired.into_values().take(limit).collect(), origins })
    }

    fn has_value(&self, secret: SecretId, value: ValueId) -> Result<bool, RecordError> {
        let by_id = [TypedKey::Value { secret, slot: ValueSlot::Id(value) }, TypedKey::DeletedValue { secret, value }];
        if by_id.iter().any(|key| self.stored(&key.encode()).is_some()) {
            return Ok(true);
        }

        for (key, content) in self.scan(&Prefix::values(secret)) {
            if decode_value(key, content.as_bytes())?.details.is_some_and(|details| details.value_id == value) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

fn secret_prefixes(store: Option<StoreId>) -> (Prefix, Prefix) {
    match store {
        Some(store) => (Prefix::secrets(store), Prefix::deleted(store)),
        None => (Prefix::keyspace(Keyspace::Secret), Prefix::keyspace(Keyspace::Deleted)),
    }
}
