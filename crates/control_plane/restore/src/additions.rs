//! Describes what a later replica has and an earlier state lacks. A take-over either gains all of it, or loses it.

use anyhow::Result;
use state::{Keyspace, Propagated, TypedKey, record::NodeRole};
use types::UnixMillis;

use crate::names::{Names, list_keys};

/// Those that give access come first.
const KEYSPACES: [Keyspace; 11] = [
    Keyspace::Node,
    Keyspace::NodeDomains,
    Keyspace::Issuer,
    Keyspace::LookupRule,
    Keyspace::ConsumerToken,
    Keyspace::Binding,
    Keyspace::Environment,
    Keyspace::StoreReach,
    Keyspace::Store,
    Keyspace::Worker,
    Keyspace::Secret,
];

pub(crate) fn list_additions(earlier: &Propagated, later: &Propagated) -> Result<Vec<String>> {
    let mut found = Vec::new();
    for key in KEYSPACES.into_iter().flat_map(|keyspace| list_keys(later, keyspace)) {
        let stored = key.encode();
        let before = earlier.get(&stored).map(state::Content::as_bytes);
        if before != later.get(&stored).map(state::Content::as_bytes) {
            found.extend(describe(earlier, later, key, before.is_none())?);
        }
    }
    Ok(found)
}

fn describe(earlier: &Propagated, later: &Propagated, key: TypedKey, is_new: bool) -> Result<Option<String>> {
    let names = Names(later);
    let change = if is_new { "new" } else { "changed" };
    Ok(match key {
        TypedKey::Node { node } if is_new => {
            let record =
                later.node(node)?.filter(|record| record.role != NodeRole::Control && record.revoked.is_none());
            record.map(|record| format!("new node {}", record.name))
        }
        TypedKey::NodeDomains { node } if earlier.node(node)?.is_some() => {
            let gained = &later.domains_of_node(node)? - &earlier.domains_of_node(node)?;
            let gained: Vec<_> = gained.iter().map(ToString::to_string).collect();
            (!gained.is_empty()).then_some(format!("{} holds the keys of {}", names.node(node)?, gained.join(", ")))
        }
        TypedKey::Issuer { issuer } => Some(format!("{change} issuer {issuer}")),
        TypedKey::LookupRule { rule } => Some(format!("{change} rule {rule}")),
        TypedKey::ConsumerToken { hash } if is_new => match later.consumer_by_token(hash)? {
            Some(token) => Some(format!("new token {} of {}", token.token_id, names.consumer(&token.consumer)?)),
            None => None,
        },
        TypedKey::Binding { consumer, name } => {
            Some(format!("{change} binding {name} of {}", names.consumer(&consumer)?))
        }
        TypedKey::Environment { name, .. } => Some(format!("{change} environment {name}")),
        TypedKey::StoreReach { store } if !is_new && later.store(store)?.is_some() => {
            Some(format!("moved store {}", names.store(store)?))
        }
        TypedKey::Store { store } if later.store(store)?.is_some() => {
            Some(format!("{change} store {}", names.store(store)?))
        }
        TypedKey::Worker { worker, .. } => Some(format!("{change} Worker {worker}")),
        TypedKey::Secret { store, secret } if let Some(record) = later.secret(store, secret)? => {
            // Level 12 converts each secret's record, which changes nothing for its users.
            let is_same = earlier.secret(store, secret)?.is_some_and(|old| old.is_same_in_any_form(&record));
            if is_same { None } else { Some(format!("{change} secret {}", names.secret(store, secret)?)) }
        }
        _ => None,
    })
}

/// Names the secrets that `later` has deleted. It had all that were created up to `known_until`.
pub(crate) fn list_deletions(earlier: &Propagated, later: &Propagated, known_until: UnixMillis) -> Result<Vec<String>> {
    let mut found = Vec::new();
    for key in list_keys(earlier, Keyspace::Secret) {
        if let TypedKey::Secret { store, secret } = key
            && later.secret(store, secret)?.is_none()
            && earlier.secret(store, secret)?.is_some_and(|record| record.created <= known_until)
        {
            found.push(Names(earlier).secret(store, secret)?);
        }
    }
    Ok(found)
}
