//! Creates, changes, deletes and undeletes apps.
//!
//! These commands consist of ordinary steps, such as creating a store, each with its usual permission and rules. They
//! share one change set, so a reader sees a new app together with its values, or not at all.

pub(super) mod conflicts;
pub(super) mod deletion;
pub(super) mod guard;
pub(super) mod owners;
pub(super) mod renaming;
pub(super) mod rewiring;
pub(super) mod store_orders;

use types::{
    AccountId, BindingName, ConsumerRef, KeyDomain, Scope, ScopeSet, StoreId, StoreName,
    variables::{NameRisk, name_variable},
};

use super::{Halt, Identity, Verdict, View, backups, gate, places, reject};
use crate::{
    AppEdit, CommandBody, Feature, NewApp, Prefix, Reason, RecordError, ReplyBody, State, key,
    limits::ALLOWED_NAMES_MAX,
    record::{AppRecord, BindingTarget, BoundTo, Place},
};

/// Runs ordinary commands as parts of the current one, with its caller's rights.
pub(crate) struct Steps<'a> {
    pub(crate) identity: &'a Identity,
    pub(crate) handler: fn(&mut View<'_>, &Identity, &CommandBody) -> Verdict<ReplyBody>,
}

impl Steps<'_> {
    fn run(&self, view: &mut View<'_>, step: &CommandBody) -> Verdict<ReplyBody> {
        gate::permit_body(view, self.identity, step)?;
        (self.handler)(view, self.identity, step)
    }
}

fn find_app(view: &View<'_>, consumer: &ConsumerRef) -> Verdict<AppRecord> {
    match view.state.app(consumer)? {
        Some(app) => Ok(app),
        None => reject(Reason::NoApp { consumer: consumer.clone() }),
    }
}

pub(crate) fn create(view: &mut View<'_>, steps: &Steps<'_>, new: &NewApp) -> Verdict<ReplyBody> {
    let consumer = &new.consumer;
    let account = consumer.account;
    let store = new.store;
    let Ok(name) = StoreName::new(consumer.name.as_str()) else { return reject(Reason::AppNameInvalid) };

    // An app whose store was deleted can be created again.
    if let Some(app) = view.state.app(consumer)?
        && view.state.store(app.store)?.is_some()
    {
        return reject(Reason::AppExists { consumer: consumer.clone() });
    }
    if !new.reuse && view.state.is_app_name_in_use(consumer, store)? {
        return reject(Reason::AppNameInUse { name });
    }

    if new.reuse {
        renaming::release_name(view, steps.identity, consumer)?;
    }

    prepare_store(view, steps, new, &name)?;
    if !view.has(key::Consumer { consumer: consumer.clone() }) {
        // The permission to create the app includes its consumer.
        (steps.handler)(view, steps.identity, &CommandBody::CreateConsumer { consumer: consumer.clone() })?;
    }
    bind_own_store(view, steps, consumer, store, &name)?;

    let app = AppRecord { is_strict: true, ..AppRecord::migrated(store) };
    apply_edits(view, steps.identity, consumer, app, &new.edits)?;

    if new.secrets.is_empty() {
        return Ok(ReplyBody::SecretsCreated { secrets: Vec::new() });
    }
    guard::check_empty_values(view, consumer, store, &new.secrets)?;
    let items = new.secrets.clone();
    steps.run(view, &CommandBody::CreateSecrets { account, store, items, new_dek: new.new_dek.clone() })
}

/// Creates the app's store unless it exists, and makes sure that it has the consumer's scope.
fn prepare_store(view: &mut View<'_>, steps: &Steps<'_>, new: &NewApp, name: &StoreName) -> Verdict<()> {
    let account = new.consumer.account;
    let store = new.store;
    let scope = Scope::of_kind(new.consumer.kind);
    let exists = view.state.store_id(account, name)? == Some(store);
    if let Some(reason) = view.state.explain_leaving(store, &places::read_place(view, store)?.with_edits(&new.edits))? {
        return reject(reason);
    }
    if !exists && view.supports(Feature::Places)? {
        let place = Place::default().with_edits(&new.edits);
        if place.environment.is_none() && !new.edits.contains(&AppEdit::AllEnvironments) {
            places::check_may_omit_environment(view, account)?;
        }
        steps.run(view, &CommandBody::CreateStoreInPlace { account, store, name: name.clone(), place })?;
    } else if !exists {
        steps.run(view, &CommandBody::CreateStore { account, store, name: name.clone() })?;
    }

    let scopes = view.read(key::StoreScopes { store })?.unwrap_or(ScopeSet::WORKERS);
    if scopes.contains(scope) {
        return Ok(());
    }
    if view.state.has_secrets(store) {
        return reject(Reason::AppStoreLacksScope { store: name.clone(), scope });
    }

    // A new store gets only the consumer's scope.
    let kept = if exists { scopes } else { ScopeSet::default() };
    let scopes = kept.iter().chain([scope]).collect();
    steps.run(view, &CommandBody::EditStore { account, store, scopes }).map(drop)
}

fn bind_own_store(
    view: &mut View<'_>,
    steps: &Steps<'_>,
    consumer: &ConsumerRef,
    store: StoreId,
    store_name: &StoreName,
) -> Verdict<()> {
    let Ok(name) = BindingName::new(types::name_store_binding(store_name.as_str())) else {
        return reject(Reason::AppNameInvalid);
    };

    // A binding whose target was deleted gives way.
    let replace = match view.state.binding(consumer, &name)? {
        Some(taken) => !view.state.has_target(&taken.target)?,
        None => false,
    };
    let bind = CommandBody::Bind { consumer: consumer.clone(), name, store, target: BoundTo::Store(store), replace };
    steps.run(view, &bind).map(drop)
}

pub(crate) fn change(
    view: &mut View<'_>,
    identity: &Identity,
    consumer: &ConsumerRef,
    edits: &[AppEdit],
) -> Verdict<ReplyBody> {
    let app = find_app(view, consumer)?;
    apply_edits(view, identity, consumer, app, edits)?;
    Ok(ReplyBody::AppChanged)
}

/// Applies `edits` to `app`, and stores it.
fn apply_edits(
    view: &mut View<'_>,
    identity: &Identity,
    consumer: &ConsumerRef,
    mut app: AppRecord,
    edits: &[AppEdit],
) -> Verdict<()> {
    let place = move_app(view, identity, consumer.account, &app, edits)?;
    app = app.with_place(place);
    for edit in edits {
        match edit {
            AppEdit::SetProject(_) | AppEdit::SetEnvironment(_) | AppEdit::AllEnvironments => {}
            AppEdit::Allow(name) => {
                check_can_be_allowed(name)?;
                guard::check_may_bind_to(view, identity, consumer)?;
                app.allowed.insert(name.clone());
            }
            AppEdit::Deny(name) => {
                if app.allowed.remove(name) {
                    backups::outdate(view)?;
                }
            }
        }
    }

    if app.allowed.len() > ALLOWED_NAMES_MAX {
        return reject(Reason::TooManyAllowedNames { max: ALLOWED_NAMES_MAX });
    }
    view.put(key::App { consumer: consumer.clone() }, &app);
    Ok(())
}

/// Moves an app's store as `edits` say, and returns its place.
fn move_app(
    view: &mut View<'_>,
    identity: &Identity,
    account: AccountId,
    app: &AppRecord,
    edits: &[AppEdit],
) -> Verdict<Place> {
    if !view.supports(Feature::Places)? {
        return Ok(app.place().with_edits(edits));
    }

    let from = places::read_place(view, app.store)?;
    let to = from.clone().with_edits(edits);
    let is_left_open = to.environment.is_none() && !edits.contains(&AppEdit::AllEnvironments);
    if is_left_open && places::is_in_environment(view, account, &from) {
        places::check_may_omit_environment(view, account)?;
    }
    places::move_store(view, identity, account, app.store, &to)?;
    Ok(to)
}

impl NewApp {
    /// The key domain that the app's values must be sealed for.
    pub fn find_domain(&self, state: &State) -> Result<KeyDomain, RecordError> {
        let account = self.consumer.account;
        let from = state.place_of_store(self.store)?;
        let domain = state.domain_for(account, &from.clone().with_edits(&self.edits))?;
        if state.store(self.store)?.is_some() && domain == state.domain_for(account, &from)? {
            return state.domain_of_store(self.store);
        }
        Ok(domain)
    }
}

fn check_can_be_allowed(name: &str) -> Verdict<()> {
    let is_variable = name.len() <= types::SecretName::BYTES_MAX && name_variable(name) == name;
    match NameRisk::of(name) {
        Some(NameRisk::Reserved) => reject(Reason::NameReserved),
        Some(_) if is_variable => Ok(()),
        _ => reject(Reason::NameNotRisky),
    }
}

/// Makes an app a plain consumer once its last binding to its own store is gone.
pub(crate) fn forget_if_unbound(
    view: &mut View<'_>,
    consumer: &ConsumerRef,
    removed: &BindingTarget,
) -> Result<(), Halt> {
    let key = key::App { consumer: consumer.clone() };
    let target = removed.bound_to();
    if view.read(key.clone())?.is_some_and(|app| target == BoundTo::Store(app.store))
        && !view.any(&Prefix::bound_by_consumer(target, consumer))
    {
        view.delete(key);
    }
    Ok(())
}
