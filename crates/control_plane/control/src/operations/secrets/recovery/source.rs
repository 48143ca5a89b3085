//! Opens one store of a backup, with a key ring of its own.

use std::{
    collections::BTreeSet,
    fs::File,
    path::{Component, Path},
};

use backup::{BackupError, BackupReader, Header, Origin};
use seal::{KeyRing, Plaintext, Recipient};
use state::{
    EnvelopeHolder, Key, State, TypedKey,
    record::{Place, SecretRecord, StoreRecord, ValueRecord, VersionEntry},
};
use types::{AccountId, Hash, KekEpoch, KeyDomain, NodeId, SecretId, SecretName, StoreId, StoreName};
use wire::{
    ErrorKind,
    parse::{self, FieldError, IdOrName, StoreTarget},
    v1,
};

use crate::{
    backups::directory::Directory,
    core::Core,
    error::{ApiError, broken},
    keys,
    request::{
        caller::Caller,
        resolve::{self, parse_required},
    },
};

pub(super) fn choose_file(core: &Core, message: &v1::RecoverSecretsRequest) -> Result<String, ApiError> {
    if !message.file.is_empty() {
        let is_inside = Path::new(&message.file).components().all(|part| matches!(part, Component::Normal(_)));
        if !is_inside {
            return Err(FieldError::new("file", "must be a path within the control node's backup directory").into());
        }
        return Ok(message.file.clone());
    }

    let files = Directory::new(core.backups.dir.clone(), core.cluster, core.node).list_backups(core.clock.wall());
    let chosen = files.iter().filter(|file| file.time.get() <= message.at_ms).max_by_key(|file| file.progress());
    chosen.map(|file| file.name.format()).ok_or_else(|| {
        let oldest = files.iter().map(|file| file.time.get()).min().map(runtime::date_in_millis);
        let oldest = oldest.map(|time| format!(", and its oldest is from {time}")).unwrap_or_default();
        describe_missing(core, &format!("no backup up to that time{oldest}"))
    })
}

fn describe_missing(core: &Core, what: &str) -> ApiError {
    let dir = core.backups.dir.display();
    let advice = "Copy a backup into a subdirectory of it, and name that file";
    ApiError::new(ErrorKind::NotFound, format!("{dir} on {} has {what}. {advice}", core.name))
}

fn reject_file(error: impl Into<BackupError>) -> ApiError {
    ApiError::new(ErrorKind::Precondition, types::with_causes(&error.into()))
}

pub(super) enum Opening {
    Open(Box<Source>),
    Locked(v1::LockedBackupKeys),
}

/// A secret in the backup, with the value that was current.
pub(super) struct SavedSecret {
    pub(super) id: SecretId,
    pub(super) record: SecretRecord,
    pub(super) current: VersionEntry,
    pub(super) value: ValueRecord,
}

pub(super) struct Source {
    pub(super) state: State,
    pub(super) saved_by: NodeId,
    pub(super) store: StoreId,
    pub(super) record: StoreRecord,
    /// Sorted by name, which is the order of the reply.
    pub(super) secrets: Vec<SavedSecret>,
    /// The KEKs that the node's own ring lacks.
    ring: KeyRing,
}

impl Source {
    pub(super) fn open(
        core: &Core,
        caller: &Caller,
        live: &State,
        file: &str,
        message: &v1::RecoverSecretsRequest,
    ) -> Result<Opening, ApiError> {
        let target: StoreTarget = parse_required("store", message.store.clone())?;
        let account = resolve::account(live, caller, target.account.as_ref())?;
        let secret =
            if message.secret.is_empty() { None } else { Some(parse::name("secret", message.secret.clone())?) };

        let path = core.backups.dir.join(file);
        if !path.is_file() {
            return Err(describe_missing(core, "no such file"));
        }
        let reader =
            File::open(path).map_err(BackupError::io("open")).and_then(BackupReader::open).map_err(reject_file)?;
        let mut header = reader.header().clone();
        if header.cluster != core.cluster {
            return Err(ApiError::new(ErrorKind::Precondition, "that is a backup of another cluster"));
        }

        let sent = message.keys.iter().find(|key| key.domain.is_empty());
        header.envelopes.extend(sent.map(|key| (Recipient::Node(core.node), key.envelope.to_vec())));
        let Ok((_, key)) = backup::unwrap_backup_key(&header, &core.enrolment.envelope_key()) else {
            let envelopes = header.envelopes.iter().filter(|(recipient, _)| *recipient == Recipient::Recovery);
            let keys = envelopes
                .map(|(_, bytes)| v1::WrappedBackupKey { envelope: bytes.clone().into(), ..Default::default() });
            return Ok(ask_for_keys(core, &header, keys.collect()));
        };

        let mut filter = StoreFilter { account, store: target.store, secret, found: None, secrets: BTreeSet::new() };
        let origins = list_origins(core, live)?;
        let state = backup::open_excerpt(reader, &key, &origins, &mut |key, value| filter.keeps(key, value));
        let source = Self::read_store(core, state.map_err(reject_file)?, &header, filter)?;

        let locked = source.unlock_keks(core, &message.keys)?;
        Ok(if locked.is_empty() { Opening::Open(source.into()) } else { ask_for_keys(core, &header, locked) })
    }

    fn read_store(core: &Core, state: State, header: &Header, filter: StoreFilter) -> Result<Self, ApiError> {
        let lacks = |what: &str| {
            let time = runtime::date(header.time.get());
            ApiError::new(ErrorKind::NotFound, format!("the backup from {time} has no such {what}: try another time"))
        };
        let (store, record) = filter.found.ok_or_else(|| lacks("store"))?;
        if filter.secret.is_some() && filter.secrets.is_empty() {
            return Err(lacks("secret"));
        }

        let mut secrets = Vec::new();
        for id in filter.secrets {
            let incomplete = || broken("a secret in the backup lacks its current value");
            let record = state.secret(store, id)?.ok_or_else(incomplete)?;
            let current = *record.current_entry().ok_or_else(incomplete)?;
            let value = state.value(id, current.value_id)?.ok_or_else(incomplete)?;
            secrets.push(SavedSecret { id, record, current, value });
        }
        secrets.sort_by(|one, other| one.record.name.cmp(&other.record.name));
        Ok(Self { state, saved_by: header.saved_by, store, record, secrets, ring: KeyRing::new(core.cluster) })
    }

    /// The store's project and environment. A backup from before feature level 12 has them only in an app's record.
    pub(super) fn find_place(&self) -> Result<Place, ApiError> {
        let place = self.state.place_of_store(self.store)?;
        let Some(app) = self.state.find_app_of_store(self.store)?.filter(|_| place.is_empty()) else {
            return Ok(place);
        };
        Ok(self.state.stored_app(&app)?.map(|app| app.place()).unwrap_or_default())
    }

    fn find_epoch(&self, secret: &SavedSecret) -> Result<(KeyDomain, KekEpoch), ApiError> {
        let ValueRecord { dek, domain, .. } = &secret.value;
        let epoch = self.state.dek(self.record.account, *dek)?.and_then(|dek| Some(dek.wrap(domain)?.epoch));
        Ok((domain.clone(), epoch.ok_or_else(|| broken("a data key is missing from the backup"))?))
    }

    /// Returns the recovery key's envelopes of the KEKs that stay locked.
    fn unlock_keks(&self, core: &Core, sent: &[v1::WrappedBackupKey]) -> Result<Vec<v1::WrappedBackupKey>, ApiError> {
        let needed: BTreeSet<_> =
            self.secrets.iter().map(|secret| self.find_epoch(secret)).collect::<Result<_, _>>()?;
        let key = core.enrolment.envelope_key();

        let mut locked = Vec::new();
        for epoch in keys::all_epochs(&self.state)? {
            let domain = &epoch.domain;
            if !needed.contains(&(domain.clone(), epoch.n)) {
                continue;
            }

            let stored = |holder| {
                self.state
                    .envelope(domain, epoch.n, holder)
                    .map(|found| found.map(|found| bytes::Bytes::from(found.bytes)))
            };
            let own = stored(EnvelopeHolder::Node(core.node))?;
            let sent = sent.iter().find(|key| key.domain == domain.as_str() && key.epoch == epoch.n.get());
            let commitment = Hash::from_bytes(epoch.commitment);
            let mut envelopes = own.iter().chain(sent.map(|key| &key.envelope));
            let is_open = envelopes
                .any(|bytes| self.ring.open_envelope(core.node, &key, domain, epoch.n, &commitment, bytes).is_ok());

            if !is_open && !core.ring.has_epoch(domain, epoch.n) {
                let envelope = stored(EnvelopeHolder::Recovery)?.unwrap_or_default();
                locked.push(v1::WrappedBackupKey { domain: domain.to_string(), epoch: epoch.n.get(), envelope });
            }
        }
        Ok(locked)
    }

    pub(super) fn open_value(&self, core: &Core, secret: &SavedSecret) -> Result<Plaintext, ApiError> {
        let (domain, epoch) = self.find_epoch(secret)?;
        let ring: &KeyRing = if self.ring.has_epoch(&domain, epoch) { &self.ring } else { &core.ring };
        keys::open_sealed(ring, &self.state, &secret.record, secret.current.value_id, &secret.value)
    }
}

fn ask_for_keys(core: &Core, header: &Header, keys: Vec<v1::WrappedBackupKey>) -> Opening {
    Opening::Locked(v1::LockedBackupKeys {
        cluster_id: core.cluster.to_string(),
        backup_id: types::to_hex(&header.id),
        node_id: core.node.get(),
        node_key: core.enrolment.envelope_key().public().encode().into(),
        keys,
    })
}

/// The recovery key has not signed the first signer set of the earliest clusters.
fn list_origins(core: &Core, live: &State) -> Result<Vec<Origin>, ApiError> {
    let first = live
        .signer_set_by_version(1)?
        .map(|set| feed::Anchor { first_signer_set: set.hash(core.cluster), recovery: None });
    let recovery = live.recovery()?.map(|record| Origin::RecoveryKey(record.signing_key));
    Ok(recovery.into_iter().chain(first.map(Origin::Signers)).collect())
}

/// Picks one store's records. In key order, a store comes before its secrets, and those before their values.
struct StoreFilter {
    account: AccountId,
    store: IdOrName<StoreId, StoreName>,
    secret: Option<SecretName>,
    found: Option<(StoreId, StoreRecord)>,
    secrets: BTreeSet<SecretId>,
}

impl StoreFilter {
    fn keeps(&mut self, key: &Key, value: &[u8]) -> bool {
        let Ok(key) = key.decode() else { return false };
        match key {
            TypedKey::Store { store } => StoreRecord::decode(value).is_ok_and(|record| self.keeps_store(store, record)),
            TypedKey::Secret { store, secret } if self.found.as_ref().is_some_and(|(found, _)| *found == store) => {
                let is_wanted = |record: SecretRecord| {
                    !record.deleting && self.secret.as_ref().is_none_or(|name| *name == record.name)
                };
                SecretRecord::decode(value).is_ok_and(is_wanted) && self.secrets.insert(secret)
            }
            TypedKey::Value { secret, .. }
            | TypedKey::Origin { secret, .. }
            | TypedKey::JsonObject { secret, .. }
            | TypedKey::Ingredients { secret, .. }
            | TypedKey::Plain { secret }
            | TypedKey::SecretOwner { secret }
            | TypedKey::Rotated { secret } => self.secrets.contains(&secret),
            TypedKey::App { consumer } => {
                self.found.as_ref().is_some_and(|(_, record)| record.name.as_str() == consumer.name.as_str())
            }
            TypedKey::Dek { account, .. } => account == self.account,
            TypedKey::Settings
            | TypedKey::KekEpoch { .. }
            | TypedKey::Envelope { .. }
            | TypedKey::Rotator { .. }
            | TypedKey::StoreDomain { .. }
            | TypedKey::StorePlace { .. }
            | TypedKey::StoreScopes { .. } => true,
            _ => false,
        }
    }

    fn keeps_store(&mut self, id: StoreId, record: StoreRecord) -> bool {
        let is_named =
            self.store.id == Some(id) || self.found.is_none() && self.store.name.as_ref() == Some(&record.name);
        let is_wanted = is_named && record.account == self.account && !record.deleting;
        if is_wanted {
            self.found = Some((id, record));
        }
        is_wanted
    }
}
