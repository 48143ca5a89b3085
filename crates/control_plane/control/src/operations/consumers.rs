//! Consumers are the workers, containers and processes that look up secrets. A consumer's token identifies it at an
//! edge.

use std::sync::Arc;

mod grants;

use seal::ConsumerToken;
use state::{AccessItem, CommandBody, CommandKind, GrantScope, Modifier, Reason, Right, State, record::ConsumerRecord};
use types::{ConsumerRef, TokenId, UnixMillis};
use wire::{
    parse::{self, AccountTarget, ConsumerTarget, FieldError},
    v1,
};

pub(crate) use self::grants::{
    CREATE_GRANT, CREATE_READ_TOKEN, LIST_GRANTS, REVOKE_GRANT, list_lookup_addresses, plan_create_grant,
    plan_revoke_grant,
};
use super::{
    compute_expiry,
    ownership::{show_ownership, warn_about_expiry},
    page_token, parse_page, token_copies,
};
use crate::{
    core::Core,
    error::{ApiError, from_rejection, wrong_reply},
    keys,
    operations::{
        operation::{Need, Operation},
        planning::{Planned, Planning},
        show, write,
    },
    request::{
        call::Call,
        caller::Caller,
        resolve::{self, parse_required},
    },
};

/// Finds the consumer. Denies a caller that lacks the call's permission in the account, or in an app's own store.
fn find_managed(state: &State, caller: &Caller, target: &ConsumerTarget) -> Result<ConsumerRef, ApiError> {
    let consumer = resolve::consumer(state, caller, target)?;
    caller.require(resolve::reach_of_consumer(state, caller, &consumer)?)?;
    Ok(consumer)
}

pub(crate) static CREATE: Operation<v1::CreateConsumerRequest, v1::CreateConsumerReply> =
    Operation::change("consumers.create", Need::Of(CommandKind::CreateConsumer.right()), &create);

async fn create(
    core: Arc<Core>,
    call: Call,
    message: v1::CreateConsumerRequest,
) -> Result<v1::CreateConsumerReply, ApiError> {
    let (body, reply) = write::commit_request(&core, &call, &message, plan_create).await?;

    let shown = match body {
        Some(CommandBody::CreateConsumer { consumer }) => {
            Some(show::consumer(&consumer, &ConsumerRecord { created: reply.time }))
        }
        _ => None,
    };
    Ok(v1::CreateConsumerReply { consumer: shown, receipt: Some(reply.position.into()) })
}

pub(crate) fn plan_create(planning: Planning<'_>, message: v1::CreateConsumerRequest) -> Planned {
    let Planning { state, caller, .. } = planning;
    let target: ConsumerTarget = parse_required("consumer", message.consumer)?;

    let consumer = resolve::exact_consumer(state, caller, &target)?;
    caller.require(resolve::reach_of_consumer(state, caller, &consumer)?)?;
    Ok(CommandBody::CreateConsumer { consumer }.into())
}

pub(crate) static LIST: Operation<v1::ListConsumersRequest, v1::ListConsumersReply> =
    Operation::read("consumers.list", Need::Of(Right::ReadMetadata), &list);

async fn list(
    core: Arc<Core>,
    call: Call,
    message: v1::ListConsumersRequest,
) -> Result<v1::ListConsumersReply, ApiError> {
    let account = AccountTarget::parse_optional("account", message.account)?;
    let (after, size) = parse_page(message.page)?;

    let (caller, state) = &core.identify_on_newest(&call).await?;
    let account = resolve::account(state, caller, account.as_ref())?;
    caller.require(GrantScope::Account(account))?;

    let found = state.consumers(account, after.as_ref(), size)?;
    let show = |(consumer, record): &(_, _)| v1::Consumer {
        tokens: Some(state.count_consumer_tokens(consumer) as u32),
        ..show::consumer(consumer, record)
    };
    let consumers = found.items.iter().map(show).collect();
    Ok(v1::ListConsumersReply { consumers, next_page: page_token(found.next) })
}

pub(crate) static DELETE: Operation<v1::DeleteConsumerRequest, v1::DeleteConsumerReply> =
    Operation::change("consumers.delete", Need::Of(CommandKind::DeleteConsumer.right()), &delete);

async fn delete(
    core: Arc<Core>,
    call: Call,
    message: v1::DeleteConsumerRequest,
) -> Result<v1::DeleteConsumerReply, ApiError> {
    let (_, reply) = write::commit_request(&core, &call, &message, plan_delete).await?;
    Ok(v1::DeleteConsumerReply { receipt: Some(reply.position.into()) })
}

pub(crate) fn plan_delete(planning: Planning<'_>, message: v1::DeleteConsumerRequest) -> Planned {
    let Planning { state, caller, .. } = planning;
    let target: ConsumerTarget = parse_required("consumer", message.consumer)?;

    let consumer = find_managed(state, caller, &target)?;
    resolve::check_present_name(target.name.as_str(), consumer.name.as_str())?;
    Ok(CommandBody::DeleteConsumer { consumer }.into())
}

pub(crate) static CREATE_TOKEN: Operation<v1::CreateConsumerTokenRequest, v1::ConsumerTokenReply> =
    Operation::change("consumers.create_token", Need::Of(CommandKind::CreateConsumerToken.right()), &create_token);

async fn create_token(
    core: Arc<Core>,
    call: Call,
    message: v1::CreateConsumerTokenRequest,
) -> Result<v1::ConsumerTokenReply, ApiError> {
    let target: ConsumerTarget = parse_required("consumer", message.consumer)?;
    let call = if message.name.is_empty() {
        call
    } else {
        call.with_modifier(Modifier::NameToken(parse::new_principal("name", message.name)?))
    };

    let token = ConsumerToken::generate(&*core.entropy);
    let id = TokenId::from_bytes(core.entropy.id());
    let hash = token.hash();
    let call = token_copies::attach(&core, call, token.text().expose())?;

    let plan = |state: &State, caller: &Caller| {
        let consumer = find_managed(state, caller, &target)?;
        let expires = compute_expiry("lifetime_ms", keys::now(&core, state), message.lifetime_ms)?;
        Ok(CommandBody::CreateConsumerToken { consumer, token: id, hash, expires })
    };

    let (body, reply) = write::commit_command(&core, &call, plan).await?;
    token_reply(&core, &call, &token, id, body, &reply).await
}

pub(crate) static ROLL_TOKEN: Operation<v1::RollConsumerTokenRequest, v1::ConsumerTokenReply> =
    Operation::change("consumers.roll_token", Need::Of(CommandKind::RollConsumerToken.right()), &roll_token);

async fn roll_token(
    core: Arc<Core>,
    call: Call,
    message: v1::RollConsumerTokenRequest,
) -> Result<v1::ConsumerTokenReply, ApiError> {
    let target: ConsumerTarget = parse_required("consumer", message.consumer)?;
    let replaces: TokenId = parse::id("token_id", &message.token_id)?;
    if message.keep_expiry && message.lifetime_ms > 0 {
        return Err(FieldError::new("keep_expiry", "cannot be combined with a lifetime").into());
    }

    let token = ConsumerToken::generate(&*core.entropy);
    let id = TokenId::from_bytes(core.entropy.id());
    let hash = token.hash();
    let call = token_copies::attach(&core, call, token.text().expose())?;

    let plan = |state: &State, caller: &Caller| {
        let consumer = find_managed(state, caller, &target)?;
        let now = keys::now(&core, state);
        let expires = if message.keep_expiry {
            find_expiry(state, &consumer, replaces)?
        } else {
            compute_expiry("lifetime_ms", now, message.lifetime_ms)?
        };
        let old_until = compute_expiry("grace_ms", now, message.grace_ms)?;
        Ok(CommandBody::RollConsumerToken { consumer, replaces, token: id, hash, expires, old_until })
    };

    let (body, reply) = write::commit_command(&core, &call, plan).await?;
    token_reply(&core, &call, &token, id, body, &reply).await
}

fn find_expiry(state: &State, consumer: &ConsumerRef, token: TokenId) -> Result<Option<UnixMillis>, ApiError> {
    let found = state.consumer_tokens(consumer)?.into_iter().find(|record| record.token_id == token);
    let missing = || from_rejection(Reason::NoConsumerToken { consumer: consumer.clone(), token }.into());
    Ok(found.ok_or_else(missing)?.expires)
}

pub(crate) static REVOKE_TOKEN: Operation<v1::RevokeConsumerTokenRequest, v1::RevokeConsumerTokenReply> =
    Operation::change("consumers.revoke_token", Need::Of(CommandKind::RevokeConsumerToken.right()), &revoke_token);

async fn revoke_token(
    core: Arc<Core>,
    call: Call,
    message: v1::RevokeConsumerTokenRequest,
) -> Result<v1::RevokeConsumerTokenReply, ApiError> {
    let target: ConsumerTarget = parse_required("consumer", message.consumer)?;
    let token: TokenId = parse::id("token_id", &message.token_id)?;

    let plan = |state: &State, caller: &Caller| {
        let consumer = find_managed(state, caller, &target)?;
        Ok(CommandBody::RevokeConsumerToken { consumer, token })
    };
    let (_, reply) = write::commit_command(&core, &call, plan).await?;
    Ok(v1::RevokeConsumerTokenReply { receipt: Some(reply.position.into()) })
}

pub(crate) static LIST_TOKENS: Operation<v1::ListConsumerTokensRequest, v1::ListConsumerTokensReply> =
    Operation::read("consumers.list_tokens", Need::Of(Right::ReadMetadata), &list_tokens);

async fn list_tokens(
    core: Arc<Core>,
    call: Call,
    message: v1::ListConsumerTokensRequest,
) -> Result<v1::ListConsumerTokensReply, ApiError> {
    let target: ConsumerTarget = parse_required("consumer", message.consumer)?;
    let (caller, state) = &core.identify_on_newest(&call).await?;
    let consumer = find_managed(state, caller, &target)?;

    let mut tokens = Vec::new();
    for token in state.consumer_tokens(&consumer)? {
        let ownership = state.ownership(&AccessItem::ConsumerToken(token.consumer, token.token_id))?;
        tokens.push(v1::ConsumerToken {
            token_id: token.token_id.to_string(),
            created_ms: token.created.get(),
            expires_ms: token.expires.map_or(0, UnixMillis::get),
            ownership: Some(show_ownership(&ownership)),
            name: ownership.name.map(String::from).unwrap_or_default(),
        });
    }
    Ok(v1::ListConsumerTokensReply { tokens })
}

fn find_managed_token(state: &State, caller: &Caller, text: &str) -> Result<Option<TokenId>, ApiError> {
    let Some(found) = state.consumer_by_token(ConsumerToken::parse(text)?.hash())? else { return Ok(None) };
    Ok(caller.may_call(resolve::reach_of_consumer(state, caller, &found.consumer)?).then_some(found.token_id))
}

async fn token_reply(
    core: &Core,
    call: &Call,
    token: &ConsumerToken,
    id: TokenId,
    body: Option<CommandBody>,
    reply: &state::Reply,
) -> Result<v1::ConsumerTokenReply, ApiError> {
    let state::ReplyBody::ConsumerTokenCreated { token: stored } = &reply.body else { return Err(wrong_reply()) };
    let is_first_attempt = *stored == id;

    let token = if is_first_attempt {
        token.text().expose().to_owned()
    } else {
        token_copies::recall(core, call, reply, find_managed_token).await?
    };

    let expires = match body {
        Some(CommandBody::CreateConsumerToken { expires, .. } | CommandBody::RollConsumerToken { expires, .. })
            if is_first_attempt =>
        {
            expires
        }
        Some(CommandBody::CreateConsumerToken { consumer, .. } | CommandBody::RollConsumerToken { consumer, .. }) => {
            let tokens = core.consensus.local_state().consumer_tokens(&consumer)?;
            tokens.into_iter().find(|token| token.token_id == *stored).and_then(|token| token.expires)
        }
        // A retried roll cannot be planned again, because the old token is gone.
        _ if let Ok(token) = ConsumerToken::parse(&token) => {
            core.consensus.local_state().consumer_by_token(token.hash())?.and_then(|token| token.expires)
        }
        _ => None,
    };

    Ok(v1::ConsumerTokenReply {
        token_id: stored.to_string(),
        token,
        expires_ms: expires.map_or(0, UnixMillis::get),
        warning: warn_about_expiry(core, call, expires),
        receipt: Some(reply.position.into()),
    })
}
