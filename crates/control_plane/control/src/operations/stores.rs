//! Stores: a store is a named group of secrets in an account.

mod compare;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use state::{
    CommandBody, CommandKind, DeletionPreview, Reply, ReplyBody, Right, State, StoreEdit,
    record::{DeletedRecord, OutcomeRecord, Place},
    target::Target,
};
use types::{ALL_ENVIRONMENTS, EnvironmentName, KeyDomain, Position, StoreId, StoreName, UnixMillis};
use wire::{
    ErrorKind, parse,
    parse::{AccountTarget, FieldError, StoreTarget},
    v1,
};

pub(crate) use self::compare::COMPARE_MANY;
pub(crate) use super::usage::PREVIEW_EDIT;
use super::{cut_offs, lists, page_token, parse_page, secrets, usage};
use crate::{
    core::Core,
    error::{ApiError, convert_check_result, wrong_reply},
    operations::{
        operation::{Need, Operation},
        outcome,
        planning::{Planned, Planning},
        show, write,
    },
    request::{
        call::Call,
        caller::Caller,
        resolve::{self, ResolvedStore, parse_required},
    },
};

pub(crate) static CREATE: Operation<v1::CreateStoreRequest, v1::CreateStoreReply> =
    Operation::change("stores.create", Need::Of(CommandKind::CreateStore.right()), &create);

async fn create(
    core: Arc<Core>,
    call: Call,
    message: v1::CreateStoreRequest,
) -> Result<v1::CreateStoreReply, ApiError> {
    let (body, reply) = write::commit_request(&core, &call, &message, plan_create).await?;
    let ReplyBody::StoreCreated { store } = reply.body else { return Err(wrong_reply()) };

    // A retry gets the first response, even if the store has been deleted since.
    let account_id =
        body.and_then(|body| body.target().account()).map(|account| account.to_string()).unwrap_or_default();
    let created_ms = reply.time.get();
    let as_requested = || v1::Store {
        id: store.to_string(),
        name: message.name,
        account_id,
        created_ms,
        modified_ms: created_ms,
        ..Default::default()
    };
    let created = show_changed_store(&core, store)?.unwrap_or_else(as_requested);
    Ok(v1::CreateStoreReply { store: Some(created), receipt: Some(reply.position.into()) })
}

pub(crate) fn plan_create(planning: Planning<'_>, message: v1::CreateStoreRequest) -> Planned {
    let Planning { state, caller, entropy, .. } = planning;
    let account = AccountTarget::parse_optional("account", message.account)?;
    let name: StoreName = parse::name("name", message.name)?;
    let domain: Option<KeyDomain> = parse::optional_name("domain", message.domain)?;
    let names_environment = !message.environment.is_empty();
    let place = Place {
        project: parse::optional_name("project", message.project)?,
        environment: parse_environment(message.environment)?,
    };

    let store = StoreId::from_bytes(entropy.id());
    let account = resolve::account(state, caller, account.as_ref())?;
    let body = match domain {
        Some(_) if names_environment || !place.is_empty() => return Err(reject_domain_with_place()),
        Some(domain) => CommandBody::CreateStoreInDomain { account, store, name, domain, options: Default::default() },
        None if names_environment || (!place.is_empty() && !state.has_environments(account)) => {
            CommandBody::CreateStoreInPlace { account, store, name, place }
        }
        None => CommandBody::CreateStore { account, store, name },
    };
    Ok(body.into())
}

/// Returns `None` for all environments, and for an empty text.
fn parse_environment(text: String) -> Result<Option<EnvironmentName>, FieldError> {
    if text == ALL_ENVIRONMENTS { Ok(None) } else { parse::optional_name("environment", text) }
}

fn reject_domain_with_place() -> ApiError {
    FieldError::new("domain", "cannot be combined with a project or an environment").into()
}

/// How many times an undelete polls for the background job to finish emptying the deleted store. The polls take 10
/// seconds in total, which is enough for tens of thousands of secrets.
const CLEAR_POLLS_MAX: u32 = 100;
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Returns a store's API message after a write, or `None` if the store no longer exists.
fn show_changed_store(core: &Core, store: StoreId) -> Result<Option<v1::Store>, ApiError> {
    let state = core.consensus.local_state();
    let record = state.store_even_deleting(store)?;
    record.map(|record| show::present_store(&state, store, &record)).transpose()
}

/// Returns the store that this call edited. `planned` is the command that the request resolves to now, which on a retry
/// may target another store of the same name.
fn show_edited_store(core: &Core, call: &Call, planned: Option<CommandBody>) -> Result<Option<v1::Store>, ApiError> {
    let named = match planned.as_ref().map(CommandBody::target) {
        Some(Target::Store(_, store, _)) => Some(store),
        _ => None,
    };

    match outcome::recall(core, call)? {
        Some(OutcomeRecord::Store(store)) if named != Some(store) => {
            Ok(Some(v1::Store { id: store.to_string(), ..Default::default() }))
        }
        _ => named.map_or(Ok(None), |store| show_changed_store(core, store)),
    }
}

pub(crate) static EDIT: Operation<v1::EditStoreRequest, v1::EditStoreReply> =
    Operation::change("stores.edit", Need::Of(CommandKind::EditStore.right()), &edit);

async fn edit(core: Arc<Core>, call: Call, message: v1::EditStoreRequest) -> Result<v1::EditStoreReply, ApiError> {
    let (body, reply) = write::commit_request(&core, &call, &message, plan_edit).await?;

    let store = show_edited_store(&core, &call, body)?;
    Ok(v1::EditStoreReply { store, receipt: Some(reply.position.into()), ..Default::default() })
}

pub(crate) fn plan_edit(planning: Planning<'_>, message: v1::EditStoreRequest) -> Planned {
    let Planning { state, caller, .. } = planning;
    let target: StoreTarget = parse_required("store", message.store)?;
    let scopes = parse::store_scopes("scopes", &message.scopes)?;

    let store = resolve::store(state, caller, &target)?;
    Ok(CommandBody::ChangeStore { account: store.account, store: store.id, edits: vec![StoreEdit::SetScopes(scopes)] }
        .into())
}

pub(crate) static SET_VERSION_LIMIT: Operation<v1::SetVersionLimitRequest, v1::SetVersionLimitReply> =
    Operation::change("stores.set_version_limit", Need::Of(CommandKind::SetVersionLimit.right()), &set_version_limit);

async fn set_version_limit(
    core: Arc<Core>,
    call: Call,
    message: v1::SetVersionLimitRequest,
) -> Result<v1::SetVersionLimitReply, ApiError> {
    let target: StoreTarget = parse_required("store", message.store)?;
    let versions = message.versions_max;

    let plan = |state: &State, caller: &Caller| -> Result<_, ApiError> {
        let store = resolve::store(state, caller, &target)?;
        Ok((store.id, CommandBody::SetVersionLimit { account: store.account, store: store.id, versions }))
    };

    if message.dry_run {
        let (caller, state) = core.identify_on_newest(&call).await?;
        let (store, body) = plan(&state, &caller)?;
        write::rehearse_command(&core, &state, &caller, &body)?;
        return lists::run_scan(move || preview_version_limit(&state, store, versions)).await;
    }

    let (body, reply) = write::commit_command(&core, &call, |state, caller| Ok(plan(state, caller)?.1)).await?;
    let trimming = match body {
        Some(CommandBody::SetVersionLimit { store, .. }) => core.consensus.local_state().is_trimming(store)?,
        _ => false,
    };
    let store = show_edited_store(&core, &call, body)?;
    Ok(v1::SetVersionLimitReply { store, receipt: Some(reply.position.into()), excess_versions: 0, trimming })
}

fn preview_version_limit(state: &State, store: StoreId, versions: u64) -> Result<v1::SetVersionLimitReply, ApiError> {
    let record = state.store(store)?;
    Ok(v1::SetVersionLimitReply {
        store: record.map(|record| show::present_store(state, store, &record)).transpose()?,
        receipt: Some(state.position().into()),
        excess_versions: convert_check_result(state.count_excess_versions(store, versions).map(Ok))?,
        trimming: state.is_trimming(store)?,
    })
}

pub(crate) static CHANGE_DOMAIN: Operation<v1::MoveStoreRequest, v1::MoveStoreReply> =
    Operation::change("stores.change_domain", Need::Of(CommandKind::ChangeStore.right()), &move_store);

async fn move_store(
    core: Arc<Core>,
    call: Call,
    message: v1::MoveStoreRequest,
) -> Result<v1::MoveStoreReply, ApiError> {
    if !message.environment.is_empty() {
        let consent = cut_offs::Consent { to_leave: message.leave_environment, to_cut_off: message.force };
        cut_offs::check_move(&core, &call, &message, consent, plan_move).await?;
    }
    let (body, reply) = write::commit_request(&core, &call, &message, plan_move).await?;

    let store = show_edited_store(&core, &call, body)?;
    Ok(v1::MoveStoreReply { store, receipt: Some(reply.position.into()) })
}

pub(crate) fn plan_move(planning: Planning<'_>, message: v1::MoveStoreRequest) -> Planned {
    let Planning { state, caller, .. } = planning;
    let target: StoreTarget = parse_required("store", message.store)?;
    let mut edits = Vec::new();
    if let Some(project) = message.project {
        edits.push(StoreEdit::SetProject(parse::optional_name("project", project)?));
    }
    if !message.environment.is_empty() {
        edits.push(StoreEdit::SetEnvironment(parse_environment(message.environment)?));
    }
    if !edits.is_empty() && !message.domain.is_empty() {
        return Err(reject_domain_with_place());
    }

    let ResolvedStore { account, id: store, .. } = resolve::store(state, caller, &target)?;
    if edits.is_empty() {
        return Ok(CommandBody::MoveStore { account, store, domain: parse::name("domain", message.domain)? }.into());
    }
    Ok(CommandBody::ChangeStore { account, store, edits }.into())
}

pub(crate) static LIST: Operation<v1::ListStoresRequest, v1::ListStoresReply> =
    Operation::read("stores.list", Need::Of(Right::ReadMetadata), &list);
pub(crate) static LIST_NUMBERED: Operation<lists::StoresQuery, lists::CountedPage<v1::Store>> =
    LIST.variant(&lists::stores);

/// Lists the stores that the caller may see, sorted by name.
async fn list(core: Arc<Core>, call: Call, message: v1::ListStoresRequest) -> Result<v1::ListStoresReply, ApiError> {
    let account = AccountTarget::parse_optional("account", message.account)?;
    let (after, size) = parse_page(message.page)?;

    lists::list_with_default_store(&core, &call, account.as_ref(), |state, caller, account| {
        let is_visible = |id| caller.sees_store(account, id);
        let found = state.stores(account, after.as_ref(), size, is_visible)?;
        let stores =
            found.items.iter().map(|(id, record)| show::present_store(state, *id, record)).collect::<Result<_, _>>()?;
        Ok(v1::ListStoresReply { stores, next_page: page_token(found.next) })
    })
    .await
}

pub(crate) static SHOW: Operation<v1::ShowStoreRequest, v1::Store> =
    Operation::read("stores.show", Need::Of(Right::ReadMetadata), &show);

async fn show(core: Arc<Core>, call: Call, message: v1::ShowStoreRequest) -> Result<v1::Store, ApiError> {
    let target: StoreTarget = parse_required("store", message.store)?;
    let (caller, state) = &core.identify_on_newest(&call).await?;
    let store = resolve::store(state, caller, &target)?;
    show::present_store(state, store.id, &store.record)
}

pub(crate) static DELETE: Operation<v1::DeleteStoreRequest, v1::DeleteStoreReply> =
    Operation::change("stores.delete", Need::Of(CommandKind::DeleteStore.right()), &delete);

/// Deletes a store. With `force`, its secrets are deleted too. The reply shows what can be restored.
async fn delete(
    core: Arc<Core>,
    call: Call,
    message: v1::DeleteStoreRequest,
) -> Result<v1::DeleteStoreReply, ApiError> {
    let (_, reply) = write::commit_request(&core, &call, &message, plan_delete).await?;
    let ReplyBody::StoreDeleted { store, .. } = reply.body else { return Err(wrong_reply()) };

    let state = core.consensus.local_state();
    let kept = state.deleted_store(store)?.map(|found| show::deleted_store(&state, store, &found)).transpose()?;
    Ok(v1::DeleteStoreReply { receipt: Some(reply.position.into()), kept, ..Default::default() })
}

pub(crate) fn plan_delete(planning: Planning<'_>, message: v1::DeleteStoreRequest) -> Planned {
    let Planning { state, caller, .. } = planning;
    let target: StoreTarget = parse_required("store", message.store)?;
    let force = message.force;

    let store = resolve::store(state, caller, &target)?;
    if let Some(name) = target.store.name.as_ref().filter(|_| target.store.id != Some(store.id)) {
        resolve::check_present_name(name.as_str(), store.record.name.as_str())?;
    }
    Ok(CommandBody::DeleteStore { account: store.account, store: store.id, force }.into())
}

pub(crate) static PREVIEW_DELETE: Operation<v1::PreviewDeleteRequest, v1::PreviewDeleteReply> =
    Operation::read("stores.preview_delete", Need::Of(Right::ReadMetadata), &preview_delete);

/// Counts what a deletion would destroy permanently and who would lose access, for a confirmation prompt.
async fn preview_delete(
    core: Arc<Core>,
    call: Call,
    message: v1::PreviewDeleteRequest,
) -> Result<v1::PreviewDeleteReply, ApiError> {
    let target: StoreTarget = parse_required("store", message.store)?;
    let secrets = secrets::parse_secret_refs(message.secrets)?;
    let (caller, state) = core.identify_on_newest(&call).await?;
    let store = resolve::store(&state, &caller, &target)?;

    // Deduplicate the secrets. Otherwise a small request that repeats one name could make the node scan the same
    // bindings many times.
    let found = secrets
        .iter()
        .map(|secret| resolve::secret_in_store(&state, &store, secret))
        .collect::<Result<BTreeMap<_, _>, _>>()?;
    let ids: Option<Vec<_>> = if found.is_empty() { None } else { Some(found.keys().copied().collect()) };
    let is_one_secret = found.len() == 1;

    let preview = move || {
        let DeletionPreview { secrets, kept, displaced, destroyed } =
            convert_check_result(state.preview_deletion(store.account, store.id, ids.as_deref()).map(Ok))?;
        let dependents = match ids {
            None => usage::find_dependents(&state, store.id, usage::each_secret(&state, store.id), true)?,
            Some(_) => usage::find_dependents(&state, store.id, found.into_iter().map(Ok), false)?,
        };
        Ok(v1::PreviewDeleteReply {
            secrets: secrets as u64,
            kept: kept as u64,
            displaced: displaced as u64,
            dependents: Some(dependents),
            destroyed: super::deletions::name_destroyed(&caller, store.account, &destroyed),
        })
    };
    if is_one_secret { preview() } else { lists::run_scan(preview).await }
}

pub(crate) static LIST_DELETED: Operation<v1::ListDeletedStoresRequest, v1::ListStoresReply> =
    Operation::read("stores.list_deleted", Need::Of(Right::ReadMetadata), &list_deleted);

/// Lists an account's restorable deleted stores that the caller may see, sorted by id.
async fn list_deleted(
    core: Arc<Core>,
    call: Call,
    message: v1::ListDeletedStoresRequest,
) -> Result<v1::ListStoresReply, ApiError> {
    let account = AccountTarget::parse_optional("account", message.account)?;
    let (after, size) = parse_page(message.page)?;
    let (caller, state) = &core.identify_on_newest(&call).await?;
    let account = resolve::account(state, caller, account.as_ref())?;

    let is_visible = |id| caller.sees_store(account, id);
    let found = state.deleted_stores(account, after.as_ref(), size, is_visible)?;
    let stores =
        found.items.iter().map(|(id, found)| show::deleted_store(state, *id, found)).collect::<Result<_, _>>()?;
    Ok(v1::ListStoresReply { stores, next_page: page_token(found.next) })
}

/// Waits while a deleted store is being emptied in the background, so that an immediate undelete needs no retry.
pub(super) async fn wait_until_cleared(core: &Core, store: StoreId) -> Result<(), ApiError> {
    for _ in 0..CLEAR_POLLS_MAX {
        if !core.consensus.local_state().store_even_deleting(store)?.is_some_and(|record| record.deleting) {
            break;
        }
        core.clock.sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

pub(crate) static UNDELETE: Operation<v1::UndeleteStoreRequest, v1::UndeleteStoreReply> =
    Operation::change("stores.undelete", Need::Of(CommandKind::UndeleteStore.right()), &undelete);

async fn undelete(
    core: Arc<Core>,
    call: Call,
    message: v1::UndeleteStoreRequest,
) -> Result<v1::UndeleteStoreReply, ApiError> {
    let target: StoreTarget = parse_required("store", message.store)?;
    let name: Option<StoreName> = if message.name.is_empty() { None } else { Some(parse::name("name", message.name)?) };

    let plan = |state: &State, caller: &Caller| {
        let (account, store) = resolve::deleted_store(state, caller, &target)?;
        Ok(CommandBody::UndeleteStore { account, store, name: name.clone() })
    };
    let find_deleted = |state: &State, caller: &Caller| {
        let (account, store) = resolve::deleted_store(state, caller, &target)?;
        Ok((store, state.deleted_store_record(account, store)?.map(|record| record.deleted)))
    };
    let mut deleted_at = None;
    if let Ok((store, time)) = core.find(&call, find_deleted).await {
        deleted_at = time;
        wait_until_cleared(&core, store).await?;
    }

    if message.secrets {
        let find = |state: &State, caller: &Caller| match resolve::deleted_store(state, caller, &target) {
            Ok(found) => Ok(found),
            Err(_) => resolve::store(state, caller, &target).map(|store| (store.account, store.id)),
        };
        match core.find(&call, find).await {
            Ok((account, store)) => {
                let body = CommandBody::UndeleteStore { account, store, name: name.clone() };
                super::proposals::undelete_in_one_change(&core, &call, body).await?;
            }
            Err(error) if call.proposal_note.is_some() => return Err(error),
            Err(_) => {}
        }
    }

    let (store, mut position) = match write::commit_command(&core, &call, plan).await {
        Ok((_, Reply { body: ReplyBody::StoreUndeleted { store }, position, .. })) => (store, position),
        Ok(_) => return Err(wrong_reply()),
        Err(error) if message.secrets && error.kind == ErrorKind::NotFound => {
            let found = core.read(&call, |state, caller| find_undeleted(state, caller, &target)).await;
            (found.ok().flatten().ok_or(error)?, Position::default())
        }
        Err(error) => return Err(error),
    };

    let mut secrets_lost = None;
    if message.secrets {
        let state = undelete_secrets(&core, &call, store, deleted_at).await?;
        position = state.position();
        secrets_lost = Some(state.store_deletion(store)?.map_or(0, |deletion| deletion.secrets));
    }

    let shown =
        show_changed_store(&core, store)?.unwrap_or_else(|| v1::Store { id: store.to_string(), ..Default::default() });
    Ok(v1::UndeleteStoreReply {
        store: Some(shown),
        receipt: Some(position.into()),
        secrets_lost,
        ..Default::default()
    })
}

/// Finds a store that an earlier request has undeleted.
fn find_undeleted(state: &State, caller: &Caller, target: &StoreTarget) -> Result<Option<StoreId>, ApiError> {
    let store = resolve::store(state, caller, target)?;
    caller.require(store.reach())?;
    Ok(state.store_deletion(store.id)?.map(|_| store.id))
}

async fn undelete_secrets(
    core: &Core,
    call: &Call,
    store: StoreId,
    deleted_at: Option<UnixMillis>,
) -> Result<State, ApiError> {
    let deletion = core.newest_state().await?.store_deletion(store)?;
    if deletion.is_none() {
        let warning =
            "the store was deleted below feature level 11, so it is unknown whether all its secrets were kept";
        call.warn(wire::reason::REPLY_INCOMPLETE, warning);
    }

    let is_wanted = |secret: &DeletedRecord| match deletion {
        Some(deletion) => deletion.includes(secret),
        None => deleted_at.is_some_and(|time| secret.deleted >= time),
    };
    secrets::deleted::undelete_all(core, call, store, is_wanted).await
}
