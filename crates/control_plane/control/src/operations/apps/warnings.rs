//! Warns when a change hides, replaces, withholds or removes a variable of an app or a plain consumer.
//!
//! The write path compares the variables before and after each command, so every operation and every front end reports
//! the same warnings.

mod changed_names;

use std::collections::{BTreeMap, BTreeSet, btree_map::Entry};

use state::{
    BoundSecret, CommandBody, NewValue, RecordError, State,
    record::{AppRecord, BoundTo},
    target::{SecretEffect, StoreEffect, Target},
};
use types::{
    ConsumerRef, SecretId, StoreId, join_first,
    variables::{NameRisk, Origin, Source, Status, Variable, name_variable},
};
use wire::{reason, v1::Warning};

use self::changed_names::{Candidates, ChangedNames};
use super::view::SourceView;
use crate::request::{caller::Caller, names::name_app};

/// Bounds the work for a store that very many consumers read.
const CONSUMERS_MAX: usize = 1000;
/// New values cannot change which secret an app gets, so only this many of a store's readers are checked for them.
const FEW_CONSUMERS: usize = 10;
/// Up to this many secrets and [`FEW_CONSUMERS`], the check is quicker than a switch to a blocking thread.
const FEW_SECRETS: usize = 64;
/// A warning names at most this many apps or variables.
const NAMED_MAX: usize = 5;
/// The warnings are kept for a retry, so they count against the cache of requests.
const BYTES_MAX: usize = 3000;

/// What a command may change about variables.
pub(crate) struct VariableChange {
    /// `None` if the command only replaces values, so that the state after it will do. Holding a state is not free.
    before: Option<State>,
    subject: Subject,
    limit_for_new_values: usize,
}

struct AppliedChange {
    before: State,
    subject: Subject,
    limit_for_new_values: usize,
}

enum Subject {
    /// Any variable of this consumer.
    Consumer(ConsumerRef),
    /// One variable of this consumer, whose binding to a single secret changes.
    Binding(ConsumerRef, String),
    /// The existence or the scopes of a store.
    Store(StoreId),
    Secrets {
        store: StoreId,
        secrets: Vec<SecretId>,
        /// A new value changes nothing about a single binding, but a deletion or a new scope can end it.
        affects_single_bindings: bool,
    },
}

/// The consumers to compare. There is one more than `limit` if some are left out.
struct Check {
    consumers: BTreeSet<ConsumerRef>,
    limit: usize,
    /// If `None`, any variable may have changed.
    names: Option<ChangedNames>,
}

impl VariableChange {
    /// Returns `None` if the command concerns no consumer.
    #[deny(clippy::wildcard_enum_match_arm)]
    pub(crate) fn expect(state: &State, body: &CommandBody) -> Option<Self> {
        let has_readers = |store| !state.list_store_readers(store, 1).is_empty();
        let subject = match body.target() {
            Target::App(_) if body.kind() == state::CommandKind::RenameApp => return None,
            Target::Binding(consumer, name, None | Some((_, BoundTo::Secret(_))))
                if state.list_store_bindings(consumer).is_ok_and(|all| all.iter().all(|bound| bound.name != *name)) =>
            {
                Subject::Binding(consumer.clone(), name_variable(name.as_str()))
            }
            Target::Binding(consumer, ..) | Target::App(consumer) => Subject::Consumer(consumer.clone()),
            Target::NewApp(new) => Subject::Consumer(new.consumer.clone()),
            Target::Store(_, store, StoreEffect::Edit | StoreEffect::Delete) => {
                has_readers(store).then_some(Subject::Store(store))?
            }
            Target::Secrets(secrets) => {
                let affects_single_bindings = match secrets.effect {
                    SecretEffect::Write | SecretEffect::Repoint => secrets.also_deletes,
                    SecretEffect::Edit | SecretEffect::Delete => true,
                    SecretEffect::Rotate | SecretEffect::Destroy | SecretEffect::Maintain => return None,
                };
                if !affects_single_bindings && !has_readers(secrets.store) {
                    return None;
                }
                Subject::Secrets { store: secrets.store, secrets: secrets.list_ids(), affects_single_bindings }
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
        let before = (!only_replaces_values(body)).then(|| state.clone());
        Some(Self { before, subject, limit_for_new_values: FEW_CONSUMERS })
    }

    /// A dry run exists for its warnings, so it checks new values as widely as other changes.
    pub(crate) fn for_dry_run(self) -> Self {
        Self { limit_for_new_values: CONSUMERS_MAX, ..self }
    }

    /// If not, [`Self::warn`] can be given the state before the command.
    pub(crate) const fn needs_result(&self) -> bool {
        self.before.is_some()
    }

    pub(crate) async fn warn(self, caller: Caller, after: State) -> Vec<Warning> {
        let Self { before, subject, limit_for_new_values } = self;
        let change = AppliedChange { before: before.unwrap_or_else(|| after.clone()), subject, limit_for_new_values };

        let is_small = matches!(&change.subject, Subject::Secrets { secrets, .. } if secrets.len() <= FEW_SECRETS);
        let planned = is_small.then(|| change.plan_check(&after));
        let is_quick = matches!(&planned, Some(Ok(check)) if check.consumers.len().min(check.limit) <= FEW_CONSUMERS);
        let describe = move || change.describe(&after, &caller, planned.unwrap_or_else(|| change.plan_check(&after))?);

        match if is_quick { Ok(describe()) } else { tokio::task::spawn_blocking(describe).await } {
            Ok(Ok(lines)) => lines.into_iter().map(|line| Warning::new(reason::VARIABLE_AFFECTED, line)).collect(),
            _ => vec![Warning::new(reason::REPLY_INCOMPLETE, "the variables of apps could not be checked")],
        }
    }
}

fn only_replaces_values(body: &CommandBody) -> bool {
    let keep_scopes = |values: &[NewValue]| values.iter().all(|new| new.scopes.is_none());
    match body {
        CommandBody::SetValue { scopes, .. } => scopes.is_none(),
        CommandBody::SetValues { values, create, .. } | CommandBody::SetValuesByPlan { values, create, .. } => {
            create.is_empty() && keep_scopes(values)
        }
        CommandBody::WriteSecrets(write) => {
            write.create.is_empty() && write.delete.is_empty() && keep_scopes(&write.values)
        }
        _ => false,
    }
}

/// Adds those who bind `target`, until there are more than `limit`. A consumer can bind it several times.
fn add_readers(state: &State, target: BoundTo, limit: usize, consumers: &mut BTreeSet<ConsumerRef>) {
    let mut after = None;
    while consumers.len() <= limit {
        let wanted = limit + 1 - consumers.len();
        let page = state.bound_by_after(target, after.as_ref(), wanted);
        after = page.get(wanted - 1).cloned();
        consumers.extend(page.into_iter().map(|(consumer, _)| consumer));
        if after.is_none() {
            return;
        }
    }
}

impl AppliedChange {
    fn plan_check(&self, after: &State) -> Result<Check, RecordError> {
        let before = &self.before;
        let (store, names, single) = match &self.subject {
            Subject::Consumer(consumer) | Subject::Binding(consumer, _) => {
                return Ok(Check { consumers: BTreeSet::from([consumer.clone()]), limit: 1, names: None });
            }
            Subject::Store(store) => (*store, ChangedNames::of_store(before, after, *store)?, &[][..]),
            Subject::Secrets { store, secrets, affects_single_bindings } => {
                let single = if *affects_single_bindings { &secrets[..] } else { &[] };
                (*store, ChangedNames::of_secrets(before, after, *store, secrets)?, single)
            }
        };

        let limit = if names.has_only_new_values() { self.limit_for_new_values } else { CONSUMERS_MAX };
        let mut consumers = BTreeSet::new();
        for target in [BoundTo::Store(store)].into_iter().chain(single.iter().copied().map(BoundTo::Secret)) {
            add_readers(before, target, limit, &mut consumers);
        }
        Ok(Check { consumers, limit, names: Some(names) })
    }

    fn describe(&self, after: &State, caller: &Caller, check: Check) -> Result<Vec<String>, RecordError> {
        let Check { mut consumers, limit, mut names } = check;
        let is_cut = consumers.len() > limit;
        if is_cut {
            consumers.pop_last();
        }
        if is_cut && let Subject::Secrets { store, .. } | Subject::Store(store) = self.subject {
            consumers.extend(self.before.find_app_of_store(store)?);
        }

        let mut warnings = Warnings::default();
        let mut sentences_for_all = BTreeMap::<_, Vec<String>>::new();
        for consumer in &consumers {
            let app_after = after.app(consumer)?;
            let is_app_after = app_after.is_some();
            let app = if is_app_after { app_after } else { self.before.app(consumer)? };
            if app.is_none() && !self.binds_whole_store(after, consumer)? {
                continue;
            }

            let own_store = app.as_ref().map(|app| app.store);
            let comparison = Comparison {
                before: SourceView { state: &self.before, caller, consumer, own_store },
                after: SourceView { state: after, caller, consumer, own_store },
                written: if let Subject::Secrets { secrets, .. } = &self.subject { secrets } else { &[] },
            };
            let candidates =
                names.as_mut().map(|names| names.find_candidates(after, consumer, own_store)).transpose()?;
            let mut sentences = match candidates {
                None if let Subject::Binding(_, name) = &self.subject => {
                    comparison.describe(Some(&BTreeSet::from([name.clone()])))?
                }
                None => comparison.describe(None)?,
                Some(Candidates::None) => Vec::new(),
                Some(Candidates::Own(names)) => comparison.describe(Some(&names))?,
                Some(Candidates::Common(names)) => match sentences_for_all.entry((consumer.kind, app.is_some())) {
                    Entry::Occupied(known) => known.get().clone(),
                    Entry::Vacant(vacant) => vacant.insert(comparison.describe(Some(names))?).clone(),
                },
            };

            if let Some(app) = &app {
                sentences.extend(comparison.describe_exposure(app)?);
            }
            if app.is_some() && !is_app_after {
                sentences.push(format!("{APPS} is now a plain consumer, because it no longer reads its own store"));
            }
            if !sentences.is_empty() {
                // Whoever sees a store may list the plain consumers that are bound to it.
                let is_visible = own_store.is_none_or(|store| caller.sees_store(consumer.account, store));
                warnings.add(is_visible.then(|| name_app(consumer)).as_deref(), sentences);
            }
        }

        let mut lines = warnings.into_lines();
        if is_cut && (limit == CONSUMERS_MAX || !lines.is_empty()) {
            lines.push(format!("only {limit} consumers were checked for hidden or conflicting variables"));
        }
        Ok(lines)
    }

    /// A consumer with only single bindings, such as a Worker, changes its variables only when somebody names them.
    fn binds_whole_store(&self, after: &State, consumer: &ConsumerRef) -> Result<bool, RecordError> {
        Ok(!self.before.list_store_bindings(consumer)?.is_empty() || !after.list_store_bindings(consumer)?.is_empty())
    }
}

/// Stands for the apps in a sentence, so that equal sentences about several apps become one warning.
const APPS: &str = "{apps}";

/// One consumer before and after a command.
struct Comparison<'a> {
    before: SourceView<'a>,
    after: SourceView<'a>,
    /// The secrets that the command names. Their writer is warned even if they were hidden before.
    written: &'a [SecretId],
}

type Variables = BTreeMap<String, Variable<BoundSecret>>;

impl Comparison<'_> {
    fn describe(&self, names: Option<&BTreeSet<String>>) -> Result<Vec<String>, RecordError> {
        let old = read_variables(&self.before, names)?;
        let new = read_variables(&self.after, names)?;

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
            (Status::Denied, ..) if is_relevant => {
                format!("{APPS} will not get {name}, because {source} lacks its scope and hides the other secrets")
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
        Some(names) => view.state.variables_named(consumer, names)?,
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
