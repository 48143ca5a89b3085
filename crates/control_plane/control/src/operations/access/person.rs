//! The review of one person, which is also the preview of their offboarding.

use std::collections::BTreeSet;

use parking_lot::Mutex;
use state::{
    AccessItem, Grant, GrantScope, Right, State,
    limits::PAGE_MAX,
    read_all_pages,
    review::{AccessEntry, AccessPath, CreatorIndex, Person, Relation, Reviewer, ValueAccess},
};
use types::{AccountId, PrincipalName, StoreId, UnixMillis};
use wire::{parse, v1};

use super::{Review, may_list_entry, show};
use crate::{error::ApiError, request::caller::Caller};

/// Spaces become underscores, as they do in the name of a login.
pub(super) fn parse_name(name: &str) -> Result<PrincipalName, ApiError> {
    Ok(parse::name("person", name.trim().replace(' ', "_"))?)
}

pub(super) fn review(
    index: &Mutex<CreatorIndex>,
    state: &State,
    caller: &Caller,
    now: UnixMillis,
    name: &str,
) -> Result<Review, ApiError> {
    if !caller.grants().iter().any(|grant| caller.may(Right::ReadTokens, grant.scope.clone())) {
        caller.require_right(Right::ReadTokens, GrantScope::Cluster)?;
    }

    let name = parse_name(name)?;
    let (person, entries) = index.lock().find_person(state, now, name.as_str())?;
    let mut review = review_entries(state, caller, now, &person, entries)?;

    let review_all = || {
        let all = state.list_access(now).ok()?;
        review_entries(state, caller, now, &Person::find(state, &all, name.as_str()).ok()?, all).ok()
    };
    types::debug_invariant!(
        review_all().is_none_or(|whole| (&whole.entries, &whole.summary) == (&review.entries, &review.summary)),
        "the index of creators has changed a review"
    );

    if let Some(offboarded) = state.offboarded(&name)? {
        let former_stores = name_stores(state, caller, &offboarded.stores)?;
        // Otherwise a tenant would learn who has left another account.
        if !former_stores.is_empty() {
            review.summary = v1::ListAccessReply {
                former_stores,
                offboarded_ms: offboarded.time.get(),
                former_stores_incomplete: offboarded.is_incomplete,
                ..review.summary
            };
        }
    }
    Ok(review)
}

fn review_entries(
    state: &State,
    caller: &Caller,
    now: UnixMillis,
    person: &Person,
    entries: Vec<AccessEntry>,
) -> Result<Review, ApiError> {
    let mut review = Review::default();
    let mut all_paths = BTreeSet::new();
    for mut entry in entries {
        let Some(relation) = person.relation_to(&entry) else {
            review.summary.unknown_creators +=
                u32::from(has_unknown_creator(&entry, now) && may_list_entry(state, caller, &entry)?);
            continue;
        };

        entry.paths.retain(|path| concerns_caller(caller, path));
        all_paths.extend(entry.paths.iter().cloned());
        // The text of an expired credential is useless, so it links nobody to the person.
        if matches!(relation, Relation::Created | Relation::Added)
            && entry.expires.is_some_and(|expires| expires <= now)
        {
            continue;
        }
        if !may_list_entry(state, caller, &entry)? {
            // Count only access to the caller's own accounts. Otherwise a tenant could probe who else uses the cluster.
            review.summary.hidden += u32::from(!entry.paths.is_empty());
            continue;
        }

        let relation = match relation {
            Relation::Own => "own",
            Relation::Linked => "linked",
            Relation::Created if descends_from_caller(state, caller, person, &entry)? => "yours",
            Relation::Created => "created",
            Relation::Added => "added",
            Relation::Provider => "provider",
        };
        let shown = show::entry(state, caller, &entry, summarize_access(&entry, now))?;
        review.entries.insert(entry.item.key(), v1::AccessEntry { relation: relation.to_owned(), ..shown });
    }

    review.summary.stores = name_stores(state, caller, &find_readable_stores(state, caller, &all_paths)?)?;
    Ok(review)
}

/// Whether the entry is the caller's token, or is linked to the person only through that token. The person who leaves
/// has often issued their successor's token. Revoking these would lock the caller out, and undo the rolls by which they
/// took over the services' tokens.
pub(super) fn descends_from_caller(
    state: &State,
    caller: &Caller,
    person: &Person,
    entry: &AccessEntry,
) -> Result<bool, ApiError> {
    let Some(token) = caller.token_id() else { return Ok(false) };
    let Some(operator) = state.operator_with_id(token)? else { return Ok(false) };
    let own_chain = state.chain_of_creators(&operator)?;

    let mut since_person = entry.ownership.creators.iter().take_while(|creator| !person.holds(creator));
    Ok(entry.item == AccessItem::OperatorToken(token) || since_person.any(|creator| Some(creator) == own_chain.first()))
}

/// Whether a path leads into an account or store that the caller administers.
pub(super) fn concerns_caller(caller: &Caller, path: &AccessPath) -> bool {
    let scope = match path {
        AccessPath::Role(grant) | AccessPath::ReadOnlyRole(grant) => grant.scope.clone(),
        AccessPath::Consumer(consumer) => GrantScope::Account(consumer.account),
        AccessPath::Keys(_) => GrantScope::Cluster,
    };
    caller
        .grants()
        .iter()
        .filter_map(|grant| grant.scope.intersect(&scope, caller.places()))
        .any(|shared| caller.may(Right::ReadTokens, shared))
}

fn has_unknown_creator(entry: &AccessEntry, now: UnixMillis) -> bool {
    let is_issued = match entry.item {
        AccessItem::OperatorToken(_) => entry.actor.as_ref().is_some_and(|actor| actor.subject.is_none()),
        AccessItem::ConsumerToken(..) | AccessItem::ReadGrant(..) => true,
        _ => false,
    };
    is_issued && entry.ownership.creators.is_empty() && entry.expires.is_none_or(|expires| now < expires)
}

/// What the entry allows anywhere.
fn summarize_access(entry: &AccessEntry, now: UnixMillis) -> ValueAccess {
    let mut access = ValueAccess::default();
    if entry.expires.is_some_and(|expires| expires <= now) {
        return access;
    }

    for path in &entry.paths {
        match path {
            AccessPath::Role(grant) => {
                let allows = |right| grant.has_right(right);
                access.reads |= allows(Right::Bind);
                access.changes |= allows(Right::ManageSecrets) || allows(Right::RunRotator);
            }
            AccessPath::ReadOnlyRole(_) => {}
            AccessPath::Consumer(_) => access.reads = true,
            AccessPath::Keys(domains) => access.reads |= !domains.is_empty(),
        }
    }
    access
}

pub(super) type Stores = BTreeSet<(AccountId, StoreId)>;

/// Finds the stores that any of `paths` can read, in the accounts that the caller sees.
pub(super) fn find_readable_stores(
    state: &State,
    caller: &Caller,
    paths: &BTreeSet<AccessPath>,
) -> Result<Stores, ApiError> {
    let mut reviewer = Reviewer::new(state);

    // Most paths name their stores. Only the others have to be tried on every store.
    let mut named = BTreeSet::new();
    let mut broad = Vec::new();
    for path in paths {
        match path {
            AccessPath::Consumer(consumer) => {
                named.extend(reviewer.stores_read_by(consumer)?.iter().map(|store| (consumer.account, *store)))
            }
            AccessPath::Role(grant) if !grant.has_right(Right::Bind) => {}
            AccessPath::ReadOnlyRole(_) => {}
            AccessPath::Role(Grant { scope: GrantScope::Store(account, store), .. }) => {
                named.extend(state.store(*store)?.map(|_| (*account, *store)))
            }
            AccessPath::Role(_) | AccessPath::Keys(_) => broad.push(path),
        }
    }

    for account in read_all_pages(|after| state.accounts(after, PAGE_MAX, |id| caller.sees_account(id))) {
        let (account, _) = account?;
        if !broad.is_empty() {
            for store in read_all_pages(|after| state.stores(account, after, PAGE_MAX, |_| true)) {
                let (store, _) = store?;
                for path in &broad {
                    if reviewer.access_to_store(path, account, store)?.reads {
                        named.insert((account, store));
                        break;
                    }
                }
            }
        }

        // Deleting a store does not change the passwords that it held.
        for store in
            read_all_pages(|after| state.deleted_stores(account, after, PAGE_MAX, |id| caller.sees_store(account, id)))
        {
            let (store, _) = store?;
            for path in paths {
                if reviewer.could_read_deleted(path, account, store)? {
                    named.insert((account, store));
                    break;
                }
            }
        }
    }

    Ok(named)
}

/// Names the stores that the caller sees.
fn name_stores(state: &State, caller: &Caller, stores: &Stores) -> Result<Vec<String>, ApiError> {
    let mut names = Vec::new();
    for &(account, store) in stores.iter().filter(|(account, store)| caller.sees_store(*account, *store)) {
        match (state.store(store)?, state.deleted_store_record(account, store)?) {
            (None, Some(deleted)) => {
                names.push(format!(
                    "{}/{} (deleted)",
                    state.name_scope(GrantScope::Account(account))?,
                    deleted.store.name
                ));
            }
            (None, None) => {}
            (Some(_), _) => names.push(state.name_scope(GrantScope::Store(account, store))?),
        }
    }
    names.sort();
    Ok(names)
}
