//! Compares what each consumer gets before and after a plan, and decides which differences break it.
//!
//! It compares states instead of steps, so it also covers the consumers of other files that read a changed store.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message;
use state::{
    BoundSecret, RecordError, State, VariableSurvey,
    limits::PAGE_MAX,
    read_all_pages,
    record::{AppRecord, DomainSet, FileObject, NodeRole},
};
use types::{
    ConsumerRef,
    variables::{Source, Status, Variable},
};
use wire::v1::{self, VariableChangeKind};

use super::{outcome::Outcome, usage};
use crate::operations::apps::view::SourceView;

/// For the changes that break a consumer, and again for the others.
const BYTES_MAX: usize = 256 << 10;
const SOURCES_NAMED_MAX: usize = 5;

type BoundVariable = Variable<BoundSecret>;

pub(super) fn add_changes(outcome: &Outcome<'_>, reply: &mut v1::PreviewAccessReply) -> Result<(), RecordError> {
    let needs: BTreeMap<_, _> = outcome.needs.iter().map(|(consumer, names)| (consumer, names)).collect();
    let mut breaking = BoundedList::default();
    let mut harmless = BoundedList::default();
    let mut survey = VariableSurvey::new(outcome.after);

    for consumer in read_all_pages(|after| outcome.after.consumers(outcome.account, after, PAGE_MAX)) {
        let (consumer, _) = consumer?;
        if !may_differ(outcome.before, outcome.after, &consumer)? {
            continue;
        }
        // A new app has nothing to lose, so only a conflict can matter.
        if outcome.before.consumer(&consumer)?.is_none()
            && let Some(app) = outcome.after.app(&consumer)?
            && survey.summarise(&consumer, &app)?.contested.is_empty()
        {
            continue;
        }

        let needed = needs.get(&consumer).into_iter().copied().flatten().collect();
        for change in (Comparison { outcome, consumer: &consumer, needed }).list_changes()? {
            let list = if change.breaks { &mut breaking } else { &mut harmless };
            list.push(change);
        }
    }

    reply.variables = [breaking.changes, harmless.changes].concat();
    reply.variables_left_out = breaking.left_out + harmless.left_out;
    Ok(())
}

#[derive(Default)]
struct BoundedList {
    changes: Vec<v1::VariableChange>,
    bytes: usize,
    left_out: u32,
}

impl BoundedList {
    fn push(&mut self, change: v1::VariableChange) {
        self.bytes += change.encoded_len();
        if self.bytes > BYTES_MAX { self.left_out += 1 } else { self.changes.push(change) }
    }
}

/// No step changes a secret, so the variables follow from the app, its bindings and their stores.
fn may_differ(before: &State, after: &State, consumer: &ConsumerRef) -> Result<bool, RecordError> {
    let without_labels = |app| AppRecord { project: None, environment: None, ..app };
    let has_other_app = before.app(consumer)?.map(without_labels) != after.app(consumer)?.map(without_labels);
    let targets = after.list_binding_targets(consumer)?;
    if has_other_app || before.list_binding_targets(consumer)? != targets {
        return Ok(true);
    }

    for store in targets.iter().map(|(_, target)| target.store()) {
        if before.store(store)? != after.store(store)?
            || before.store_scopes(store)? != after.store_scopes(store)?
            || before.domain_of_store(store)? != after.domain_of_store(store)?
        {
            return Ok(true);
        }
    }
    Ok(false)
}

struct Comparison<'a> {
    outcome: &'a Outcome<'a>,
    consumer: &'a ConsumerRef,
    needed: BTreeSet<&'a String>,
}

impl Comparison<'_> {
    fn list_changes(&self) -> Result<Vec<v1::VariableChange>, RecordError> {
        let Outcome { before, after, .. } = *self.outcome;
        let old = before.variables(self.consumer)?;
        let new = after.variables(self.consumer)?;
        let foreign_domains = self.find_foreign_domains(&old)?;

        let app = after.app(self.consumer)?;
        let was_strict = before.app(self.consumer)?.is_some_and(|app| app.is_strict);
        let becomes_strict = !was_strict && app.as_ref().is_some_and(|app| app.is_strict);
        let is_listed = self.outcome.listed.contains(&FileObject::Consumer(self.consumer.clone()));

        let mut changes = self.list_foreign_stores(&foreign_domains)?;
        for name in BTreeSet::from_iter(old.iter().chain(&new).map(|variable| &variable.name)) {
            let old = find_variable(&old, name);
            let new = find_variable(&new, name);
            let old_source = old.and_then(Variable::passed_source);
            let new_source = new.and_then(Variable::passed_source);

            // A plain consumer may read equal names by their paths, so only the loss of a variable breaks it.
            let (kind, breaks) = if new.is_some_and(|new| is_new_conflict(old, new, becomes_strict)) {
                (VariableChangeKind::Conflict, app.is_some() || old_source.is_some())
            } else {
                match (old_source, new_source) {
                    (Some(_), None) => (VariableChangeKind::Lost, !is_listed || self.needed.contains(name)),
                    (Some(old), Some(new)) if old.secret.id != new.secret.id => (VariableChangeKind::Replaced, false),
                    _ => continue,
                }
            };

            changes.push(v1::VariableChange {
                consumer: Some(self.consumer.clone().into()),
                name: name.clone(),
                kind: kind.into(),
                was: old_source.map(|source| self.name_source(before, source)).transpose()?.unwrap_or_default(),
                sources: self.name_sources(new, kind)?,
                breaks,
            });
        }
        Ok(changes)
    }

    /// An empty store counts too, because its first secret would stop the consumer.
    fn list_foreign_stores(&self, domains: &DomainSet) -> Result<Vec<v1::VariableChange>, RecordError> {
        let after = self.outcome.after;
        let mut changes = Vec::new();
        for (binding, target) in after.list_binding_targets(self.consumer)? {
            if let Some(store) = after.store(target.store())?
                && domains.contains(&after.domain_of_store(target.store())?)
            {
                changes.push(v1::VariableChange {
                    consumer: Some(self.consumer.clone().into()),
                    name: binding.into(),
                    kind: VariableChangeKind::ForeignDomain.into(),
                    was: String::new(),
                    sources: vec![store.name.into()],
                    breaks: true,
                });
            }
        }
        Ok(changes)
    }

    /// Lists the key domains that the consumer begins to need, although it runs on an edge without them. `exec` does
    /// not start there. If nobody knows where it runs, any edge that can serve it today will do. If it runs on more
    /// nodes than are recorded, all of those count.
    fn find_foreign_domains(&self, old: &[BoundVariable]) -> Result<DomainSet, RecordError> {
        let Outcome { before, after, .. } = *self.outcome;
        let old_domains = list_domains(before, old)?;
        let added = &list_bound_domains(after, self.consumer)? - &list_bound_domains(before, self.consumer)?;
        if added.is_empty() || old_domains.is_empty() {
            return Ok(DomainSet::new());
        }

        let usage::KnownNodes { nodes: known_nodes, is_cut } = usage::list_nodes(self.outcome, self.consumer, old)?;
        let mut missing = DomainSet::new();
        for node in before.each_node() {
            let (id, record) = node?;
            let held = before.domains_of_node(id)?;
            let could_serve =
                record.revoked.is_none() && record.role == NodeRole::Edge && held.is_superset(&old_domains);
            if known_nodes.is_empty() && could_serve && held.is_superset(&added) {
                return Ok(DomainSet::new());
            }
            if known_nodes.contains(&id) || ((known_nodes.is_empty() || is_cut) && could_serve) {
                missing.extend(&added - &held);
            }
        }
        Ok(missing)
    }

    fn name_sources(
        &self,
        variable: Option<&BoundVariable>,
        kind: VariableChangeKind,
    ) -> Result<Vec<String>, RecordError> {
        let Some(variable) = variable else { return Ok(Vec::new()) };
        let count = match kind {
            VariableChangeKind::Conflict => SOURCES_NAMED_MAX,
            VariableChangeKind::Replaced => 1,
            VariableChangeKind::Lost | VariableChangeKind::ForeignDomain | VariableChangeKind::Unspecified => 0,
        };
        let named = list_competitors(variable).take(count).map(|source| self.name_source(self.outcome.after, source));
        let mut names: Vec<_> = named.collect::<Result<_, _>>()?;

        let more = list_competitors(variable).count() - names.len();
        if kind == VariableChangeKind::Conflict && more > 0 {
            names.push(format!("{more} more"));
        }
        Ok(names)
    }

    fn name_source(&self, state: &State, source: &Source<BoundSecret>) -> Result<String, RecordError> {
        let view = SourceView { state, caller: self.outcome.caller, consumer: self.consumer, own_store: None };
        Ok(view.show_source(source)?.describe())
    }
}

fn find_variable<'a>(sorted: &'a [BoundVariable], name: &String) -> Option<&'a BoundVariable> {
    sorted.binary_search_by_key(&name, |variable| &variable.name).ok().map(|index| &sorted[index])
}

/// The sources of the variable's first origin, whether or not one of them is preferred.
fn list_competitors(variable: &BoundVariable) -> impl Iterator<Item = &Source<BoundSecret>> {
    variable.contenders().chain(variable.hidden.iter().filter(|other| other.origin == variable.source.origin))
}

fn is_new_conflict(old: Option<&BoundVariable>, new: &BoundVariable, becomes_strict: bool) -> bool {
    if !new.is_contested() {
        return false;
    }
    let Some(old) = old.filter(|old| old.is_contested()) else { return true };

    let stops_start = new.status == Status::Conflict && (old.status != Status::Conflict || becomes_strict);
    let is_known =
        |source: &Source<BoundSecret>| list_competitors(old).any(|known| known.secret.id == source.secret.id);
    stops_start || !list_competitors(new).all(is_known)
}

fn list_domains(state: &State, variables: &[BoundVariable]) -> Result<DomainSet, RecordError> {
    let sources = variables.iter().filter_map(Variable::passed_source);
    let stores: BTreeSet<_> = sources.map(|source| source.secret.record.store).collect();
    stores.into_iter().map(|store| state.domain_of_store(store)).collect()
}

fn list_bound_domains(state: &State, consumer: &ConsumerRef) -> Result<DomainSet, RecordError> {
    let targets = state.list_binding_targets(consumer)?;
    targets.iter().map(|(_, target)| state.domain_of_store(target.store())).collect()
}
