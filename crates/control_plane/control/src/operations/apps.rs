//! Apps: create, change, delete and undelete them.

mod compare;
mod history;
mod inspect;
mod list;
pub(super) mod view;
pub(super) mod warnings;

use std::{collections::BTreeSet, sync::Arc};

use seams::Entropy;
use state::{
    AppEdit, CommandBody, CommandKind, FEATURE_LEVEL_MIN, GrantScope, Modifier, NewApp, Principal, Reason, ReplyBody,
    State, record::DeletedAppRecord,
};
use types::{
    ALL_ENVIRONMENTS, ConsumerRef, SecretName, StoreId, StoreName,
    variables::{NameRisk, name_variable},
};
use wire::{
    parse,
    parse::{ConsumerTarget, FieldError},
    v1,
};

pub(crate) use self::{
    compare::COMPARE,
    history::{HISTORY, ROLL_BACK},
    inspect::SHOW,
    list::{FIND, LIST, LIST_PROJECTS},
};
pub(crate) use super::secrets::promotion::PROMOTE;
use super::{
    consent, cut_offs, outcome,
    secrets::{Declarations, NewItem, check_count},
    write,
};
use crate::{
    core::Core,
    error::{ApiError, from_rejection, wrong_reply},
    keys::SealingKey,
    operations::{
        operation::{KeyUse, Need, Operation},
        planning::{Planned, Planning},
    },
    request::{
        call::{Call, PlannedCommand},
        caller::Caller,
        resolve::{self, parse_required},
    },
};

pub(crate) static CREATE: Operation<v1::CreateAppWithValuesRequest, v1::CreateAppWithValuesReply> =
    Operation::change("apps.create", Need::Of(CommandKind::CreateApp.right()), &create)
        .with_keys(|message| if message.secrets.is_empty() { KeyUse::default() } else { KeyUse::SEALS_VALUE });

async fn create(
    core: Arc<Core>,
    mut call: Call,
    message: v1::CreateAppWithValuesRequest,
) -> Result<v1::CreateAppWithValuesReply, ApiError> {
    let request = AppRequest::parse(&message, &core.consensus.local_state())?;
    let items = NewItem::parse_all("secrets", message.secrets)?;
    if !message.plain.is_empty() {
        let plain = message.plain.into_iter().map(|name| parse::name("plain", name)).collect::<Result<_, _>>()?;
        call = call.with_modifier(Modifier::Plain(plain));
    }
    if message.protect_shared {
        call = call.with_modifier(Modifier::ProtectSharedValues);
    }

    let find = |state: &State, caller: &Caller| request.find_consumer(state, caller);
    let plan = |state: &State, writer: Principal, consumer: &ConsumerRef| {
        let mut new = request.plan_without_secrets(state, &*core.entropy, consumer.clone())?;
        let store = new.store;

        let mut declarations = Declarations::default();
        if !items.is_empty() {
            let domain = new.find_domain(state)?;
            let key = SealingKey::choose(&core, state, consumer.account, &domain, items.len())?;
            new.secrets = NewItem::seal_all(&items, &core, state, &key, store, writer, &mut declarations)?;
            new.new_dek = key.new_dek;
        }
        Ok(declarations.attach_to(CommandBody::CreateApp(Box::new(new))))
    };

    if message.dry_run {
        let (caller, mut state) = core.identify_on_newest(&call).await?;
        let planned = plan(&state, caller.principal(), &find(&state, &caller)?)?;
        write::apply_to_copy(&core, &call, &mut state, caller.principal(), planned)?;
        return Ok(v1::CreateAppWithValuesReply { allowed: Vec::from_iter(request.allowed), ..Default::default() });
    }

    let (consumer, reply) = write::commit(&core, &call, find, plan).await?;

    let secrets = match outcome::recall_secrets(&core, &call, &reply)? {
        Some(secrets) => secrets,
        None => show_created(&core, consumer.as_ref(), &request.name, &items, &reply)?,
    };
    Ok(v1::CreateAppWithValuesReply {
        secrets,
        allowed: Vec::from_iter(request.allowed),
        receipt: Some(reply.position.into()),
        ..Default::default()
    })
}

/// Plans an app without secrets. A preview has no keys to seal any.
pub(crate) fn plan_create(planning: Planning<'_>, message: v1::CreateAppWithValuesRequest) -> Planned {
    let Planning { state, caller, entropy, .. } = planning;
    if !message.secrets.is_empty() {
        return Err(FieldError::new("secrets", "must be empty in a preview").into());
    }

    let request = AppRequest::parse(&message, state)?;
    let new = request.plan_without_secrets(state, entropy, request.find_consumer(state, caller)?)?;
    Ok(CommandBody::CreateApp(Box::new(new)).into())
}

/// A request for a new app, apart from its secrets.
struct AppRequest {
    target: ConsumerTarget,
    name: StoreName,
    reuse: bool,
    allowed: BTreeSet<String>,
    edits: Vec<AppEdit>,
}

impl AppRequest {
    fn parse(message: &v1::CreateAppWithValuesRequest, state: &State) -> Result<Self, ApiError> {
        let target: ConsumerTarget = parse_required("consumer", message.consumer.clone())?;
        let name = parse::name("name", target.name.to_string())?;
        if !message.secrets.is_empty() {
            check_count("secrets", message.secrets.len(), "")?;
        }

        let mut allowed = parse_risky_names("allow", message.allow.clone())?;
        // Kept for the upgrade from 0.4.0, whose nodes cannot allow these names.
        let is_raised = state.feature_level()? > FEATURE_LEVEL_MIN;
        let imported = message.secrets.iter().map(|secret| name_variable(&secret.name));
        let imported = imported.filter(|name| is_raised || !NameRisk::is_new_in_level_12(name));
        allowed.extend(imported.filter(|name| NameRisk::of(name).is_some_and(NameRisk::is_allowed_by_import)));
        let unless_empty = |text: &String| Some(text.clone()).filter(|text| !text.is_empty());
        let mut edits = parse_place(unless_empty(&message.project), unless_empty(&message.environment))?;
        edits.extend(allowed.iter().cloned().map(AppEdit::Allow));
        Ok(Self { target, name, reuse: message.reuse, allowed, edits })
    }

    fn find_consumer(&self, state: &State, caller: &Caller) -> Result<ConsumerRef, ApiError> {
        let consumer = resolve::exact_consumer(state, caller, &self.target)?;
        let store =
            state.store_id(consumer.account, &self.name)?.filter(|store| caller.sees_store(consumer.account, *store));
        let place = store.map(|store| state.place_of_store(store)).transpose()?.unwrap_or_default();
        caller.require(GrantScope::of_place(consumer.account, place.with_edits(&self.edits)))?;
        Ok(consumer)
    }

    fn plan_without_secrets(
        &self,
        state: &State,
        entropy: &dyn Entropy,
        consumer: ConsumerRef,
    ) -> Result<NewApp, ApiError> {
        let store = state.store_id(consumer.account, &self.name)?.unwrap_or_else(|| StoreId::from_bytes(entropy.id()));
        Ok(NewApp { consumer, store, reuse: self.reuse, edits: self.edits.clone(), secrets: Vec::new(), new_dek: None })
    }
}

/// Describes the secrets of a new app whose request had no id, and therefore no stored outcome.
fn show_created(
    core: &Core,
    consumer: Option<&ConsumerRef>,
    name: &StoreName,
    items: &[NewItem],
    reply: &state::Reply,
) -> Result<Vec<v1::Secret>, ApiError> {
    let ReplyBody::SecretsCreated { secrets } = &reply.body else { return Err(wrong_reply()) };
    let store = match consumer {
        Some(consumer) => core.consensus.local_state().store_id(consumer.account, name)?,
        None => None,
    };

    let store = store.unwrap_or(StoreId::from_bytes([0; 16]));
    secrets.iter().zip(items).map(|((id, _), item)| item.show_created(core, store, *id, reply.position)).collect()
}

fn parse_place(project: Option<String>, environment: Option<String>) -> Result<Vec<AppEdit>, FieldError> {
    let mut edits = Vec::new();
    if let Some(text) = project {
        edits.push(AppEdit::SetProject(parse::optional_name("project", text)?));
    }
    match environment {
        Some(text) if text == ALL_ENVIRONMENTS => edits.push(AppEdit::AllEnvironments),
        Some(text) => edits.push(AppEdit::SetEnvironment(parse::optional_name("environment", text)?)),
        None => {}
    }
    Ok(edits)
}

/// Parses variable names. Only risky ones are accepted, which also keeps a pasted value out of the log.
fn parse_risky_names(field: &str, names: Vec<String>) -> Result<BTreeSet<String>, ApiError> {
    let parse = |name: String| {
        let variable = name_variable(parse::name::<SecretName>(field, name)?.as_str());
        match NameRisk::of(&variable) {
            Some(_) => Ok(variable),
            None => Err(from_rejection(Reason::NameNotRisky.into())),
        }
    };
    names.into_iter().map(parse).collect()
}

pub(crate) static CHANGE: Operation<v1::ChangeAppRequest, v1::ChangeAppReply> =
    Operation::change("apps.change", Need::Of(CommandKind::ChangeApp.right()), &change);

async fn change(core: Arc<Core>, call: Call, message: v1::ChangeAppRequest) -> Result<v1::ChangeAppReply, ApiError> {
    if message.environment.is_some() {
        let consent = cut_offs::Consent { to_leave: message.leave_environment, to_cut_off: message.force };
        cut_offs::check_move(&core, &call, &message, consent, plan_change).await?;
    }
    let (_, reply) = write::commit_request(&core, &call, &message, plan_change).await?;
    Ok(v1::ChangeAppReply { receipt: Some(reply.position.into()), ..Default::default() })
}

pub(crate) fn plan_change(planning: Planning<'_>, message: v1::ChangeAppRequest) -> Planned {
    let Planning { state, caller, .. } = planning;
    let target: ConsumerTarget = parse_required("consumer", message.consumer)?;
    let mut edits = parse_place(message.project, message.environment)?;
    edits.extend(parse_risky_names("allow", message.allow)?.into_iter().map(AppEdit::Allow));
    edits.extend(parse_risky_names("deny", message.deny)?.into_iter().map(AppEdit::Deny));

    let app = resolve::app(state, caller, &target)?;
    caller.require(app.reach())?;
    Ok(CommandBody::ChangeApp { consumer: app.consumer, edits }.into())
}

pub(crate) static RENAME: Operation<v1::RenameAppRequest, v1::ChangeAppReply> =
    Operation::change("apps.rename", Need::Of(CommandKind::RenameApp.right()), &rename);

async fn rename(core: Arc<Core>, call: Call, message: v1::RenameAppRequest) -> Result<v1::ChangeAppReply, ApiError> {
    let target: ConsumerTarget = parse_required("consumer", message.consumer)?;
    let name: StoreName = parse::name("name", message.name)?;

    let plan = |state: &State, caller: &Caller| {
        caller.require(resolve::reach_of_consumer(state, caller, &resolve::consumer(state, caller, &target)?)?)?;
        let consumer = resolve::app(state, caller, &target)?.consumer;
        Ok(CommandBody::RenameApp { consumer, name: name.clone() })
    };
    let (_, reply) = write::commit_command(&core, &call, plan).await?;
    Ok(v1::ChangeAppReply { receipt: Some(reply.position.into()), ..Default::default() })
}

pub(crate) static DELETE: Operation<v1::DeleteAppRequest, v1::DeleteAppReply> =
    Operation::change("apps.delete", Need::Of(CommandKind::DeleteApp.right()), &delete);

async fn delete(core: Arc<Core>, call: Call, message: v1::DeleteAppRequest) -> Result<v1::DeleteAppReply, ApiError> {
    let target: ConsumerTarget = parse_required("consumer", message.consumer)?;

    let plan = |state: &State, caller: &Caller| {
        caller.require(resolve::reach_of_consumer(state, caller, &resolve::consumer(state, caller, &target)?)?)?;
        let app = resolve::app(state, caller, &target)?.consumer;
        resolve::check_present_name(target.name.as_str(), app.name.as_str())?;
        Ok(CommandBody::DeleteApp { consumer: app })
    };
    let (_, reply) = write::commit_command(&core, &call, plan).await?;

    let ReplyBody::AppDeleted { is_store_deleted } = reply.body else { return Err(wrong_reply()) };
    Ok(v1::DeleteAppReply {
        store_deleted: is_store_deleted,
        receipt: Some(reply.position.into()),
        ..Default::default()
    })
}

pub(crate) static UNDELETE: Operation<v1::UndeleteAppRequest, v1::UndeleteAppReply> =
    Operation::repeatable_change("apps.undelete", Need::Of(CommandKind::UndeleteApp.right()), &undelete)
        .open_to_proposals();

/// Undeletes the store and its secrets first and the app last, so that no reader sees the app without its values.
async fn undelete(
    core: Arc<Core>,
    call: Call,
    message: v1::UndeleteAppRequest,
) -> Result<v1::UndeleteAppReply, ApiError> {
    let target: ConsumerTarget = parse_required("consumer", message.consumer)?;
    call.count_change(&core)?;

    let (caller, state) = core.identify_on_newest(&call).await?;
    let consumer = resolve::exact_consumer(&state, &caller, &target)?;
    write::authorize_command(&core, &state, &caller, &CommandBody::UndeleteApp { consumer: consumer.clone() })?;

    let Some(deleted) = state.deleted_app(&consumer, core.now().max(state.last_time()))? else {
        return Err(from_rejection(Reason::NoDeletedApp { consumer }.into()));
    };
    if state.consumer(&consumer)?.is_some() {
        return Err(from_rejection(Reason::ConsumerExists { consumer }.into()));
    }

    let principal = caller.principal();
    super::proposals::undelete_in_one_change(&core, &call, CommandBody::UndeleteApp { consumer: consumer.clone() })
        .await?;
    if let Some(accepted) = &call.accepted_warnings {
        consent::ask(accepted, foresee_losses(&core, &call, &state, principal, &consumer, &deleted)?)?;
    }
    if deleted.store.is_some() {
        undelete_store(&core, &call, principal, state, &consumer, &deleted).await?;
    }
    let reply = core.propose(&call, principal, CommandBody::UndeleteApp { consumer: consumer.clone() }).await?;

    let losses = list_losses(&core.newest_state().await?, &consumer, &deleted)?;
    Ok(v1::UndeleteAppReply { receipt: Some(reply.position.into()), ..losses })
}

/// Undeletes the app on a copy of the state, and describes what would not come back.
fn foresee_losses(
    core: &Core,
    call: &Call,
    state: &State,
    principal: Principal,
    consumer: &ConsumerRef,
    deleted: &DeletedAppRecord,
) -> Result<Vec<v1::Warning>, ApiError> {
    let mut after = state.clone();
    let body = CommandBody::UndeleteApp { consumer: consumer.clone() };
    let planned = PlannedCommand { body, modifiers: vec![Modifier::UndeleteAll] };
    // If it fails, so will the real commands, with their own errors.
    if write::apply_to_copy(core, call, &mut after, principal, planned).is_err() {
        return Ok(Vec::new());
    }

    let losses = list_losses(&after, consumer, deleted)?;
    let mut messages = Vec::new();
    if losses.secrets_lost > 0 {
        messages
            .push(format!("the app comes back without {} of its variables, which were destroyed", losses.secrets_lost));
    }
    if !losses.bindings_lost.is_empty() {
        messages.push(format!(
            "the app permanently loses these bindings: {}. If their stores or secrets are deleted, restore those first",
            types::join_first(&losses.bindings_lost, consent::NAMED_MAX)
        ));
    }
    Ok(messages.into_iter().map(|message| v1::Warning::new(wire::reason::VARIABLE_AFFECTED, message)).collect())
}

/// Reports what an undeleted app lacks in `state`.
fn list_losses(
    state: &State,
    consumer: &ConsumerRef,
    deleted: &DeletedAppRecord,
) -> Result<v1::UndeleteAppReply, ApiError> {
    let restored = state.list_binding_targets(consumer)?;
    let lost = deleted.bindings.iter().filter(|(name, _)| restored.iter().all(|(bound, _)| bound != name));
    let secrets_before = deleted.store.as_ref().map_or(0, |store| store.secrets);
    Ok(v1::UndeleteAppReply {
        receipt: None,
        secrets_lost: secrets_before.saturating_sub(state.count_secrets(deleted.app.store)? as u32),
        bindings_lost: lost.map(|(name, _)| name.to_string()).collect(),
    })
}

/// Whether the principal has the rights to undelete a deleted app, and its store.
pub(super) fn may_undelete(
    state: &State,
    principal: Principal,
    consumer: &ConsumerRef,
    now: types::UnixMillis,
) -> Result<bool, ApiError> {
    let Some(deleted) = state.deleted_app(consumer, now.max(state.last_time()))? else { return Ok(false) };
    let store = deleted.app.store;
    let mut steps = vec![CommandBody::UndeleteApp { consumer: consumer.clone() }];
    if deleted.store.is_some() && state.deleted_store(store)?.is_some() {
        steps.push(CommandBody::UndeleteStore { account: consumer.account, store, name: None });
    }
    Ok(steps.iter().all(|step| matches!(state.authorize_body(principal, step, now), Ok(Ok(())))))
}

async fn undelete_store(
    core: &Core,
    call: &Call,
    principal: Principal,
    state: State,
    consumer: &ConsumerRef,
    deleted: &DeletedAppRecord,
) -> Result<(), ApiError> {
    let account = consumer.account;
    let store = deleted.app.store;

    if state.store(store)?.is_none() && state.deleted_store(store)?.is_some() {
        if let Some(old) = &deleted.store
            && state.store_id(account, &old.name)?.is_some()
        {
            return Err(from_rejection(Reason::StoreExists { store: old.name.clone() }.into()));
        }
        super::stores::wait_until_cleared(core, store).await?;
        core.propose(call, principal, CommandBody::UndeleteStore { account, store, name: None }).await?;
    }
    drop(state);

    super::secrets::deleted::undelete_all(core, call, store, |kept| deleted.includes(kept)).await.map(drop)
}
