//! Reports who can read a secret, and who would lose access through a change.
//!
//! A consumer can read a secret if it is bound to the secret or to its store, and the secret's scopes admit its kind.
//! Lookups use the same [`ScopeSet::admits`]. The state indexes bindings by target, so the account's other bindings are
//! not read.
//!
//! A caller who can see a store may list the bindings to it and to its secrets, so the permission check in `resolve`
//! covers everything shown here.

pub(super) mod holders;

use std::{collections::BTreeSet, sync::Arc};

use state::{
    Right, State, TypedKey,
    limits::{PAGE_MAX, READERS_MAX},
    record::{BoundTo, SecretRecord},
};
use types::{
    BindingName, ConsumerKind, ConsumerRef, Scope, ScopeSet, SecretId, SecretScopes, StoreId, variables::name_variable,
};
use wire::{
    parse,
    parse::{SecretTarget, StoreTarget},
    v1,
};

use super::{bad_page_token, lists::run_scan, page_token, parse_page, secrets::edits::parse_edits, show};
use crate::{
    core::Core,
    error::{ApiError, IntoApi, convert_check_result},
    operations::operation::{Need, Operation},
    request::{
        call::Call,
        resolve::{self, parse_required},
    },
};

/// A preview names at most this many uses or consumers, and counts the others.
const NAMED_MAX: usize = 20;

/// A binding to a secret, or to its whole store. Lists are sorted by consumer and name.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Bound {
    consumer: ConsumerRef,
    name: BindingName,
    via_store: bool,
}

/// Reads up to `limit` bindings to exactly this target.
fn read_bound(state: &State, target: BoundTo, after: Option<&(ConsumerRef, BindingName)>, limit: usize) -> Vec<Bound> {
    let via_store = matches!(target, BoundTo::Store(_));
    state
        .bound_by_after(target, after, limit)
        .into_iter()
        .map(|(consumer, name)| Bound { consumer, name, via_store })
        .collect()
}

/// Reads all bindings to exactly this target, but holds only a page of them at a time.
fn each_bound(state: &State, target: BoundTo) -> impl Iterator<Item = Bound> {
    let next_page = move |page: &Vec<Bound>| {
        let last = page.get(PAGE_MAX - 1)?;
        Some(read_bound(state, target, Some(&(last.consumer.clone(), last.name.clone())), PAGE_MAX))
    };
    std::iter::successors(Some(read_bound(state, target, None, PAGE_MAX)), next_page).flatten()
}

fn show_use(state: &State, secret: SecretId, record: &SecretRecord, bound: &Bound) -> Result<v1::SecretUse, ApiError> {
    let ConsumerRef { kind, name, .. } = &bound.consumer;
    let readers = state.readers(record.store, secret)?;
    let read = readers.iter().find(|reader| reader.kind == *kind && reader.name == *name);
    let last_read_unknown = read.is_none() && readers.len() >= READERS_MAX;
    let read = read.map(|reader| show::reader(state, reader)).transpose()?.unwrap_or_default();

    Ok(v1::SecretUse {
        consumer_kind: v1::ConsumerKind::from(*kind).into(),
        consumer_name: name.to_string(),
        binding: bound.name.to_string(),
        secret_name: record.name.to_string(),
        via_store: bound.via_store,
        scope: Scope::of_kind(*kind).to_string(),
        allowed: state.scopes_of(record)?.admits(*kind),
        last_read_ms: read.last_read_ms,
        nodes: read.nodes,
        last_read_unknown,
        nodes_incomplete: read.nodes_incomplete,
        hidden: bound.via_store && is_hidden(state, secret, record, &bound.consumer)?,
    })
}

/// Whether the consumer gets the secret's variable from another secret.
fn is_hidden(state: &State, secret: SecretId, record: &SecretRecord, consumer: &ConsumerRef) -> Result<bool, ApiError> {
    let variable = state.variable(consumer, &name_variable(record.name.as_str()))?;
    Ok(variable.is_some_and(|variable| variable.hidden.iter().any(|source| source.secret.id == secret)))
}

pub(crate) static USAGE: Operation<v1::ListUsageRequest, v1::ListUsageReply> =
    Operation::read("secrets.usage", Need::Of(Right::ReadMetadata), &list);

async fn list(core: Arc<Core>, call: Call, message: v1::ListUsageRequest) -> Result<v1::ListUsageReply, ApiError> {
    let target: SecretTarget = parse_required("secret", message.secret)?;
    let (after, size) = parse_page(message.page)?;
    let after = match after.map(|key| key.decode()) {
        None => None,
        Some(Ok(TypedKey::Binding { consumer, name })) => Some((consumer, name)),
        Some(_) => return Err(bad_page_token()),
    };

    let (caller, state) = &core.identify_on_newest(&call).await?;
    let secret = resolve::secret(state, caller, &target)?;

    // Read one extra entry to detect whether another page follows.
    let read = |target| read_bound(state, target, after.as_ref(), size + 1);
    let mut found = [read(BoundTo::Secret(secret.id)), read(BoundTo::Store(secret.store.id))].concat();
    found.sort();
    let has_more = found.len() > size;
    found.truncate(size);

    let last = if has_more { found.last().cloned() } else { None };
    Ok(v1::ListUsageReply {
        uses: found.iter().map(|bound| show_use(state, secret.id, &secret.record, bound)).collect::<Result<_, _>>()?,
        next_page: page_token(last.map(|Bound { consumer, name, .. }| TypedKey::Binding { consumer, name }.encode())),
    })
}

pub(crate) static PREVIEW_CHANGE: Operation<v1::PreviewSecretChangeRequest, v1::LostAccess> =
    Operation::read("secrets.preview_change", Need::Of(Right::ReadMetadata), &preview_secret_change);

async fn preview_secret_change(
    core: Arc<Core>,
    call: Call,
    message: v1::PreviewSecretChangeRequest,
) -> Result<v1::LostAccess, ApiError> {
    let target: SecretTarget = parse_required("secret", message.secret)?;
    let edits = parse_edits(message.edits)?;
    let (caller, state) = &core.identify_on_newest(&call).await?;
    let secret = resolve::secret(state, caller, &target)?;

    let scopes = convert_check_result(state.scopes_after(secret.id, &secret.record, &edits))?;
    let before = state.scopes_of(&secret.record)?;
    let after = scopes.within(state.scopes_of_store(secret.store.id)?);
    let removed = before.without(after);

    let tag = state.tag_lost_access(secret.store.id, &[(secret.id, removed)]);
    let lost =
        find_lost_access(state, Some(secret.store.id), removed, std::iter::once(Ok((secret.id, secret.record))))?;
    Ok(v1::LostAccess { tag, ..lost })
}

pub(crate) static PREVIEW_EDIT: Operation<v1::PreviewStoreEditRequest, v1::LostAccess> =
    Operation::read("stores.preview_edit", Need::Of(Right::ReadMetadata), &preview_store_edit);

async fn preview_store_edit(
    core: Arc<Core>,
    call: Call,
    message: v1::PreviewStoreEditRequest,
) -> Result<v1::LostAccess, ApiError> {
    let target: StoreTarget = parse_required("store", message.store)?;
    let after = parse::store_scopes("scopes", &message.scopes)?;
    let (state, store) =
        core.read(&call, |state, caller| Ok((state.clone(), resolve::store(state, caller, &target)?.id))).await?;
    run_scan(move || find_lost_by_store_scopes(&state, store, after, true)).await
}

/// Finds the bindings that lose access if a store has only these scopes.
pub(super) fn find_lost_by_store_scopes(
    state: &State,
    store: StoreId,
    scopes: ScopeSet,
    with_store_bindings: bool,
) -> Result<v1::LostAccess, ApiError> {
    let removed = state.scopes_of_store(store)?.without(scopes);
    let follows_store = |(_, record): &(SecretId, SecretRecord)| record.scopes == SecretScopes::OfStore;
    let inheriting = each_secret(state, store).filter(|secret| secret.as_ref().map_or(true, follows_store));
    find_lost_access(state, with_store_bindings.then_some(store), removed, inheriting)
}

type FoundSecret = Result<(SecretId, SecretRecord), ApiError>;

pub(super) fn each_secret(state: &State, store: StoreId) -> impl Iterator<Item = FoundSecret> {
    state::read_all_pages(move |after| state.secrets(store, after, PAGE_MAX)).map(|secret| secret.into_api())
}

/// Finds the bindings to these secrets, or to `store`, that lose access if each secret loses the scopes `removed`.
fn find_lost_access(
    state: &State,
    store: Option<StoreId>,
    removed: ScopeSet,
    secrets: impl Iterator<Item = FoundSecret>,
) -> Result<v1::LostAccess, ApiError> {
    let mut lost = v1::LostAccess::default();
    if removed.is_empty() {
        return Ok(lost);
    }

    let find_affected = |target| {
        let mut affected = each_bound(state, target).filter(|bound| removed.admits(bound.consumer.kind));
        let first: Vec<Bound> = affected.by_ref().take(NAMED_MAX).collect();
        ((first.len() + affected.count()) as u64, first)
    };

    // The bindings to the store are the same for every secret, so they are read only once.
    let (store_count, store_first) = store.map(BoundTo::Store).map(find_affected).unwrap_or_default();
    for secret in secrets {
        let (id, record) = secret?;
        let (count, first) = find_affected(BoundTo::Secret(id));
        lost.count += count + store_count;

        let remaining = NAMED_MAX - lost.first.len();
        if remaining > 0 {
            let sorted: BTreeSet<&Bound> = first.iter().chain(&store_first).collect();
            for bound in sorted.into_iter().take(remaining) {
                lost.first.push(show_use(state, id, &record, bound)?);
            }
        }
    }
    Ok(lost)
}

/// Finds the consumers that are bound to these secrets, or that may read one of them through its store. If the store is
/// deleted too, all consumers that are bound to it count.
pub(super) fn find_dependents(
    state: &State,
    store: StoreId,
    secrets: impl Iterator<Item = FoundSecret>,
    with_store: bool,
) -> Result<v1::Dependents, ApiError> {
    let mut consumers = BTreeSet::new();
    let mut removed = Vec::new();
    for secret in secrets {
        let (id, record) = secret?;
        consumers.extend(each_bound(state, BoundTo::Secret(id)).map(|bound| bound.consumer));
        removed.push((id, state.scopes_of(&record)?));
    }

    let scopes = removed.iter().fold(ScopeSet::default(), |all, (_, scopes)| all.with(*scopes));
    let bound_to_secret = !consumers.is_empty();
    let loses_access = |kind: ConsumerKind| with_store || scopes.admits(kind);
    consumers.extend(
        each_bound(state, BoundTo::Store(store))
            .map(|bound| bound.consumer)
            .filter(|consumer| loses_access(consumer.kind)),
    );

    Ok(v1::Dependents {
        count: consumers.len() as u64,
        tag: state.tag_lost_access(store, &removed),
        bound: bound_to_secret || with_store && !consumers.is_empty(),
        first: consumers.into_iter().take(NAMED_MAX).map(Into::into).collect(),
    })
}
