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

use std::collections::{BTreeMap, BTreeSet};

use state::{
    Key, State, TypedKey,
    limits::PAGE_MAX,
    record::{SecretRecord, ValueRecord, VersionEntry},
};
use types::{KeyDomain, NodeId, SecretId, UnixMillis, Version};
use wire::v1;

use crate::{cluster::runners::Runners, error::ApiError};

/// Returns a page of the secrets whose values these domains' keys could open, and the key at which the next page begins.
pub(crate) fn list_exposed(
    state: &State,
    runners: &Runners,
    held: &HeldDomains,
    after: Option<&Key>,
    limit: usize,
) -> Result<(Vec<v1::ExposedSecret>, Option<Key>), ApiError> {
    let non_empty = |versions: Vec<u64>| Some(versions).filter(|versions| !versions.is_empty());
    let deleted_cursor = after.filter(|key| matches!(key.decode(), Ok(TypedKey::Deleted { .. })));
    let mut exposed = Vec::new();

    // List live secrets first, unless the cursor is already past them.
    if deleted_cursor.is_none() {
        let page = state.all_secrets(after, limit, |secret, record| {
            list_exposed_versions(state, &state.versions(secret, record)?, held, |entry| state.value(secret, entry))
                .map(non_empty)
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
        list_exposed_versions(state, &record.secret.inline_versions, held, |entry| {
            state.deleted_value(secret, entry.value_id)
        })
        .map(non_empty)
    });
    let page = page?;
    for (secret, record, versions) in page.items {
        exposed.push(show_exposed(state, runners, secret, &record.secret, versions, Some(record.deleted))?);
    }
    Ok((exposed, page.next))
}

/// What the former recovery key opens in earlier backups. Returns `None` if the key was never replaced.
pub(crate) fn list_domains_of_former_key(state: &State) -> Result<Option<HeldDomains>, state::RecordError> {
    let Some(job) = state.recovery_job()? else { return Ok(None) };
    let is_open = !state.list_nodes_with_old_keys(&job)?.is_empty() || state.is_recovery_step_due(&job)?;
    let until = job.rotated_at().filter(|_| !is_open);
    Ok(Some(state.domains().into_iter().map(|domain| (domain, until)).collect()))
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
pub(crate) type HeldDomains = BTreeMap<KeyDomain, Option<UnixMillis>>;

/// Lists the versions whose plaintext was sealed for one of the node's key domains before the node lost access to that
/// domain. `sealed` looks up a version's encrypted value.
fn list_exposed_versions(
    state: &State,
    entries: &[VersionEntry],
    held: &HeldDomains,
    sealed: impl Fn(&VersionEntry) -> Result<Option<ValueRecord>, state::RecordError>,
) -> Result<Vec<u64>, state::RecordError> {
    let mut versions = Vec::new();
    for entry in entries {
        let Some(value) = sealed(entry)? else { continue };
        if could_decrypt(held, &state.origin(value.secret, entry, &value.domain)?.domains) {
            versions.push(entry.version.get());
        }
    }
    Ok(versions)
}

/// `sealed` has the time since which a plaintext has been sealed for each domain.
fn could_decrypt(held: &HeldDomains, sealed: &[(KeyDomain, UnixMillis)]) -> bool {
    sealed.iter().any(|(domain, since)| held.get(domain).is_some_and(|until| until.is_none_or(|until| *since <= until)))
}

/// For each node of [`find_last_revoked`], counts the secrets that still use a value that it could decrypt. It stops
/// after `limit` exposed secrets.
pub(crate) fn count_exposed(
    state: &State,
    runners: &Runners,
    limit: usize,
) -> Result<BTreeMap<NodeId, usize>, state::RecordError> {
    let revoked = find_last_revoked(state)?;
    let mut counts = BTreeMap::new();
    if revoked.is_empty() {
        return Ok(counts);
    }

    let find_holders = |secret: SecretId, record: &SecretRecord| {
        let mut holders = BTreeSet::new();
        for version in list_in_use(state, runners, secret, record)? {
            let Some(entry) = state.version(secret, record, version)? else { continue };
            let Some(value) = state.value(secret, &entry)? else { continue };
            let sealed = state.origin(secret, &entry, &value.domain)?.domains;
            holders.extend(revoked.iter().filter(|(_, held)| could_decrypt(held, &sealed)).map(|(node, _)| *node));
        }
        Ok(Some(holders).filter(|holders| !holders.is_empty()))
    };
    for exposed in state::read_all_pages(|after| state.all_secrets(after, PAGE_MAX, find_holders)).take(limit) {
        let (_, _, holders) = exposed?;
        for node in holders {
            *counts.entry(node).or_default() += 1;
        }
    }
    Ok(counts)
}

/// Finds the most recently revoked node of each domain, with all domains that it held. Together, these nodes could
/// decrypt everything that earlier ones could. Nodes that left voluntarily are ignored.
fn find_last_revoked(state: &State) -> Result<BTreeMap<NodeId, HeldDomains>, state::RecordError> {
    let mut last_of_domain = BTreeMap::new();
    for domain in state.domains() {
        last_of_domain.extend(state.last_revoked(&domain)?.map(|last| (domain, (last.until, last.node))));
    }
    for node in state.each_node() {
        let (node, record) = node?;
        let Some(revoked) = record.revoked else { continue };
        if state.former_node(node)?.is_some() {
            continue;
        }
        for domain in state.domains_of_node(node)? {
            let last = last_of_domain.entry(domain).or_insert((revoked, node));
            *last = (revoked, node).max(*last);
        }
    }
    last_of_domain.into_values().map(|(_, node)| Ok((node, state.domains_held_until(node)?))).collect()
}
