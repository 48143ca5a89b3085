//! Converts state records to API messages. None of these messages has a field for a secret value.

use state::{
    DeletedStore, GrantScope, Reminder, State,
    record::{
        AccountRecord, BindingRecord, BindingTarget, ChangeStamp, ConsumerRecord, DeletedRecord, DomainSet,
        ReaderRecord, SecretRecord, StoreRecord,
    },
};
use types::{
    AccountId, BindingName, Comment, ConsumerRef, KeyDomain, NodeId, Position, ScopeSet, SecretId, SecretName,
    SecretScopes, StoreId, UnixMillis, Version,
};
use wire::v1;

use crate::{cluster::live::find_counted_domain, core::Core, error::ApiError, operations::rollouts::plans::show_plan};

pub(crate) fn account(state: &State, id: AccountId, record: &AccountRecord) -> Result<v1::Account, ApiError> {
    let default_domain = state.default_domain(id)?.to_string();
    Ok(v1::Account {
        id: id.to_string(),
        name: record.name.to_string(),
        created_ms: record.created.get(),
        default_domain,
        vault_mounts: Vec::new(),
    })
}

/// A set of key domains, with those of environments under the environments' names.
#[derive(Default)]
pub(crate) struct ShownDomains {
    pub(crate) domains: Vec<String>,
    pub(crate) environments: Vec<String>,
}

pub(crate) fn domains(state: &State, mut domains: DomainSet) -> Result<ShownDomains, ApiError> {
    let mut environments = Vec::new();
    if !domains.iter().all(KeyDomain::is_global) {
        let accounts = state.accounts(None, 2, |_| true)?.items.len();
        for (account, name, domain) in state.list_all_environments()? {
            if domains.remove(&domain) {
                let prefix =
                    if accounts > 1 { state.name_scope(GrantScope::Account(account))? + "/" } else { String::new() };
                environments.push(prefix + name.as_str());
            }
        }
    }
    Ok(ShownDomains { domains: domains.iter().map(ToString::to_string).collect(), environments })
}

fn scope_names(scopes: ScopeSet) -> Vec<String> {
    v1::ScopeList::from(SecretScopes::Own(scopes)).scopes
}

/// Builds the API message for an existing store, with its scopes, key domain and default rollout plan.
pub(crate) fn present_store(state: &State, id: StoreId, record: &StoreRecord) -> Result<v1::Store, ApiError> {
    let scopes = state.scopes_of_store(id)?;
    let domain = state.domain_of_store(id)?.to_string();
    let default_plan = state.default_plan(id)?.as_ref().map(show_plan);
    let versions_max = state.version_limit(id)?;
    let secrets = Some(state.count_secrets(id)? as u64);
    let moving = state.is_resealing(Some(id))?;
    let placed = placed_store(state, id, record)?;
    Ok(v1::Store { scopes: scope_names(scopes), domain, default_plan, versions_max, secrets, moving, ..placed })
}

fn placed_store(state: &State, id: StoreId, record: &StoreRecord) -> Result<v1::Store, ApiError> {
    let place = state.place_of_store(id)?;
    Ok(v1::Store {
        project: place.project.map(String::from).unwrap_or_default(),
        environment: place.environment.map(String::from).unwrap_or_default(),
        ..store(id, record)
    })
}

/// Builds the API message for a store, without its scopes and key domain.
pub(crate) fn store(id: StoreId, record: &StoreRecord) -> v1::Store {
    v1::Store {
        id: id.to_string(),
        account_id: record.account.to_string(),
        name: record.name.to_string(),
        created_ms: record.created.get(),
        modified_ms: record.modified.get(),
        ..v1::Store::default()
    }
}

/// Builds the API message for a deleted store that can still be restored.
pub(crate) fn deleted_store(state: &State, id: StoreId, found: &DeletedStore) -> Result<v1::Store, ApiError> {
    Ok(v1::Store {
        domain: state.domain_of_store(id)?.to_string(),
        versions_max: state.version_limit(id)?,
        deleted_ms: found.record.deleted.get(),
        deleted_secrets: found.secrets as u64,
        undelete_until_ms: found.until.get(),
        ..placed_store(state, id, &found.record.store)?
    })
}

/// Builds the API message for a secret. Its status is pending until every recently seen edge in its key domain has the
/// latest write to the secret.
///
/// `live` is the position that all those edges have reached. `written` is the position of a write that has just
/// committed, which `core.recent` may not include yet.
pub(crate) fn secret(
    core: &Core,
    state: &State,
    id: SecretId,
    record: &SecretRecord,
    live: Option<Position>,
    written: Position,
) -> Result<v1::Secret, ApiError> {
    let store = state.store_even_deleting(record.store)?;
    let is_active = is_active(core, state, id, live, written);
    let status = if record.deleting {
        v1::SecretStatus::Deleted
    } else if is_active {
        v1::SecretStatus::Active
    } else {
        v1::SecretStatus::Pending
    };

    let reminder = state.reminder(record.store, id)?;
    let due = reminder.as_ref().and_then(|record| record.due());

    Ok(v1::Secret {
        rollout: name_rollout_state(state, id, record)?.to_owned(),
        status: status.into(),
        changed: if record.deleting { None } else { Some(core.recent.changed_at(id).max(written).into()) },
        last_read_ms: state.readers(record.store, id)?.first().map_or(0, |reader| reader.last_read().get()),
        due_ms: due.map_or(0, UnixMillis::get),
        overdue: due.is_some_and(|due| due <= state.last_time()),
        ..common_fields(state, id, record, store, reminder.map(|record| record.reminder).unwrap_or_default())?
    })
}

fn name_rollout_state(state: &State, id: SecretId, record: &SecretRecord) -> Result<&'static str, state::RecordError> {
    let running = match state.staged(id)? {
        Some(staged) => state.rollout(record.account, staged.rollout)?,
        None => None,
    };

    Ok(match running {
        Some(rollout) if rollout.is_stuck(state.last_time()) => "stuck",
        Some(rollout) if rollout.is_paused => "paused",
        Some(_) => "running",
        None if state.dropped(id, record.newest)?.is_some() && state.version(id, record, record.newest)?.is_some() => {
            "dropped"
        }
        None => "",
    })
}

/// Gives the response to a write an etag that matches nothing. That of a later write would let the caller overwrite a
/// change that it has not seen, and so would none at all.
fn with_stale_etag(state: &State, id: SecretId, written: Position, shown: v1::Secret) -> v1::Secret {
    let stamp = ChangeStamp { revision: written.revision, time: UnixMillis::default() };
    v1::Secret { etag: state.compute_etag(id, stamp).to_text(), ..shown }
}

/// Fills in the fields that present and deleted secrets share.
fn common_fields(
    state: &State,
    id: SecretId,
    record: &SecretRecord,
    store: Option<StoreRecord>,
    reminder: Reminder,
) -> Result<v1::Secret, ApiError> {
    let staged = if record.candidate.is_some() { state.staged(id)? } else { None };

    Ok(v1::Secret {
        id: id.to_string(),
        store_id: record.store.to_string(),
        name: record.name.to_string(),
        scopes: scope_names(state.scopes_of(record)?),
        scopes_of_store: record.scopes == SecretScopes::OfStore,
        comment: record.comment.as_str().to_owned(),
        created_ms: record.created.get(),
        modified_ms: record.modified.get(),
        current_version: record.current.get(),
        previous_version: record.previous.map_or(0, Version::get),
        candidate_version: record.candidate.map_or(0, Version::get),
        etag: state.compute_etag(id, record.stamp()).to_text(),
        plain: state.is_plain(id),
        json_object: state.is_json_object(record.store, id),
        plan_exempt: state.is_plan_exempt(id),
        staged_version: staged.map_or(0, |staged| staged.version.get()),
        store_name: store.map(|store| store.name.to_string()).unwrap_or_default(),
        tag: record.current_entry().map_or(0, |entry| entry.value_id.tag()),
        expires_ms: reminder.expires.map_or(0, UnixMillis::get),
        rotate_every_ms: reminder.rotate_every_ms.unwrap_or_default(),
        ..v1::Secret::default()
    })
}

/// Builds the API message for a deleted secret that can still be restored.
pub(crate) fn deleted(state: &State, id: SecretId, record: &DeletedRecord) -> Result<v1::Secret, ApiError> {
    let store = state.store(record.secret.store)?;
    Ok(v1::Secret {
        status: v1::SecretStatus::Deleted.into(),
        deleted_ms: record.deleted.get(),
        undelete_until_ms: record.until.get(),
        ..common_fields(state, id, &record.secret, store, record.reminder)?
    })
}

/// Returns true if the secret has no running rollout, and its latest write has reached all relevant edges. [`secret`]
/// explains `live` and `written`.
pub(crate) fn is_active(core: &Core, state: &State, id: SecretId, live: Option<Position>, written: Position) -> bool {
    matches!(state.staged(id), Ok(None)) && live.is_some_and(|live| live >= core.recent.changed_at(id).max(written))
}

/// Builds the API message for a secret, with its current replication status.
pub(crate) fn secret_now(
    core: &Core,
    state: &State,
    id: SecretId,
    record: &SecretRecord,
) -> Result<v1::Secret, ApiError> {
    let live = core.live_since(state, core.recent.changed_at(id), find_counted_domain(state, record.store).as_ref());
    secret(core, state, id, record, live, Position::default())
}

/// Builds the API message for a secret after a successful write. If the secret has been deleted since, its status is
/// `Deleted`.
pub(crate) fn secret_after(
    core: &Core,
    store: StoreId,
    id: SecretId,
    written: Position,
) -> Result<v1::Secret, ApiError> {
    let state = core.consensus.local_state();
    let Some(record) = state.secret_even_deleting(store, id)? else {
        return Ok(with_stale_etag(&state, id, written, absent_secret(&state, store, id, written)?));
    };

    let changed_at = core.recent.changed_at(id).max(written);
    let live = core.live_since(&state, changed_at, find_counted_domain(&state, store).as_ref());
    let shown = secret(core, &state, id, &record, live, written)?;
    Ok(if record.stamp().revision > written.revision { with_stale_etag(&state, id, written, shown) } else { shown })
}

/// Builds the API message for a secret that was written at `written`, but is not among the live secrets in `state`.
fn absent_secret(state: &State, store: StoreId, id: SecretId, written: Position) -> Result<v1::Secret, ApiError> {
    let is_applied = state.position() >= written;
    if let Some(record) = state.deleted_secret(store, id)?
        && is_applied
    {
        return deleted(state, id, &record);
    }

    // If this node has not applied the write by the caller's deadline, the missing secret is pending rather than
    // deleted.
    let status = if is_applied { v1::SecretStatus::Deleted } else { v1::SecretStatus::Pending };
    Ok(v1::Secret { id: id.to_string(), store_id: store.to_string(), status: status.into(), ..Default::default() })
}

/// Builds the API message for a secret, with `version` as its current version. A retry must return the version that the
/// first attempt wrote, not a later one.
pub(crate) fn secret_at_version(
    core: &Core,
    store: StoreId,
    id: SecretId,
    written: Position,
    version: Version,
) -> Result<v1::Secret, ApiError> {
    let shown = secret_after(core, store, id, written)?;
    if shown.current_version == version.get() {
        return Ok(shown);
    }

    let state = core.consensus.local_state();
    let entry =
        state.secret_even_deleting(store, id)?.map_or(Ok(None), |record| state.version(id, &record, version))?;
    let (tag, modified_ms) = entry.map_or((0, shown.modified_ms), |entry| (entry.value_id.tag(), entry.created.get()));
    Ok(v1::Secret { current_version: version.get(), tag, modified_ms, ..shown })
}

/// Builds the API message for a secret that was just created. If this node has not applied the write yet, the fields
/// come from the request, so that clients such as Terraform do not record empty fields as the secret's state.
pub(crate) fn created(
    core: &Core,
    store: StoreId,
    new: &RequestedSecret<'_>,
    written: Position,
) -> Result<v1::Secret, ApiError> {
    let state = core.consensus.local_state();
    if state.position() >= written {
        return secret_at_version(core, store, new.id, written, new.version);
    }

    let store_scopes = state.scopes_of_store(store)?;
    let shown = v1::Secret { changed: Some(written.into()), ..new.to_message(store, store_scopes, core.now()) };
    Ok(with_stale_etag(&state, new.id, written, shown))
}

/// A secret as its request described it.
pub(crate) struct RequestedSecret<'a> {
    pub(crate) id: SecretId,
    pub(crate) name: &'a SecretName,
    pub(crate) scopes: SecretScopes,
    pub(crate) comment: &'a Comment,
    pub(crate) version: Version,
}

impl RequestedSecret<'_> {
    fn to_message(&self, store: StoreId, store_scopes: ScopeSet, now: UnixMillis) -> v1::Secret {
        v1::Secret {
            id: self.id.to_string(),
            store_id: store.to_string(),
            name: self.name.to_string(),
            scopes: scope_names(self.scopes.within(store_scopes)),
            scopes_of_store: self.scopes == SecretScopes::OfStore,
            comment: self.comment.as_str().to_owned(),
            created_ms: now.get(),
            modified_ms: now.get(),
            status: v1::SecretStatus::Pending.into(),
            current_version: self.version.get(),
            ..v1::Secret::default()
        }
    }
}

/// Lists a secret's versions, newest first.
pub(crate) fn versions(state: &State, id: SecretId, record: &SecretRecord) -> Result<Vec<v1::SecretVersion>, ApiError> {
    let authors = state.authors(id)?;

    let mut shown = Vec::with_capacity(record.count_versions());
    for entry in state.versions(id, record)?.iter().rev() {
        shown.push(v1::SecretVersion {
            version: entry.version.get(),
            created_ms: entry.created.get(),
            current: record.current == entry.version,
            previous: record.previous == Some(entry.version),
            candidate: record.candidate == Some(entry.version),
            tag: entry.value_id.tag(),
            author: authors.find_run(entry.version).map(|(_, name)| name.to_string()).unwrap_or_default(),
            dropped_until_ms: state.dropped(id, entry.version)?.map_or(0, |dropped| dropped.until.get()),
        });
    }
    Ok(shown)
}

/// Builds the API message for a consumer that read a secret recently.
pub(crate) fn reader(state: &State, reader: &ReaderRecord) -> Result<v1::SecretReader, ApiError> {
    let name = |node: &NodeId| {
        let record = state.node_even_former(*node)?;
        Ok(record.map_or_else(|| node.to_string(), |record| record.name.to_string()))
    };

    // Remove duplicate names, because an edge that has rejoined has a new id but may have the same name.
    let mut nodes: Vec<String> = reader.nodes.iter().map(name).collect::<Result<_, ApiError>>()?;
    let mut seen = std::collections::BTreeSet::new();
    nodes.retain(|name| seen.insert(name.clone()));

    Ok(v1::SecretReader {
        consumer_kind: v1::ConsumerKind::from(reader.kind).into(),
        consumer_name: reader.name.to_string(),
        last_read_ms: reader.last_read().get(),
        nodes,
        nodes_incomplete: reader.may_have_more_nodes(),
    })
}

pub(crate) fn consumer(consumer: &ConsumerRef, record: &ConsumerRecord) -> v1::Consumer {
    v1::Consumer {
        account_id: consumer.account.to_string(),
        kind: v1::ConsumerKind::from(consumer.kind).into(),
        name: consumer.name.to_string(),
        created_ms: record.created.get(),
        tokens: None,
    }
}

/// Builds the API message for a binding, including whether its target still exists.
pub(crate) fn binding(
    state: &State,
    consumer: &ConsumerRef,
    name: &BindingName,
    record: &BindingRecord,
) -> Result<v1::Binding, ApiError> {
    let store_id = record.target.store();
    let store = state.store(store_id)?;
    let mut missing_scope = String::new();
    let (secret_id, secret_name, is_deleted) = match &record.target {
        BindingTarget::Secret { secret, name, .. } => {
            let found = state.secret(store_id, *secret)?;
            if found
                .as_ref()
                .map(|found| state.scopes_of(found))
                .transpose()?
                .is_some_and(|all| !all.admits(consumer.kind))
            {
                missing_scope = types::Scope::of_kind(consumer.kind).to_string();
            }
            (secret.to_string(), name.to_string(), found.is_none())
        }
        BindingTarget::Store { .. } => (String::new(), String::new(), store.is_none()),
    };

    Ok(v1::Binding {
        account_id: consumer.account.to_string(),
        consumer_kind: v1::ConsumerKind::from(consumer.kind).into(),
        consumer_name: consumer.name.to_string(),
        name: name.to_string(),
        store_id: store_id.to_string(),
        store_name: store.map(|store| store.name.to_string()).unwrap_or_default(),
        secret_id,
        secret_name,
        created_ms: record.created.get(),
        target_deleted: is_deleted,
        exclusion: None,
        missing_scope,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unapplied_secret_is_described_from_its_request() {
        let name = "DB".parse().unwrap();
        let comment = Comment::new("of the shop").unwrap();
        let new = |scopes| RequestedSecret {
            id: SecretId::from_bytes([1; 16]),
            name: &name,
            scopes,
            comment: &comment,
            version: Version::new(1),
        };
        let store = StoreId::from_bytes([2; 16]);

        let shown = new(SecretScopes::OfStore).to_message(store, ScopeSet::WORKERS, UnixMillis::new(7));
        assert_eq!(
            (shown.name.as_str(), shown.comment.as_str(), &shown.scopes[..]),
            ("DB", "of the shop", &["workers".to_owned()][..])
        );
        assert_eq!((shown.created_ms, shown.modified_ms, shown.current_version), (7, 7, 1));

        let shown =
            new(SecretScopes::Own(ScopeSet::default())).to_message(store, ScopeSet::WORKERS, UnixMillis::new(7));
        assert!(!shown.scopes.contains(&"workers".to_owned()));
    }
}
