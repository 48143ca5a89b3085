//! Lists which secrets a consumer may read. Async callers must go through [`Lookup::read`],
//! because these methods may read the disk.

use std::collections::{BTreeMap, BTreeSet};

use state::{
    Propagated, RecordError,
    limits::PAGE_MAX,
    record::{BindingTarget, BoundTo, SecretRecord},
};
use types::{
    BindingName, ConsumerKind, ConsumerRef, Position, Scope, SecretId, SecretName, SecretScopes, StoreId, Version,
    variables::{Status, name_variable},
};
use wire::{
    parse::{FreshnessTarget, LookupTarget, VersionChoice},
    v1,
};

use crate::{
    Caller, Lookup, LookupError, Tag,
    access::holders::{Holding, UseReport},
    old_tags::TaggedVersion,
    prepare::{check_domain, check_freshness, check_not_revoked, find_staged, identify_caller},
    serving::{Serving, View},
};

/// The maximum number of names in one list.
pub(crate) const LISTED_MAX: usize = 10_000;

/// A name under which a consumer reads a secret.
pub struct BoundName {
    pub binding: BindingName,
    /// The name of the secret in the store, if the binding is to a store.
    pub secret: Option<SecretName>,
    /// The version that is current at this node.
    pub version: Version,
    pub tag: Tag,
    /// See [`v1::Bound`].
    pub settled_previous: Option<u64>,
}

/// A binding that cannot be read, and the reason.
pub type Unreadable = (BindingName, LookupError);

/// The names under which a consumer reads secrets.
pub struct Listing {
    pub consumer: ConsumerRef,
    /// Sorted by binding, then by secret.
    pub bound: Vec<BoundName>,
    /// The bindings to single secrets that cannot be read.
    pub unreadable: Vec<Unreadable>,
    /// The bindings whose values this edge cannot decrypt.
    pub foreign: Vec<Unreadable>,
    pub exclusions: Vec<v1::ScopeExclusion>,
    pub app: Option<v1::BoundApp>,
    /// See [`v1::ListBoundReply`].
    pub denied_variables: Vec<String>,
    /// The position of the state from which the names were read.
    pub position: Position,
}

impl Listing {
    /// Estimates the size of the names in a response.
    pub fn bytes(&self) -> usize {
        let name = |bound: &BoundName| {
            bound.binding.as_str().len() + bound.secret.as_ref().map_or(0, |secret| secret.as_str().len())
        };
        self.bound.iter().map(|bound| name(bound) + size_of::<BoundName>()).sum()
    }
}

impl Lookup {
    /// Lists the secrets that `caller` may read now, without values.
    pub fn list(&self, caller: &Caller, freshness: FreshnessTarget) -> Result<Listing, LookupError> {
        let view = self.serving().view();
        let view = view.as_deref().ok_or(LookupError::NotSynced)?;
        if self.serving().is_revoked() {
            return Err(LookupError::NodeRevoked);
        }

        let consumer = identify_caller(self.serving(), view, caller, freshness)?;
        check_freshness(self.serving(), view, freshness)?;
        list_readable(view, &consumer, |_, _| ())
    }

    /// Records which values a client reports to be using.
    pub fn report_use(
        &self,
        caller: &Caller,
        report: &v1::ReportUseRequest,
    ) -> Result<v1::ReportUseReply, LookupError> {
        let serving = self.serving();
        let view = self.serving().view();
        let view = view.as_deref().ok_or(LookupError::NotSynced)?;
        let consumer = view.identify(serving, caller)?;

        let pending = report.pending_tags.iter().map(|tag| (*tag, false));
        let tags: BTreeMap<u64, bool> = report.tags.iter().map(|tag| (*tag, true)).chain(pending).collect();

        let mut values = Vec::new();
        let mut has_candidate = false;
        let now = serving.clock().wall();
        for (id, record, entry) in find_tagged_versions(serving, view, &consumer, tags.keys().copied().collect())? {
            has_candidate |= record.candidate == Some(entry.version);
            let mut holding = Holding::new(record.store, entry.version, entry.value_id.tag(), now);
            holding.is_untried = report.untried_tags.contains(&holding.tag);
            values.push((id, holding));
        }

        let report = UseReport {
            tags,
            values,
            kept: BTreeSet::new(),
            is_partial: report.partial,
            only_adds: false,
            is_following: report.following,
            problem: if report.restart_blocked { v1::ReaderProblem::RestartBlocked } else { report.problem() },
            variables_left_out: report.variables_left_out,
            program: report.program,
            has_candidate,
            connection: None,
        };
        serving.table.queue_report(caller.describe(serving, Some(&view.state)), report);
        Ok(v1::ReportUseReply { has_candidate })
    }
}

/// Finds the versions that have these tags, among the secrets that a consumer can read.
fn find_tagged_versions(
    serving: &Serving,
    view: &View,
    consumer: &ConsumerRef,
    tags: BTreeSet<u64>,
) -> Result<Vec<TaggedVersion>, LookupError> {
    let mut found = Vec::new();
    let mut missing = tags.clone();
    let mut with_history = Vec::new();
    list_readable(view, consumer, |id, record| {
        for entry in record.inline_versions.iter().filter(|entry| tags.contains(&entry.value_id.tag())) {
            missing.remove(&entry.value_id.tag());
            found.push((id, record.clone(), *entry));
        }
        if record.count_versions() > record.inline_versions.len() {
            with_history.push((id, record.clone()));
        }
    })?;

    if !missing.is_empty() {
        found.extend(serving.old_tags.find(&view.state, consumer, missing, with_history, serving.clock().wall())?);
    }
    Ok(found)
}

/// Lists the secrets that a consumer may read, under the consumer's own names for them. Fails if there are more than
/// `LISTED_MAX`, because a truncated list would let a service start with secrets missing.
pub(crate) fn list_readable(
    view: &View,
    consumer: &ConsumerRef,
    visit: impl FnMut(SecretId, &SecretRecord),
) -> Result<Listing, LookupError> {
    let mut list =
        ListBuilder { view, consumer, visit, bound: Vec::new(), foreign: Vec::new(), excluded: BTreeSet::new() };
    let mut unreadable = Vec::new();
    let mut exclusions = Vec::new();
    let state = &view.state;
    let scope = Scope::of_kind(consumer.kind);

    for binding in state::read_all_pages(|after| state.bindings(consumer, after, PAGE_MAX, |_| true)) {
        let (name, record) = binding?;
        match record.target {
            BindingTarget::Secret { store, secret, .. } => {
                let consumer = || consumer.clone();
                let reason = match state.secret(store, secret)? {
                    Some(record) if list.add(&name, None, secret, &record)? => continue,
                    Some(_) => LookupError::ScopeNotAllowed { consumer: consumer(), binding: name.clone(), scope },
                    None => LookupError::Deleted { consumer: consumer(), binding: name.clone() },
                };
                unreadable.push((name, reason));
            }
            BindingTarget::Store { store, .. } => {
                let mut is_empty = true;
                let mut admits_all = true;
                for secret in state::read_all_pages(|after| state.secrets(store, after, PAGE_MAX)) {
                    let (id, record) = secret?;
                    is_empty = false;
                    admits_all &= list.add(&name, Some(record.name.clone()), id, &record)?;
                }
                if is_empty || !admits_all {
                    exclusions.extend(count_excluded(state, store, consumer.kind)?);
                }
            }
        }
    }

    let mut denied_variables = Vec::new();
    if !list.excluded.is_empty() {
        let variables = state.variables_from(view.viewpoint(), consumer, Some(&list.excluded))?.into_iter();
        denied_variables.extend(variables.filter(|found| found.status == Status::Denied).map(|found| found.name));
    }

    let app = describe_app(view, consumer)?;
    Ok(Listing {
        denied_variables,
        bound: list.bound,
        foreign: list.foreign,
        unreadable,
        exclusions,
        app,
        consumer: consumer.clone(),
        position: view.position(),
    })
}

/// Returns what a reader needs, besides the bound names, to decide an app's variables.
fn describe_app(view: &View, consumer: &ConsumerRef) -> Result<Option<v1::BoundApp>, RecordError> {
    let state = &view.state;
    let Some(mut app) = state.app(consumer)? else { return Ok(None) };

    // A name that was denied in a state that the edge could not store is denied here too (guarantee P7).
    if let Some(newer) = &view.unstored {
        let allowed = newer.app(consumer)?.map(|app| app.allowed).unwrap_or_default();
        app.allowed.retain(|name| allowed.contains(name));
    }

    let mut original_bindings = BTreeMap::new();
    for (name, order) in app.extras.store_orders.unwrap_or_default() {
        if let Some(variable) = state.variable_from(view.viewpoint(), consumer, &name)?
            && order.contains(&variable.source.secret.record.store)
            && variable.is_contested()
        {
            original_bindings.insert(name, variable.source.secret.binding.into());
        }
    }

    let bindings = state.list_binding_targets(consumer)?.into_iter();
    let own_bindings = bindings.filter(|(_, target)| target.bound_to() == BoundTo::Store(app.store));
    Ok(Some(v1::BoundApp {
        own_bindings: own_bindings.map(|(name, _)| name.into()).collect(),
        allowed: app.allowed.into_iter().collect(),
        strict: app.is_strict,
        store_deleted: state.store(app.store)?.is_none(),
        original_bindings,
        store_id: app.store.to_string(),
    }))
}

struct ListBuilder<'a, V> {
    view: &'a View,
    consumer: &'a ConsumerRef,
    /// Called for each secret that is added.
    visit: V,
    bound: Vec<BoundName>,
    foreign: Vec<Unreadable>,
    /// The variables of the secrets that lack the consumer's scope.
    excluded: BTreeSet<String>,
}

impl<V: FnMut(SecretId, &SecretRecord)> ListBuilder<'_, V> {
    /// Adds a secret to the list. Returns false if its account or scopes exclude the consumer.
    fn add(
        &mut self,
        binding: &BindingName,
        secret: Option<SecretName>,
        id: SecretId,
        record: &SecretRecord,
    ) -> Result<bool, LookupError> {
        let Self { view, consumer, .. } = *self;
        if !view.state.is_present(view.viewpoint(), id, record)? {
            return Ok(true);
        }

        let candidate = find_staged(view, id, record)?.map(|(candidate, _)| candidate);
        let current = candidate.unwrap_or(record.current);
        let entry = record
            .inline_entry(current)
            .ok_or_else(|| LookupError::corrupt("a secret's current version is missing"))?;
        if record.account != consumer.account || !view.state.scopes_of(record)?.admits(consumer.kind) {
            self.excluded.insert(name_variable(secret.as_ref().map_or(binding.as_str(), SecretName::as_str)));
            return Ok(false);
        }

        // A store has one key domain, so its first value stands for all.
        if !view.foreign.is_empty()
            && self.bound.last().is_none_or(|last| last.binding != *binding)
            && let Some(value) = view.state.value(id, entry)?
            && let Err(reason) = check_domain(view, &value)
        {
            self.foreign.push((binding.clone(), reason));
        }

        if view.unstored.is_some() {
            let wanted =
                LookupTarget { binding: binding.clone(), secret: secret.clone(), which: VersionChoice::Current };
            // Omit a secret that is no longer bound, or no longer visible in its bound store. After any other denial,
            // keep the secret in the list. The service then gets an error when it reads the secret, and does not
            // silently start without it.
            match check_not_revoked(view, consumer, &wanted, id) {
                Err(LookupError::NotBound { .. } | LookupError::NoSuchSecret { .. }) => return Ok(true),
                Err(LookupError::Unreadable) => return Err(LookupError::Unreadable),
                _ => {}
            }
        }

        if self.bound.len() == LISTED_MAX {
            return Err(LookupError::TooManyNames { consumer: consumer.clone(), max: LISTED_MAX });
        }
        (self.visit)(id, record);
        self.bound.push(BoundName {
            settled_previous: candidate.map(|_| record.previous.map_or(0, Version::get)),
            binding: binding.clone(),
            secret,
            version: entry.version,
            tag: entry.value_id.into(),
        });
        Ok(true)
    }
}

/// Counts the secrets in a store whose scopes exclude this kind of consumer. Returns `None` if there is nothing to
/// report.
pub fn count_excluded(
    state: &Propagated,
    store: StoreId,
    kind: ConsumerKind,
) -> Result<Option<v1::ScopeExclusion>, RecordError> {
    let Some(record) = state.store(store)? else { return Ok(None) };
    let inherited = state.scopes_of_store(store)?;

    let mut total = 0;
    let mut inheriting = 0;
    let mut own = 0;
    for secret in state::read_all_pages(|after| state.secrets(store, after, PAGE_MAX)) {
        total += 1;
        match secret?.1.scopes {
            SecretScopes::OfStore => inheriting += u64::from(!inherited.admits(kind)),
            SecretScopes::Own(scopes) => own += u64::from(!scopes.admits(kind)),
        }
    }

    let store_name = record.name.to_string();
    let scope = Scope::of_kind(kind).name().to_owned();
    let store_scopes = inherited.iter().map(|scope| scope.name().to_owned()).collect();
    let excludes = inheriting + own > 0 || total == 0 && !inherited.admits(kind);
    Ok(excludes.then_some(v1::ScopeExclusion { store_name, scope, store_scopes, total, inheriting, own }))
}
