//! Deleted secrets: list, restore or destroy them.

use std::sync::Arc;

use futures::{StreamExt, TryStreamExt, stream};
use state::{CommandBody, CommandKind, Right, State, record::DeletedRecord};
use types::{SecretId, StoreId, Version};
use wire::{
    ErrorKind,
    parse::{FieldError, SecretTarget, StoreTarget},
    v1,
};

use crate::{
    caches::sorted::Search,
    core::Core,
    error::{ApiError, wrong_reply},
    operations::{
        lists,
        operation::{Need, Operation},
        outcome, page_token, parse_page, show, write,
    },
    request::{
        call::Call,
        caller::Caller,
        resolve::{self, parse_required},
    },
};

/// How many secrets are undeleted at a time. They share a log sync.
const UNDELETES_MAX: usize = 64;

pub(crate) static LIST_DELETED: Operation<v1::ListDeletedSecretsRequest, v1::ListSecretsReply> =
    Operation::read("secrets.list_deleted", Need::Of(Right::ReadMetadata), &list);
pub(crate) static LIST_NUMBERED: Operation<lists::DeletedQuery, lists::CountedPage<v1::Secret>> =
    LIST_DELETED.variant(&lists::deleted);

/// Lists a store's restorable deleted secrets, sorted by id.
async fn list(
    core: Arc<Core>,
    call: Call,
    message: v1::ListDeletedSecretsRequest,
) -> Result<v1::ListSecretsReply, ApiError> {
    let target: StoreTarget = parse_required("store", message.store)?;
    let (after, size) = parse_page(message.page)?;
    let v1::SecretFilter { search, unused_for_ms: None } = message.filter.unwrap_or_default() else {
        return Err(FieldError::new("filter.unused_for_ms", "cannot be used for deleted secrets").into());
    };

    let (state, store) =
        core.read(&call, |state, caller| Ok((state.clone(), resolve::store(state, caller, &target)?.id))).await?;

    let search = Search::new(&search);
    let reads_one_page = search.matches_all();
    let list = move || {
        let found = state.deleted_secrets(store, after.as_ref(), size, |deleted| search.matches(&deleted.secret))?;
        let show_deleted = |(id, record): &(SecretId, DeletedRecord)| show::deleted(&state, *id, record);
        Ok(v1::ListSecretsReply {
            secrets: found.items.iter().map(show_deleted).collect::<Result<_, _>>()?,
            next_page: page_token(found.next),
            ..Default::default()
        })
    };
    if reads_one_page { list() } else { lists::run_scan(list).await }
}

pub(crate) static UNDELETE: Operation<v1::UndeleteSecretRequest, v1::UndeleteSecretReply> =
    Operation::change("secrets.undelete", Need::Of(CommandKind::Undelete.right()), &undelete);

async fn undelete(
    core: Arc<Core>,
    call: Call,
    message: v1::UndeleteSecretRequest,
) -> Result<v1::UndeleteSecretReply, ApiError> {
    let call = call.with_etags([&message.etag]);
    let target: SecretTarget = parse_required("secret", message.secret)?;
    let plan = |state: &State, caller: &Caller| {
        let (store, secret) = resolve::deleted(state, caller, &target)?;
        Ok(CommandBody::Undelete { account: store.account, store: store.id, secret })
    };
    let (body, reply) = write::commit_command(&core, &call, plan).await?;

    let restored = match body {
        Some(CommandBody::Undelete { store, secret, .. }) => Some((store, secret)),
        // On a retry, the secret is already restored, so resolve it as a live secret.
        _ => core
            .find(&call, |state, caller| resolve::secret(state, caller, &target))
            .await
            .ok()
            .map(|found| (found.store.id, found.id)),
    };

    let state::ReplyBody::SecretUndeleted { current } = reply.body else { return Err(wrong_reply()) };
    let secret = outcome::show_secret(&core, &call, &reply, restored, Some(current))?;
    Ok(v1::UndeleteSecretReply { secret, receipt: Some(reply.position.into()), ..Default::default() })
}

/// Undeletes the secrets of a store that `is_wanted` accepts. Returns the state after that.
pub(crate) async fn undelete_all(
    core: &Core,
    call: &Call,
    store: StoreId,
    is_wanted: impl Fn(&DeletedRecord) -> bool,
) -> Result<State, ApiError> {
    // The request's id belongs to its first command.
    let call = &Call { sent: None, deadline: None, ..call.clone() };
    let (caller, state) = core.identify_on_newest(call).await?;
    let principal = caller.principal();
    let mut commands = Vec::new();
    for (secret, record) in state.list_kept_secrets(store)? {
        if is_wanted(&record) {
            commands.push(CommandBody::Undelete { account: record.secret.account, store, secret });
        }
    }
    drop(state);

    let undelete = |command| async move {
        match core.propose(call, principal, command).await {
            // A concurrent call has restored the secret, or someone has written a new one.
            Err(error) if matches!(error.kind, ErrorKind::NotFound | ErrorKind::AlreadyExists) => Ok(()),
            result => result.map(drop),
        }
    };
    stream::iter(commands).map(undelete).buffer_unordered(UNDELETES_MAX).try_collect::<()>().await?;
    core.newest_state().await
}

pub(crate) static DESTROY: Operation<v1::DestroySecretRequest, v1::DestroySecretReply> =
    Operation::change("secrets.destroy", Need::Of(CommandKind::Destroy.right()), &destroy);

/// Destroys a deleted secret, or one version of a secret.
async fn destroy(
    core: Arc<Core>,
    call: Call,
    message: v1::DestroySecretRequest,
) -> Result<v1::DestroySecretReply, ApiError> {
    let call = call.with_etags([&message.etag]);
    let target: SecretTarget = parse_required("secret", message.secret)?;
    let version = (message.version > 0).then(|| Version::new(message.version));

    let plan = |state: &State, caller: &Caller| {
        let (store, secret) = match version {
            None => resolve::deleted_anywhere(state, caller, &target)?,
            Some(version) => {
                let found = resolve::secret(state, caller, &target)?;
                if !message.force && state.values_needed_by_worker(found.store.account, found.id)?.contains(&version) {
                    let message = format!(
                        "a retained Worker version needs version {version} of this secret; keep it, or use force"
                    );
                    return Err(ApiError::new(ErrorKind::Precondition, message));
                }
                (found.store, found.id)
            }
        };
        Ok(CommandBody::Destroy { account: store.account, store: store.id, secret, version })
    };

    let (_, reply) = write::commit_command(&core, &call, plan).await?;
    Ok(v1::DestroySecretReply { receipt: Some(reply.position.into()) })
}
