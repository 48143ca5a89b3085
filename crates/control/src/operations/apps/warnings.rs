//! Warns when a change hides, replaces, withholds or removes a variable of an app or a plain consumer.
//!
//! The write path compares the variables before and after each command, so every operation and every front end reports
//! the same warnings. They are advice: a command that is applied at the same moment can show up in them, and a retry
//! gets none.

use std::collections::{BTreeMap, BTreeSet};

use state::{
    BoundSecret, CommandBody, Feature, RecordError, State,
    record::{AppRecord, BindingTarget, BoundTo},
    target::{SecretEffect, StoreEffect, Target},
};
use types::{
    ConsumerKind, ConsumerRef, SecretId, StoreId, join_first,
    variables::{NameRisk, Origin, Source, Status, Variable, name_variable},
};

use super::view::SourceView;
use crate::{
    api::{call::Call, caller::Caller},
    core::Core,
};

/// Bounds the work for a store that very many consumers read.
const CONSUMERS_MAX: usize = 1000;
/// Above this many secrets, it is faster to compare all variables than to look up each name.
const LOOKUPS_MAX: usize = 16;
/// A warning names at most this many apps or variables.
const NAMED_MAX: usize = 5;
/// The warnings travel in a response header, whose size gRPC clients limit.
const BYTES_MAX: usize = 3000;

/// The consumers whose variables a command may change, and the state before it.
pub(crate) struct VariableChange {
    before: State,
    consumers: BTreeSet<ConsumerRef>,
    /// The secrets that the command names. If `None`, any variable may change.
    secrets: Option<(StoreId, Vec<SecretId>)>,
}

impl VariableChange {
    /// Returns `None` if the command concerns no consumer.
    #[deny(clippy::wildcard_enum_match_arm)]
    pub(crate) fn expect(state: &State, body: &CommandBody) -> Option<Self> {
        if !state.supports(Feature::Apps).ok()? {
            return None;
        }

        let mut affects_single_bindings = false;
        let (store, secrets) = match body.target() {
            Target::Binding(consumer, ..) | Target::App(consumer) => return Some(Self::for_consumer(state, consumer)),
            Target::NewApp(new) => return Some(Self::for_consumer(state, &new.consumer)),
            Target::Store(_, store, StoreEffect::Edit | StoreEffect::Delete) => (store, None),
            Target::Secrets(secrets) => {
                // A new value changes nothing about a single binding, but a deletion or a new scope can end it.
                affects_single_bindings = match secrets.effect {
                    SecretEffect::Write | SecretEffect::Repoint => secrets.also_deletes,
                    SecretEffect::Edit | SecretEffect::Delete => true,
                    SecretEffect::Rotate | SecretEffect::Destroy | SecretEffect::Maintain => return None,
                };
                (secrets.store, Some(secrets.list_ids()))
            }
            Target::Store(.., StoreEffect::Create | StoreEffect::Maintain)
            | Target::Cluster
            | Target::Caller
            | Target::Account(_)
            | Target::Rollout(..)
            | Target::Consumer(_)
            | Target::ConsumerToken(..)
            | Target::Worker(..)
            | Target::Member(_)
            | Target::Token(..)
            | Target::Login(_)
            | Target::Node(_)
            | Target::Membership(_)
            | Target::Reseal(_) => return None,
        };

        let mut consumers = state.list_store_readers(store, CONSUMERS_MAX + 1);
        if affects_single_bindings {
            // One more than is checked shows that there are more.
            let list = |secret: &SecretId| state.bound_by_after(BoundTo::Secret(*secret), None, usize::MAX);
            for (consumer, _) in secrets.iter().flatten().flat_map(list) {
                if consumers.len() > CONSUMERS_MAX {
                    break;
                }
                consumers.insert(consumer);
            }
        }

        if consumers.is_empty() {
            return None;
        }
        Some(Self { before: state.clone(), consumers, secrets: secrets.map(|secrets| (store, secrets)) })
    }

    fn for_consumer(state: &State, consumer: &ConsumerRef) -> Self {
        Self { before: state.clone(), consumers: BTreeSet::from([consumer.clone()]), secrets: None }
    }

    /// Adds the warnings to the call. The command has been applied, so a failure here must not fail the call.
    pub(crate) async fn report(self, core: &Core, call: &Call, after: State) {
        let Ok(caller) = Caller::identify(&after, call, core.now()) else { return };

        match tokio::task::spawn_blocking(move || self.describe(&after, &caller)).await {
            Ok(Ok(warnings)) => call.lock_trace().warnings.extend(warnings),
            Ok(Err(error)) => tracing::warn!(%error, "cannot check how a change affects the variables of apps"),
            Err(_shutting_down) => {}
        }
    }

    fn describe(&self, after: &State, caller: &Caller) -> Result<Vec<String>, RecordError> {
        let mut warnings = Warnings::default();
        for consumer in self.consumers.iter().take(CONSUMERS_MAX) {
            let app_after = after.app(consumer)?;
            let app = app_after.clone().or(self.before.app(consumer)?);
            if app.is_none() && !self.binds_whole_store(after, consumer)? {
                continue;
            }

            // Whoever sees a store may list the plain consumers that are bound to it.
            let own_store = app.as_ref().map(|app| app.store);
            let is_visible = own_store.is_none_or(|store| caller.sees_store(consumer.account, store));
            let name = is_visible.then(|| name_app(consumer));

            let comparison = Comparison {
                before: SourceView { state: &self.before, caller, consumer, own_store },
                after: SourceView { state: after, caller, consumer, own_store },
                written: self.secrets.as_ref().map_or(&[], |(_, secrets)| secrets),
            };
            let mut sentences = comparison.describe(self.list_names(after, consumer)?)?;
            if let Some(app) = &app {
                sentences.extend(comparison.describe_exposure(app)?);
            }
            if app.is_some() && app_after.is_none() {
                sentences.push(format!("{APPS} is now a plain consumer, because it no longer reads its own store"));
            }
            warnings.add(name.as_deref(), sentences);
        }

        let mut lines = warnings.into_lines();
        if self.consumers.len() > CONSUMERS_MAX {
            lines.push(format!("only {CONSUMERS_MAX} consumers were checked for hidden or conflicting variables"));
        }
        Ok(lines)
    }

    /// A consumer with only single bindings, such as a Worker, changes its variables only when somebody names them.
    fn binds_whole_store(&self, after: &State, consumer: &ConsumerRef) -> Result<bool, RecordError> {
        let targets = [self.before.list_binding_targets(consumer)?, after.list_binding_targets(consumer)?].concat();
        Ok(targets.iter().any(|(_, target)| matches!(target, BindingTarget::Store { .. })))
    }

    /// Lists the variables that the command's secrets supply to a consumer. `None` stands for all variables.
    fn list_names(&self, after: &State, consumer: &ConsumerRef) -> Result<Option<BTreeSet<String>>, RecordError> {
        let Some((store, secrets)) = &self.secrets else { return Ok(None) };
        if secrets.len() > LOOKUPS_MAX {
            return Ok(None);
        }

        let mut names = BTreeSet::new();
        for secret in secrets {
            let record = after.secret(*store, *secret)?.or(self.before.secret(*store, *secret)?);
            names.extend(record.map(|record| name_variable(record.name.as_str())));
        }
        for (binding, target) in after.list_binding_targets(consumer)? {
            if matches!(target, BindingTarget::Secret { secret, .. } if secrets.contains(&secret)) {
                names.insert(name_variable(binding.as_str()));
            }
        }
        Ok(Some(names))
    }
}

/// Stands for the apps in a sentence, so that equal sentences about several apps become one warning.
const APPS: &str = "{apps}";

fn name_app(consumer: &ConsumerRef) -> String {
    if consumer.kind == ConsumerKind::Worker { consumer.name.to_string() } else { consumer.to_string() }
}

/// One consumer before and after a command.
struct Comparison<'a> {
    before: SourceView<'a>,
    after: SourceView<'a>,
    /// The secrets that the command names. Their writer is warned even if they were hidden before.
    written: &'a [SecretId],
}

type Variables = BTreeMap<String, Variable<BoundSecret>>;

impl Comparison<'_> {
    fn describe(&self, names: Option<BTreeSet<String>>) -> Result<Vec<String>, RecordError> {
        let old = read_variables(&self.before, names.as_ref())?;
        let new = read_variables(&self.after, names.as_ref())?;

        let mut sentences = Vec::new();
        for (name, variable) in &new {
            sentences.extend(self.describe_variable(old.get(name), variable)?);
        }

        let is_gone = |variable: &&Variable<BoundSecret>| {
            variable.status == Status::Passed
                && !new.contains_key(&variable.name)
                && self.before.sees_store(variable.source.secret.record.store)
        };
        let gone: Vec<_> = old.values().filter(is_gone).map(|variable| variable.name.clone()).collect();
        if !gone.is_empty() {
            sentences.push(format!("{APPS} will no longer get {}", join_first(&gone, NAMED_MAX)));
        }
        Ok(sentences)
    }

    /// Warns when an app that lets its values load code begins to read another store. Whoever chose those values did not
    /// need a role in that store.
    fn describe_exposure(&self, record: &AppRecord) -> Result<Option<String>, RecordError> {
        let consumer = self.after.consumer;
        let loads_code = |name: &&String| NameRisk::of(name) >= Some(NameRisk::Runtime);
        let names: Vec<String> = record.allowed.iter().filter(loads_code).cloned().collect();
        if names.is_empty() || !self.written.is_empty() || self.before.state.app(consumer)?.is_none() {
            return Ok(None);
        }

        let list_stores = |state: &State| -> Result<BTreeSet<StoreId>, RecordError> {
            Ok(state.list_binding_targets(consumer)?.iter().map(|(_, target)| target.store()).collect())
        };
        if list_stores(self.after.state)?.is_subset(&list_stores(self.before.state)?) {
            return Ok(None);
        }
        let names = join_first(&names, NAMED_MAX);
        Ok(Some(format!("{APPS} allows {names}, so whoever set those values could read the newly bound secrets")))
    }

    fn describe_variable(
        &self,
        old: Option<&Variable<BoundSecret>>,
        new: &Variable<BoundSecret>,
    ) -> Result<Option<String>, RecordError> {
        let name = &new.name;
        let is_written = |source: &Source<BoundSecret>| self.written.contains(&source.secret.id);
        let has_changed = old.is_none_or(|old| old.status != new.status || !has_same_contenders(old, new));
        let is_relevant = has_changed || new.contenders().any(is_written);

        // A secret is reported as hidden when it is written, or when it becomes a source.
        let was_source = |source: &Source<BoundSecret>| {
            old.is_some_and(|old| old.contenders().chain(&old.hidden).any(|known| known.secret.id == source.secret.id))
        };
        let newly_hidden = new.hidden.iter().find(|source| is_written(source) || !was_source(source));
        let replaced = old.and_then(Variable::passed_source).filter(|old| old.secret.id != new.source.secret.id);

        let source = name_source(&self.after, &new.source)?;
        Ok(Some(match (new.status, replaced, newly_hidden) {
            (Status::Conflict, ..) if is_relevant => {
                let rivals = new.contenders().map(|source| name_source(&self.after, source));
                let rivals = join_first(&rivals.collect::<Result<Vec<_>, _>>()?, NAMED_MAX);
                format!("{name} is not passed to {APPS}, because these conflict: {rivals}")
            }
            (Status::Withheld(risk), ..) if is_relevant => {
                let advice = if new.source.origin == Origin::OwnStore && risk != NameRisk::Reserved {
                    format!("Allow it with `cinnabar app allow {} --variable {name}`", name_app(self.after.consumer))
                } else if self.after.own_store.is_some() {
                    "An app cannot allow it from this source: use `exec --map`".to_owned()
                } else {
                    "Pass it with `exec --map`".to_owned()
                };
                format!("{name} is withheld from {APPS}, because it changes how programs run. {advice}")
            }
            (Status::Passed, Some(old), _) => {
                format!("{APPS} will get {name} from {source} instead of {}", name_source(&self.before, old)?)
            }
            (.., Some(hidden)) if hidden.origin == new.source.origin => {
                let hidden = name_source(&self.after, hidden)?;
                format!("{APPS} will not get {hidden}, because it conflicts with {source}, which was there first")
            }
            (.., Some(hidden)) => {
                format!("{APPS} will not get {}, because {source} hides it", name_source(&self.after, hidden)?)
            }
            _ => return Ok(None),
        }))
    }
}

fn read_variables(view: &SourceView<'_>, names: Option<&BTreeSet<String>>) -> Result<Variables, RecordError> {
    let consumer = view.consumer;
    let variables = match names {
        None => view.state.variables(consumer)?,
        Some(names) => {
            let found = names.iter().filter_map(|name| view.state.variable(consumer, name).transpose());
            found.collect::<Result<_, _>>()?
        }
    };
    Ok(variables.into_iter().map(|variable| (variable.name.clone(), variable)).collect())
}

fn has_same_contenders(one: &Variable<BoundSecret>, other: &Variable<BoundSecret>) -> bool {
    one.contenders().map(|source| source.secret.id).eq(other.contenders().map(|source| source.secret.id))
}

fn name_source(view: &SourceView<'_>, source: &Source<BoundSecret>) -> Result<String, RecordError> {
    Ok(view.show_source(source)?.describe())
}

/// Sentences, each with the apps that it applies to.
#[derive(Default)]
struct Warnings(BTreeMap<String, AppNames>);

#[derive(Default)]
struct AppNames {
    visible: Vec<String>,
    hidden: usize,
}

impl Warnings {
    /// `app` is `None` if the caller may not see it.
    fn add(&mut self, app: Option<&str>, sentences: Vec<String>) {
        for sentence in sentences {
            let apps = self.0.entry(sentence).or_default();
            match app {
                Some(name) => apps.visible.push(name.to_owned()),
                None => apps.hidden += 1,
            }
        }
    }

    fn into_lines(self) -> Vec<String> {
        let total = self.0.len();
        let mut bytes = 0;
        let all = self.0.into_iter().map(|(sentence, apps)| sentence.replace(APPS, &apps.describe()));
        let mut lines: Vec<String> = all
            .take_while(|line| {
                bytes += line.len();
                bytes <= BYTES_MAX
            })
            .collect();

        if lines.len() < total {
            lines.push(format!("{} more warnings about variables: see `cinnabar app show`", total - lines.len()));
        }
        lines
    }
}

impl AppNames {
    fn describe(&self) -> String {
        let visible = join_first(&self.visible, NAMED_MAX);
        let hidden = match self.hidden {
            0 => return visible,
            1 => "an app that you may not see".to_owned(),
            count => format!("{count} apps that you may not see"),
        };
        if self.visible.is_empty() { hidden } else { format!("{visible} and {hidden}") }
    }
}
