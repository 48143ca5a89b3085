//! Consumers, their tokens and their bindings.

use types::{BindingName, ConsumerRef, Scope, StoreId, TokenId, UnixMillis};

use super::{issuers, operators::check_expiry, read_grants};
use crate::{
    CommandKind, Feature, GrantScope, Prefix, Reason, ReplyBody, TypedKey,
    apply::{
        Halt, Identity, Verdict, View, apps, backups, gate, places, reject,
        secrets::{SecretRef, find_secret},
    },
    key,
    limits::{BINDINGS_PER_CONSUMER_MAX, CONSUMERS_PER_ACCOUNT_MAX, TOKENS_PER_CONSUMER_MAX},
    record::{
        BindingRecord, BindingTarget, BoundTo, ConsumerRecord, ConsumerTokenRecord, ConsumerUsageRecord, RuleResult,
    },
};

pub(crate) fn create(view: &mut View<'_>, consumer: &ConsumerRef) -> Verdict<ReplyBody> {
    let account = consumer.account;
    view.account(account)?;
    let key = key::Consumer { consumer: consumer.clone() };
    if view.has(key.clone()) {
        return reject(Reason::ConsumerExists { consumer: consumer.clone() });
    }

    apps::renaming::check_consumer_name(view, consumer)?;

    let mut usage = view.usage(account)?;
    if usage.consumers >= CONSUMERS_PER_ACCOUNT_MAX {
        return reject(Reason::TooManyConsumers { max: CONSUMERS_PER_ACCOUNT_MAX });
    }
    usage.consumers += 1;
    view.put(key::Usage { account }, &usage);

    view.put(key, &ConsumerRecord { created: view.time });
    Ok(ReplyBody::ConsumerCreated)
}

/// Deletes a consumer with everything that belongs to it, such as tokens and bindings. Their number is limited, so the
/// deletion fits into one change set.
pub(crate) fn delete(view: &mut View<'_>, consumer: &ConsumerRef) -> Verdict<ReplyBody> {
    check_consumer_exists(view, consumer)?;

    for key::Binding { name, .. } in view.state.keys_of::<key::Binding>(&Prefix::bindings(consumer)) {
        remove_binding(view, consumer, &name)?;
    }
    for key in view.state.keys_of::<key::ConsumerTokenId>(&Prefix::consumer_tokens(consumer)) {
        if let Some(hash) = view.read(key.clone())? {
            view.delete(key::ConsumerToken { hash });
        }
        view.delete(key);
    }
    for grant in view.state.keys(&Prefix::read_grants(consumer)) {
        view.delete(grant);
    }
    issuers::remove_rules(view, |_, result| matches!(result, RuleResult::Consumer(given) if given == consumer))?;
    apps::renaming::forget_former_names(view, consumer)?;

    let account = consumer.account;
    view.update(key::Usage { account }, |usage| usage.consumers = usage.consumers.saturating_sub(1))?;
    view.delete(key::ConsumerUsage { consumer: consumer.clone() });
    view.delete(key::Consumer { consumer: consumer.clone() });
    Ok(ReplyBody::ConsumerDeleted)
}

pub(crate) fn check_consumer_exists(view: &View<'_>, consumer: &ConsumerRef) -> Verdict<()> {
    if view.has(key::Consumer { consumer: consumer.clone() }) {
        return Ok(());
    }
    reject(Reason::NoConsumer { consumer: consumer.clone() })
}

fn read_usage(view: &View<'_>, consumer: &ConsumerRef) -> Result<ConsumerUsageRecord, Halt> {
    Ok(view.read(key::ConsumerUsage { consumer: consumer.clone() })?.unwrap_or_default())
}

fn put_usage(view: &mut View<'_>, consumer: &ConsumerRef, usage: ConsumerUsageRecord) {
    let key = key::ConsumerUsage { consumer: consumer.clone() };
    if usage == ConsumerUsageRecord::default() { view.delete(key) } else { view.put(key, &usage) }
}

pub(crate) fn create_token(
    view: &mut View<'_>,
    consumer: &ConsumerRef,
    token: TokenId,
    hash: [u8; 32],
    expires: Option<UnixMillis>,
) -> Verdict<ReplyBody> {
    check_consumer_exists(view, consumer)?;
    check_expiry(view, expires)?;
    drop_expired(view, consumer)?;

    let key = key::ConsumerToken { hash };
    let by_id = key::ConsumerTokenId { consumer: consumer.clone(), token };
    if view.has(key.clone()) || view.has(by_id.clone()) {
        return reject(Reason::TokenExists { token });
    }

    let mut usage = read_usage(view, consumer)?;
    if usage.tokens >= TOKENS_PER_CONSUMER_MAX {
        return reject(Reason::TooManyConsumerTokens { consumer: consumer.clone(), max: TOKENS_PER_CONSUMER_MAX });
    }
    usage.tokens += 1;
    put_usage(view, consumer, usage);

    view.put(key, &ConsumerTokenRecord { consumer: consumer.clone(), token_id: token, created: view.time, expires });
    view.put(by_id, &hash);
    Ok(ReplyBody::ConsumerTokenCreated { token })
}

/// Revokes a token immediately, or at `until` if that is in the future.
pub(crate) fn retire_token(
    view: &mut View<'_>,
    consumer: &ConsumerRef,
    token: TokenId,
    until: Option<UnixMillis>,
) -> Verdict<()> {
    let by_id = key::ConsumerTokenId { consumer: consumer.clone(), token };
    let hash: [u8; 32] =
        view.require(by_id.clone(), || Reason::NoConsumerToken { consumer: consumer.clone(), token })?;

    let key = key::ConsumerToken { hash };
    match (until.filter(|until| *until > view.time), view.read(key.clone())?) {
        (Some(until), Some(record)) => {
            let expires = Some(record.expires.map_or(until, |expires| expires.min(until)));
            view.put(key, &ConsumerTokenRecord { expires, ..record });
            view.note_rolled(token)?;
        }
        _ => remove_token(view, consumer, token, hash)?,
    }
    Ok(())
}

fn remove_token(view: &mut View<'_>, consumer: &ConsumerRef, token: TokenId, hash: [u8; 32]) -> Result<(), Halt> {
    view.delete(key::ConsumerToken { hash });
    view.delete(key::ConsumerTokenId { consumer: consumer.clone(), token });
    view.delete(key::TokenRolled { token });

    let mut usage = read_usage(view, consumer)?;
    usage.tokens = usage.tokens.saturating_sub(1);
    put_usage(view, consumer, usage);
    Ok(())
}

/// Removes a consumer's expired tokens, so that they do not count against its limit.
fn drop_expired(view: &mut View<'_>, consumer: &ConsumerRef) -> Result<(), Halt> {
    for key in view.state.keys_of::<key::ConsumerTokenId>(&Prefix::consumer_tokens(consumer)) {
        let token = key.token;
        let Some(hash) = view.read(key)? else { continue };
        let record = view.read(key::ConsumerToken { hash })?;
        if record.and_then(|record| record.expires).is_some_and(|expires| expires <= view.time) {
            remove_token(view, consumer, token, hash)?;
        }
    }
    Ok(())
}

pub(crate) fn bind(
    view: &mut View<'_>,
    identity: &Identity,
    consumer: &ConsumerRef,
    name: &BindingName,
    store: StoreId,
    target: BoundTo,
    replace: bool,
) -> Verdict<ReplyBody> {
    check_consumer_exists(view, consumer)?;
    let target = resolve_target(view, consumer, store, target)?;

    let key = key::Binding { consumer: consumer.clone(), name: name.clone() };
    match view.read(key.clone())? {
        Some(bound) if bound.target == target => return Ok(ReplyBody::Bound { target }),
        // The store has been renamed since.
        Some(bound) if bound.target.bound_to() == target.bound_to() && view.supports(Feature::AppLives)? => {
            return Ok(ReplyBody::Bound { target });
        }
        Some(_) if !replace => {
            return reject(Reason::BindingExists { consumer: consumer.clone(), binding: name.clone() });
        }
        Some(bound) => {
            // Replacing a binding also requires the permission to unbind the old target, which may be in another store.
            gate::permit(
                view,
                identity,
                CommandKind::Unbind.right(),
                GrantScope::Store(consumer.account, bound.target.store()),
            )?;
            remove_binding(view, consumer, name)?;
            backups::outdate(view)?;
        }
        None => {}
    }

    if view.supports(Feature::BindingShadowCheck)? {
        check_shadowing(view, identity, consumer, name)?;
    }

    let mut usage = read_usage(view, consumer)?;
    if usage.bindings >= BINDINGS_PER_CONSUMER_MAX {
        return reject(Reason::TooManyBindings { consumer: consumer.clone(), max: BINDINGS_PER_CONSUMER_MAX });
    }
    usage.bindings += 1;
    put_usage(view, consumer, usage);

    view.put(key, &BindingRecord { target: target.clone(), created: view.time });
    view.put(key::BoundBy { target: target.bound_to(), consumer: consumer.clone(), name: name.clone() }, &());
    places::label_implied_app(view, consumer, &target)?;
    read_grants::remove_tokens_beyond_reach(view, consumer, store)?;
    Ok(ReplyBody::Bound { target })
}

/// Checks the extra permission that is needed when a new binding hides a secret of a bound store.
///
/// For example, a consumer has bound a whole store that contains `DB_URL`. A new binding named `DB_URL` takes
/// precedence over that secret. So the caller needs the permission to unbind in that store.
fn check_shadowing(view: &View<'_>, identity: &Identity, consumer: &ConsumerRef, name: &BindingName) -> Verdict<()> {
    let variable = name.as_str().replace('$', "_");
    let is_shadowed =
        |key| matches!(key, TypedKey::SecretName { name, .. } if name.as_str().replace('-', "_") == variable);

    for bound in view.state.list_store_bindings(consumer)? {
        let key = key::Binding { consumer: consumer.clone(), name: bound.name };
        let Some(BindingRecord { target: BindingTarget::Store { store, .. }, .. }) = view.read(key)? else { continue };
        let may_replace =
            gate::permit(view, identity, CommandKind::Unbind.right(), GrantScope::Store(consumer.account, store))
                .is_ok();
        if !may_replace && view.state.keys(&Prefix::secret_names(store)).any(is_shadowed) {
            return reject(Reason::BindingShadows { consumer: consumer.clone(), binding: name.clone() });
        }
    }
    Ok(())
}

/// Finds the secret or store to bind, and checks that the consumer may use it. When a whole store is bound, the scopes
/// of its secrets are checked later, on each lookup.
pub(crate) fn resolve_target(
    view: &View<'_>,
    consumer: &ConsumerRef,
    store: StoreId,
    target: BoundTo,
) -> Verdict<BindingTarget> {
    let account = consumer.account;
    let record = view.store(account, store)?;

    match target {
        BoundTo::Store(same) if same == store => Ok(BindingTarget::Store { store, name: record.name }),
        BoundTo::Store(_) => reject(Reason::BindingNamesTwoStores),
        BoundTo::Secret(secret) => {
            let record = find_secret(view, SecretRef { account, store, secret })?;
            let scope = Scope::of_kind(consumer.kind);
            if !view.scopes_of(&record)?.admits(consumer.kind) {
                return reject(Reason::ScopeMissing { secret: record.name.clone(), scope, consumer: consumer.clone() });
            }
            Ok(BindingTarget::Secret { store, secret, name: record.name })
        }
    }
}

pub(crate) fn unbind(view: &mut View<'_>, consumer: &ConsumerRef, name: &BindingName) -> Verdict<ReplyBody> {
    if !view.has(key::Binding { consumer: consumer.clone(), name: name.clone() }) {
        return reject(Reason::NoBinding { consumer: consumer.clone(), binding: name.clone() });
    }
    remove_binding(view, consumer, name)?;
    Ok(ReplyBody::Unbound)
}

fn remove_binding(view: &mut View<'_>, consumer: &ConsumerRef, name: &BindingName) -> Result<(), Halt> {
    let key = key::Binding { consumer: consumer.clone(), name: name.clone() };
    let Some(bound) = view.read(key.clone())? else { return Ok(()) };
    view.delete(key::BoundBy { target: bound.target.bound_to(), consumer: consumer.clone(), name: name.clone() });
    view.delete(key);
    apps::forget_if_unbound(view, consumer, &bound.target)?;

    let mut usage = read_usage(view, consumer)?;
    usage.bindings = usage.bindings.saturating_sub(1);
    put_usage(view, consumer, usage);
    Ok(())
}
