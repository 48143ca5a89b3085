//! Compares the access reviews of two states, to say who gains or loses access to one account's values.
//!
//! Credentials are counted with their *holder*: a member stands for its tokens, logins and read grants, and a consumer
//! for its tokens. Somebody who loses one path to a store but keeps another has lost nothing.

use std::collections::{BTreeMap, BTreeSet};

use types::{AccountId, ConsumerKind, SecretName, StoreId, StoreName, UnixMillis};

use super::{AccessEntry, AccessPath, Reviewer, ValueAccess};
use crate::{
    AccessItem, Grant, GrantScope, RecordError, Right, State,
    limits::PAGE_MAX,
    read_all_pages,
    record::{BindingTarget, FileObject, Place},
};

/// A store, or one of its secrets.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Readable {
    pub store: StoreName,
    pub secret: Option<SecretName>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Targets {
    AllStores,
    /// The first few in order, and the number of further ones.
    Some {
        first: Vec<Readable>,
        more: usize,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AccessChange {
    /// A member, consumer or rule, or a token with fixed roles.
    pub holder: AccessItem,
    pub name: String,
    /// Whether the change comes from entries that the caller may list.
    pub is_visible: bool,
    pub is_gained: bool,
    pub access: ValueAccess,
    pub targets: Targets,
}

const TARGETS_NAMED_MAX: usize = 20;

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Holder {
    item: AccessItem,
    name: String,
    is_visible: bool,
}

/// The values that a holder can read, or those that it can change.
#[derive(Default)]
struct Extent {
    has_all_stores: bool,
    listed: BTreeSet<Readable>,
}

#[derive(Default)]
struct Holding {
    reads: Extent,
    changes: Extent,
}

/// Lists the differences in access to the values of `account`. `is_visible` says which entries the caller may list.
pub fn compare_access(
    before: &State,
    after: &State,
    account: AccountId,
    now: UnixMillis,
    is_visible: impl Fn(&State, &AccessEntry) -> bool,
) -> Result<Vec<AccessChange>, RecordError> {
    let old = collect_holdings(before, account, now, &is_visible, |_, _| true)?;
    let new = collect_holdings(after, account, now, &is_visible, |_, _| true)?;
    let new_stores = list_new_stores(before, after, account)?;

    let nothing = Holding::default();
    let mut changes = Vec::new();
    for holder in BTreeSet::from_iter(old.keys().chain(new.keys())) {
        let old = old.get(holder).unwrap_or(&nothing);
        let new = new.get(holder).unwrap_or(&nothing);

        let already_had = if admits_others(before, after, &holder.item)? { &nothing } else { old };
        let reads = new.reads.subtract(&already_had.reads, &new_stores);
        let writes = new.changes.subtract(&already_had.changes, &new_stores);
        changes.extend(describe_changes(holder, true, reads, writes));

        let reads = old.reads.subtract(&new.reads, &[]);
        let writes = old.changes.subtract(&new.changes, &[]);
        changes.extend(describe_changes(holder, false, reads, writes));
    }
    Ok(changes)
}

/// Lists who can read the stores in `listed` by a path that their file does not govern. A file governs the members'
/// roles on its stores, the account roles of its members, and all that leads to its consumers or members.
pub fn list_other_readers(
    state: &State,
    account: AccountId,
    now: UnixMillis,
    listed: &BTreeSet<FileObject>,
    is_visible: impl Fn(&State, &AccessEntry) -> bool,
) -> Result<Vec<AccessChange>, RecordError> {
    let is_listed_store = |target: &Readable| listed.contains(&FileObject::Store(account, target.store.clone()));
    if !listed.iter().any(|object| matches!(object, FileObject::Store(..))) {
        return Ok(Vec::new());
    }

    let is_unexplained = |entry: &AccessEntry, path: &AccessPath| !is_governed(listed, entry, path);
    let mut readers = Vec::new();
    for (holder, Holding { reads, .. }) in collect_holdings(state, account, now, is_visible, is_unexplained)? {
        let targets = if reads.has_all_stores {
            Some(Targets::AllStores)
        } else {
            name_first_targets(&Vec::from_iter(reads.listed.into_iter().filter(is_listed_store)))
        };
        readers.extend(describe_changes(&holder, true, targets, None));
    }
    Ok(readers)
}

fn is_governed(listed: &BTreeSet<FileObject>, entry: &AccessEntry, path: &AccessPath) -> bool {
    let has_listed_member = entry.members.iter().any(|member| listed.contains(&FileObject::Member(member.clone())));
    // The rules of a member are in the file that lists the member.
    if matches!(entry.item, AccessItem::Rule(_)) && !entry.members.is_empty() && !has_listed_member {
        return false;
    }

    match path {
        AccessPath::Role(grant) => match grant.scope {
            GrantScope::Store(..) => !entry.members.is_empty(),
            GrantScope::Account(_) | GrantScope::Place(..) => has_listed_member,
            GrantScope::Cluster => false,
        },
        AccessPath::Consumer(consumer) => listed.contains(&FileObject::Consumer(consumer.clone())),
        AccessPath::ReadOnlyRole(_) | AccessPath::Keys(_) => false,
    }
}

/// Whether a rule may now match JWTs that it did not match before. For those, all its access is new.
fn admits_others(before: &State, after: &State, holder: &AccessItem) -> Result<bool, RecordError> {
    let AccessItem::Rule(rule) = holder else { return Ok(false) };
    let (Some(old), Some(new)) = (before.rule(rule)?, after.rule(rule)?) else { return Ok(false) };
    Ok(old.claims.iter().any(|(name, value)| new.claims.get(name) != Some(value)))
}

fn list_new_stores(before: &State, after: &State, account: AccountId) -> Result<Vec<Readable>, RecordError> {
    let mut new = Vec::new();
    for store in read_all_pages(|start| after.stores(account, start, PAGE_MAX, |_| true)) {
        let (store, record) = store?;
        if before.store(store)?.is_none() {
            new.push(Readable { store: record.name, secret: None });
        }
    }
    Ok(new)
}

/// Makes one change if reading and changing concern the same targets, and otherwise one for each.
fn describe_changes(
    holder: &Holder,
    is_gained: bool,
    reads: Option<Targets>,
    changes: Option<Targets>,
) -> Vec<AccessChange> {
    let describe = |access, targets| AccessChange {
        holder: holder.item.clone(),
        name: holder.name.clone(),
        is_visible: holder.is_visible,
        is_gained,
        access,
        targets,
    };

    if reads == changes {
        return Vec::from_iter(reads.map(|targets| describe(ValueAccess { reads: true, changes: true }, targets)));
    }
    let reads = reads.map(|targets| describe(ValueAccess { reads: true, changes: false }, targets));
    let changes = changes.map(|targets| describe(ValueAccess { reads: false, changes: true }, targets));
    reads.into_iter().chain(changes).collect()
}

impl Extent {
    fn covers(&self, target: &Readable) -> bool {
        let whole_store = Readable { store: target.store.clone(), secret: None };
        self.has_all_stores || self.listed.contains(target) || self.listed.contains(&whole_store)
    }

    /// Returns what only `self` has. If both have all stores, that is `own_stores`, which `other`'s state lacks.
    fn subtract(&self, other: &Self, own_stores: &[Readable]) -> Option<Targets> {
        match (self.has_all_stores, other.has_all_stores) {
            (true, false) => Some(Targets::AllStores),
            (true, true) => name_first_targets(own_stores),
            (false, _) => {
                let only_own = self.listed.iter().filter(|target| !other.covers(target));
                name_first_targets(&Vec::from_iter(only_own.cloned()))
            }
        }
    }
}

fn name_first_targets(targets: &[Readable]) -> Option<Targets> {
    if targets.is_empty() {
        return None;
    }
    let (first, rest) = targets.split_at(targets.len().min(TARGETS_NAMED_MAX));
    Some(Targets::Some { first: first.to_vec(), more: rest.len() })
}

fn collect_holdings(
    state: &State,
    account: AccountId,
    now: UnixMillis,
    is_visible: impl Fn(&State, &AccessEntry) -> bool,
    counts: impl Fn(&AccessEntry, &AccessPath) -> bool,
) -> Result<BTreeMap<Holder, Holding>, RecordError> {
    let mut collector = Collector::new(state, account)?;
    let mut holdings = BTreeMap::<Holder, Holding>::new();

    for entry in state.list_access(now)? {
        let Some(item) = find_holder(&entry) else { continue };
        if entry.expires.is_some_and(|expires| expires <= now) {
            continue;
        }

        let holder = Holder { item, name: entry.name.clone(), is_visible: is_visible(state, &entry) };
        let holding = holdings.entry(holder).or_default();
        for path in entry.paths.iter().filter(|path| counts(&entry, path)) {
            collector.add_path(holding, path)?;
        }
    }
    Ok(holdings)
}

/// Returns `None` for an entry that adds nothing to its holder's access, or whose access comes from keys.
fn find_holder(entry: &AccessEntry) -> Option<AccessItem> {
    match &entry.item {
        AccessItem::Member(_) | AccessItem::Consumer(_) | AccessItem::Rule(_) => Some(entry.item.clone()),
        AccessItem::OperatorToken(_) if entry.members.is_empty() => Some(entry.item.clone()),
        // A temporary grant is left out, so that lasting access in its place counts as a gain.
        AccessItem::ReadGrant(_, member) if entry.expires.is_none() => Some(AccessItem::Member(member.clone())),
        _ => None,
    }
}

/// Turns paths into the values that they reach in one account.
struct Collector<'a> {
    reviewer: Reviewer<'a>,
    account: AccountId,
    rotated_stores: BTreeSet<StoreId>,
    placed_stores: Vec<(StoreId, Place)>,
}

impl<'a> Collector<'a> {
    fn new(state: &'a State, account: AccountId) -> Result<Self, RecordError> {
        let mut rotated_stores = BTreeSet::new();
        for (store, _) in state.list_rotators() {
            if state.store(store)?.is_some_and(|record| record.account == account) {
                rotated_stores.insert(store);
            }
        }
        Ok(Self {
            reviewer: Reviewer::new(state),
            account,
            rotated_stores,
            placed_stores: state.list_placed_stores(account)?,
        })
    }

    fn add_path(&mut self, holding: &mut Holding, path: &AccessPath) -> Result<(), RecordError> {
        let whole_account = GrantScope::Account(self.account);
        match path {
            AccessPath::Role(grant) if let GrantScope::Store(account, store) = grant.scope => {
                if account == self.account {
                    self.add_store(holding, path, store)?;
                }
            }
            AccessPath::Role(Grant { scope: GrantScope::Place(account, place), .. }) => {
                if *account == self.account {
                    let inside = self.placed_stores.iter().filter(|(_, own)| place.includes(own));
                    for store in Vec::from_iter(inside.map(|(store, _)| *store)) {
                        self.add_store(holding, path, store)?;
                    }
                }
            }
            AccessPath::Role(grant) => {
                let allows = |right| grant.allows(right, &whole_account, self.reviewer.state);
                holding.reads.has_all_stores |= allows(Right::Bind);
                holding.changes.has_all_stores |= allows(Right::ManageSecrets);
                if !holding.changes.has_all_stores && allows(Right::RunRotator) {
                    for store in self.rotated_stores.clone() {
                        self.add_store(holding, path, store)?;
                    }
                }
            }
            AccessPath::Consumer(consumer) if consumer.account == self.account => {
                for target in self.reviewer.list_readable_targets(consumer)? {
                    self.add_binding(&mut holding.reads, consumer.kind, target)?;
                }
            }
            AccessPath::Consumer(_) | AccessPath::ReadOnlyRole(_) | AccessPath::Keys(_) => {}
        }
        Ok(())
    }

    /// A bound store counts as a whole only if its scopes admit the consumer. Otherwise only some secrets do.
    fn add_binding(&self, reads: &mut Extent, kind: ConsumerKind, target: BindingTarget) -> Result<(), RecordError> {
        let state = self.reviewer.state;
        let store = target.store();

        if let BindingTarget::Secret { name, .. } = target {
            reads.listed.extend(self.name_target(store, Some(name))?);
        } else if state.scopes_of_store(store)?.admits(kind) {
            reads.listed.extend(self.name_target(store, None)?);
        } else {
            for secret in read_all_pages(|after| state.secrets(store, after, PAGE_MAX)) {
                let (_, record) = secret?;
                if state.scopes_of(&record)?.admits(kind) {
                    reads.listed.extend(self.name_target(store, Some(record.name))?);
                }
            }
        }
        Ok(())
    }

    fn add_store(&mut self, holding: &mut Holding, path: &AccessPath, store: StoreId) -> Result<(), RecordError> {
        let Some(target) = self.name_target(store, None)? else { return Ok(()) };
        let access = self.reviewer.access_to_store(path, self.account, store)?;
        if access.reads {
            holding.reads.listed.insert(target.clone());
        }
        if access.changes {
            holding.changes.listed.insert(target);
        }
        Ok(())
    }

    /// Returns `None` if the store was deleted.
    fn name_target(&self, store: StoreId, secret: Option<SecretName>) -> Result<Option<Readable>, RecordError> {
        Ok(self.reviewer.state.store(store)?.map(|record| Readable { store: record.name, secret }))
    }
}
