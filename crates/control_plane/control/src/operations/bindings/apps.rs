//! Creates an app in separate steps: the store `shop`, the consumer `worker/shop`, and a binding between them. This
//! serves older clients and feature levels, and the dry run that precedes `Apps.Create`.
//!
//! Front ends import secrets only after these steps, so an interrupted run never leaves a store with secrets but no
//! binding.

use std::sync::Arc;

use state::{CommandBody, Feature, GrantScope, Reason, Right, State, limits::PAGE_MAX, record::BoundTo};
use types::{BindingName, Scope, ScopeSet, StoreId, StoreName};
use wire::{ErrorKind, parse, parse::ConsumerTarget, v1};

use crate::{
    api::{
        call::Call,
        caller::Caller,
        operation::{Need, Operation},
    },
    core::Core,
    error::{ApiError, IntoApi, from_rejection},
    operations::{
        resolve::{self, parse_required},
        show, write,
    },
};

pub(crate) static CREATE_APP: Operation<v1::CreateAppRequest, v1::CreateAppReply> =
    Operation::repeatable_change("bindings.create_app", Need::Of(Right::Bind), &create_app);

async fn create_app(
    core: Arc<Core>,
    call: Call,
    message: v1::CreateAppRequest,
) -> Result<v1::CreateAppReply, ApiError> {
    let target: ConsumerTarget = parse_required("consumer", message.consumer)?;
    let name: StoreName = parse::name("name", target.name.to_string())?;
    call.count_change(&core)?;

    // Several clients may create the same app concurrently. If another client completes a step first, plan the
    // remaining steps again.
    'plan: for _ in 0..4 {
        let plan = |state: &State, caller: &Caller| {
            Ok((caller.principal(), plan_steps(&core, state, caller, &target, &name)?))
        };
        let (principal, (mut reply, steps)) = core.read(&call, plan).await?;

        if reply.name_in_use && !message.reuse && !message.dry_run {
            return Err(ApiError::new(
                ErrorKind::AlreadyExists,
                format!("a store or consumer named {name} is already in use"),
            ));
        }
        if message.dry_run {
            return Ok(reply);
        }

        for step in steps {
            match core.propose(&call, principal, step).await {
                Err(error) if error.kind == ErrorKind::AlreadyExists => continue 'plan,
                result => reply.receipt = Some(result?.position.into()),
            }
        }
        return Ok(reply);
    }

    Err(ApiError::new(ErrorKind::Busy, "the app is being changed concurrently: try again"))
}

fn plan_steps(
    core: &Core,
    state: &State,
    caller: &Caller,
    target: &ConsumerTarget,
    name: &StoreName,
) -> Result<(v1::CreateAppReply, Vec<CommandBody>), ApiError> {
    let consumer = resolve::consumer(state, caller, target)?;
    let account = consumer.account;
    let scope = Scope::of_kind(consumer.kind);
    caller.require(GrantScope::Account(account))?;

    let existing = state.store_by_name(account, name)?.map(|(id, _)| id);
    let store = existing.unwrap_or_else(|| StoreId::from_bytes(core.entropy.id()));
    let mut steps = Vec::new();
    if existing.is_none() {
        steps.push(CommandBody::CreateStore { account, store, name: name.clone() });
    }

    let scopes = state.scopes_of_store(store)?;
    let has_secrets = state.has_secrets(store);
    if !scopes.contains(scope) && has_secrets {
        let message = format!(
            "the store {name} exists without the scope {scope}: choose another name, or edit the store's scopes"
        );
        return Err(ApiError::new(ErrorKind::AlreadyExists, message));
    } else if !scopes.contains(scope) {
        // Add the consumer's scope to an existing store's scopes. A new store gets only the consumer's scope.
        let kept = if existing.is_some() { scopes } else { ScopeSet::default() };
        steps.push(CommandBody::EditStore { account, store, scopes: kept.iter().chain([scope]).collect() });
    }

    if state.consumer(&consumer)?.is_none() {
        steps.push(CommandBody::CreateConsumer { consumer: consumer.clone() });
    }

    let bindings = state::read_all_pages(|after| state.bindings(&consumer, after, PAGE_MAX, |_| true))
        .map(|bound| bound.into_api());
    let bindings = bindings
        .map(|bound| bound.and_then(|(name, record)| show::binding(state, &consumer, &name, &record)))
        .collect::<Result<Vec<_>, _>>()?;
    let is_bound = bindings.iter().any(|bound| bound.store_id == store.to_string() && bound.secret_id.is_empty());
    if !is_bound {
        let name: BindingName = parse::name("name", types::name_store_binding(name.as_str()))?;
        let taken = bindings.iter().find(|bound| bound.name == name.as_str());
        if taken.is_some_and(|taken| !taken.target_deleted) {
            return Err(from_rejection(Reason::BindingExists { consumer, binding: name }.into()));
        }
        steps.push(CommandBody::Bind {
            consumer,
            name,
            store,
            target: BoundTo::Store(store),
            replace: taken.is_some(),
        });
    }

    // Detect missing permissions and exhausted quotas before the first write.
    for step in &steps {
        match step {
            CommandBody::CreateStore { .. } | CommandBody::CreateConsumer { .. } => {
                write::rehearse_command(core, state, caller, step)?
            }
            _ => write::authorize_command(core, state, caller, step)?,
        }
    }

    let name_in_use = !is_bound && (has_secrets || bindings.iter().any(|bound| !bound.target_deleted));
    let can_create_with_values = !is_bound && state.supports(Feature::Apps)?;
    Ok((
        v1::CreateAppReply { name_in_use, has_store: existing.is_some(), receipt: None, can_create_with_values },
        steps,
    ))
}
