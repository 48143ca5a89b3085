//! Opens the stores of a backup, with a key ring of their own, and replays the log up to the requested time.

use std::{
    collections::BTreeSet,
    fs::File,
    path::{Component, Path, PathBuf},
    sync::Arc,
};

use backup::{BackupError, BackupReader, Header, Origin};
use seal::{BackupKey, KeyRing, Plaintext, Recipient};
use state::{
    EnvelopeHolder, Keyspace, Prefix, State, TypedKey,
    record::{Place, SecretRecord, StoreRecord, ValueRecord, VersionEntry},
};
use types::{Hash, KekEpoch, KeyDomain, NodeId, SecretId, SecretName, StoreId, UnixMillis};
use wire::{
    ErrorKind,
    parse::{self, FieldError, StoreTarget},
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

    let mut files = Vec::new();
    for (name, mut directory) in list_directories(core) {
        files.extend(directory.list_backups(core.clock.wall()).into_iter().map(|file| (name.clone(), file)));
    }
    let chosen =
        files.iter().filter(|(_, file)| file.time.get() <= message.at_ms).max_by_key(|(_, file)| file.progress());
    chosen.map(|(dir, file)| dir.join(file.name.format()).display().to_string()).ok_or_else(|| {
        let oldest = files.iter().map(|(_, file)| file.time.get()).min().map(runtime::date_in_millis);
        let oldest = oldest.map(|time| format!(", and its oldest is from {time}")).unwrap_or_default();
        describe_missing(core, &format!("no backup up to that time{oldest}"))
    })
}

/// The backup directory and its subdirectories, each with its relative path.
fn list_directories(core: &Core) -> Vec<(PathBuf, Directory)> {
    let top = &core.backups.dir;
    let entries = std::fs::read_dir(top).into_iter().flatten().flatten();
    let below = entries.filter(|entry| entry.path().is_dir()).map(|entry| PathBuf::from(entry.file_name()));
    let open = |name: PathBuf| {
        let directory = Directory::new(top.join(&name), core.cluster, core.node);
        (name, directory)
    };
    below.chain([PathBuf::new()]).map(open).collect()
}

fn describe_missing(core: &Core, what: &str) -> ApiError {
    let dir = core.backups.dir.display();
    let advice = "Copy the backups into a subdirectory of it";
    ApiError::new(ErrorKind::NotFound, format!("{dir} on {} has {what}. {advice}", core.name))
}

fn reject_file(error: impl Into<BackupError>) -> ApiError {
    ApiError::new(ErrorKind::Precondition, types::with_causes(&error.into()))
}

pub(super) enum Opening {
    Open(Vec<Source>),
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
    /// The requested time, if the log ends before it.
    pub(super) unreached: Option<UnixMillis>,
    /// The KEKs that the node's own ring lacks.
    ring: Arc<KeyRing>,
}

impl Source {
    pub(super) fn open(
        core: &Core,
        caller: &Caller,
        live: &State,
        file: &str,
        message: &v1::RecoverSecretsRequest,
    ) -> Result<Opening, ApiError> {
        let target: Option<StoreTarget> =
            if message.all_stores { None } else { Some(parse_required("store", message.store.clone())?) };
        let account =
            target.as_ref().map(|target| resolve::account(live, caller, target.account.as_ref())).transpose()?;
        let secret: Option<SecretName> =
            if message.secret.is_empty() { None } else { Some(parse::name("secret", message.secret.clone())?) };

        let path = core.backups.dir.join(file);
        if !path.is_file() {
            return Err(describe_missing(core, "no such file"));
        }
        let reader =
            File::open(path).map_err(BackupError::io("open")).and_then(BackupReader::open).map_err(reject_file)?;
        let header = reader.header().clone();
        if header.cluster != core.cluster {
            return Err(ApiError::new(ErrorKind::Precondition, "that is a backup of another cluster"));
        }

        let Ok(unwrapped) = unwrap_file_key(core, &header, "", message) else {
            return Ok(ask_for_keys(core, &header, list_file_keys(&header, "")));
        };
        let opened = backup::open_with(reader, unwrapped, &list_origins(core, live)?).map_err(reject_file)?;
        let (state, unreached) = match replay_log(core, opened.state, message) {
            Ok(replayed) => replayed,
            Err(locked) => return Ok(ask_for_keys(core, &header, locked)),
        };
        let lacks = |what: &str| {
            let time = runtime::date(state.last_time().get());
            ApiError::new(ErrorKind::NotFound, format!("the backup from {time} has no such {what}: try another time"))
        };

        let stores = match target.zip(account) {
            Some((StoreTarget { store, .. }, account)) => {
                let named = store.name.as_ref().map(|name| state.store_id(account, name)).transpose()?.flatten();
                let is_own = |id: &StoreId| {
                    state.store(*id).is_ok_and(|found| found.is_some_and(|found| found.account == account))
                };
                vec![store.id.filter(is_own).or(named).ok_or_else(|| lacks("store"))?]
            }
            None => list_ids(&state, &Prefix::keyspace(Keyspace::Store)).map(|(store, _)| store).collect(),
        };

        let ring = Arc::new(KeyRing::new(core.cluster));
        let mut sources = Vec::new();
        for store in stores {
            let Some(record) = state.store(store)? else { continue };
            let secrets = read_secrets(&state, store, secret.as_ref())?;
            let (state, ring) = (state.clone(), ring.clone());
            sources.push(Self { state, saved_by: header.saved_by, store, record, secrets, unreached, ring });
        }
        if secret.is_some() && sources.iter().all(|source| source.secrets.is_empty()) {
            return Err(lacks("secret"));
        }

        let mut needed = BTreeSet::new();
        for source in &sources {
            for secret in &source.secrets {
                needed.insert(source.find_epoch(secret)?);
            }
        }
        let locked = sources.first().map(|first| first.unlock_keks(core, &needed, &message.keys)).transpose()?;
        Ok(match locked.filter(|locked| !locked.is_empty()) {
            Some(locked) => ask_for_keys(core, &header, locked),
            None => Opening::Open(sources),
        })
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
    fn unlock_keks(
        &self,
        core: &Core,
        needed: &BTreeSet<(KeyDomain, KekEpoch)>,
        sent: &[v1::WrappedBackupKey],
    ) -> Result<Vec<v1::WrappedBackupKey>, ApiError> {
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
                locked.push(v1::WrappedBackupKey {
                    domain: domain.to_string(),
                    epoch: epoch.n.get(),
                    envelope,
                    ..Default::default()
                });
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
    let links = live.recovery_links()?;
    let keys = live.recovery()?.map(|record| record.signing_key).into_iter().chain(links.list_former_keys());
    Ok(keys.map(Origin::RecoveryKey).chain(first.map(Origin::Signers)).collect())
}

/// `log_id` is empty for the backup itself.
fn unwrap_file_key(
    core: &Core,
    header: &Header,
    log_id: &str,
    message: &v1::RecoverSecretsRequest,
) -> Result<(Recipient, BackupKey), BackupError> {
    let mut header = header.clone();
    let sent = message.keys.iter().find(|key| key.domain.is_empty() && key.log_id == log_id);
    header.envelopes.extend(sent.map(|key| (Recipient::Node(core.node), key.envelope.to_vec())));
    backup::unwrap_backup_key(&header, &core.enrolment.envelope_key())
}

fn list_file_keys(header: &Header, log_id: &str) -> Vec<v1::WrappedBackupKey> {
    let envelopes = header.envelopes.iter().filter(|(recipient, _)| *recipient == Recipient::Recovery);
    let wrap = |(_, bytes): &(_, Vec<u8>)| v1::WrappedBackupKey {
        envelope: bytes.clone().into(),
        log_id: log_id.to_owned(),
        ..Default::default()
    };
    envelopes.map(wrap).collect()
}

/// Brings a backup's state forward to the requested time, if there is one. Also returns that time if the log ends sooner.
/// Fails with the keys of the log files that only the recovery key opens.
fn replay_log(
    core: &Core,
    state: State,
    message: &v1::RecoverSecretsRequest,
) -> Result<(State, Option<UnixMillis>), Vec<v1::WrappedBackupKey>> {
    if message.at_ms == 0 {
        return Ok((state, None));
    }
    let at = UnixMillis::new(message.at_ms);
    let mut paths = Vec::new();
    for (_, directory) in list_directories(core) {
        paths.extend(directory.list_log_files().iter().map(|file| directory.locate_log_file(file)));
    }

    let mut locked = Vec::new();
    let mut is_needed = true;
    let mut unwrap_key = |header: &Header| {
        let id = types::to_hex(&header.id);
        let unwrapped = unwrap_file_key(core, header, &id, message);
        if is_needed && unwrapped.is_err() {
            locked.extend(list_file_keys(header, &id));
        }
        is_needed &= header.time <= at;
        Ok(unwrapped?.1)
    };
    let replayed = backup::replay_log(state, &paths, &mut unwrap_key, Some(at));
    if !replayed.has_reached_time && !locked.is_empty() {
        return Err(locked);
    }
    Ok((replayed.state, (!replayed.has_reached_time).then_some(at)))
}

/// The stores or secrets under a prefix.
fn list_ids<'a>(state: &'a State, prefix: &'a Prefix) -> impl Iterator<Item = (StoreId, Option<SecretId>)> {
    state.scan(prefix).filter_map(|(key, _)| match key.decode() {
        Ok(TypedKey::Store { store }) => Some((store, None)),
        Ok(TypedKey::Secret { store, secret }) => Some((store, Some(secret))),
        _ => None,
    })
}

fn read_secrets(state: &State, store: StoreId, only: Option<&SecretName>) -> Result<Vec<SavedSecret>, ApiError> {
    let mut secrets = Vec::new();
    for id in list_ids(state, &Prefix::secrets(store)).filter_map(|(_, secret)| secret) {
        let Some(record) = state.secret(store, id)?.filter(|record| only.is_none_or(|name| *name == record.name))
        else {
            continue;
        };
        let incomplete = || broken("a secret in the backup lacks its current value");
        let current = *record.current_entry().ok_or_else(incomplete)?;
        let value = state.value(id, &current)?.ok_or_else(incomplete)?;
        secrets.push(SavedSecret { id, record, current, value });
    }
    secrets.sort_by(|one, other| one.record.name.cmp(&other.record.name));
    Ok(secrets)
}
