//! Decides what happens to each secret of the backup, and builds the commands.

use std::collections::{BTreeMap, BTreeSet};

use state::{
    CommandBody, Etag, Modifier, NewSecret, NewValue, State, StoreWrite,
    record::{SecretRecord, VersionRef},
};
use types::{ScopeSet, SecretId, SecretScopes, StoreId, ValueId};
use wire::v1::{self, RecoveryAction};

use super::{
    history::History,
    source::{SavedSecret, Source},
};
use crate::{
    core::Core,
    error::ApiError,
    keys::{self, SealingKey, SecretLocation},
    operations::secrets::Declarations,
    request::call::PlannedCommand,
};

/// The limit on the total size of the values in one write.
const BATCH_BYTES_MAX: usize = 4 << 20;

pub(super) enum Step {
    CreateStore,
    SetScopes(ScopeSet),
    Write(Vec<Item>),
}

pub(super) struct Item {
    /// The index in [`Source::secrets`].
    saved: usize,
    /// The secret that has this name now.
    existing: Option<(SecretId, Etag)>,
}

pub(super) struct Plan {
    source: Source,
    store: StoreId,
    pub(super) steps: Vec<Step>,
}

impl Plan {
    /// Also lists each secret in `reply`. Blocks.
    pub(super) fn new(
        core: &Core,
        live: &State,
        (source, history): (Source, History),
        message: &v1::RecoverSecretsRequest,
        reply: &mut v1::RecoverSecretsReply,
    ) -> Result<Self, ApiError> {
        let same = live.store(source.store)?.map(|_| source.store);
        let target = same.or(live.store_id(source.record.account, &source.record.name)?);
        let store = target.unwrap_or_else(|| StoreId::from_bytes(core.entropy.id()));
        let judge = Judge { core, live, source: &source, target, history };
        let can_be_undeleted = message.all_stores
            && target.is_none()
            && live.deleted_store_record(source.record.account, source.store)?.is_some();

        let mut steps = Vec::new();
        let mut batch_bytes = 0;
        for (index, saved) in source.secrets.iter().enumerate() {
            let existing = live.secret_by_name(store, &saved.record.name)?;
            // A new store under the old name would stand in the way of the undelete, which also brings back access.
            let (action, reason) = match can_be_undeleted {
                true => (RecoveryAction::Skip, "its store was deleted: undelete the app or the store first"),
                false => judge.decide(saved, existing.as_ref(), message.confirmed)?,
            };
            let name = match message.all_stores {
                true if action == RecoveryAction::Unchanged => continue,
                true => format!("{}/{}", source.record.name, saved.record.name),
                false => saved.record.name.to_string(),
            };
            reply.secrets.push(v1::RecoveredSecret { name, action: action.into(), reason: reason.to_owned() });
            if !matches!(action, RecoveryAction::Create | RecoveryAction::Update) {
                continue;
            }

            let existing = existing.map(|(id, record)| (id, live.compute_etag(id, record.stamp())));
            let item = Item { saved: index, existing };
            let bytes = saved.value.sealed.plaintext_len();
            batch_bytes += bytes;
            match steps.last_mut() {
                Some(Step::Write(batch))
                    if batch.len() < state::limits::ITEMS_MAX && batch_bytes <= BATCH_BYTES_MAX =>
                {
                    batch.push(item);
                }
                _ => {
                    steps.push(Step::Write(vec![item]));
                    batch_bytes = bytes;
                }
            }
        }

        if target.is_none() && !steps.is_empty() {
            reply.creates_store = true;
            let scopes = source.state.store_scopes(source.store)?.filter(|scopes| *scopes != ScopeSet::WORKERS);
            steps.splice(..0, [Step::CreateStore].into_iter().chain(scopes.map(Step::SetScopes)));
        }
        Ok(Self { source, store, steps })
    }

    pub(super) fn build_command(&self, core: &Core, live: &State, step: &Step) -> Result<PlannedCommand, ApiError> {
        let account = self.source.record.account;
        let store = self.store;
        match step {
            Step::CreateStore => {
                let name = self.source.record.name.clone();
                let place = self.source.find_place()?;
                let domain = self.source.state.domain_of_store(self.source.store)?;

                // The store's label may have become an environment since the backup.
                let present = live.domain_for(account, &place)?;
                let is_in_environment = live.environment_of_domain(&present)?.is_some();
                let is_known = match &place.environment {
                    Some(label) => live.list_labels(account)?.contains(label),
                    None => !place.is_empty() && live.feature_level()? > state::FEATURE_LEVEL_MIN,
                };
                if is_in_environment || (is_known && domain == present) {
                    return Ok(CommandBody::CreateStoreInPlace { account, store, name, place }.into());
                }
                Ok(CommandBody::CreateStoreInDomain { account, store, name, domain, options: Default::default() }
                    .into())
            }
            Step::SetScopes(scopes) => Ok(CommandBody::EditStore { account, store, scopes: *scopes }.into()),
            Step::Write(items) => self.build_write(core, live, items),
        }
    }

    fn build_write(&self, core: &Core, live: &State, items: &[Item]) -> Result<PlannedCommand, ApiError> {
        let Self { ref source, store, .. } = *self;
        let account = source.record.account;
        let key = SealingKey::for_store(core, live, account, store, items.len())?;

        let mut declarations = Declarations::default();
        let mut values = Vec::new();
        let mut create = Vec::new();
        let mut plain = BTreeSet::new();
        let mut origins = BTreeMap::new();
        let mut counterparts = BTreeMap::new();
        for item in items {
            let saved = &source.secrets[item.saved];
            let SecretRecord { name, comment, .. } = saved.record.clone();
            let secret = item.existing.map_or_else(|| SecretId::from_bytes(core.entropy.id()), |(id, _)| id);
            let location = SecretLocation { store, secret, name: &saved.record.name };
            let plaintext = source.open_value(core, saved)?;
            // With a random value id, the caller does not count as the value's writer.
            let value = key.seal(core, location, ValueId::from_bytes(core.entropy.id()), plaintext.expose())?;

            let original = VersionRef { store: source.store, secret: saved.id, version: saved.current.version };
            counterparts.insert(original, (store, secret));
            origins.insert(secret, source.state.origin(saved.id, &saved.current, &saved.value.domain)?);
            if source.state.is_plain(saved.id) && (item.existing.is_none() || live.is_plain(secret)) {
                plain.insert(name.clone());
            }
            if item.existing.is_some() {
                declarations.check_value(live, location, plaintext.expose())?;
                values.push(NewValue { secret, value, same_as: None, expect: None, scopes: None, comment: None });
            } else {
                if source.state.is_json_object(source.store, saved.id) {
                    declarations.declare_json_object(location, plaintext.expose())?;
                }
                create.push(NewSecret { id: secret, name, scopes: self.choose_scopes(live, saved)?, comment, value });
            }
        }

        for (original, (_, secret)) in &counterparts {
            declarations.inherit_ingredients(&source.state, *secret, *original, &counterparts)?;
        }

        let write = StoreWrite {
            account,
            store,
            values,
            create,
            delete: Vec::new(),
            force: false,
            new_dek: key.new_dek,
            plan: None,
        };
        let etags = items.iter().filter_map(|item| item.existing).map(|(_, etag)| Some(etag)).collect();
        let mut planned = declarations.attach_to(CommandBody::WriteSecrets(write));
        planned.modifiers.extend([
            Modifier::ExpectEtags(etags),
            Modifier::Plain(plain),
            Modifier::RecoveredFrom(source.state.position(), origins),
        ]);
        Ok(planned)
    }

    /// In another store, a secret must not inherit more scopes than it had.
    fn choose_scopes(&self, live: &State, saved: &SavedSecret) -> Result<SecretScopes, ApiError> {
        let before = self.source.state.scopes_of(&saved.record)?;
        let now = saved.record.scopes.within(live.scopes_of_store(self.store)?);
        let added = now.without(before);
        Ok(if self.store == self.source.store || added.is_empty() {
            saved.record.scopes
        } else {
            now.without(added).into()
        })
    }
}

type Existing<'a> = Option<&'a (SecretId, SecretRecord)>;

struct Judge<'a> {
    core: &'a Core,
    live: &'a State,
    source: &'a Source,
    /// `None` if the store must be created.
    target: Option<StoreId>,
    history: History,
}

impl Judge<'_> {
    fn decide(
        &self,
        saved: &SavedSecret,
        existing: Existing<'_>,
        is_confirmed: bool,
    ) -> Result<(RecoveryAction, &'static str), ApiError> {
        let is_same = |(id, record): &(SecretId, SecretRecord)| {
            *id == saved.id && record.candidate.is_none() && record.current_entry() == Some(&saved.current)
        };
        if existing.is_some_and(is_same) {
            return Ok((RecoveryAction::Unchanged, ""));
        }
        if let Some(reason) = self.find_obstacle(saved, existing)? {
            return Ok((RecoveryAction::Skip, reason));
        }

        if let Some((id, record)) = existing {
            let value = self.source.open_value(self.core, saved)?;
            // The candidate may be from an earlier attempt.
            let version = self.live.staged(*id)?.map_or(record.current, |staged| staged.version);
            if let Some(entry) = record.inline_entry(version)
                && keys::open_value(self.core, self.live, *id, record, entry)?.expose() == value.expose()
            {
                return Ok((RecoveryAction::Unchanged, ""));
            }

            let location = SecretLocation { store: record.store, secret: *id, name: &record.name };
            if Declarations::default().check_value(self.live, location, value.expose()).is_err() {
                return Ok((RecoveryAction::Skip, "it must be a JSON object now"));
            }
        }

        let action = if existing.is_some() { RecoveryAction::Update } else { RecoveryAction::Create };
        Ok(match self.find_doubt(saved, existing)? {
            Some(doubt) if !is_confirmed => (RecoveryAction::Unconfirmed, doubt),
            doubt => (action, doubt.unwrap_or_default()),
        })
    }

    fn find_obstacle(&self, saved: &SavedSecret, existing: Existing<'_>) -> Result<Option<&'static str>, ApiError> {
        let Self { live, source, history, .. } = self;
        let version = saved.current.version;
        let then = [(&source.state, source.store, saved.id)];
        for (state, store, id) in then.into_iter().chain(existing.map(|(id, record)| (*live, record.store, *id))) {
            if state.rotator(store, id)?.is_some() || history.rotated.contains(&id) {
                return Ok(Some("it belongs to a rotator"));
            }
            if state.secret_owner(id)?.is_some() {
                return Ok(Some("it belongs to a Worker"));
            }
        }

        if saved.record.is_provisional() {
            return Ok(Some("it was new, and still being rolled out"));
        }

        let is_destroyed =
            [None, Some(version)].iter().any(|version| history.destroyed.contains(&(saved.id, *version)))
                || live.destroyed_versions(saved.id)?.is_some_and(|destroyed| destroyed.contains(version));
        if is_destroyed {
            return Ok(Some("it was destroyed on purpose"));
        }
        if existing.is_some_and(|(id, _)| live.is_plain(*id)) && !source.state.is_plain(saved.id) {
            return Ok(Some("a plain variable has its name now"));
        }
        Ok(None)
    }

    fn find_doubt(&self, saved: &SavedSecret, existing: Existing<'_>) -> Result<Option<&'static str>, ApiError> {
        let Self { live, source, history, .. } = self;
        let is_deleted = live.deleted_value(saved.id, saved.current.value_id)?.is_some();
        let is_gone = live.value(saved.id, &saved.current)?.is_none() && !is_deleted;
        let limits = live.limits(source.record.account)?;
        let deletion_destroys =
            limits.undelete_window_ms == 0 || limits.undelete_secrets == 0 || limits.undelete_bytes == 0;
        let is_same_secret = existing.is_some_and(|(id, _)| *id == saved.id);
        let is_new = existing.is_none();
        let has_more_scopes = match existing {
            Some((id, record)) if *id != saved.id => {
                !live.scopes_of(record)?.without(source.state.scopes_of(&saved.record)?).is_empty()
            }
            _ => false,
        };

        let is_skipped = |entry: &state::record::VersionEntry| {
            entry.created > source.state.last_time() && source.unreached.is_some_and(|at| entry.created <= at)
        };
        let versions = existing.map_or(Ok(Vec::new()), |(id, record)| live.versions(*id, record))?;
        let doubts = [
            (versions.iter().any(is_skipped), "the log does not reach that time, and it had a newer value by then"),
            (is_gone && !history.is_complete, "it may have been destroyed: the audit log has a gap"),
            (history.destroyed_names.contains(saved.record.name.as_str()), "a value of this name was destroyed"),
            (is_gone && history.has_new_version_limit, "a lower version limit may have removed it on purpose"),
            (
                self.target.is_some_and(|store| store != source.store),
                "another store, with other readers, has this name now",
            ),
            (self.target.is_none() && history.has_new_reach, "its store's scopes or key domain were changed later"),
            (
                is_new && (history.rescoped_names.contains(saved.record.name.as_str()) || !history.is_complete),
                "it may have lost a scope later",
            ),
            (is_gone && !is_same_secret && deletion_destroys, "it was deleted, which is permanent in this account"),
            (has_more_scopes, "a secret with more scopes has its name now"),
            (
                !live.node(source.saved_by)?.is_some_and(|node| node.is_active_control()),
                "a former control node signed the backup",
            ),
            (is_new && is_deleted, "an undelete would also restore its versions and bindings"),
        ];
        Ok(doubts.into_iter().find(|(applies, _)| *applies).map(|(_, doubt)| doubt))
    }
}
