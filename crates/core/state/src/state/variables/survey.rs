//! Summarises the variables of many apps, at a cost that does not grow with the stores that they share.
//!
//! A name that only one shared store has is passed to every app alike. So each set of shared stores is resolved once,
//! and an app decides only the names that it has itself, and those that the shared stores leave in doubt.

use std::collections::{BTreeMap, BTreeSet};

use types::{
    BindingName, ConsumerKind, ConsumerRef, StoreId,
    variables::{Origin, Source, Status, name_variable},
};

use super::{Sources, Viewpoint, decide, find_origin};
use crate::{
    RecordError, State,
    record::{AppRecord, BindingTarget, SecretRecord},
};

/// The cache is emptied when it holds more variables than this.
const CACHED_VARIABLES_MAX: usize = 200_000;

#[derive(Debug, Default, PartialEq, Eq)]
pub struct VariableSummary {
    pub passed: usize,
    pub not_passed: usize,
    /// The names for which several secrets compete, sorted.
    pub contested: Vec<(String, Status)>,
}

pub struct VariableSurvey<'a> {
    state: &'a State,
    shared: BTreeMap<(ConsumerKind, BTreeSet<StoreId>), SharedVariables>,
    cached_variables: usize,
}

#[derive(Default)]
struct SharedVariables {
    sources: BTreeMap<String, Vec<Source<StoreId>>>,
    /// The names that are risky, or have several sources.
    in_doubt: BTreeSet<String>,
    /// The secrets without the scope whose names are among `sources`.
    denied: Vec<Source<StoreId>>,
}

type Binding = (BindingName, BindingTarget);

impl<'a> VariableSurvey<'a> {
    pub const fn new(state: &'a State) -> Self {
        Self { state, shared: BTreeMap::new(), cached_variables: 0 }
    }

    /// Gives the same results as [`Propagated::variables`](crate::Propagated::variables).
    pub fn summarise(&mut self, consumer: &ConsumerRef, app: &AppRecord) -> Result<VariableSummary, RecordError> {
        let mut own = self.state.list_binding_targets(consumer)?;
        let is_shared = |(_, target): &mut Binding| find_origin(target, Some(app)) == Origin::SharedStore;
        let shared: Vec<Binding> = own.extract_if(.., is_shared).collect();

        let mut sources = self.list_sources(consumer, app, &own)?;
        let shared = self.resolve_shared(consumer, app, &shared)?;
        let mut names = shared.in_doubt.clone();
        let own_names = sources.readable.iter().chain(&sources.denied).map(|source| name_variable(&source.name));
        names.extend(own_names.filter(|name| shared.sources.contains_key(name)));
        sources.readable.extend(names.iter().flat_map(|name| shared.sources[name].iter().cloned()));
        sources.denied.extend(shared.denied.iter().cloned());

        let mut summary = VariableSummary { passed: shared.sources.len() - names.len(), ..VariableSummary::default() };
        for variable in decide(sources, Some(app), |store| *store) {
            *if variable.status == Status::Passed { &mut summary.passed } else { &mut summary.not_passed } += 1;
            if variable.is_contested() {
                summary.contested.push((variable.name, variable.status));
            }
        }
        Ok(summary)
    }

    /// Counts for each app the names that it lacks, and that another one gets from a store that `is_visible`.
    pub fn count_missing(
        &mut self,
        apps: &[(&ConsumerRef, &AppRecord)],
        is_visible: impl Fn(StoreId) -> bool,
    ) -> Result<Vec<usize>, RecordError> {
        let mut bindings = Vec::new();
        for (consumer, _) in apps {
            bindings.push(self.state.list_binding_targets(consumer)?);
        }
        // The names of a store that all of them share are missing nowhere.
        let is_shared_by_all = |(_, target): &Binding| {
            apps.iter().zip(&bindings).all(|((_, app), all)| {
                let is_shared = |other| find_origin(other, Some(app)) == Origin::SharedStore;
                all.iter().any(|(_, other)| is_shared(other) && other.store() == target.store())
            }) && matches!(target, BindingTarget::Store { .. })
        };

        let mut wanted = BTreeSet::new();
        let mut each = Vec::new();
        for ((consumer, app), all) in apps.iter().zip(&bindings) {
            let (common, own): (Vec<_>, Vec<_>) = all.iter().cloned().partition(is_shared_by_all);
            let mut names = BTreeSet::new();
            for source in self.list_sources(consumer, app, &own)?.readable {
                let name = name_variable(&source.name);
                wanted.extend(is_visible(source.secret).then(|| name.clone()));
                names.insert(name);
            }
            each.push((names, common));
        }

        let mut counts = Vec::new();
        for ((consumer, app), (names, common)) in apps.iter().zip(each) {
            let shared = self.resolve_shared(consumer, app, &common)?;
            counts.push(wanted.difference(&names).filter(|name| !shared.sources.contains_key(*name)).count());
        }
        Ok(counts)
    }

    fn list_sources(
        &self,
        consumer: &ConsumerRef,
        app: &AppRecord,
        bindings: &[Binding],
    ) -> Result<Sources<StoreId>, RecordError> {
        let mut sources = Sources::new();
        for (name, target) in bindings {
            let origin = find_origin(target, Some(app));
            let store_of = |_, record: SecretRecord| record.store;
            let viewpoint = Viewpoint::Operator;
            sources.append(self.state.list_sources(viewpoint, consumer, (name, target), origin, None, store_of)?);
        }
        Ok(sources)
    }

    fn resolve_shared(
        &mut self,
        consumer: &ConsumerRef,
        app: &AppRecord,
        bindings: &[Binding],
    ) -> Result<&SharedVariables, RecordError> {
        let key = (consumer.kind, bindings.iter().map(|(_, target)| target.store()).collect());
        if !self.shared.contains_key(&key) {
            let mut shared = SharedVariables::default();
            let mut sources = self.list_sources(consumer, app, bindings)?;
            let denied = std::mem::take(&mut sources.denied);
            for variable in decide(sources, None, |store| *store) {
                if variable.status != Status::Passed {
                    shared.in_doubt.insert(variable.name.clone());
                }
                shared.sources.insert(variable.name.clone(), variable.contenders().cloned().collect());
            }
            for source in denied {
                let name = name_variable(&source.name);
                if shared.sources.contains_key(&name) {
                    shared.in_doubt.insert(name);
                    shared.denied.push(source);
                }
            }

            if self.cached_variables > CACHED_VARIABLES_MAX {
                self.shared.clear();
                self.cached_variables = 0;
            }
            self.cached_variables += shared.sources.len();
            self.shared.insert(key.clone(), shared);
        }
        Ok(&self.shared[&key])
    }
}
