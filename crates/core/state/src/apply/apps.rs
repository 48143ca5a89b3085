//! Creates, changes, deletes and undeletes apps.
//!
//! These commands consist of ordinary steps, such as creating a store, each with its usual permission and rules. They
//! share one change set, so a reader sees a new app together with its values, or not at all.

pub(super) mod conflicts;
pub(super) mod deletion;
pub(super) mod guard;
pub(super) mod rewiring;
pub(super) mod store_orders;

use types::{
    BindingName, ConsumerRef, Scope, ScopeSet, StoreId, StoreName,
    variables::{NameRisk, name_variable},
};

use super::{Halt, Identity, Verdict, View, backups, gate, reject};
use crate::{
    AppEdit, CommandBody, NewApp, Prefix, Reason, ReplyBody, key,
    limits::ALLOWED_NAMES_MAX,
    record::{AppRecord, BindingTarget, BoundTo},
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

    prepare_store(view, steps, consumer, store, &name)?;
    if !view.has(key::Consumer { consumer: consumer.clone() }) {
        steps.run(view, &CommandBody::CreateConsumer { consumer: consumer.clone() })?;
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
fn prepare_store(
    view: &mut View<'_>,
    steps: &Steps<'_>,
    consumer: &ConsumerRef,
    store: StoreId,
    name: &StoreName,
) -> Verdict<()> {
    let account = consumer.account;
    let scope = Scope::of_kind(consumer.kind);
    let exists = view.state.store_id(account, name)? == Some(store);
    if !exists {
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
    for edit in edits {
        match edit {
            AppEdit::SetProject(project) => app.project.clone_from(project),
            AppEdit::SetEnvironment(environment) => app.environment.clone_from(environment),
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
