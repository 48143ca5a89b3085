//! Copies secrets within a store or across stores. Their values do not leave the node.

use std::sync::Arc;

use state::{
    CommandBody, CommandKind, CopiedSecret, NewSecret, Principal, ReplyBody, Right, State, record::SecretRecord,
};
use types::{Comment, ScopeSet, SecretId, SecretName, StoreId, ValueId};
use wire::{
    ErrorKind, PublicError, parse,
    parse::{FieldError, IdOrName, SecretTarget, StoreTarget},
    v1,
};

use super::{changeable_secret, changeable_store, check_count, parse_each, with_subject};
use crate::{
    api::{
        call::Call,
        caller::Caller,
        operation::{KeyUse, Need, Operation},
    },
    core::Core,
    error::{corrupt, unexpected},
    keys::{self, SealingKey},
    operations::{
        legacy::scopes::scopes_for_level,
        outcome,
        resolve::{self, ResolvedSecret, ResolvedStore, parse_required},
        show,
        write::{self, commit},
    },
};

/// One change set holds this many bytes of values.
const BYTES_MAX: usize = 4 << 20;

fn seal_copy(
    core: &Core,
    state: &State,
    (key, store): (&SealingKey, StoreId),
    (source, record): (SecretId, &SecretRecord),
    name: &SecretName,
) -> Result<CopiedSecret, PublicError> {
    let current = record.current_entry().ok_or_else(unexpected)?;
    let id = SecretId::from_bytes(core.entropy.id());
    let plaintext = keys::open_value(core, state, source, record, current.value_id)?;
    // This id does not mark the value as the caller's own, because the caller may not know it.
    let value = key.seal(core, (store, id, name), ValueId::from_bytes(core.entropy.id()), plaintext.expose())?;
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
) -> Result<v1::DuplicateSecretReply, PublicError> {
    let source: SecretTarget = parse_required("source", message.source)?;
    let name: SecretName = parse::name("name", message.name)?;
    let scopes = parse::new_scopes("scopes", &message.scopes)?;
    let comment: Comment = parse::name("comment", message.comment)?;
    let store = source.store.clone().map(|store| StoreTarget { account: source.account.clone(), store });
    let find = |state: &State, caller: &Caller| changeable_secret(state, caller, &source);
    let plan = |state: &State, _: Principal, secret: &ResolvedSecret| {
        let account = secret.store.account;
        let store = secret.store.id;
        let key = SealingKey::for_store(&core, state, account, store, 1)?;
        let CopiedSecret { source, version: source_version, copy } =
            seal_copy(&core, state, (&key, store), (secret.id, &secret.record), &name)?;
        let item = NewSecret { scopes: scopes_for_level(state, scopes)?, comment: comment.clone(), ..copy };
        Ok(CommandBody::DuplicateSecret { account, store, source, source_version, item, new_dek: key.new_dek })
    };
    let (source, reply) = match (commit(&core, &call, find, plan).await, &store) {
        (Err(error), Some(store)) => {
            return Err(with_subject(&core, &call, store, std::slice::from_ref(&name), error).await);
        }
        (made, _) => made?,
    };
    if let Some(mut secrets) = outcome::recall_secrets(&core, &call, &reply)? {
        return Ok(v1::DuplicateSecretReply { secret: secrets.pop(), receipt: Some(reply.position.into()) });
    }
    let ReplyBody::SecretsCreated { secrets } = reply.body else { return Err(unexpected()) };
    let (copy, _) = *secrets.first().ok_or_else(unexpected)?;
    let copy = show::RequestedSecret { id: copy, name: &name, scopes, comment: &comment };
    let secret = source.map(|source| show::created(&core, source.store.id, &copy, reply.position)).transpose()?;
    Ok(v1::DuplicateSecretReply { secret, receipt: Some(reply.position.into()) })
}

pub(crate) static COPY_ACROSS: Operation<v1::CopySecretsRequest, v1::CreateSecretsReply> =
    Operation::change("secrets.copy_across", Need::Of(CommandKind::CopySecrets.right()), &copy_across)
        .with_keys(|_| KeyUse::COPIES_VALUE);

async fn copy_across(
    core: Arc<Core>,
    call: Call,
    message: v1::CopySecretsRequest,
) -> Result<v1::CreateSecretsReply, PublicError> {
    let source: StoreTarget = parse_required("source", message.source)?;
    let target = StoreTarget { account: source.account.clone(), store: IdOrName::parse("target", message.target)? };
    check_count("secrets", message.secrets.len(), "is empty: select at least one secret")?;
    let wanted = parse_each(message.secrets)?;
    let name: Option<SecretName> = (!message.name.is_empty()).then(|| parse::name("name", message.name)).transpose()?;
    let scopes = message.scopes.map(|list| parse::scopes("scopes", &list.scopes)).transpose()?;
    let find = |state: &State, caller: &Caller| {
        let to = changeable_store(state, caller, &target)?;
        let from = resolve::store(state, caller, &source)?;
        caller.require_right(Right::Bind, from.reach()).map_err(|error| {
            PublicError::new(error.kind, format!("cannot copy from {}: {}", from.record.name, error.message))
        })?;
        let mut found = Vec::new();
        for secret in &wanted {
            match resolve::secret_in_store(state, &from, secret) {
                Err(error) if message.only_missing && error.kind == ErrorKind::NotFound => {}
                Ok((_, record))
                    if message.only_missing
                        && state
                            .secret_by_name(to.id, name.as_ref().unwrap_or(&record.name))
                            .map_err(corrupt)?
                            .is_some() => {}
                secret => found.push(secret?),
            }
        }
        let none = format!("none of these secrets is in {} and missing from {}", from.record.name, to.record.name);
        if found.is_empty() { Err(PublicError::new(ErrorKind::Precondition, none)) } else { Ok((from.id, to, found)) }
    };
    let plan = |state: &State,
                _: Principal,
                (from, to, found): &(StoreId, ResolvedStore, Vec<(SecretId, SecretRecord)>)| {
        let key = SealingKey::for_store(&core, state, to.account, to.id, found.len())?;
        let mut items = Vec::new();
        let mut bytes = 0;
        let read_scopes =
            |store| state.store_scopes(store).map(|scopes| scopes.unwrap_or(ScopeSet::WORKERS)).map_err(corrupt);
        for (id, record) in found {
            let mut item =
                seal_copy(&core, state, (&key, to.id), (*id, record), name.as_ref().unwrap_or(&record.name))?;
            // Inheriting from the target must not admit further kinds of consumer.
            let before = record.scopes.within(read_scopes(*from)?);
            let widens = !record.scopes.within(read_scopes(to.id)?).without(before).is_empty();
            item.copy.scopes = scopes.unwrap_or(if widens { before.into() } else { record.scopes });
            bytes += item.copy.value.sealed.plaintext_len();
            if bytes > BYTES_MAX {
                return Err(
                    FieldError::too_large("secrets", "have more than 4 MiB of values: copy fewer at a time").into()
                );
            }
            items.push(item);
        }
        Ok(CommandBody::CopySecrets { account: to.account, from: *from, store: to.id, items, new_dek: key.new_dek })
    };
    // A node that is behind would copy a value that was already replaced.
    let (found, reply) = write::commit_confirmed(&core, &call, find, |_| true, plan).await?;
    let secrets = match (outcome::recall_secrets(&core, &call, &reply)?, found, reply.body) {
        (None, Some((_, to, _)), ReplyBody::SecretsCreated { secrets }) => secrets
            .iter()
            .map(|(id, _)| show::secret_after(&core, to.id, *id, reply.position))
            .collect::<Result<_, _>>()?,
        (recalled, ..) => recalled.unwrap_or_default(),
    };
    Ok(v1::CreateSecretsReply { secrets, receipt: Some(reply.position.into()) })
}
