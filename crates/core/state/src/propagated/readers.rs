//! Typed reads of propagated records.

use std::ops::ControlFlow;

use bytes::Bytes;
use types::{
    AccountId, BindingName, ConsumerRef, DekId, Generation, IssuerName, KekEpoch, KeyDomain, NodeId, Position,
    ScopeSet, SecretId, SecretName, SecretScopes, StoreId, StoreName, Version, WorkerName, WorkerVersionId,
};

use super::Propagated;
use crate::{
    Content, FormatError, Key, Prefix, ReadError, TypedKey,
    format::Stored,
    key::{self, RecordKey},
    reads,
    record::{
        AccountRecord, AppRecord, BindingRecord, BindingTarget, ClusterNameRecord, ConsumerRecord, ConsumerTokenRecord,
        DekRecord, DomainSet, DroppedRecord, GenerationRecord, IssuerRecord, IssuersEdition, KekEpochRecord, KekState,
        NodeRecord, OtherUrlsRecord, RecoveryRecord, RootRotationRecord, SecretRecord, SecretSummary, SelectionRecord,
        SettingsRecord, SignerSetRecord, StagedRecord, StoreRecord, TimeResetRecord, TrustRecord, VaultMountsRecord,
        WorkerRecord, WorkerServingRecord, WorkerVersionRecord,
    },
};

/// A record cannot be read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RecordError {
    /// The record has a newer format, or corruption that the state root did not detect.
    #[error("the record under {key:?} cannot be decoded")]
    Format {
        key: Key,
        #[source]
        source: FormatError,
    },
    #[error(transparent)]
    Read(#[from] ReadError),
}

pub(crate) fn decode<T: Stored>(key: &Key, bytes: &[u8]) -> Result<T, RecordError> {
    T::from_stored(bytes).map_err(|source| RecordError::Format { key: key.clone(), source })
}

pub(crate) fn decode_summary(key: &Key, bytes: &[u8]) -> Result<SecretSummary, RecordError> {
    SecretSummary::decode(bytes).map_err(|source| RecordError::Format { key: key.clone(), source })
}

pub(crate) fn decode_content<T: Stored>(key: &Key, content: &Content) -> Result<T, RecordError> {
    decode(key, content.as_bytes())
}

macro_rules! readers {
    ($($(#[$doc:meta])* $name:ident($($arg:ident: $type:ty),*) -> $record:ty = $key:expr;)*) => {
        $(
            $(#[$doc])*
            pub fn $name(&self, $($arg: $type),*) -> Result<Option<$record>, RecordError> {
                self.read($key)
            }
        )*
    };
}

impl Propagated {
    pub(crate) fn read<K: RecordKey>(&self, key: K) -> Result<Option<K::Record>, RecordError> {
        self.read_key(&key.encode())
    }

    fn read_key<T: Stored>(&self, key: &Key) -> Result<Option<T>, RecordError> {
        match self.stack_for(key.as_bytes()) {
            Some(_) => self.read_bytes(key)?.map(|bytes| decode(key, &bytes)).transpose(),
            None => self.records.get(key).map(|content| decode_content(key, content)).transpose(),
        }
    }

    /// Visits the records under `prefix` that are above `after`, wherever they are.
    pub(crate) fn visit_records(
        &self,
        prefix: &Prefix,
        after: Option<&Key>,
        mut visit: impl FnMut(&Key, &[u8]) -> Result<ControlFlow<()>, RecordError>,
    ) -> Result<ControlFlow<()>, RecordError> {
        let is_last = |flow: &Result<ControlFlow<()>, RecordError>| !matches!(flow, Ok(ControlFlow::Continue(())));
        let last = match self.stack_for(prefix.as_bytes()) {
            Some(stack) => {
                let visit = |record: Result<(Key, Bytes), ReadError>| {
                    let (key, bytes) = record.map_err(reads::record_failure)?;
                    visit(&key, &bytes)
                };
                stack.scan(prefix.as_bytes(), after.map(Key::as_bytes), reads::current_mode()).map(visit).find(is_last)
            }
            None => self.scan_after(prefix, after).map(|(key, content)| visit(key, content.as_bytes())).find(is_last),
        };
        last.unwrap_or(Ok(ControlFlow::Continue(())))
    }

    pub(crate) fn has_records(&self, prefix: &Prefix) -> Result<bool, RecordError> {
        Ok(self.visit_records(prefix, None, |_, _| Ok(ControlFlow::Break(())))?.is_break())
    }

    pub fn consumer(&self, consumer: &ConsumerRef) -> Result<Option<ConsumerRecord>, RecordError> {
        self.read_key(&TypedKey::consumer(consumer))
    }

    /// The target of a consumer's binding.
    pub fn binding(&self, consumer: &ConsumerRef, name: &BindingName) -> Result<Option<BindingRecord>, RecordError> {
        self.read_key(&TypedKey::binding(consumer, name))
    }

    /// Returns a worker's visibility, and which of its replaced versions may still serve requests.
    pub fn worker_serving(
        &self,
        account: AccountId,
        worker: &WorkerName,
        record: &WorkerRecord,
    ) -> Result<WorkerServingRecord, RecordError> {
        let stored = self.read(key::WorkerServing { account, worker: worker.clone() })?;
        Ok(stored.unwrap_or_else(|| record.implied_serving()))
    }

    readers! {
        worker(account: AccountId, worker: &WorkerName) -> WorkerRecord =
            key::Worker { account, worker: worker.clone() };
        worker_version(account: AccountId, worker: &WorkerName, version: WorkerVersionId) -> WorkerVersionRecord =
            key::WorkerVersion { account, worker: worker.clone(), version };
        /// `None` also for an app whose record is implied. See [`Propagated::app`].
        stored_app(consumer: &ConsumerRef) -> AppRecord = key::App { consumer: consumer.clone() };
        /// The cluster's settings; `None` in an empty state.
        settings() -> SettingsRecord = key::Settings;
        /// The CAs that nodes trust. This is `None` until the cluster's first CA is replaced or its key is exposed.
        /// Until then, each node trusts the CA that it received when it joined.
        trust() -> TrustRecord = key::Trust;
        /// The public halves of the offline recovery key; `None` if the cluster has no such key.
        recovery() -> RecoveryRecord = key::Recovery;
        issuer(issuer: &IssuerName) -> IssuerRecord = key::Issuer { issuer: issuer.clone() };
        other_urls(issuer: &IssuerName) -> OtherUrlsRecord = key::OtherUrls { issuer: issuer.clone() };
        cluster_name() -> ClusterNameRecord = key::ClusterName;
        /// The last change of issuers or of rules for lookups; `None` if there never was an issuer.
        issuers_edition() -> IssuersEdition = key::IssuersEdition;
        /// The last rotation of the root; `None` if there was none.
        root_rotation() -> RootRotationRecord = key::RootRotation;
        time_reset() -> TimeResetRecord = key::TimeReset;
        /// `Some` while a request to replace the node's keys is pending.
        key_request(node: NodeId) -> () = key::KeysRequested { node };
        /// The signed statement that began a generation.
        generation_record(generation: Generation) -> GenerationRecord = key::Generation { generation };
        /// A signer set by its version.
        signer_set_by_version(version: u32) -> SignerSetRecord = key::SignerSet { version };
        /// A node, even if it was revoked.
        node(node: NodeId) -> NodeRecord = key::Node { node };
        /// The key domains that an edge's join token named. See [`Propagated::domains_of_node`].
        named_domains(node: NodeId) -> DomainSet = key::NodeDomains { node };
        kek_epoch(domain: &KeyDomain, epoch: KekEpoch) -> KekEpochRecord =
            key::KekEpoch { domain: domain.clone(), epoch };
        account(account: AccountId) -> AccountRecord = key::Account { account };
        vault_mounts(account: AccountId) -> VaultMountsRecord = key::VaultMounts { account };
        /// A wrapped data key.
        dek(account: AccountId, dek: DekId) -> DekRecord = key::Dek { account, dek };
        /// Finds a consumer's token by its SHA-256, even if it has expired.
        consumer_by_token(hash: [u8; 32]) -> ConsumerTokenRecord = key::ConsumerToken { hash };
        /// Finds the consumer token of a login by its SHA-256, even if it has expired.
        read_token(hash: [u8; 32]) -> crate::record::ReadTokenRecord = key::ReadToken { hash };
        /// A store, even if it is being deleted.
        store_even_deleting(store: StoreId) -> StoreRecord = key::Store { store };
        /// A secret, even if it or its store is being deleted.
        secret_even_deleting(store: StoreId, secret: SecretId) -> SecretRecord = key::Secret { store, secret };
        /// The edges that serve a secret's candidate; `None` if the secret has no running rollout.
        staged(secret: SecretId) -> StagedRecord = key::Staged { secret };
        /// The edges selected for a rollout; `None` if it has finished, or began at feature level 8.
        selection(rollout: Position) -> SelectionRecord = key::Selection { rollout };
        /// The record that marks a version as a dropped candidate; `None` for any other version.
        dropped(secret: SecretId, version: Version) -> DroppedRecord = key::Dropped { secret, version };
        /// The scopes of a store; `None` means `workers`.
        store_scopes(store: StoreId) -> ScopeSet = key::StoreScopes { store };
        /// The version limit of a store; `None` means the default. See [`Propagated::version_limit`].
        own_version_limit(store: StoreId) -> u64 = key::VersionLimit { store };
        destroyed_versions(secret: SecretId) -> crate::record::DestroyedRecord = key::Destroyed { secret };
        /// The id of a store by name.
        store_id(account: AccountId, name: &StoreName) -> StoreId = key::StoreName { account, name: name.clone() };
        /// The id of a secret by name. This also finds the secrets of a store that is being deleted.
        secret_id(store: StoreId, name: &SecretName) -> SecretId = key::SecretName { store, name: name.clone() };
    }

    /// The signer set in effect; `None` in an empty state.
    pub fn signer_set(&self) -> Result<Option<SignerSetRecord>, RecordError> {
        match self.settings()? {
            Some(settings) => self.signer_set_by_version(settings.signer_set),
            None => Ok(None),
        }
    }

    /// The KEK epoch of a domain that new data keys are wrapped under.
    pub fn active_kek_epoch(&self, domain: &KeyDomain) -> Result<Option<KekEpochRecord>, RecordError> {
        for (key, content) in self.scan(&Prefix::kek_epochs(domain)) {
            let epoch: KekEpochRecord = decode_content(key, content)?;
            if epoch.state == KekState::Active {
                return Ok(Some(epoch));
            }
        }
        Ok(None)
    }

    /// A store, unless it is being deleted.
    pub fn store(&self, store: StoreId) -> Result<Option<StoreRecord>, RecordError> {
        Ok(self.store_even_deleting(store)?.filter(|record| !record.deleting))
    }

    /// A store by its name in an account, with its id.
    pub fn store_by_name(
        &self,
        account: AccountId,
        name: &StoreName,
    ) -> Result<Option<(StoreId, StoreRecord)>, RecordError> {
        match self.store_id(account, name)? {
            Some(store) => Ok(self.store(store)?.map(|record| (store, record))),
            None => Ok(None),
        }
    }

    /// A secret, unless it or its store is being deleted.
    pub fn secret(&self, store: StoreId, secret: SecretId) -> Result<Option<SecretRecord>, RecordError> {
        match self.store(store)? {
            Some(_) => Ok(self.secret_even_deleting(store, secret)?.filter(|record| !record.deleting)),
            None => Ok(None),
        }
    }

    /// Whether the secret or store behind a binding still exists.
    pub fn has_target(&self, target: &BindingTarget) -> Result<bool, RecordError> {
        Ok(match *target {
            BindingTarget::Secret { store, secret, .. } => self.secret(store, secret)?.is_some(),
            BindingTarget::Store { store, .. } => self.store(store)?.is_some(),
        })
    }

    /// Returns a secret's effective scopes: its own, or those inherited from its store.
    pub fn scopes_of(&self, secret: &SecretRecord) -> Result<ScopeSet, RecordError> {
        self.scopes_in(secret.store, secret.scopes)
    }

    /// Like [`Propagated::scopes_of`], for a secret in `store` with these scopes.
    pub fn scopes_in(&self, store: StoreId, scopes: SecretScopes) -> Result<ScopeSet, RecordError> {
        match scopes {
            SecretScopes::Own(own) => Ok(own),
            SecretScopes::OfStore => self.scopes_of_store(store),
        }
    }

    /// The scopes that a store passes on to its secrets, also if they were never set.
    pub fn scopes_of_store(&self, store: StoreId) -> Result<ScopeSet, RecordError> {
        Ok(self.store_scopes(store)?.unwrap_or(ScopeSet::WORKERS))
    }

    /// A secret by its name in a store, with its id.
    pub fn secret_by_name(
        &self,
        store: StoreId,
        name: &SecretName,
    ) -> Result<Option<(SecretId, SecretRecord)>, RecordError> {
        match self.secret_id(store, name)? {
            Some(secret) => Ok(self.secret(store, secret)?.map(|record| (secret, record))),
            None => Ok(None),
        }
    }
}
