//! Decides what each name of an atomic write means in one state, and which values are left out as unchanged.

use std::collections::BTreeSet;

use state::{BoundSecret, List, NewIngredient, Reason, State, record::SecretRecord};
use types::{
    ConsumerRef, SecretId, SecretName, join_first,
    variables::{Origin, Status, name_variable},
};
use wire::{
    ErrorKind, reason,
    v1::{self, ChangeAction},
};

use super::request::{Address, Addressed, Condition, Put, Request, reject_repeated_name};
use crate::{
    core::Core,
    error::{ApiError, from_rejection},
    operations::secrets::{
        Comparer, NewItem, find_writable_store,
        plans::{Base, describe_target},
        sealing::FoundSecret,
    },
    request::{caller::Caller, resolve::ResolvedStore},
};

const NAMED_MAX: usize = 5;

pub(super) struct Update<'a> {
    pub(super) put: &'a Put,
    pub(super) found: FoundSecret,
    pub(super) may_read: bool,
    rollout: Rollout,
    /// The secret has the requested value, type, scopes and comment, and the caller may know that.
    is_unchanged: bool,
}

/// How a put relates to its secret's running rollout.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Rollout {
    None,
    /// The value is the candidate.
    Repeated,
    Replaced,
}

pub(super) struct Resolved<'a> {
    pub(super) store: ResolvedStore,
    pub(super) updates: Vec<Update<'a>>,
    /// The puts for the store's own secrets that are left out.
    pub(super) skipped: Vec<Update<'a>>,
    pub(super) creations: Vec<NewItem>,
    pub(super) deletions: Vec<SecretId>,
    /// Whether bindings may prevent a deletion.
    pub(super) is_bound: bool,
    /// `None` unless the request has or asks for a plan, or leaves values out.
    pub(super) base: Option<Base>,
    /// Only for a dry run.
    pub(super) notes: Vec<v1::SecretChange>,
    /// The built values that already contain a new value of this write, each with the ingredients that it then has.
    pub(super) prepared: Vec<(SecretId, Vec<NewIngredient>)>,
}

struct Resolver<'a, 'b> {
    request: &'a Request,
    state: &'b State,
    comparer: Comparer<'b>,
    /// The store's app, if the request needs it.
    app: Option<ConsumerRef>,
    /// The secrets that an import gives older values, as an outdated export would.
    restored: Vec<String>,
    /// Those that have a destroyed version, whose value the import may have.
    unchecked: Vec<String>,
    resolved: Resolved<'a>,
}

impl Request {
    pub(super) fn resolve(&self, core: &Core, state: &State, caller: &Caller) -> Result<Resolved<'_>, ApiError> {
        let store = find_writable_store(state, caller, &self.store)?;
        // Where no name can be misspelt, `apply` checks the conditions, so that the audit log has the attempt.
        let all_exist = self.entries().all(|(address, _)| matches!(address, Address::Existing(_)));
        if !self.only_creates() && !all_exist {
            self.check_conditions(state, &store)?;
        }

        let has_base = self.has_base();
        let needs_app = has_base || self.puts.iter().any(|put| !put.defaults_for.is_empty());
        let app = if needs_app { state.find_app_of_store(store.id)? } else { None };
        let resolved = Resolved {
            store,
            updates: Vec::with_capacity(self.puts.len()),
            skipped: Vec::new(),
            creations: Vec::new(),
            deletions: Vec::new(),
            is_bound: false,
            base: has_base.then(Base::default),
            notes: Vec::new(),
            prepared: Vec::new(),
        };
        let comparer = Comparer::new(core, state, caller);
        Resolver { request: self, state, comparer, app, restored: Vec::new(), unchecked: Vec::new(), resolved }
            .resolve()
    }

    pub(super) fn check_conditions(&self, state: &State, store: &ResolvedStore) -> Result<(), ApiError> {
        let mut failed = Vec::new();
        for (address, condition) in self.entries().filter(|(_, condition)| *condition != Condition::None) {
            let found = address.find(state, store)?;
            if !condition.holds(state, &found) {
                failed.push(match found {
                    Addressed::Secret(_, record) => record.name,
                    Addressed::Free(name) => name.clone(),
                });
            }
        }
        if failed.is_empty() {
            return Ok(());
        }

        let (secrets, more) = List::fit_names(&failed);
        Err(from_rejection(Reason::ConditionFailed { secrets, more }.into()))
    }
}

impl<'a> Resolver<'a, '_> {
    fn resolve(mut self) -> Result<Resolved<'a>, ApiError> {
        let request = self.request;
        let missing = self.add_deletions()?;
        if request.only_creates() {
            let to_item = |put: &Put| put.address.name().map(|name| put.to_new_item(name));
            self.resolved.creations.extend(request.puts.iter().filter_map(to_item));
        } else {
            request.puts.iter().try_for_each(|put| self.add_put(put))?;
        }

        // A name that has gone since the plan is a reason to plan again, and not a mistake.
        if let Some(base) = &self.resolved.base {
            base.check(&request.base)?;
        }
        if !missing.is_empty() {
            let (secrets, more) = List::fit_names(&missing);
            return Err(from_rejection(Reason::NothingToDelete { secrets, more }.into()).with_subject("secret"));
        }

        if request.skips_unchanged {
            self.skip_unchanged()?;
        }
        self.check_defaults()?;
        self.check_nothing_is_restored()?;
        self.find_prepared_values();
        Ok(self.resolved)
    }

    fn check_nothing_is_restored(&self) -> Result<(), ApiError> {
        let reject = |reason, names: &[String], what: &str| {
            let names = join_first(names, NAMED_MAX);
            let message = format!("this import {what} of {names}, and so undo a later change");
            let error = ApiError::new(ErrorKind::Precondition, message).with_reason(reason);
            Err(error.with_argument("store", &self.resolved.store.record.name).with_argument("secrets", names))
        };
        if !self.restored.is_empty() {
            return reject(reason::IMPORT_UNDOES_CHANGE, &self.restored, "would put back an older value");
        }

        // A file that lists only what it changes is a rotation, which nothing may block.
        let is_whole_file = self.resolved.updates.iter().any(|update| update.found.is_from_whole_file);
        if !self.unchecked.is_empty() && is_whole_file {
            return reject(reason::IMPORT_MAY_UNDO_CHANGE, &self.unchecked, "may put back a destroyed value");
        }
        Ok(())
    }

    /// Lets a client that writes one secret at a time replace a password: it writes the URL first.
    fn find_prepared_values(&mut self) {
        let Resolved { store, updates, prepared, .. } = &mut self.resolved;
        let new_values = updates.iter().filter(|update| update.put.field.is_none());
        let new_values = new_values.map(|update| (update.found.id, &update.put.new.value[..]));

        let dependants = new_values.clone().flat_map(|(id, _)| self.state.list_dependants(id));
        for (_, built) in dependants.filter(|(other, _)| *other == store.id).collect::<BTreeSet<_>>() {
            if !updates.iter().any(|update| update.found.id == built) {
                let ingredients = self.comparer.find_prepared_ingredients(store.id, built, new_values.clone());
                prepared.extend(ingredients.map(|ingredients| (built, ingredients)));
            }
        }
    }

    /// Returns the names that the store lacks.
    fn add_deletions(&mut self) -> Result<Vec<SecretName>, ApiError> {
        let mut missing = Vec::new();
        for deletion in &self.request.deletions {
            match deletion.address.find(self.state, &self.resolved.store)? {
                Addressed::Secret(id, record) => {
                    self.add_to_plan(&record.name, Some((id, &record)), ChangeAction::Removed)?;
                    if self.request.skips_unchanged && self.request.is_dry_run {
                        let unlistable = self.find_unlistable(id, &record)?;
                        self.resolved.notes.last_mut().into_iter().for_each(|note| note.set_unlistable(unlistable));
                    }
                    self.resolved.is_bound |= !self.request.force && self.state.is_bound(id);
                    self.resolved.deletions.push(id);
                }
                Addressed::Free(name) => {
                    self.add_to_plan(name, None, ChangeAction::Removed)?;
                    missing.push(name.clone());
                }
            }
        }
        Ok(missing)
    }

    fn find_unlistable(&self, id: SecretId, record: &SecretRecord) -> Result<v1::Unlistable, ApiError> {
        let shape = self.comparer.find_shape(id, record);
        let scopes = self.state.scopes_of(record)?;
        let is_out_of_scope = self.app.as_ref().is_some_and(|app| !scopes.admits(app.kind));
        Ok(if is_out_of_scope && shape != v1::Unlistable::NotText { v1::Unlistable::OutOfScope } else { shape })
    }

    fn add_put(&mut self, put: &'a Put) -> Result<(), ApiError> {
        let name = match put.address.find(self.state, &self.resolved.store)? {
            Addressed::Secret(id, record) => return self.add_update(put, id, record),
            Addressed::Free(name) => name,
        };

        let skips_unchanged = self.request.skips_unchanged;
        let supplier = self.find_supplier(name.as_str())?;
        let mut action = ChangeAction::Added;
        match supplier {
            Some((Origin::OwnStore, found)) if skips_unchanged => return self.add_update(put, found.id, found.record),
            Some((_, ref found)) if skips_unchanged && self.has_value(found, put)? => action = ChangeAction::Unchanged,
            _ => self.resolved.creations.push(put.to_new_item(name)),
        }

        let shared = supplier.as_ref().filter(|(origin, _)| *origin != Origin::OwnStore);
        self.add_to_plan(name, shared.map(|(_, found)| (found.id, &found.record)), action)
    }

    /// Finds the secret from which the store's app gets a variable.
    fn find_supplier(&self, name: &str) -> Result<Option<(Origin, BoundSecret)>, ApiError> {
        let Some(app) = &self.app else { return Ok(None) };
        let variable = self.state.variable(app, &name_variable(name))?;
        Ok(variable
            .filter(|variable| variable.rivals.is_empty() && variable.status != Status::Denied)
            .map(|found| (found.source.origin, found.source.secret)))
    }

    /// Whether a secret of another store has all that the put asks for, and the caller may know that. Fails if only its
    /// rollout has the value, which an abort would take away.
    fn has_value(&self, found: &BoundSecret, put: &Put) -> Result<bool, ApiError> {
        let lacks_type = put.is_plain && !self.state.is_plain(found.id)
            || put.is_json_object && !self.state.is_json_object(found.record.store, found.id);
        let wants_own_secret =
            put.new.comment.is_some() || put.new.scopes.is_some() || put.new.version > 1 || lacks_type;
        if wants_own_secret || !self.comparer.may_read(found.id, &found.record) {
            return Ok(false);
        }

        let Some(version) = self.comparer.find_same_version(found.id, &found.record, &put.new.value) else {
            return Ok(false);
        };
        if self.state.staged(found.id)?.is_some_and(|staged| staged.version == version) {
            return Err(from_rejection(Reason::SecretInRollout { secret: found.record.name.clone() }.into()));
        }
        Ok(true)
    }

    fn add_update(&mut self, put: &'a Put, id: SecretId, record: SecretRecord) -> Result<(), ApiError> {
        // A deletion may have addressed it by its id.
        if self.resolved.deletions.contains(&id) {
            return Err(reject_repeated_name(&record.name));
        }
        if (put.is_json_object || put.field.is_some()) && !self.state.is_json_object(record.store, id) {
            return Err(from_rejection(Reason::SecretNotJsonObject { secret: record.name }.into()));
        }
        if put.field.is_some() {
            let found = FoundSecret::for_field(self.state, id, record);
            let update = Update { put, found, may_read: false, rollout: Rollout::None, is_unchanged: false };
            self.resolved.updates.push(update);
            return Ok(());
        }

        let may_read = self.comparer.may_read(id, &record);
        let served = self.state.served_version(id, &record)?;
        let is_staged = served != record.current || record.is_provisional();
        let edits_metadata = put.edits_metadata(&record);
        let is_type_wrong = put.is_plain && !self.state.is_plain(id);

        // Only a plan needs the record afterwards.
        let planned = self.resolved.base.is_some().then(|| record.clone());
        let mut found = FoundSecret::compare(self.state, &self.comparer, id, record, &put.new);
        if self.request.is_dry_run && !may_read {
            found.same_as = None;
        }

        let is_served = found.same_as == Some(served);
        let rollout = match (is_staged, is_served) {
            (false, _) => Rollout::None,
            (true, true) => Rollout::Repeated,
            (true, false) => Rollout::Replaced,
        };
        // A put that is left out would escape its check.
        let is_expected = put.new.expect.is_none_or(|expected| expected == served);
        let is_unchanged = may_read && is_served && is_expected && !edits_metadata && !is_type_wrong;
        self.resolved.updates.push(Update { put, found, may_read, rollout, is_unchanged });

        let Some(record) = planned else { return Ok(()) };
        // A condition shows that the caller has seen the current value, and means to replace it.
        let is_blind = self.request.skips_unchanged && put.condition == Condition::None && put.new.expect.is_none();
        if is_blind && !is_served && self.comparer.may_undo_change(id, &record) {
            if self.comparer.had_value(id, &record, &put.new.value) {
                self.restored.push(record.name.to_string());
            } else if self.state.destroyed_versions(id)?.is_some() {
                self.unchecked.push(record.name.to_string());
            }
        }

        let has_written =
            [record.current, served].iter().any(|version| self.comparer.has_written(id, &record, *version));
        let action = match (may_read, has_written) {
            (true, _) if is_unchanged => ChangeAction::Unchanged,
            (true, _) => ChangeAction::Changed,
            (false, true) => ChangeAction::Set,
            (false, false) => ChangeAction::Rewritten,
        };
        self.add_to_plan(&record.name, Some((id, &record)), action)
    }

    fn add_to_plan(
        &mut self,
        name: &SecretName,
        found: Option<(SecretId, &SecretRecord)>,
        action: ChangeAction,
    ) -> Result<(), ApiError> {
        let Resolved { store, base, notes, .. } = &mut self.resolved;
        if let Some(base) = base {
            base.add(self.state, name.as_str(), found);
        }
        if self.request.is_dry_run {
            notes.push(describe_target(self.state, store.id, name.as_str(), found, action)?);
        }
        Ok(())
    }

    /// A value that is being rolled out stays in the write if that ends its rollout, which would drop the value.
    fn skip_unchanged(&mut self) -> Result<(), ApiError> {
        let Resolved { store, updates, skipped, creations, deletions, .. } = &mut self.resolved;
        let mut ends_rollout = self.request.plan.is_some()
            || updates.iter().any(|update| update.rollout != Rollout::None && !update.is_unchanged);
        for secret in &*deletions {
            ends_rollout |= self.state.staged(*secret)?.is_some();
        }

        // Left out, such a value would reach some edges later than the rest of the write, or never.
        let changes_others =
            !creations.is_empty() || !deletions.is_empty() || updates.iter().any(|update| !update.is_unchanged);
        if let Some(repeated) = updates.iter().find(|update| update.rollout == Rollout::Repeated)
            && changes_others
            && !ends_rollout
        {
            if self.state.default_plan(store.id)?.is_none() {
                return Err(from_rejection(Reason::SecretInRollout { secret: repeated.found.name.clone() }.into()));
            }
            ends_rollout = true;
        }

        let is_skipped =
            |update: &mut Update<'_>| update.is_unchanged && (update.rollout == Rollout::None || !ends_rollout);
        let has_unchanged = updates.iter().any(|update| update.is_unchanged && update.put.condition == Condition::None);
        skipped.extend(updates.extract_if(.., is_skipped));

        // A rotation lists only what it changes. A file that is kept in Git also has the rest. So has an edited
        // export, but with conditions.
        let is_whole_file = has_unchanged || updates.len() + deletions.len() >= self.state.count_secrets(store.id)?;
        updates.iter_mut().for_each(|update| update.found.is_from_whole_file = is_whole_file);
        Ok(())
    }

    fn keeps_a_value(&self, name: &SecretName) -> Result<bool, ApiError> {
        let found = match self.state.secret_by_name(self.resolved.store.id, name)? {
            None => self.find_supplier(name.as_str())?.map(|(_, found)| (found.id, found.record)),
            own => own,
        };
        let blanks_it = |put: &Put| put.address.name() == Some(name) && put.new.value.is_empty();
        Ok(found.is_some_and(|(id, record)| !self.comparer.is_empty(id, &record))
            && !self.request.puts.iter().any(blanks_it))
    }

    /// A reference sees only its own file, so its default would take the place of a value that the store has.
    fn check_defaults(&self) -> Result<(), ApiError> {
        let mut hidden = BTreeSet::new();
        for put in &self.request.puts {
            let updated = || self.resolved.updates.first().map(|update| &update.found.name);
            let Some(own_name) = put.address.name().or_else(updated) else { continue };
            for name in put.defaults_for.iter().take(state::limits::INGREDIENTS_MAX) {
                let Ok(secret) = SecretName::new(name.as_str()) else { continue };
                if secret != *own_name && self.keeps_a_value(&secret)? {
                    hidden.insert(format!("{name} in {own_name}"));
                }
            }
        }

        if hidden.is_empty() {
            return Ok(());
        }
        let message = format!(
            "a default or nothing would be inserted although {} has a value, because references see only their own \
             file: {}",
            self.resolved.store.record.name,
            join_first(&Vec::from_iter(hidden), NAMED_MAX)
        );
        Err(ApiError::new(ErrorKind::Precondition, message).with_reason(reason::DEFAULT_HIDES_VARIABLE))
    }
}
