//! Decides which deleted secrets an account keeps, and which are destroyed to make room.
//!
//! The store that takes the most room gives up its oldest deleted secret, whichever store is deleting. So with `n`
//! stores in the trash, one that stays within `1/n` of the limit loses nothing. Below feature level 11, the account's
//! oldest deleted secret goes instead.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use types::{AccountId, SecretId, SecretName, StoreId, StoreName};

use super::{SecretRef, deleted};
use crate::{
    AuditChange, AuditValue, Feature, GrantScope, Key, Keyspace, Prefix, Reminder, State, TypedKey,
    apply::{Halt, View, limits},
    audit::fields::ObjectKind,
    key,
    limits::{DELETED_SECRET_BYTES, Limits, UNDELETE_SECRETS_UNLIMITED},
    record::{DeletedRecord, DeletedUseRecord, SecretRecord},
};

/// A secret that a deletion destroys before its undelete window has expired.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DestroyedSecret {
    pub store: StoreId,
    pub store_name: StoreName,
    pub name: SecretName,
}

/// The effect that a deletion would have.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeletionPreview {
    /// How many secrets it would delete.
    pub secrets: usize,
    /// How many of those could be undeleted afterwards.
    pub kept: usize,
    /// How many previously deleted secrets would be destroyed to make room.
    pub displaced: usize,
    /// The secrets of both kinds for which there is no room. Empty if the account keeps no deleted secrets at all.
    pub destroyed: Vec<DestroyedSecret>,
}

/// Keeps copies of the secrets that one command deletes from one store.
pub(crate) struct Trash {
    account: AccountId,
    /// `None` if deleted secrets are not kept.
    limits: Option<Limits>,
    is_shared_fairly: bool,
    /// What each store has in the trash. Loaded by the first eviction.
    shares: BTreeMap<StoreId, DeletedUseRecord>,
    /// The last key that eviction has read of the account's deleted secrets.
    after: Option<Key>,
    /// The secrets up to `after` that were not evicted, oldest first.
    passed: BTreeMap<StoreId, VecDeque<SecretId>>,
    /// The copies that this command has made, oldest first.
    kept: VecDeque<(StoreId, SecretId)>,
    destroyed: Vec<DestroyedSecret>,
}

impl Trash {
    pub(crate) fn new(view: &View<'_>, account: AccountId) -> Result<Self, Halt> {
        let limits = view.state.limits(account)?;
        let is_on =
            view.supports(Feature::SecretUndelete)? && limits.undelete_window_ms > 0 && limits.undelete_secrets > 0;
        Ok(Self {
            account,
            limits: is_on.then_some(limits),
            is_shared_fairly: view.supports(Feature::FairUndelete)?,
            shares: BTreeMap::new(),
            after: None,
            passed: BTreeMap::new(),
            kept: VecDeque::new(),
            destroyed: Vec::new(),
        })
    }

    /// `record` must have all its versions inline.
    pub(crate) fn keep_secret(
        &mut self,
        view: &mut View<'_>,
        at: SecretRef,
        record: &SecretRecord,
        reminder: Reminder,
    ) -> Result<(), Halt> {
        let Some(limits) = self.limits else { return Ok(()) };
        let SecretRef { account, store, secret } = at;
        let Some((copy, bytes)) = trim_to_fit(view, secret, record, limits)? else {
            return self.report_destruction(view, secret, record);
        };

        for entry in &copy.inline_versions {
            let value = view.stored_value(secret, entry)?.map(<[u8]>::to_vec);
            view.put_stored(&TypedKey::DeletedValue { secret, value: entry.value_id }.encode(), value.as_deref());
        }
        view.copy_record(key::Destroyed { secret }, key::DeletedDestroyed { secret });

        let until = view.time.plus(Duration::from_millis(limits.undelete_window_ms));
        let index = view.index;
        let record = DeletedRecord { secret: copy, reminder, deleted: view.time, until, index, bytes };
        view.put(key::Deleted { store, secret }, &record);
        view.put(key::DeletedUntil { until, store, secret }, &());
        view.put(key::DeletedOf { account, index, store, secret }, &());
        self.kept.push_back((store, secret));

        count_use(view, account, store, 1, bytes.cast_signed())?;
        self.make_room(view, limits, store)
    }

    fn make_room(&mut self, view: &mut View<'_>, limits: Limits, deleting: StoreId) -> Result<(), Halt> {
        loop {
            let held = limits::holdings(view, self.account)?;
            let measure: fn(&DeletedUseRecord) -> u64 = if held.deleted_bytes > limits.undelete_bytes {
                |used| used.bytes
            } else if held.deleted_secrets > limits.undelete_secrets {
                |used| used.secrets.into()
            } else {
                return Ok(());
            };

            let largest = if self.is_shared_fairly { self.find_largest(view, deleting, measure)? } else { None };
            let Some((store, secret)) = self.take_oldest(view.state, largest) else { return Ok(()) };
            if let Some(record) = view.read(key::Deleted { store, secret })?
                && view.time < record.until
            {
                self.report_destruction(view, secret, &record.secret)?;
            }
            deleted::destroy(view, store, secret)?;
            self.load_share(view, store)?;
        }
    }

    /// In a tie, the deleting store counts as the largest.
    fn find_largest(
        &mut self,
        view: &View<'_>,
        deleting: StoreId,
        measure: fn(&DeletedUseRecord) -> u64,
    ) -> Result<Option<StoreId>, Halt> {
        if self.shares.is_empty() {
            for key::DeletedUse { store, .. } in view.state.keys_of(&Prefix::deleted_uses(self.account)) {
                self.load_share(view, store)?;
            }
        }
        self.load_share(view, deleting)?;

        let largest = self.shares.iter().max_by_key(|(store, used)| (measure(used), **store == deleting));
        Ok(largest.map(|(store, _)| *store))
    }

    fn load_share(&mut self, view: &View<'_>, store: StoreId) -> Result<(), Halt> {
        self.shares.insert(store, view.read(key::DeletedUse { account: self.account, store })?.unwrap_or_default());
        Ok(())
    }

    /// Returns the oldest deleted secret of one store, or with `None` of any.
    fn take_oldest(&mut self, state: &State, wanted: Option<StoreId>) -> Option<(StoreId, SecretId)> {
        if let Some(store) = wanted
            && let Some(secret) = self.passed.get_mut(&store).and_then(VecDeque::pop_front)
        {
            return Some((store, secret));
        }

        let all = Prefix::deleted_of(self.account);
        for (key, _) in state.scan_control_after(&all, self.after.clone().as_ref()) {
            self.after = Some(key.clone());
            let Ok(TypedKey::DeletedOf { store, secret, .. }) = key.decode() else { continue };
            if wanted.is_none_or(|wanted| wanted == store) {
                return Some((store, secret));
            }
            self.passed.entry(store).or_default().push_back(secret);
        }
        self.kept.pop_front()
    }

    fn report_destruction(&mut self, view: &mut View<'_>, secret: SecretId, record: &SecretRecord) -> Result<(), Halt> {
        let SecretRecord { account, store, ref name, .. } = *record;
        let deleted_store = view.read(key::DeletedStore { account, store })?.map(|deleted| deleted.store);
        let Some(store_name) = view.read(key::Store { store })?.or(deleted_store).map(|store| store.name) else {
            return Ok(());
        };

        if self.is_shared_fairly {
            view.other_effects.push(AuditChange {
                scope: GrantScope::Store(account, store),
                secret: Some(secret),
                object: ObjectKind::Secret.name_object(format_args!("{store_name}/{name}")),
                field: "destroyed".to_owned(),
                before: None,
                after: Some(AuditValue::Text("over the undelete limit".to_owned())),
            });
        }
        self.destroyed.push(DestroyedSecret { store, store_name, name: name.clone() });
        Ok(())
    }
}

/// Returns the part of a secret that is kept, and its size: all versions if they fit into the limit, or else the
/// current and the previous one.
fn trim_to_fit(
    view: &View<'_>,
    secret: SecretId,
    record: &SecretRecord,
    limits: Limits,
) -> Result<Option<(SecretRecord, u64)>, Halt> {
    // Without a limit on their number, the limit on bytes must also bound the records of tiny values.
    let own_bytes = if limits.undelete_secrets == UNDELETE_SECRETS_UNLIMITED {
        DELETED_SECRET_BYTES + record.comment.as_str().len()
    } else {
        0
    };
    let measure = |copy: &SecretRecord| {
        let mut bytes = own_bytes;
        for entry in &copy.inline_versions {
            bytes += view.stored_value(secret, entry)?.map_or(0, <[u8]>::len);
        }
        Ok::<_, Halt>(bytes as u64)
    };

    let mut copy = SecretRecord { deleting: false, ..record.clone() };
    let mut bytes = measure(&copy)?;
    if bytes > limits.undelete_bytes {
        copy.inline_versions.retain(|entry| entry.version == record.current || Some(entry.version) == record.previous);
        copy.candidate = copy.candidate.filter(|candidate| copy.inline_entry(*candidate).is_some());
        bytes = measure(&copy)?;
    }
    Ok((bytes <= limits.undelete_bytes).then_some((copy, bytes)))
}

/// Adds to what a store and its account have in the trash.
pub(super) fn count_use(
    view: &mut View<'_>,
    account: AccountId,
    store: StoreId,
    secrets: i32,
    bytes: i64,
) -> Result<(), Halt> {
    view.update(key::Holdings { account: Some(account) }, |held| {
        held.deleted_secrets = held.deleted_secrets.saturating_add_signed(secrets);
        held.deleted_bytes = held.deleted_bytes.saturating_add_signed(bytes);
    })?;
    if view.supports(Feature::FairUndelete)? {
        count_share(view, key::DeletedUse { account, store }, secrets, bytes)?;
    }
    Ok(())
}

fn count_share(view: &mut View<'_>, key: key::DeletedUse, secrets: i32, bytes: i64) -> Result<(), Halt> {
    let before = view.read(key.clone())?.unwrap_or_default();
    match before.secrets.saturating_add_signed(secrets) {
        0 => view.delete(key),
        secrets => view.put(key, &DeletedUseRecord { secrets, bytes: before.bytes.saturating_add_signed(bytes) }),
    }
    Ok(())
}

/// Runs when the cluster enables [`Feature::FairUndelete`].
pub(crate) fn count_existing_shares(view: &mut View<'_>) -> Result<(), Halt> {
    for key in view.state.keys_of::<key::Deleted>(&Prefix::keyspace(Keyspace::Deleted)) {
        if let Some(DeletedRecord { secret, bytes, .. }) = view.read(key)? {
            count_share(
                view,
                key::DeletedUse { account: secret.account, store: secret.store },
                1,
                bytes.cast_signed(),
            )?;
        }
    }
    Ok(())
}

impl State {
    /// Computes what deleting these secrets would destroy permanently. `None` means the whole store.
    pub fn preview_deletion(
        &self,
        account: AccountId,
        store: StoreId,
        secrets: Option<&[SecretId]>,
    ) -> Result<DeletionPreview, Halt> {
        let mut view = View::for_preview(self);
        let mut trash = Trash::new(&view, account)?;
        if secrets.is_none() && !self.supports(Feature::StoreUndelete)? {
            trash.limits = None;
        }

        let list_all = || self.keys_of::<key::Secret>(&Prefix::secrets(store)).map(|key| key.secret).collect();
        let mut count = 0;
        for secret in secrets.map_or_else(list_all, <[SecretId]>::to_vec) {
            if let Some(record) = view.live_secret(store, secret)? {
                count += 1;
                let record = view.inline_all_versions(secret, &record)?;
                trash.keep_secret(&mut view, SecretRef { account, store, secret }, &record, Reminder::default())?;
                view.other_effects.clear();
            }
        }

        let kept = trash.kept.len();
        let displaced = trash.destroyed.len().saturating_sub(count - kept);
        Ok(DeletionPreview { secrets: count, kept, displaced, destroyed: trash.destroyed })
    }
}
