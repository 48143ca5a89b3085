//! Finds the secrets that supply a consumer's variables. [`types::variables`] decides among them.

mod survey;

use std::collections::BTreeSet;

pub use survey::{VariableSummary, VariableSurvey};
use types::{
    BindingName, ConsumerRef, NodeId, SecretId, SecretName, StoreId,
    variables::{self, Origin, Source, Status, Variable, name_variable},
};

use super::{State, read_all_pages};
use crate::{
    Feature, Prefix, Propagated, RecordError, key,
    limits::PAGE_MAX,
    record::{AppRecord, BindingTarget, SecretRecord},
};

/// Searching a store for one variable costs about as much as reading this many of its names.
const NAMES_PER_SEARCH: usize = 8;

/// A secret, and the binding through which a consumer reads it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BoundSecret {
    pub binding: BindingName,
    pub id: SecretId,
    pub record: SecretRecord,
}

/// The variables to resolve. `None` stands for all.
type Wanted<'a> = Option<&'a BTreeSet<String>>;

/// For whom variables are decided. That matters only for [provisional](SecretRecord::is_provisional) secrets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Viewpoint {
    /// Operators see every secret.
    Operator,
    /// Lookups on this edge.
    Edge(NodeId),
    /// Lookups on a node that no rollout reaches, such as a control node.
    OutsideRollouts,
}

/// The secrets that a consumer's bindings lead to.
struct Sources<T> {
    readable: Vec<Source<T>>,
    /// Those that lack the consumer's scope.
    denied: Vec<Source<T>>,
}

impl<T> Sources<T> {
    const fn new() -> Self {
        Self { readable: Vec::new(), denied: Vec::new() }
    }

    fn append(&mut self, mut other: Self) {
        self.readable.append(&mut other.readable);
        self.denied.append(&mut other.denied);
    }
}

impl Propagated {
    /// Decides all variables of a consumer, sorted by name.
    pub fn variables(&self, consumer: &ConsumerRef) -> Result<Vec<Variable<BoundSecret>>, RecordError> {
        self.variables_from(Viewpoint::Operator, consumer, None)
    }

    /// Decides some variables, without reading other secrets.
    pub fn variables_named(
        &self,
        consumer: &ConsumerRef,
        names: &BTreeSet<String>,
    ) -> Result<Vec<Variable<BoundSecret>>, RecordError> {
        self.variables_from(Viewpoint::Operator, consumer, Some(names))
    }

    pub fn variable(&self, consumer: &ConsumerRef, name: &str) -> Result<Option<Variable<BoundSecret>>, RecordError> {
        self.variable_from(Viewpoint::Operator, consumer, name)
    }

    pub fn variable_from(
        &self,
        viewpoint: Viewpoint,
        consumer: &ConsumerRef,
        name: &str,
    ) -> Result<Option<Variable<BoundSecret>>, RecordError> {
        Ok(self.variables_from(viewpoint, consumer, Some(&BTreeSet::from([name.to_owned()])))?.pop())
    }

    /// Decides the variables in `wanted`, or else all.
    pub fn variables_from(
        &self,
        viewpoint: Viewpoint,
        consumer: &ConsumerRef,
        wanted: Wanted<'_>,
    ) -> Result<Vec<Variable<BoundSecret>>, RecordError> {
        let app = self.app(consumer)?;
        let mut sources = Sources::new();
        for (binding, target) in self.list_binding_targets(consumer)? {
            let origin = find_origin(&target, app.as_ref());
            let describe = |id, record| BoundSecret { binding: binding.clone(), id, record };
            sources.append(self.list_sources(viewpoint, consumer, (&binding, &target), origin, wanted, describe)?);
        }
        Ok(decide(sources, app.as_ref(), |secret| secret.record.store))
    }

    /// False for a provisional secret outside the stages of its rollout.
    pub fn is_present(&self, viewpoint: Viewpoint, id: SecretId, record: &SecretRecord) -> Result<bool, RecordError> {
        if !record.is_provisional() {
            return Ok(true);
        }
        match (viewpoint, self.staged(id)?) {
            (Viewpoint::Operator, _) => Ok(true),
            (Viewpoint::Edge(edge), Some(staged)) => self.is_reached(staged.rollout, &staged.reach, edge),
            _ => Ok(false),
        }
    }

    /// Lists the secrets that one binding leads to.
    fn list_sources<T>(
        &self,
        viewpoint: Viewpoint,
        consumer: &ConsumerRef,
        (binding, target): (&BindingName, &BindingTarget),
        origin: Origin,
        wanted: Wanted<'_>,
        describe: impl Fn(SecretId, SecretRecord) -> T,
    ) -> Result<Sources<T>, RecordError> {
        let mut sources = Sources::new();
        for (id, record) in self.list_bound_secrets(binding, target, wanted)? {
            if record.account != consumer.account || !self.is_present(viewpoint, id, &record)? {
                continue;
            }

            let is_readable = self.scopes_of(&record)?.admits(consumer.kind);
            let name = if origin == Origin::Binding { binding.to_string() } else { record.name.to_string() };
            let tag = record.current_entry().map_or(0, |entry| entry.value_id.tag());
            let list = if is_readable { &mut sources.readable } else { &mut sources.denied };
            list.push(Source { name, origin, tag, secret: describe(id, record) });
        }

        if !sources.denied.is_empty()
            && !self.settings()?.is_some_and(|settings| settings.supports(Feature::PrecedenceBeforeScope))
        {
            sources.denied.clear();
        }
        Ok(sources)
    }

    fn list_bound_secrets(
        &self,
        binding: &BindingName,
        target: &BindingTarget,
        wanted: Wanted<'_>,
    ) -> Result<Vec<(SecretId, SecretRecord)>, RecordError> {
        match (target, wanted) {
            (BindingTarget::Secret { .. }, Some(names)) if !names.contains(&name_variable(binding.as_str())) => {
                Ok(Vec::new())
            }
            (&BindingTarget::Secret { store, secret, .. }, _) => {
                Ok(Vec::from_iter(self.secret(store, secret)?.map(|record| (secret, record))))
            }
            (&BindingTarget::Store { store, .. }, Some(names)) => {
                let mut found = Vec::new();
                for name in names {
                    found.append(&mut self.find_spellings(store, name)?);
                }
                Ok(found)
            }
            (&BindingTarget::Store { store, .. }, None) => {
                read_all_pages(|after| self.secrets(store, after, PAGE_MAX)).collect()
            }
        }
    }

    /// Finds the secrets in a store whose names become `variable`, such as `api-key` and `api_key`.
    pub(crate) fn find_spellings(
        &self,
        store: StoreId,
        variable: &str,
    ) -> Result<Vec<(SecretId, SecretRecord)>, RecordError> {
        let mut found = Vec::new();
        for name in self.guess_spellings(store, variable)? {
            found.extend(self.secret_by_name(store, &name)?);
        }
        Ok(found)
    }

    /// Lists the names that become `variable`, and with which some name in the store begins.
    fn guess_spellings(&self, store: StoreId, variable: &str) -> Result<Vec<SecretName>, RecordError> {
        // Each `_` may stand for a `-`. Follow only the spellings that some name begins with, because trying all of
        // them would take exponential time.
        let mut words = variable.split('_');
        let mut spellings = Vec::from_iter(words.next().map(str::to_owned));
        for word in words {
            for start in std::mem::take(&mut spellings) {
                for longer in ["-", "_"].map(|joint| [&start, joint, word].concat()) {
                    if self.has_records(&Prefix::secret_names_from(store, &longer))? {
                        spellings.push(longer);
                    }
                }
            }
        }
        Ok(spellings.into_iter().filter_map(|spelling| spelling.parse().ok()).collect())
    }
}

impl State {
    /// Lists the variables among `wanted` for which a store has a secret, once for each secret. It reads only names.
    pub fn find_supplied_variables(
        &self,
        store: StoreId,
        wanted: &BTreeSet<String>,
    ) -> Result<Vec<String>, RecordError> {
        let all = Prefix::secret_names(store);
        if wanted.len() > 1 && self.scan_skipping(&all, usize::MAX).0 <= wanted.len() * NAMES_PER_SEARCH {
            let variables = self.keys_of::<key::SecretName>(&all).map(|key| name_variable(key.name.as_str()));
            return Ok(variables.filter(|variable| wanted.contains(variable)).collect());
        }

        let mut supplied = Vec::new();
        for variable in wanted {
            for name in self.guess_spellings(store, variable)? {
                supplied.extend(self.secret_id(store, &name)?.map(|_| variable.clone()));
            }
        }
        Ok(supplied)
    }
}

fn find_origin(target: &BindingTarget, app: Option<&AppRecord>) -> Origin {
    match target {
        BindingTarget::Secret { .. } => Origin::Binding,
        BindingTarget::Store { store, .. } if app.is_some_and(|app| app.store == *store) => Origin::OwnStore,
        BindingTarget::Store { .. } => Origin::SharedStore,
    }
}

/// Decides among the sources, by the names that the app allows and the stores that it prefers. A secret without the
/// consumer's scope supplies nothing, but still hides what it takes precedence over.
fn decide<T>(sources: Sources<T>, app: Option<&AppRecord>, store_of: fn(&T) -> StoreId) -> Vec<Variable<T>> {
    let orders = app.and_then(|app| app.extras.store_orders.as_ref());
    let rank =
        |name: &str, source: &Source<T>| orders?.get(name)?.iter().position(|store| *store == store_of(&source.secret));

    let mut variables = variables::resolve(sources.readable, app.map_or(&BTreeSet::new(), |app| &app.allowed));
    for variable in variables.iter_mut().filter(|variable| variable.status == Status::Conflict) {
        let name = variable.name.clone();
        variable.prefer(|source| rank(&name, source));
    }

    for denied in sources.denied {
        let name = name_variable(&denied.name);
        let Ok(index) = variables.binary_search_by(|variable| variable.name.cmp(&name)) else { continue };
        let Variable { source, .. } = &variables[index];

        let is_original_store = source.origin == Origin::SharedStore && rank(&name, &denied) == Some(0);
        if denied.origin < source.origin || (is_original_store && rank(&name, source) != Some(0)) {
            variables[index].deny(denied);
        }
    }
    variables
}
