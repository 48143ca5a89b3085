//! Authorizes a lookup that is not in the cache. The steps of [`prepare`] are [`check_permission`], [`choose_version`],
//! [`read_sealed`], [`check_domain`] and [`unlock_key`].
//!
//! **Invariants**
//! 1. All steps read the same immutable state of the cluster.
//! 2. The first failed step rejects the lookup. Its error reveals only what the caller has been authorized to see so
//!    far.

use std::{sync::Arc, time::Duration};

use seal::{DekWrap, SealError, ValueContext};
use seams::mutation::{self, Mutation};
use state::{
    BoundSecret, Propagated, TypedKey, Viewpoint,
    record::{BindingRecord, BindingTarget, DekRecord, SecretRecord, ValueRecord, VersionEntry},
};
use types::{
    ConsumerRef, KeyDomain, NodeId, Position, Scope, SecretId, SecretName, StoreId, UnixMillis, Version, to_millis,
    variables::{Origin, Status, Variable},
};
use wire::parse::{FieldError, FreshnessTarget, LookupTarget, VersionChoice};

use crate::{
    Age, Caller, LookupError, Reader, ServedValue, Serving,
    access::table::Row,
    prepared::{Candidate, Client, Prepared, Usage},
    ready_value::ReadyValue,
    serving::View,
};

/// The arguments of one lookup.
pub struct Query<'a> {
    pub caller: &'a Caller,
    pub wanted: &'a LookupTarget,
    pub freshness: FreshnessTarget,
}

/// How a reader gets a value.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Delivery {
    Requested,
    /// With all its other values, so it may never use this one.
    Watched,
}

/// Returns the state to serve from, or the reason why this node cannot serve lookups.
pub(crate) fn require_view<'a>(
    serving: &Serving,
    view: Option<&'a View>,
    query: &Query<'_>,
) -> Result<&'a View, LookupError> {
    if serving.is_revoked() && !mutation::is_on(Mutation::RevocationIgnored) {
        return Err(LookupError::NodeRevoked);
    }
    if serving.only_relays {
        return Err(LookupError::OnlyRelay);
    }
    view.ok_or_else(|| not_synced(query.caller, query.wanted))
}

/// Runs all checks of a lookup, and makes its value ready to decrypt.
pub(crate) fn prepare(
    serving: &Serving,
    view: &View,
    query: &Query<'_>,
    delivery: Delivery,
) -> Result<Prepared, LookupError> {
    let Query { caller, wanted, .. } = *query;

    // Track the keys and records that the checks depend on, so that a change invalidates the cached result.
    let removals = serving.keys().removals();
    let (checked, basis) = view.state.with_basis(|| check_and_unlock(serving, view, query));
    let Unlocked { permitted, chosen, value, expires } = checked?;
    let Chosen { entry: VersionEntry { version, created: written, .. }, rollout, .. } = chosen;
    let reader = permitted.reader.clone();
    let id = permitted.id;
    let fallback = permitted.secret.current;
    let row = register_reader(serving, query, permitted, &chosen, delivery);
    if let Some(row) = &row
        && version == fallback
        && rollout.is_none()
    {
        *row.current_as_of.lock() = basis.clone().map(Box::new);
    }

    let client = Client { caller: caller.clone_for_cache(serving), consumer: reader };

    Ok(Prepared {
        client: serving.prepared().clients.share(client),
        wanted: wanted.clone(),
        basis,
        removals,
        expires,
        secret: id,
        row,
        version,
        written,
        candidate: rollout.map(|rollout| Box::new(Candidate { rollout, fallback })),
        value,
        usage: Usage::default(),
    })
}

/// Registers the reader with rollout health, and returns its row in the access table.
pub(crate) fn register_reader(
    serving: &Serving,
    query: &Query<'_>,
    permitted: Permitted<'_>,
    chosen: &Chosen,
    delivery: Delivery,
) -> Option<Arc<Row>> {
    let Permitted { view, reader, store, id, secret, .. } = permitted;
    let Chosen { entry: VersionEntry { version, value_id, .. }, rollout } = *chosen;

    let who = Reader { consumer: Some(reader), ..query.caller.describe(serving, Some(&view.state)) };
    if let Some(rollout) = rollout {
        serving.health.record_served(rollout, id, &who, delivery, serving.clock().monotonic());
    }
    let served =
        ServedValue { store, secret: id, name: secret.name, version, tag: value_id.tag(), which: query.wanted.which };
    serving.table.open_row(who, served)
}

/// The result of [`check_and_unlock`].
struct Unlocked<'a> {
    permitted: Permitted<'a>,
    chosen: Chosen,
    value: ReadyValue,
    /// When the caller's credential expires.
    expires: Option<UnixMillis>,
}

fn check_and_unlock<'a>(serving: &Serving, view: &'a View, query: &Query<'_>) -> Result<Unlocked<'a>, LookupError> {
    let permitted = check_permission(serving, view, query)?;
    let chosen = choose_version(&permitted, query.wanted)?;

    let (record, dek) = read_sealed(&permitted, &chosen.entry)?;
    check_domain(view, &record)?;

    let value = unlock_key(serving, &permitted, &chosen.entry, record, &dek)?;
    let expires = query.caller.expires(serving, &view.state)?;
    Ok(Unlocked { permitted, chosen, value, expires })
}

/// A secret that the caller may read, and the state in which that was checked.
pub(crate) struct Permitted<'a> {
    pub(crate) view: &'a View,
    pub(crate) reader: ConsumerRef,
    store: StoreId,
    pub(crate) id: SecretId,
    pub(crate) secret: SecretRecord,
    /// The caller wants the previous value of a variable, and that is this secret's current one.
    is_fallback: bool,
}

/// Checks that the caller may read the secret.
pub(crate) fn check_permission<'a>(
    serving: &Serving,
    view: &'a View,
    query: &Query<'_>,
) -> Result<Permitted<'a>, LookupError> {
    let Query { caller, wanted, freshness } = *query;

    let consumer = identify_caller(serving, view, caller, freshness)?;
    // A stale state may lack the binding, so check freshness first.
    check_freshness(serving, view, freshness)?;

    check_granted(view, consumer, wanted)
}

/// Like [`check_permission`], for a caller that is already identified.
pub(crate) fn check_granted<'a>(
    view: &'a View,
    consumer: ConsumerRef,
    wanted: &LookupTarget,
) -> Result<Permitted<'a>, LookupError> {
    let Granted { id, secret, is_fallback, .. } = find_granted(view, &view.state, &consumer, wanted)?;
    check_not_revoked(view, &consumer, wanted, id)?;

    Ok(Permitted { view, reader: consumer, store: secret.store, id, secret, is_fallback })
}

/// If the edge has received a newer state that it could not write to disk, checks that the newer state still grants the
/// same secret (guarantee P7).
pub(crate) fn check_not_revoked(
    view: &View,
    consumer: &ConsumerRef,
    wanted: &LookupTarget,
    id: SecretId,
) -> Result<(), LookupError> {
    let Some(newer) = &view.unstored else { return Ok(()) };
    let granted = find_granted(view, newer, consumer, wanted)?;

    // In the newer state, the requested name refers to another secret, whose value this edge cannot serve yet.
    if granted.id != id {
        return Err(LookupError::Unstored);
    }

    // If the binding was removed and recreated, and the secret was rotated, the new binding must not get the old value.
    let is_rotated =
        view.state.secret(granted.secret.store, id)?.is_none_or(|served| served.current != granted.secret.current);
    if is_rotated && granted.bound_at != find_granted(view, &view.state, consumer, wanted)?.bound_at {
        return Err(LookupError::Unstored);
    }
    Ok(())
}

/// If the edge has received a newer state that it could not write to disk, checks that the newer state has not
/// destroyed this version or moved it to a key domain that the edge does not hold.
fn check_version_remains(permitted: &Permitted<'_>, version: Version) -> Result<(), LookupError> {
    let Some(newer) = &permitted.view.unstored else { return Ok(()) };
    let secret = newer.secret(permitted.store, permitted.id)?.ok_or(LookupError::Unstored)?;
    // An evicted version was not withdrawn. It is the best that this edge has, if it may read the secret's newer values.
    let entry = if newer.was_evicted(permitted.id, &secret, version)? {
        secret.current_entry().copied()
    } else {
        newer.version(permitted.id, &secret, version)?
    };
    let entry = entry.ok_or(LookupError::Unstored)?;

    let Some(edge) = permitted.view.edge else { return Ok(()) };
    let foreign = newer.foreign_domains(edge)?;
    if !foreign.is_empty()
        && let Some(ValueRecord { domain, .. }) = newer.value(permitted.id, &entry)?
        && foreign.contains(&domain)
    {
        return Err(explain_foreign_domain(newer, edge, domain)?);
    }
    Ok(())
}

/// The error before the initial sync. Without a state, the node must not report anything as absent.
fn not_synced(caller: &Caller, wanted: &LookupTarget) -> LookupError {
    match caller.named() {
        Some(consumer) if mutation::is_on(Mutation::AbsentWhenNotSynced) => {
            LookupError::NotBound { consumer, binding: wanted.binding.clone(), position: Position::default() }
        }
        _ => LookupError::NotSynced,
    }
}

/// Resolves the caller to a consumer. If the state is behind the requested position, an unknown caller may simply be
/// new, so the error is "not synced" instead of "revoked".
pub(crate) fn identify_caller(
    serving: &Serving,
    view: &View,
    caller: &Caller,
    freshness: FreshnessTarget,
) -> Result<ConsumerRef, LookupError> {
    let behind = freshness.min_position.is_some_and(|wanted| wanted > view.position());
    view.identify(serving, caller).map_err(|error| match error {
        LookupError::Revoked { .. } | LookupError::NoConsumer { .. } if behind => LookupError::NotSynced,
        error => error,
    })
}

/// Checks that the state is new enough for the cluster and for the caller.
pub(crate) fn check_freshness(serving: &Serving, view: &View, freshness: FreshnessTarget) -> Result<Age, LookupError> {
    if serving.is_suspended() {
        return Err(LookupError::Suspended);
    }

    if let Some(wanted) = freshness.min_position {
        wire::parse::check_position("min_position", wanted)?;
    }

    let age = serving.age();
    let position = view.position();
    if let Some(wanted) = freshness.min_position
        && wanted > position
        && !mutation::is_on(Mutation::MinPositionIgnored)
    {
        return Err(LookupError::BehindPosition { position, wanted });
    }

    // The cluster's limit rejects a state only if it is certainly too old.
    if let Some(limit) = view.edge_offline_max
        && !age.may_be_within(limit)
    {
        reject_stale(age, limit, "edge_offline_max")?;
    }

    // The caller's limit accepts a state only if it is certainly new enough.
    if let Some(limit) = freshness.max_age
        && !age.within(limit)
    {
        reject_stale(age, limit, "max_age")?;
    }
    Ok(age)
}

/// Returns the error for a stale replica. Returns `Ok` only when a test enables the deliberate bug `AgeUnbounded`.
fn reject_stale(age: Age, limit: Duration, limit_name: &'static str) -> Result<(), LookupError> {
    if !mutation::is_on(Mutation::AgeUnbounded) {
        return Err(LookupError::TooStale { age, allowed: to_millis(limit), bound: limit_name });
    }
    Ok(())
}

/// A secret that a consumer's bindings and its scope let it read.
struct Granted {
    id: SecretId,
    secret: SecretRecord,
    /// When the binding that leads to the secret was created.
    bound_at: Option<UnixMillis>,
    /// See [`Permitted`].
    is_fallback: bool,
}

/// Finds the secret that a lookup names in one of the view's states. A provisional secret has no previous version, so
/// that is whatever the name gives outside the rollout.
fn find_granted(
    view: &View,
    state: &Propagated,
    consumer: &ConsumerRef,
    wanted: &LookupTarget,
) -> Result<Granted, LookupError> {
    let granted = find_named(view.viewpoint(), state, consumer, wanted)?;
    if wanted.which == VersionChoice::Previous && granted.secret.is_provisional() {
        return Ok(Granted { is_fallback: true, ..find_named(Viewpoint::OutsideRollouts, state, consumer, wanted)? });
    }
    Ok(granted)
}

/// A single name is that of a binding, or else of a variable that `exec` passes.
fn find_named(
    viewpoint: Viewpoint,
    state: &Propagated,
    consumer: &ConsumerRef,
    wanted: &LookupTarget,
) -> Result<Granted, LookupError> {
    let binding = state.binding(consumer, &wanted.binding)?;
    let is_single_binding = matches!(binding, Some(BindingRecord { target: BindingTarget::Secret { .. }, .. }));
    if wanted.secret.is_none()
        && !is_single_binding
        && let Some(variable) = state.variable_from(viewpoint, consumer, wanted.binding.as_str())?
    {
        return grant_variable(state, consumer, wanted, variable);
    }

    let Some(BindingRecord { target, created }) = binding else {
        let binding = wanted.binding.clone();
        return Err(LookupError::NotBound { consumer: consumer.clone(), binding, position: state.position() });
    };
    let (id, secret) = resolve_secret(state, consumer, wanted, target)?;
    if let Some(name) = &wanted.secret
        && !state.is_present(viewpoint, id, &secret)?
    {
        return Err(no_such_secret(consumer, wanted, name));
    }
    check_scope(state, consumer, wanted, &secret)?;
    Ok(Granted { id, secret, bound_at: Some(created), is_fallback: false })
}

fn grant_variable(
    state: &Propagated,
    consumer: &ConsumerRef,
    wanted: &LookupTarget,
    variable: Variable<BoundSecret>,
) -> Result<Granted, LookupError> {
    let cause = match variable.status {
        Status::Conflict => "several secrets have this name",
        Status::Withheld(_) => "the name changes how programs run",
        Status::Denied => {
            let scope = Scope::of_kind(consumer.kind);
            return Err(LookupError::ScopeNotAllowed {
                consumer: consumer.clone(),
                binding: wanted.binding.clone(),
                scope,
            });
        }
        Status::Passed if is_uncovered(state, consumer, &variable)? => "the app's own store was deleted",
        Status::Passed => {
            let BoundSecret { binding, id, record } = variable.source.secret;
            let bound_at = state.binding(consumer, &binding)?.map(|binding| binding.created);
            return Ok(Granted { id, secret: record, bound_at, is_fallback: false });
        }
    };
    Err(LookupError::NotPassed { consumer: consumer.clone(), variable: wanted.binding.clone(), cause })
}

/// Whether a shared value might supply the variable only because the app's own store was deleted.
pub(crate) fn is_uncovered(
    state: &Propagated,
    consumer: &ConsumerRef,
    variable: &Variable<BoundSecret>,
) -> Result<bool, LookupError> {
    if variable.source.origin != Origin::SharedStore {
        return Ok(false);
    }

    match state.app(consumer)? {
        Some(app) => Ok(state.store(app.store)?.is_none()),
        None => Ok(false),
    }
}

/// Finds the secret by the ids stored in the binding. The requested name is used only within a bound store.
fn resolve_secret(
    state: &Propagated,
    consumer: &ConsumerRef,
    wanted: &LookupTarget,
    target: BindingTarget,
) -> Result<(SecretId, SecretRecord), LookupError> {
    let deleted = || LookupError::Deleted { consumer: consumer.clone(), binding: wanted.binding.clone() };
    let store = target.store();

    match (target, &wanted.secret) {
        (BindingTarget::Secret { secret: id, .. }, None) => {
            let secret =
                state.secret(store, id)?.filter(|secret| secret.account == consumer.account).ok_or_else(deleted)?;
            Ok((id, secret))
        }
        (BindingTarget::Store { .. }, Some(name)) => {
            let named = state.secret_by_name(store, name)?.filter(|(_, secret)| secret.account == consumer.account);
            let Some((id, secret)) = named else {
                let store_exists = state.store(store)?.is_some_and(|store| store.account == consumer.account);
                return Err(if store_exists { no_such_secret(consumer, wanted, name) } else { deleted() });
            };
            Ok((id, secret))
        }
        (BindingTarget::Secret { .. }, Some(_)) => {
            let reason = format!("must be empty, because {} is bound to a single secret", wanted.binding);
            Err(FieldError::new("wanted.secret", reason).into())
        }
        (BindingTarget::Store { .. }, None) => {
            let reason =
                format!("is missing: {} is bound to a store, so specify a secret in that store", wanted.binding);
            Err(FieldError::new("wanted.secret", reason).into())
        }
    }
}

/// Checks that the secret has the scope that this kind of consumer needs. The control plane checks this when binding,
/// and the node checks it again in its own replica (guarantee P6).
fn check_scope(
    state: &Propagated,
    consumer: &ConsumerRef,
    wanted: &LookupTarget,
    secret: &SecretRecord,
) -> Result<(), LookupError> {
    if state.scopes_of(secret)?.admits(consumer.kind) {
        return Ok(());
    }

    let scope = Scope::of_kind(consumer.kind);
    Err(match &wanted.secret {
        // In a bound store the caller chooses the name, so report "no such secret" to hide that the secret exists.
        Some(name) => no_such_secret(consumer, wanted, name),
        None => LookupError::ScopeNotAllowed { consumer: consumer.clone(), binding: wanted.binding.clone(), scope },
    })
}

fn no_such_secret(consumer: &ConsumerRef, wanted: &LookupTarget, name: &SecretName) -> LookupError {
    LookupError::NoSuchSecret {
        binding: wanted.binding.clone(),
        secret: name.clone(),
        scope: Scope::of_kind(consumer.kind),
    }
}

/// The version that a lookup gets.
pub(crate) struct Chosen {
    pub(crate) entry: VersionEntry,
    /// The id of the rollout, if the version is its candidate.
    pub(crate) rollout: Option<Position>,
}

/// Returns the secret's candidate and its rollout id, if the rollout has reached this edge (guarantee P9). Reads no
/// records if there is no candidate.
pub(crate) fn find_staged(
    view: &View,
    id: SecretId,
    secret: &SecretRecord,
) -> Result<Option<(Version, Position)>, LookupError> {
    let Some(candidate) = secret.candidate else { return Ok(None) };
    let Some(edge) = view.edge else { return Ok(None) };
    let Some(staged) = view.state.staged(id)?.filter(|staged| staged.version == candidate) else { return Ok(None) };
    if let Some(newer) = &view.unstored
        && newer.dropped(id, candidate)?.is_some()
    {
        return Ok(None);
    }

    let is_reached =
        view.state.is_reached(staged.rollout, &staged.reach, edge)? || mutation::is_on(Mutation::StageIgnored);
    Ok(is_reached.then_some((candidate, staged.rollout)))
}

/// Finds the requested version and the id of its value. An edge that a rollout has reached responds as if the candidate
/// were promoted. Other nodes hide the candidate.
pub(crate) fn choose_version(permitted: &Permitted<'_>, wanted: &LookupTarget) -> Result<Chosen, LookupError> {
    choose_among(permitted, wanted, |version| permitted.view.state.version(permitted.id, &permitted.secret, version))
}

/// Like [`choose_version`], for a caller that has read the versions.
pub(crate) fn choose_among(
    permitted: &Permitted<'_>,
    wanted: &LookupTarget,
    find: impl FnOnce(Version) -> Result<Option<VersionEntry>, state::RecordError>,
) -> Result<Chosen, LookupError> {
    let secret = &permitted.secret;
    let staged = find_staged(permitted.view, permitted.id, secret)?;
    let (current, previous, hidden) = match staged {
        Some((candidate, _)) => (candidate, Some(secret.current), None),
        // A state that the edge could not store has dropped the only value.
        None if secret.is_provisional() => return Err(LookupError::Unstored),
        None => (secret.current, secret.previous, secret.candidate),
    };

    let version = match wanted.which {
        VersionChoice::Current => Some(current),
        VersionChoice::Previous if permitted.is_fallback => Some(current),
        VersionChoice::Previous => previous,
        VersionChoice::Exact(version) if permitted.view.state.dropped(permitted.id, version)?.is_some() => None,
        VersionChoice::Exact(version) if hidden == Some(version) => None,
        VersionChoice::Exact(version) => Some(version),
    };

    let entry = version.map_or(Ok(None), find)?;
    let entry = entry.ok_or_else(|| LookupError::NoSuchVersion {
        binding: wanted.binding.clone(),
        secret: wanted.secret.clone(),
        wanted: wanted.which,
    })?;
    check_version_remains(permitted, entry.version)?;

    let rollout = staged.filter(|(candidate, _)| *candidate == entry.version).map(|(_, rollout)| rollout);
    Ok(Chosen { entry, rollout })
}

/// Reads the encrypted value and its wrapped data key. Every state has both records for each value, so a missing one
/// means that the replica is corrupt.
fn read_sealed(permitted: &Permitted<'_>, entry: &VersionEntry) -> Result<(ValueRecord, DekRecord), LookupError> {
    let state = &permitted.view.state;
    let record =
        state.value(permitted.id, entry)?.ok_or_else(|| LookupError::corrupt("a version's value is missing"))?;
    let dek = state
        .dek(permitted.secret.account, record.dek)?
        .ok_or_else(|| LookupError::corrupt("a value's data key is missing"))?;
    Ok((record, dek))
}

/// Checks that this node holds the value's key domain. While a store moves between domains, its values can be in
/// different ones.
pub(crate) fn check_domain(view: &View, value: &ValueRecord) -> Result<(), LookupError> {
    match view.edge {
        Some(edge) if view.foreign.contains(&value.domain) => {
            Err(explain_foreign_domain(&view.state, edge, value.domain.clone())?)
        }
        _ => Ok(()),
    }
}

fn explain_foreign_domain(state: &Propagated, edge: NodeId, domain: KeyDomain) -> Result<LookupError, LookupError> {
    let (Some((account, environment)), Some(record)) = (state.environment_of_domain(&domain)?, state.node(edge)?)
    else {
        return Ok(LookupError::ForeignDomain { domain });
    };
    let has_several_accounts = state.accounts(None, 2, |_| true)?.items.len() > 1;
    let account_option = if has_several_accounts { format!(" --account {account}") } else { String::new() };
    Ok(LookupError::ForeignEnvironment { environment, edge: record.name, account_option })
}

/// Derives the value's key. The derivation includes the ids of the account, store and secret, so a record that was
/// moved to another secret fails to decrypt.
fn unlock_key(
    serving: &Serving,
    permitted: &Permitted<'_>,
    entry: &VersionEntry,
    record: ValueRecord,
    dek: &DekRecord,
) -> Result<ReadyValue, LookupError> {
    let secret = &permitted.secret;
    let context = ValueContext {
        account: secret.account,
        store: permitted.store,
        secret: permitted.id,
        name: &secret.name,
        value_id: entry.value_id,
        dek: record.dek,
        domain: &record.domain,
    };

    let wrap = dek
        .wrap(&record.domain)
        .ok_or_else(|| LookupError::corrupt("a data key is not wrapped for its value's key domain"))?;
    let wrap = DekWrap { epoch: wrap.epoch, bytes: &wrap.bytes };
    let key =
        serving.keys().derive_value_key(&context, wrap).map_err(|error| convert_seal_error(permitted.id, error))?;

    let state = &permitted.view.state;
    let value_key = || TypedKey::Value { secret: permitted.id, slot: secret.slot_of(entry) }.encode();
    let stored = if state.is_layered() { None } else { state.get(&value_key()) };
    Ok(ReadyValue::new(key, record.sealed, stored))
}

pub(crate) fn convert_seal_error(secret: SecretId, error: SealError) -> LookupError {
    match error {
        SealError::KeyUnavailable { domain, epoch } => LookupError::KeyMissing { domain, epoch },
        error => {
            tracing::error!(%secret, %error, "cannot decrypt a value: this node's replica or keys are corrupt");
            LookupError::Corrupt
        }
    }
}
