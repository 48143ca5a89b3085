//! Turns an audit entry into the events that one caller may see.
//!
//! An event has only names, numbers and fixed phrases. The texts that people and programs supply, such as the reason
//! of a failure, may contain a value, so they stay out.

use std::collections::{BTreeMap, BTreeSet};

use state::{
    AuditChange, AuditEntry, AuditField, AuditOutcome, AuditPrincipal, AuditValue, CommandKind, GrantScope, Reason,
    Right, State,
    limits::PAGE_MAX,
    record::{Place, ProposalState, RolloutEnd, RolloutEvent},
};
use types::{AccountId, Hash, StoreId, UnixMillis, to_hex};
use wire::{
    ErrorKind,
    v1::{self, EventType},
};

use crate::{
    error::{ApiError, from_rejection},
    request::{caller::Caller, names::name_app},
};

const NAMES_MAX: usize = 100;
const ID_BYTES: usize = 12;

pub(super) struct Filter {
    pub(super) account: Option<AccountId>,
    pub(super) place: Place,
}

impl Filter {
    /// A misspelt name would look like a place in which nothing happens.
    pub(super) fn check_names(&self, state: &State, caller: &Caller) -> Result<(), ApiError> {
        let Place { mut project, mut environment } = self.place.clone();
        for found in
            state::read_all_pages(|after| state.accounts(after, PAGE_MAX, |account| caller.sees_account(account)))
        {
            let (account, _) = found?;
            if self.account.is_some_and(|wanted| wanted != account) {
                continue;
            }
            if let Some(name) = &environment
                && (state.domain_of_environment(account, name)?.is_some() || state.list_labels(account)?.contains(name))
            {
                environment = None;
            }

            let is_in_project = |store| {
                caller.sees_store(account, store) && state.place_of_store(store).is_ok_and(|own| own.project == project)
            };
            if project.is_some() && !state.stores(account, None, 1, is_in_project)?.items.is_empty() {
                project = None;
            }
        }

        match (environment, project) {
            (Some(environment), _) => Err(from_rejection(Reason::NoEnvironment { environment }.into())),
            (_, Some(name)) => {
                Err(ApiError::new(ErrorKind::NotFound, format!("you see no app or store in a project {name}")))
            }
            (None, None) => Ok(()),
        }
    }
}

fn make_id(hash: Hash, suffix: impl std::fmt::Display) -> String {
    format!("evt_{}_{suffix}", to_hex(&hash.as_bytes()[..ID_BYTES]))
}

pub(super) fn make_gap(after: Hash, time: UnixMillis, is_pruned: bool) -> v1::Event {
    let cause = if is_pruned { "the audit log no longer has them" } else { "the cluster was restored or replaced" };
    v1::Event {
        id: make_id(after, "gap"),
        r#type: EventType::Gap.into(),
        time_ms: time.get(),
        detail: format!("events may be missing, because {cause}"),
        ..Default::default()
    }
}

fn read_text(value: Option<&AuditValue>) -> &str {
    if let Some(AuditValue::Text(text)) = value { text } else { "" }
}

fn make_event(kind: EventType, detail: impl Into<String>) -> v1::Event {
    v1::Event { r#type: kind.into(), detail: detail.into(), ..Default::default() }
}

fn with_names(event: v1::Event, names: BTreeSet<&str>) -> v1::Event {
    let names_left_out = names.len().saturating_sub(NAMES_MAX) as u32;
    v1::Event { names: names.into_iter().take(NAMES_MAX).map(str::to_owned).collect(), names_left_out, ..event }
}

/// Drops the store from `shop/DB`.
fn name_within_store(change: &AuditChange) -> &str {
    let name = change.name_object();
    if change.is_of(AuditField::BINDING_TARGET) {
        name
    } else {
        name.split_once('/').map_or(name, |(_, secret)| secret)
    }
}

/// Lists all events of an entry, for whoever sees everything. The order must not change, because it gives the ids.
fn list_all(entry: &AuditEntry) -> Vec<(GrantScope, v1::Event)> {
    let Some(context) = &entry.context else { return Vec::new() };
    let mut events = list_of_proposals(&context.changes);
    let mut changed = list_of_secrets(entry, &context.changes);

    // A change that a proposal has made names both people too.
    if let [(_, approved), ..] = &events[..] {
        for (_, event) in &mut changed {
            event.proposal.clone_from(&approved.proposal);
            event.proposed_by.clone_from(&approved.proposed_by);
            event.approved_by.clone_from(&approved.approved_by);
        }
    }
    events.append(&mut changed);

    for change in &context.changes {
        let detail = match &change.after {
            Some(AuditValue::Time(at)) if change.is_of(AuditField::EXPIRING) => Some((*at, "expires")),
            Some(AuditValue::Time(at)) if change.is_of(AuditField::ROTATION_DUE) => Some((*at, "is due for rotation")),
            _ => None,
        };
        if let Some((at, detail)) = detail {
            let event = v1::Event { due_ms: at.get(), ..make_event(EventType::Expiring, detail) };
            events.push((change.scope.clone(), with_names(event, [name_within_store(change)].into())));
        }
    }

    if entry.action == CommandKind::Protect
        && let Some(change) = context.changes.iter().find(|change| change.read_environment().is_some())
        && let Some((account, name)) = change.scope.account().zip(change.read_environment())
    {
        let scope = GrantScope::Place(account, Place { project: None, environment: name.parse().ok() });
        events.push((scope, make_event(EventType::Changed, "the protection has changed")));
    }

    let step = entry.detail.as_ref().and_then(|detail| detail.rotation.as_deref());
    if step.is_some_and(|step| step.starts_with("abandon "))
        && let Some((account, store)) = entry.target.account.zip(entry.target.store)
    {
        let event = make_event(EventType::RotationFailed, "the rotation has failed, and will be tried again");
        events.push((
            GrantScope::Store(account, store),
            with_names(event, context.secret_names.iter().map(String::as_str).collect()),
        ));
    }
    events
}

fn list_of_proposals(changes: &[AuditChange]) -> Vec<(GrantScope, v1::Event)> {
    let mut events = Vec::new();
    for change in changes.iter().filter(|change| change.is_of(AuditField::PROPOSAL_STATE)) {
        let was_approved = read_text(change.before.as_ref()) == ProposalState::Approved.name();
        let event = match read_text(change.after.as_ref()) {
            "pending" => make_event(EventType::Proposed, "a change waits for approval"),
            "approved" => make_event(EventType::Approved, "a request for a token was approved"),
            "applied" if !was_approved => make_event(EventType::Approved, "a proposal was approved and applied"),
            "rejected" => make_event(EventType::Rejected, "a proposal was rejected"),
            "expired" => make_event(EventType::Rejected, "a proposal has expired"),
            _ => continue,
        };

        let list_people = |field| {
            let is_own = move |other: &&AuditChange| {
                other.is_of(field) && (&other.object, &other.scope) == (&change.object, &change.scope)
            };
            changes.iter().filter(is_own).map(|other| read_text(other.after.as_ref()).to_owned())
        };
        let event = v1::Event {
            proposal: change.name_object().to_owned(),
            proposed_by: list_people(AuditField::PROPOSED_BY).next().unwrap_or_default(),
            approved_by: list_people(AuditField::APPROVED_BY).collect(),
            ..event
        };
        events.push((change.scope.clone(), event));
    }
    events
}

/// Makes one event for each store whose readers get something else.
fn list_of_secrets(entry: &AuditEntry, changes: &[AuditChange]) -> Vec<(GrantScope, v1::Event)> {
    const SEEN_BY_READERS: [AuditField; 4] =
        [AuditField::VERSION, AuditField::CANDIDATE, AuditField::SCOPES, AuditField::BINDING_TARGET];

    let mut by_store = BTreeMap::<&GrantScope, BTreeSet<&str>>::new();
    for change in changes {
        if SEEN_BY_READERS.iter().any(|field| change.is_of(*field)) {
            by_store.entry(&change.scope).or_default().insert(name_within_store(change));
        } else if change.is_of(AuditField::ALLOWED_VARIABLE) {
            by_store
                .entry(&change.scope)
                .or_default()
                .insert(read_text(change.after.as_ref().or(change.before.as_ref())));
        } else if [AuditField::STORE_SCOPES, AuditField::STORE_ENVIRONMENT].iter().any(|field| change.is_of(*field))
            && change.before.is_some()
            && change.after.is_some()
        {
            by_store.entry(&change.scope).or_default();
        }
    }

    let target = entry.target.account.zip(entry.target.store).map(|(account, store)| GrantScope::Store(account, store));
    if entry.action == CommandKind::DeleteStore {
        by_store.extend(target.iter().map(|store| (store, BTreeSet::new())));
    }
    by_store.into_iter().map(|(store, names)| (store.clone(), with_names(classify(entry), names))).collect()
}

fn classify(entry: &AuditEntry) -> v1::Event {
    let mut event = match entry.action {
        CommandKind::UndoChange => make_event(EventType::RolledBack, "a change was reverted"),
        CommandKind::DeleteStore => make_event(EventType::Changed, "the store was deleted"),
        CommandKind::DeleteApp => make_event(EventType::Changed, "an app was deleted"),
        CommandKind::StepRotator => make_event(EventType::Changed, "rotated"),
        _ => make_event(EventType::Changed, "changed"),
    };

    for rollout in entry.detail.iter().flat_map(|detail| &detail.rollouts) {
        event = match rollout {
            RolloutEvent::Reached { .. } => make_event(EventType::Changed, "a rollout has begun"),
            RolloutEvent::Ended { end: RolloutEnd::Failed(failures), .. } => {
                let detail = format!(
                    "the rollout has failed at {} on {}, and was rolled back",
                    failures.consumer, failures.node
                );
                make_event(EventType::RolledBack, detail)
            }
            RolloutEvent::Ended { end: RolloutEnd::Aborted { .. } | RolloutEnd::RolledBack, .. } => {
                make_event(EventType::RolledBack, "the rollout was aborted")
            }
            RolloutEvent::Ended { end, .. } if end.is_promotion() => {
                make_event(EventType::Changed, "the rollout was promoted")
            }
            _ => continue,
        };
    }
    event
}

pub(super) struct Describer<'a> {
    pub(super) state: &'a State,
    pub(super) caller: &'a Caller,
    pub(super) filter: &'a Filter,
}

impl Describer<'_> {
    pub(super) fn list_events(&self, entry: &AuditEntry, hash: Hash) -> Result<Vec<v1::Event>, ApiError> {
        let AuditOutcome::Done { position } = entry.outcome else { return Ok(Vec::new()) };
        let mut events = Vec::new();
        for (index, (scope, mut event)) in list_all(entry).into_iter().enumerate() {
            let Some(account) = scope.account() else { continue };
            let is_wanted = self.filter.account.is_none_or(|wanted| wanted == account);
            if !is_wanted
                || !self.caller.may(Right::ReadMetadata, scope.clone())
                || !self.locate(entry, &scope, &mut event)?
            {
                continue;
            }

            events.push(v1::Event {
                id: make_id(hash, index),
                time_ms: entry.time.get(),
                account: self.state.account(account)?.map(|record| record.name.into()).unwrap_or_default(),
                actor: if let AuditPrincipal::Operator { name, .. } = &entry.principal {
                    name.to_string()
                } else {
                    String::new()
                },
                position: Some(position.into()),
                ..event
            });
        }
        Ok(events)
    }

    /// Fills in the event's store, place and apps. Returns false if the filter excludes all of them.
    fn locate(&self, entry: &AuditEntry, scope: &GrantScope, event: &mut v1::Event) -> Result<bool, ApiError> {
        let (place, is_wanted) = match scope {
            GrantScope::Store(account, store) => {
                event.store = self.name_store(entry, *store)?;
                let place = self.state.place_of_store(*store)?;
                let has_wanted_app = self.list_apps(*account, *store, event)?;
                let is_wanted = has_wanted_app || self.filter.place.includes(&place);
                (place, is_wanted)
            }
            GrantScope::Place(_, place) => {
                (place.clone(), Place { project: None, ..self.filter.place.clone() }.includes(place))
            }
            GrantScope::Cluster | GrantScope::Account(_) => (Place::default(), self.filter.place.is_empty()),
        };
        event.project = place.project.map(String::from).unwrap_or_default();
        event.environment = place.environment.map(String::from).unwrap_or_default();
        let is_of_proposal = [EventType::Proposed, EventType::Approved, EventType::Rejected].contains(&event.r#type());
        if !is_of_proposal || !matches!(scope, GrantScope::Store(..)) {
            return Ok(is_wanted);
        }

        // A proposal concerns the environments that must approve it, wherever its store is. If that is elsewhere, it may
        // concern any of their projects.
        let changes = entry.context.iter().flat_map(|context| &context.changes);
        let needing = changes.filter(|change| change.is_of(AuditField::PROPOSAL_ENVIRONMENT) && change.scope == *scope);
        let needing = Vec::from_iter(needing.map(|change| read_text(change.after.as_ref())));
        let is_within_project = needing == [event.environment.as_str()] && !event.project.is_empty();
        if let [only] = needing[..] {
            only.clone_into(&mut event.environment);
        }
        let Place { project, environment } = &self.filter.place;
        Ok(is_wanted
            || environment.as_ref().is_none_or(|name| needing.contains(&name.as_str()))
                && project.as_ref().is_none_or(|name| !is_within_project || name.as_str() == event.project))
    }

    fn name_store(&self, entry: &AuditEntry, store: StoreId) -> Result<String, ApiError> {
        if let Some(context) = entry.context.as_ref().filter(|_| entry.target.store == Some(store)) {
            return Ok(context.store_name.clone());
        }
        Ok(self.state.store_even_deleting(store)?.map(|record| record.name.into()).unwrap_or_default())
    }

    /// Lists the wanted apps that bind the store or one of the event's secrets. Returns false if there is none.
    fn list_apps(&self, account: AccountId, store: StoreId, event: &mut v1::Event) -> Result<bool, ApiError> {
        let mut consumers = self.state.list_store_readers(store, usize::MAX);
        for name in event.names.iter().filter_map(|name| name.parse().ok()) {
            let secret = self.state.secret_id(store, &name)?.map(state::record::BoundTo::Secret);
            consumers.extend(
                secret.into_iter().flat_map(|secret| self.state.bound_by(secret)).map(|(consumer, _)| consumer),
            );
        }

        for consumer in consumers {
            if let Some(app) = self.state.app(&consumer)?
                && self.caller.sees_store(account, app.store)
                && self.filter.place.includes(&self.state.place_of_store(app.store)?)
                && event.apps.len() < NAMES_MAX
            {
                event.apps.push(name_app(&consumer));
            }
        }
        Ok(!event.apps.is_empty())
    }
}
