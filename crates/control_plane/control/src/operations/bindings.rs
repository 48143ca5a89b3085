//! Bindings: a binding gives a consumer access to one secret, or to every secret of a store.

use std::sync::Arc;

use state::{
    CommandBody, CommandKind, GrantScope, Key, Page, ReplyBody, Right, State,
    record::{BindingRecord, BoundTo},
};
use types::{AccountId, BindingName, ConsumerRef};
use wire::{
    ErrorKind, parse,
    parse::{AccountTarget, ConsumerTarget, FieldError, SecretTarget, StoreTarget},
    v1,
};

use super::{exclusions::add_exclusions, page_token, parse_page};
use crate::{
    core::Core,
    error::{ApiError, wrong_reply},
    operations::{
        lists,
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

enum BindTarget {
    Secret(SecretTarget),
    /// The consumer may read every secret of this store.
    Store(StoreTarget),
}

pub(crate) static BIND: Operation<v1::BindRequest, v1::BindReply> =
    Operation::change("bindings.bind", Need::Of(CommandKind::Bind.right()), &bind);

/// Binds a consumer to a secret or a store. A lookup succeeds only if the secret also has the consumer's scope.
async fn bind(core: Arc<Core>, call: Call, message: v1::BindRequest) -> Result<v1::BindReply, ApiError> {
    let ParsedBind { consumer_target, name, target } = ParsedBind::parse(message.clone())?;

    let (body, reply) = match write::commit_request(&core, &call, &message, plan_bind).await {
        Err(error) if error.kind == ErrorKind::Denied => {
            return Err(missing_scope(&core, &call, &consumer_target, &target).await.unwrap_or(error));
        }
        bound => bound?,
    };
    let ReplyBody::Bound { target } = reply.body else { return Err(wrong_reply()) };

    let receipt = Some(reply.position.into());
    let consumer = match body {
        Some(CommandBody::Bind { consumer, .. }) => consumer,
        // This is a retry, and the target was deleted since.
        _ => core.find(&call, |state, caller| resolve::consumer(state, caller, &consumer_target)).await?,
    };

    let state = core.consensus.local_state();
    // Prefer the stored record, which has the original creation time if the same binding already existed.
    let record = state.binding(&consumer, &name)?.filter(|record| record.target == target);
    let record = record.unwrap_or(BindingRecord { target, created: reply.time });
    let mut binding = show::binding(&state, &consumer, &name, &record)?;

    // Ignore a failure to count the excluded secrets, because the binding is already committed.
    let _ = add_exclusions(&state, std::slice::from_mut(&mut binding)).await;
    Ok(v1::BindReply { binding: Some(binding), receipt, ..Default::default() })
}

struct ParsedBind {
    consumer_target: ConsumerTarget,
    name: BindingName,
    target: BindTarget,
}

impl ParsedBind {
    fn parse(message: v1::BindRequest) -> Result<Self, ApiError> {
        let consumer_target: ConsumerTarget = parse_required("consumer", message.consumer)?;
        let name: BindingName = parse::name("name", message.name)?;
        let target = match message.target {
            Some(v1::bind_request::Target::Secret(secret)) => {
                BindTarget::Secret(parse_required("secret", Some(secret))?)
            }
            Some(v1::bind_request::Target::Store(store)) => BindTarget::Store(parse_required("store", Some(store))?),
            None => return Err(FieldError::missing("target").into()),
        };
        Ok(Self { consumer_target, name, target })
    }
}

pub(crate) fn plan_bind(planning: Planning<'_>, message: v1::BindRequest) -> Planned {
    let Planning { state, caller, .. } = planning;
    let ParsedBind { consumer_target, name, target } = ParsedBind::parse(message.clone())?;

    let consumer = resolve::consumer(state, caller, &consumer_target)?;
    let (store, target) = match &target {
        BindTarget::Secret(target) => {
            let secret = resolve::secret(state, caller, target)?;
            (secret.store.id, BoundTo::Secret(secret.id))
        }
        BindTarget::Store(target) => {
            let store = resolve::store(state, caller, target)?.id;
            (store, BoundTo::Store(store))
        }
    };
    Ok(CommandBody::Bind { consumer, name, store, target, replace: message.replace }.into())
}

/// Explains why a binding was rejected if the caller may bind, but the secret lacks the consumer's scope.
async fn missing_scope(core: &Core, call: &Call, consumer: &ConsumerTarget, target: &BindTarget) -> Option<ApiError> {
    let BindTarget::Secret(target) = target else { return None };
    let found = core.find(call, |state, caller| {
        let secret = resolve::secret(state, caller, target)?;
        caller.require(secret.store.reach())?;
        resolve::missing_scope(state, &secret, consumer.kind)
    });
    found.await.ok()?
}

pub(crate) static UNBIND: Operation<v1::UnbindRequest, v1::UnbindReply> =
    Operation::change("bindings.unbind", Need::Of(CommandKind::Unbind.right()), &unbind);

async fn unbind(core: Arc<Core>, call: Call, message: v1::UnbindRequest) -> Result<v1::UnbindReply, ApiError> {
    let (_, reply) = write::commit_request(&core, &call, &message, plan_unbind).await?;
    Ok(v1::UnbindReply { receipt: Some(reply.position.into()), ..Default::default() })
}

pub(crate) fn plan_unbind(planning: Planning<'_>, message: v1::UnbindRequest) -> Planned {
    let Planning { state, caller, .. } = planning;
    let target: ConsumerTarget = parse_required("consumer", message.consumer)?;
    let name: BindingName = parse::name("name", message.name)?;

    let consumer = resolve::consumer(state, caller, &target)?;
    if !deploys_app(state, caller, &consumer)? {
        caller.require(state.reach_of_binding(&consumer, &name)?)?;
    }
    Ok(CommandBody::Unbind { consumer, name }.into())
}

/// Whether the consumer is an app, and the caller is a Deployer of its store. Such a caller sees and may remove all of
/// the app's bindings.
fn deploys_app(state: &State, caller: &Caller, consumer: &ConsumerRef) -> Result<bool, state::RecordError> {
    let app = state.app(consumer)?;
    Ok(app.is_some_and(|app| caller.has_role(Right::Bind, GrantScope::Store(consumer.account, app.store))))
}

pub(crate) static LIST: Operation<v1::ListBindingsRequest, v1::ListBindingsReply> =
    Operation::read("bindings.list", Need::Of(Right::ReadMetadata), &list);
pub(crate) static LIST_NUMBERED: Operation<lists::BindingsQuery, lists::CountedPage<v1::Binding>> =
    LIST.variant(&lists::bindings);

/// Lists the bindings of one consumer, or of a whole account.
async fn list(
    core: Arc<Core>,
    call: Call,
    message: v1::ListBindingsRequest,
) -> Result<v1::ListBindingsReply, ApiError> {
    let account = AccountTarget::parse_optional("account", message.account)?;
    let consumer =
        message.consumer.map(|consumer| parse_required::<ConsumerTarget, _>("consumer", Some(consumer))).transpose()?;
    let (after, size) = parse_page(message.page)?;

    let (caller, state) = &core.identify_on_newest(&call).await?;
    let owner = BindingOwner::resolve(state, caller, account.as_ref(), consumer.as_ref())?;
    let found = owner.read_page(state, caller, after.as_ref(), size)?;

    let bindings = found.items.iter().map(|(consumer, name, record)| show::binding(state, consumer, name, record));
    let mut bindings = bindings.collect::<Result<Vec<_>, _>>()?;
    add_exclusions(state, &mut bindings).await?;
    Ok(v1::ListBindingsReply { bindings, next_page: page_token(found.next) })
}

pub(super) enum BindingOwner {
    Account(AccountId),
    Consumer(ConsumerRef),
}

impl BindingOwner {
    pub(super) fn resolve(
        state: &State,
        caller: &Caller,
        account: Option<&AccountTarget>,
        consumer: Option<&ConsumerTarget>,
    ) -> Result<Self, ApiError> {
        match consumer {
            Some(target) => resolve::consumer(state, caller, target).map(Self::Consumer),
            None => resolve::account(state, caller, account).map(Self::Account),
        }
    }

    /// Reads the bindings that the caller may see.
    pub(super) fn read_page(
        &self,
        state: &State,
        caller: &Caller,
        after: Option<&Key>,
        size: usize,
    ) -> Result<Page<(ConsumerRef, BindingName, BindingRecord)>, state::RecordError> {
        let is_visible = |consumer: &ConsumerRef, record: &BindingRecord| {
            caller.sees_store(consumer.account, record.target.store())
                || deploys_app(state, caller, consumer) == Ok(true)
        };
        match self {
            Self::Account(account) => state.bindings_of_account(*account, after, size, is_visible),
            Self::Consumer(consumer) => {
                let Page { items, next } =
                    state.bindings(consumer, after, size, |record| is_visible(consumer, record))?;
                Ok(Page {
                    items: items.into_iter().map(|(name, record)| (consumer.clone(), name, record)).collect(),
                    next,
                })
            }
        }
    }
}
