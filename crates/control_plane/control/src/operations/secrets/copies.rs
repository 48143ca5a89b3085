//! Copies secrets within a store or across stores. Their values do not leave the node.

use std::{collections::BTreeMap, sync::Arc};

use state::{
    CommandBody, CommandKind, CopiedSecret, NewSecret, Principal, ReplyBody, Right, State,
    record::{SecretRecord, VersionRef},
};
use types::{Comment, SecretId, SecretName, SecretScopes, StoreId, ValueId, Version};
use wire::{
    ErrorKind, parse,
    parse::{FieldError, IdOrName, SecretTarget, StoreTarget},
    v1,
};

use super::{Declarations, check_count, find_writable_secret, find_writable_store, parse_secret_refs, with_subject};
use crate::{
    core::Core,
    error::{ApiError, IntoApi, broken, wrong_reply},
    keys::{self, SealingKey, SecretLocation},
    operations::{
        operation::{KeyUse, Need, Operation},
        outcome, show,
        write::{self, commit},
    },
    request::{
        call::{Call, PlannedCommand},
        caller::Caller,
        resolve::{self, ResolvedSecret, ResolvedStore, parse_required},
    },
};

/// The limit on the total size of the values in one change set.
pub(super) const BYTES_MAX: usize = 4 << 20;

fn seal_copy(
    core: &Core,
    state: &State,
    key: &SealingKey,
    store: StoreId,
    source: SecretId,
    record: &SecretRecord,
    name: &SecretName,
) -> Result<CopiedSecret, ApiError> {
    let current = record.current_entry().ok_or_else(|| broken("a secret's current version is missing"))?;
    let id = SecretId::from_bytes(core.entropy.id());
    let plaintext = keys::open_value(core, state, source, record, current)?;
    let location = SecretLocation { store, secret: id, name };

    // Use a fully random value id, so that the caller is not recorded as the value's writer. A writer is told whether a
    // new value equals the stored one. The caller could use that to guess a value that it has only copied.
    let value = key.seal(core, location, ValueId::from_bytes(core.entropy.id()), plaintext.expose())?;
    let copy = NewSecret { id, name: name.clone(), scopes: record.scopes, comment: record.comment.clone(), value };
    Ok(CopiedSecret { source, version: current.version, copy })
}

pub(crate) static DUPLICATE: Operation<v1::DuplicateSecretRequest, v1::DuplicateSecretReply> =
    Operation::change("secrets.duplicate", Need::Of(CommandKind::DuplicateSecret.right()), &duplicate)
        .with_keys(|_| KeyUse::COPIES_VALUE);

/// Copies a secret under a new name.
async fn duplicate(
    core: Arc<Core>,
    call: Call,
    message: v1::DuplicateSecretRequest,
) -> Result<v1::DuplicateSecretReply, ApiError> {
    let source: SecretTarget = parse_required("source", message.source)?;
    let name: SecretName = parse::name("name", message.name)?;
    let scopes = parse::new_scopes("scopes", &message.scopes)?;
    let comment: Comment = parse::name("comment", message.comment)?;
    let store = source.store.clone().map(|store| StoreTarget { account: source.account.clone(), store });

    let find = |state: &State, caller: &Caller| find_writable_secret(state, caller, &source);
    let plan = |state: &State, _: Principal, secret: &ResolvedSecret| {
        let account = secret.store.account;
        let store = secret.store.id;
        let key = SealingKey::for_store(&core, state, account, store, 1)?;
        let CopiedSecret { source, version: source_version, copy } =
            seal_copy(&core, state, &key, store, secret.id, &secret.record, &name)?;
        let item = NewSecret { scopes, comment: comment.clone(), ..copy };

        let mut declarations = Declarations::default();
        let original = VersionRef { store, secret: source, version: source_version };
        declarations.inherit_ingredients(state, item.id, original, &BTreeMap::new())?;
        let new_dek = key.new_dek;
        Ok(declarations.attach_to(CommandBody::DuplicateSecret {
            account,
            store,
            source,
            source_version,
            item,
            new_dek,
        }))
    };

    let (source, reply) = match (commit(&core, &call, find, plan).await, &store) {
        (Err(error), Some(store)) => {
            return Err(with_subject(&core, &call, store, std::slice::from_ref(&name), error).await);
        }
        (result, _) => result?,
    };

    if let Some(mut secrets) = outcome::recall_secrets(&core, &call, &reply)? {
        return Ok(v1::DuplicateSecretReply {
            secret: secrets.pop(),
            receipt: Some(reply.position.into()),
            ..Default::default()
        });
    }

    let ReplyBody::SecretsCreated { secrets } = reply.body else { return Err(wrong_reply()) };
    let (copy, _) = *secrets.first().ok_or_else(|| broken("the reply to a copy has no secret"))?;
    let copy = show::RequestedSecret { id: copy, name: &name, scopes, comment: &comment, version: Version::new(1) };
    let secret = source.map(|source| show::created(&core, source.store.id, &copy, reply.position)).transpose()?;
    Ok(v1::DuplicateSecretReply { secret, receipt: Some(reply.position.into()), ..Default::default() })
}

pub(crate) static COPY_ACROSS: Operation<v1::CopySecretsRequest, v1::CreateSecretsReply> =
    Operation::change("secrets.copy_across", Need::Of(CommandKind::CopySecrets.right()), &copy_across)
        .with_keys(|_| KeyUse::COPIES_VALUE);

async fn copy_across(
    core: Arc<Core>,
    call: Call,
    message: v1::CopySecretsRequest,
) -> Result<v1::CreateSecretsReply, ApiError> {
    let source: StoreTarget = parse_required("source", message.source)?;
    let target = StoreTarget { account: source.account.clone(), store: IdOrName::parse("target", message.target)? };
    check_count("secrets", message.secrets.len(), "is empty: select at least one secret")?;
    let requested = parse_secret_refs(message.secrets)?;
    let name: Option<SecretName> =
        if message.name.is_empty() { None } else { Some(parse::name("name", message.name)?) };
    let scopes = message.scopes.map(|list| parse::scopes("scopes", &list.scopes)).transpose()?;

    let find = |state: &State, caller: &Caller| {
        let to = find_writable_store(state, caller, &target)?;
        let from = resolve::store(state, caller, &source)?;
        caller.require_right(Right::Bind, from.reach()).map_err(|error| {
            ApiError::new(error.kind, format!("cannot copy from {}: {}", from.record.name, error.message))
        })?;

        let mut found = Vec::new();
        for secret in &requested {
            let (id, record) = match resolve::secret_in_store(state, &from, secret) {
                Err(error) if message.only_missing && error.kind == ErrorKind::NotFound => continue,
                result => result?,
            };
            let copy_name = name.as_ref().unwrap_or(&record.name);
            if message.only_missing && state.secret_by_name(to.id, copy_name)?.is_some() {
                continue;
            }
            found.push((id, record));
        }

        if found.is_empty() {
            let message =
                format!("none of these secrets is in {} and missing from {}", from.record.name, to.record.name);
            return Err(ApiError::new(ErrorKind::Precondition, message));
        }
        Ok(ResolvedCopy { from: from.id, to, secrets: found })
    };
    let plan = |state: &State, _: Principal, copy: &ResolvedCopy| plan_copy(&core, state, copy, name.as_ref(), scopes);

    // Plan on the newest state: a stale node would copy a value that was already replaced.
    let (found, reply) = write::commit_confirmed(&core, &call, find, |_| true, plan).await?;

    let secrets = match (outcome::recall_secrets(&core, &call, &reply)?, found, reply.body) {
        (None, Some(ResolvedCopy { to, .. }), ReplyBody::SecretsCreated { secrets }) => secrets
            .iter()
            .map(|(id, _)| show::secret_after(&core, to.id, *id, reply.position))
            .collect::<Result<_, _>>()?,
        (recalled, ..) => recalled.unwrap_or_default(),
    };
    Ok(v1::CreateSecretsReply { secrets, receipt: Some(reply.position.into()), ..Default::default() })
}

/// The stores and source secrets of a copy across stores.
struct ResolvedCopy {
    from: StoreId,
    to: ResolvedStore,
    secrets: Vec<(SecretId, SecretRecord)>,
}

/// Seals each value for the target store, and builds the command. `name` and `scopes` override those of the source.
fn plan_copy(
    core: &Core,
    state: &State,
    copy: &ResolvedCopy,
    name: Option<&SecretName>,
    scopes: Option<SecretScopes>,
) -> Result<PlannedCommand, ApiError> {
    let ResolvedCopy { from, to, secrets } = copy;
    let key = SealingKey::for_store(core, state, to.account, to.id, secrets.len())?;
    let read_scopes = |store| state.scopes_of_store(store).into_api();

    let mut items = Vec::new();
    let mut bytes = 0;
    for (id, record) in secrets {
        let mut item = seal_copy(core, state, &key, to.id, *id, record, name.unwrap_or(&record.name))?;

        // If inheriting the target store's scopes would admit more kinds of consumer, give the copy the source's
        // effective scopes instead.
        let before = record.scopes.within(read_scopes(*from)?);
        let widens = !record.scopes.within(read_scopes(to.id)?).without(before).is_empty();
        item.copy.scopes = scopes.unwrap_or(if widens { before.into() } else { record.scopes });

        bytes += item.copy.value.sealed.plaintext_len();
        if bytes > BYTES_MAX {
            return Err(FieldError::too_large("secrets", "have more than 4 MiB of values: copy fewer at a time").into());
        }
        items.push(item);
    }

    let find_original = |item: &CopiedSecret| VersionRef { store: *from, secret: item.source, version: item.version };
    let counterparts = items.iter().map(|item| (find_original(item), (to.id, item.copy.id))).collect();
    let mut declarations = Declarations::default();
    for item in &items {
        declarations.inherit_ingredients(state, item.copy.id, find_original(item), &counterparts)?;
    }

    let new_dek = key.new_dek;
    Ok(declarations.attach_to(CommandBody::CopySecrets {
        account: to.account,
        from: *from,
        store: to.id,
        items,
        new_dek,
    }))
}
