//! The names that one watch follows, each with what a lookup would return for it.
//!
//! Names are grouped by the variable that they compete for, because a new secret can hide another one. A change is
//! followed by evaluating its groups again, with the same checks as a lookup.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem::discriminant,
};

use state::{BoundSecret, TypedKey, record::BindingTarget};
use types::{
    BindingName, ConsumerRef, Position, Revision, SecretId, StoreId, UnixMillis, Version,
    variables::{Origin, Status, Variable, name_variable},
};

use super::resume::Digest;
use crate::{
    LookupError, LookupTarget, Tag, VersionChoice,
    journal::Journal,
    listing::{LISTED_MAX, list_readable},
    prepare::{check_domain, check_granted, choose_version, is_uncovered},
    serving::View,
};

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Name {
    pub(super) variable: String,
    /// `BINDING`, or `BINDING/SECRET`.
    pub(super) path: String,
}

pub(super) struct Entry {
    pub(super) wanted: LookupTarget,
    pub(super) secret: SecretId,
    pub(super) outcome: Result<Readable, Box<LookupError>>,
}

pub(super) struct Readable {
    pub(super) store: StoreId,
    pub(super) version: Version,
    pub(super) written: UnixMillis,
    pub(super) tag: Tag,
    pub(super) rollout: Option<Position>,
    /// This name supplies its variable.
    pub(super) is_passed: bool,
    /// The revision since which every edge has served this value, if that is known.
    pub(super) since: Option<Revision>,
}

impl Entry {
    fn looks_like(&self, other: &Self) -> bool {
        match (&self.outcome, &other.outcome) {
            (Ok(one), Ok(other)) => {
                (one.tag, one.rollout, one.is_passed) == (other.tag, other.rollout, other.is_passed)
            }
            (Err(one), Err(other)) => discriminant(&**one) == discriminant(&**other),
            _ => false,
        }
    }
}

/// Why a consumer does not get a variable.
pub(super) enum Omission {
    /// No edge would pass it. The text is for people.
    Skipped(String),
    /// This edge cannot read the secret that supplies it.
    Unreadable(Box<LookupError>),
}

/// The groups that a change may have affected.
pub(super) enum Affected {
    All,
    Variables(BTreeSet<String>),
}

#[derive(Default)]
struct Bindings {
    /// The bindings to each whole store. The stores of single secrets are listed too.
    stores: BTreeMap<StoreId, Vec<BindingName>>,
    /// The bindings to single secrets, by variable.
    singles: BTreeMap<String, Vec<(BindingName, SecretId)>>,
}

pub(super) struct NameSet {
    pub(super) consumer: ConsumerRef,
    /// The view that the entries describe.
    edition: Option<u64>,
    bindings: Bindings,
    pub(super) entries: BTreeMap<Name, Entry>,
    variables_by_secret: BTreeSet<(SecretId, String)>,
    /// The secrets that have no entry because they lack the consumer's scope, but hide the others of their variable.
    denied: BTreeMap<String, SecretId>,
    pub(super) omitted: BTreeMap<String, Omission>,
    pub(super) digest: Digest,
    /// The names that the reader has yet to hear of. Those without an entry were removed.
    pub(super) unsent: BTreeSet<Name>,
}

impl NameSet {
    pub(super) fn new(consumer: ConsumerRef) -> Self {
        Self {
            consumer,
            edition: None,
            bindings: Bindings::default(),
            entries: BTreeMap::new(),
            variables_by_secret: BTreeSet::new(),
            denied: BTreeMap::new(),
            omitted: BTreeMap::new(),
            digest: Digest::default(),
            unsent: BTreeSet::new(),
        }
    }

    pub(super) fn find_affected(&self, journal: &Journal, view: &View) -> Result<Affected, LookupError> {
        let Some(changes) = self.edition.and_then(|seen| journal.list_changes(seen, view.edition)) else {
            return Ok(Affected::All);
        };

        let mut variables = BTreeSet::new();
        let mut have_stages_changed = false;
        for key in changes.iter().flat_map(|keys| keys.iter()) {
            match *key {
                TypedKey::Secret { store, secret } => self.add_variables(view, store, secret, &mut variables)?,
                TypedKey::Staged { secret } if let Some(staged) = view.state.staged(secret)? => {
                    self.add_variables(view, staged.store, secret, &mut variables)?;
                }
                TypedKey::Value { secret, .. }
                | TypedKey::Staged { secret }
                | TypedKey::Dropped { secret, .. }
                | TypedKey::Destroyed { secret } => variables.extend(self.list_variables(secret)),
                TypedKey::Selection { .. } => have_stages_changed = true,
                // A rollout can select an edge by its labels.
                TypedKey::Node { node } => have_stages_changed |= view.edge == Some(node),
                _ if self.is_unaffected_by(view, key) => {}
                _ => return Ok(Affected::All),
            }
        }

        if have_stages_changed {
            for (secret, staged) in view.state.all_staged()? {
                self.add_variables(view, staged.store, secret, &mut variables)?;
            }
        }
        Ok(Affected::Variables(variables))
    }

    /// Adds the variables that a secret has supplied, and the one that it may supply now.
    fn add_variables(
        &self,
        view: &View,
        store: StoreId,
        secret: SecretId,
        variables: &mut BTreeSet<String>,
    ) -> Result<(), LookupError> {
        variables.extend(self.list_variables(secret));
        if self.bindings.stores.get(&store).is_some_and(|whole| !whole.is_empty()) {
            variables.extend(view.state.secret(store, secret)?.map(|new| name_variable(new.name.as_str())));
        }
        Ok(())
    }

    /// A keyspace that is missing here only costs time.
    fn is_unaffected_by(&self, view: &View, key: &TypedKey) -> bool {
        match key {
            TypedKey::Store { store } | TypedKey::StoreScopes { store } | TypedKey::VersionLimit { store } => {
                !self.bindings.stores.contains_key(store)
            }
            TypedKey::Consumer { consumer } | TypedKey::Binding { consumer, .. } | TypedKey::App { consumer } => {
                *consumer != self.consumer
            }
            TypedKey::NodeDomains { node } => view.edge != Some(*node),
            // A name changes together with its record, and the caller is identified again before every part.
            TypedKey::SecretName { .. }
            | TypedKey::StoreName { .. }
            | TypedKey::ConsumerToken { .. }
            | TypedKey::ReadToken { .. }
            | TypedKey::Account { .. }
            | TypedKey::Dek { .. }
            | TypedKey::KeysRequested { .. }
            | TypedKey::Worker { .. }
            | TypedKey::WorkerVersion { .. }
            | TypedKey::WorkerServing { .. } => true,
            _ => false,
        }
    }

    fn list_variables(&self, secret: SecretId) -> impl Iterator<Item = String> {
        let from = self.variables_by_secret.range((secret, String::new())..);
        let supplied = from.take_while(move |(other, _)| *other == secret).map(|(_, variable)| variable);
        let hidden = self.denied.iter().filter(move |(_, other)| **other == secret).map(|(variable, _)| variable);
        supplied.chain(hidden).cloned()
    }

    /// Moves to `view`, and adds the names that look different there to `unsent`.
    pub(super) fn update(&mut self, view: &View, affected: Affected) -> Result<(), LookupError> {
        match affected {
            Affected::All => self.update_all(view)?,
            Affected::Variables(names) => {
                for name in names {
                    let variable = view.state.variable_from(view.viewpoint(), &self.consumer, &name)?;
                    self.update_group(view, &name, variable.as_ref())?;
                }
            }
        }

        if self.entries.len() > LISTED_MAX {
            return Err(LookupError::TooManyNames { consumer: self.consumer.clone(), max: LISTED_MAX });
        }
        self.edition = Some(view.edition);
        Ok(())
    }

    fn update_all(&mut self, view: &View) -> Result<(), LookupError> {
        // This stops at the limit, before a huge store is loaded.
        list_readable(view, &self.consumer, |_, _| ())?;

        self.edition = None;
        self.bindings = Bindings::default();
        for (binding, target) in view.state.list_binding_targets(&self.consumer)? {
            let whole = self.bindings.stores.entry(target.store()).or_default();
            match target {
                BindingTarget::Store { .. } => whole.push(binding),
                BindingTarget::Secret { secret, .. } => {
                    self.bindings.singles.entry(name_variable(binding.as_str())).or_default().push((binding, secret));
                }
            }
        }

        let known = self.entries.keys().map(|name| &name.variable).chain(self.bindings.singles.keys());
        let known = known.chain(self.omitted.keys());
        let mut without_source: BTreeSet<String> = known.cloned().collect();
        for variable in view.state.variables_from(view.viewpoint(), &self.consumer, None)? {
            without_source.remove(&variable.name);
            self.update_group(view, &variable.name, Some(&variable))?;
        }
        without_source.iter().try_for_each(|name| self.update_group(view, name, None))
    }

    fn update_group(
        &mut self,
        view: &View,
        variable: &str,
        sources: Option<&Variable<BoundSecret>>,
    ) -> Result<(), LookupError> {
        let passed = if let Some(sources) = sources { self.find_passed(view, sources)? } else { None };

        // Read everything first, so that a failed read leaves the group as it was.
        let mut group = Vec::new();
        for (wanted, secret) in self.list_targets(variable, sources) {
            let outcome = match self.evaluate(view, &wanted, passed.as_ref() == Some(&wanted)) {
                Ok(readable) => Ok(readable),
                // A state that the edge could not store has withdrawn the name.
                Err(LookupError::NotBound { .. } | LookupError::NoSuchSecret { .. }) => continue,
                Err(error @ (LookupError::Unreadable | LookupError::Corrupt)) => return Err(error),
                Err(error) => Err(Box::new(error)),
            };

            let path = match &wanted.secret {
                Some(secret) => format!("{}/{secret}", wanted.binding),
                None => wanted.binding.to_string(),
            };
            group.push((Name { variable: variable.to_owned(), path }, Entry { wanted, secret, outcome }));
        }

        match explain_omission(sources, passed.as_ref(), &group) {
            Some(omission) => self.omitted.insert(variable.to_owned(), omission),
            None => self.omitted.remove(variable),
        };

        let mut before = self.take_group(variable);
        match sources.filter(|sources| sources.status == Status::Denied) {
            Some(denied) => self.denied.insert(variable.to_owned(), denied.source.secret.id),
            None => self.denied.remove(variable),
        };
        for (name, entry) in group {
            if !before.remove(&name).is_some_and(|old| old.looks_like(&entry)) {
                self.unsent.insert(name.clone());
            }

            self.digest.add(&name, &entry);
            self.variables_by_secret.insert((entry.secret, variable.to_owned()));
            self.entries.insert(name, entry);
        }

        self.unsent.extend(before.into_keys());
        Ok(())
    }

    fn take_group(&mut self, variable: &str) -> BTreeMap<Name, Entry> {
        let bound = |path: String| Name { variable: variable.to_owned(), path };
        let all = bound(String::new())..bound(char::MAX.into());
        let group: BTreeMap<_, _> = self.entries.extract_if(all, |_, _| true).collect();

        for (name, entry) in &group {
            self.digest.remove(name, entry);
            self.variables_by_secret.remove(&(entry.secret, variable.to_owned()));
        }
        group
    }

    /// Lists a group's names. `sources` has each secret only once, although several bindings may lead to it.
    fn list_targets(&self, variable: &str, sources: Option<&Variable<BoundSecret>>) -> Vec<(LookupTarget, SecretId)> {
        let singles = self.bindings.singles.get(variable).into_iter().flatten();
        let mut targets: Vec<_> = singles.map(|(binding, secret)| (make_target(binding, None), *secret)).collect();

        for source in sources.iter().flat_map(|sources| sources.contenders().chain(&sources.hidden)) {
            let BoundSecret { id, record, .. } = &source.secret;
            if name_variable(record.name.as_str()) == variable {
                let whole = self.bindings.stores.get(&record.store).into_iter().flatten();
                targets.extend(whole.map(|binding| (make_target(binding, Some(record.name.clone())), *id)));
            }
        }
        targets
    }

    fn find_passed(&self, view: &View, variable: &Variable<BoundSecret>) -> Result<Option<LookupTarget>, LookupError> {
        let Some(source) = variable.passed_source() else { return Ok(None) };
        if is_uncovered(&view.state, &self.consumer, variable)? {
            return Ok(None);
        }
        if let Some(newer) = &view.unstored
            && newer
                .variable_from(view.viewpoint(), &self.consumer, &variable.name)?
                .is_none_or(|newer| newer.status != Status::Passed)
        {
            return Ok(None);
        }

        let secret = (source.origin != Origin::Binding).then(|| source.secret.record.name.clone());
        Ok(Some(make_target(&source.secret.binding, secret)))
    }

    fn evaluate(&self, view: &View, wanted: &LookupTarget, is_passed: bool) -> Result<Readable, LookupError> {
        let permitted = check_granted(view, self.consumer.clone(), wanted)?;
        let chosen = choose_version(&permitted, wanted)?;
        // Only a value's own record says whether it is in a key domain that the edge lacks.
        if !view.foreign.is_empty()
            && let Some(record) = view.state.value(permitted.id, &chosen.entry)?
        {
            check_domain(view, &record)?;
        }

        // A stage reaches an edge without changing the secret's record.
        let stamp = if permitted.secret.candidate.is_none() { permitted.secret.extras.changed } else { None };
        Ok(Readable {
            store: permitted.secret.store,
            version: chosen.entry.version,
            written: chosen.entry.created,
            tag: chosen.entry.value_id.into(),
            rollout: chosen.rollout,
            is_passed,
            since: stamp.map(|stamp| stamp.revision),
        })
    }
}

fn explain_omission(
    sources: Option<&Variable<BoundSecret>>,
    passed: Option<&LookupTarget>,
    group: &[(Name, Entry)],
) -> Option<Omission> {
    let mut errors = group.iter().filter_map(|(_, entry)| Some((&entry.wanted, entry.outcome.as_ref().err()?)));
    if let Some(passed) = passed {
        return errors.find(|(wanted, _)| *wanted == passed).map(|(_, error)| Omission::Unreadable(error.clone()));
    }

    let reason = match sources.map(|sources| sources.status) {
        Some(Status::Conflict) => "several secrets have this name".to_owned(),
        Some(Status::Withheld(_)) => {
            "the name changes how programs run: see `cinnabar app allow --variable`".to_owned()
        }
        // Naming it would reveal a secret that the consumer may not see, unless it hides one that the consumer may.
        Some(Status::Denied) if group.is_empty() => return None,
        Some(Status::Denied) => "the secret that takes precedence lacks this consumer's scope".to_owned(),
        Some(Status::Passed) | None => errors.next()?.1.to_string(),
    };
    Some(Omission::Skipped(reason))
}

fn make_target(binding: &BindingName, secret: Option<types::SecretName>) -> LookupTarget {
    LookupTarget { binding: binding.clone(), secret, which: VersionChoice::Current }
}
