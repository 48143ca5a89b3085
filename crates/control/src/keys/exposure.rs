//! Lists the values that a node could decrypt. They must be considered known to anyone who controls that node.
//!
//! While it is a member, a node receives every undestroyed key epoch of its domains. So it could decrypt each plaintext
//! that was sealed for one of these domains before its revocation, even if it never served that value. For a node that
//! has left, the exposure lasts until the next epoch. The age of a value's data key is irrelevant: a copy, a reseal or
//! a move to another domain seals the same plaintext under a new key. So the list is based on every domain for which a
//! plaintext was ever sealed, and since when.
//!
//! Recoverable deleted secrets are listed last, because recovering them restores these values. The node could also
//! decrypt values that have since been destroyed, but no record of those remains.

use std::collections::BTreeMap;

use state::{
    Key, State, TypedKey,
    limits::PAGE_MAX,
    record::{SecretRecord, ValueRecord},
};
use types::{KeyDomain, NodeId, SecretId, UnixMillis, ValueId, Version};
use wire::v1;

use crate::{cluster::runners::Runners, error::ApiError};

/// Returns a page of the secrets whose values the node could open, and the key at which the next page begins.
pub(crate) fn list_exposed(
    state: &State,
    runners: &Runners,
    node: NodeId,
    after: Option<&Key>,
    limit: usize,
) -> Result<(Vec<v1::ExposedSecret>, Option<Key>), ApiError> {
    let held = &state.domains_held_until(node)?;
    let non_empty = |versions: Vec<u64>| Some(versions).filter(|versions| !versions.is_empty());
    let deleted_cursor = after.filter(|key| matches!(key.decode(), Ok(TypedKey::Deleted { .. })));
    let mut exposed = Vec::new();

    // List live secrets first, unless the cursor is already past them.
    if deleted_cursor.is_none() {
        let page = state.all_secrets(after, limit, |secret, record| {
            list_exposed_versions(state, record, held, |value| state.value(secret, value)).map(non_empty)
        });
        let page = page?;
        let last =
            page.items.last().map(|(secret, record, _)| TypedKey::Secret { store: record.store, secret: *secret });
        for (secret, record, versions) in page.items {
            exposed.push(show_exposed(state, runners, secret, &record, versions, None)?);
        }

        if page.next.is_some() {
            return Ok((exposed, page.next));
        }
        // The page is full, so the deleted secrets start on the next page.
        if exposed.len() >= limit {
            return Ok((exposed, last.map(|key| key.encode())));
        }
    }

    // Fill the rest of the page with deleted secrets.
    let page = state.all_deleted_secrets(deleted_cursor, limit - exposed.len(), |secret, record| {
        list_exposed_versions(state, &record.secret, held, |value| state.deleted_value(secret, value)).map(non_empty)
    });
    let page = page?;
    for (secret, record, versions) in page.items {
        exposed.push(show_exposed(state, runners, secret, &record.secret, versions, Some(record.deleted))?);
    }
    Ok((exposed, page.next))
}

/// Lists the versions that services use: the current one, and those that running workers have pinned.
fn list_in_use(
    state: &State,
    runners: &Runners,
    secret: SecretId,
    record: &SecretRecord,
) -> Result<Vec<Version>, state::RecordError> {
    let mut versions = state.list_pinned_values(record.store, secret, |version| runners.is_running(version))?;
    versions.push(record.current);
    Ok(versions)
}

fn show_exposed(
    state: &State,
    runners: &Runners,
    secret: SecretId,
    record: &SecretRecord,
    versions: Vec<u64>,
    deleted: Option<UnixMillis>,
) -> Result<v1::ExposedSecret, ApiError> {
    let store = match state.store_even_deleting(record.store)? {
        Some(store) => Some(store),
        None => state.deleted_store_record(record.account, record.store)?.map(|deleted| deleted.store),
    };

    Ok(v1::ExposedSecret {
        account_id: record.account.to_string(),
        account_name: state.account(record.account)?.map(|account| account.name.to_string()).unwrap_or_default(),
        store_id: record.store.to_string(),
        store_name: store.map(|store| store.name.to_string()).unwrap_or_default(),
        secret_id: secret.to_string(),
        secret_name: record.name.to_string(),
        current: list_in_use(state, runners, secret, record)?.iter().any(|used| versions.contains(&used.get())),
        versions,
        deleted_ms: deleted.map_or(0, UnixMillis::get),
    })
}

/// The domains that a node holds or held, each with the time when it lost access.
type HeldDomains = BTreeMap<KeyDomain, Option<UnixMillis>>;

/// Lists the versions whose plaintext was sealed for one of the node's key domains before the node lost access to that
/// domain. `sealed` looks up a version's encrypted value.
fn list_exposed_versions(
    state: &State,
    record: &SecretRecord,
    held: &HeldDomains,
    sealed: impl Fn(ValueId) -> Result<Option<ValueRecord>, state::RecordError>,
) -> Result<Vec<u64>, state::RecordError> {
    let mut versions = Vec::new();
    for entry in &record.versions {
        let Some(value) = sealed(entry.value_id)? else { continue };
        let origin = state.origin(value.secret, entry, &value.domain)?;
        if origin
            .domains
            .iter()
            .any(|(domain, since)| held.get(domain).is_some_and(|until| until.is_none_or(|until| *since <= until)))
        {
            versions.push(entry.version.get());
        }
    }
    Ok(versions)
}

/// Counts the secrets, up to `limit`, that still use a value that a revoked node could decrypt. If several revoked
/// nodes could decrypt a value, it is counted for the one revoked last. Nodes that left voluntarily are ignored.
pub(crate) fn count_exposed(
    state: &State,
    runners: &Runners,
    limit: usize,
) -> Result<BTreeMap<NodeId, usize>, state::RecordError> {
    // Keep only the most recently revoked node of each domain, because it could decrypt everything that earlier ones
    // could.
    let mut last_holders = BTreeMap::new();
    for domain in state.domains() {
        last_holders.extend(
            state.last_revoked(&domain)?.map(|last| (domain, RevokedHolder { until: last.until, node: last.node })),
        );
    }
    for node in state.each_node() {
        let (node, record) = node?;
        let Some(revoked) = record.revoked else { continue };
        if state.former_node(node)?.is_some() {
            continue;
        }

        let holder = RevokedHolder { until: revoked, node };
        for domain in state.domains_of_node(node)? {
            let last = last_holders.entry(domain).or_insert(holder);
            *last = holder.max(*last);
        }
    }

    let mut counts = BTreeMap::new();
    if last_holders.is_empty() {
        return Ok(counts);
    }

    let find_holder =
        |secret: SecretId, record: &SecretRecord| find_last_holder(state, runners, &last_holders, secret, record);
    for exposed in state::read_all_pages(|after| state.all_secrets(after, PAGE_MAX, find_holder)).take(limit) {
        let (_, _, node) = exposed?;
        *counts.entry(node).or_default() += 1;
    }
    Ok(counts)
}

/// A revoked node that held a domain's keys. Ordered by the time at which it lost them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct RevokedHolder {
    until: UnixMillis,
    node: NodeId,
}

/// Finds the most recently revoked node that could decrypt one of the secret's values in use.
fn find_last_holder(
    state: &State,
    runners: &Runners,
    last_holders: &BTreeMap<KeyDomain, RevokedHolder>,
    secret: SecretId,
    record: &SecretRecord,
) -> Result<Option<NodeId>, state::RecordError> {
    let mut last: Option<&RevokedHolder> = None;
    for version in list_in_use(state, runners, secret, record)? {
        let Some(entry) = record.version(version) else { continue };
        let Some(value) = state.value(secret, entry.value_id)? else { continue };

        let origin = state.origin(secret, entry, &value.domain)?;
        let holders = origin
            .domains
            .iter()
            .filter_map(|(domain, since)| last_holders.get(domain).filter(|holder| *since <= holder.until));
        last = last.max(holders.max());
    }
    Ok(last.map(|holder| holder.node))
}
