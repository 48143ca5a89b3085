//! `Access.Preview` tries a series of ordinary requests on a copy of the state. `cinnabar apply` uses it to check a
//! whole plan before the first change, and to say what the plan means for access.
//!
//! No rule is repeated here. Each request's operation [plans](crate::operations::planning) the command, and a
//! [`Rehearsal`] applies that command. If the caller is denied, the step is tried again with the rehearsal's stand-in,
//! so that a read-only credential gets the same preview.

mod outcome;
mod remarks;
mod usage;
mod variables;

use std::{collections::BTreeSet, sync::Arc};

use seams::Entropy;
use state::{CommandBody, GrantScope, Principal, Rehearsal, Right, State};
use types::UnixMillis;
use wire::{
    ErrorKind,
    parse::{self, AccountTarget},
    reason,
    v1::{self, access_step::Request},
};

use self::outcome::Outcome;
use super::files;
use crate::{
    core::Core,
    error::{ApiError, convert_check_result, internal},
    keys,
    operations::{
        apps, bindings, consumers, issuers, members,
        operation::{Need, Operation},
        planning::{Planned, Planning},
        rollouts, rotators, stores,
    },
    request::{
        call::{Call, PlannedCommand},
        caller::Caller,
        resolve,
    },
};

const STEPS_MAX: usize = 25_000;
const NEEDS_MAX: usize = 250_000;
const LISTED_MAX: usize = 100_000;

pub(crate) static PREVIEW: Operation<v1::PreviewAccessRequest, v1::PreviewAccessReply> =
    Operation::read("access.preview", Need::Of(Right::ReadMetadata), &preview);

async fn preview(
    core: Arc<Core>,
    call: Call,
    message: v1::PreviewAccessRequest,
) -> Result<v1::PreviewAccessReply, ApiError> {
    let v1::PreviewAccessRequest { account, steps, needs, listed } = message;
    let account = AccountTarget::parse_optional("account", account)?;
    let needed_count: usize = needs.iter().map(|needed| needed.names.len()).sum();
    if steps.len() > STEPS_MAX || needed_count > NEEDS_MAX || listed.len() > LISTED_MAX {
        let message = format!(
            "a preview can have at most {STEPS_MAX} steps, {NEEDS_MAX} needed variables and {LISTED_MAX} listed objects"
        );
        return Err(ApiError::new(ErrorKind::TooLarge, message));
    }

    let permit = core.reviews.clone().acquire_owned().await;
    let (caller, before) = core.identify_on_newest(&call).await?;
    let account = resolve::account(&before, &caller, account.as_ref())?;
    caller.require(GrantScope::Account(account))?;
    let Principal::Operator { token } = caller.principal() else {
        return Err(ApiError::new(ErrorKind::Denied, "a preview needs an operator token"));
    };
    let listed = listed.into_iter().map(|object| files::parse_object(account, object)).collect::<Result<_, _>>()?;
    let needs = outcome::parse_needs(account, needs)?;

    let now = keys::now(&core, &before);
    let rehearsal = convert_check_result(Rehearsal::new(&before, caller.grants(), now).map(Ok))?;
    let mut run = Run { rehearsal, token, now, entropy: core.entropy.clone(), denials: BTreeSet::new() };
    let mut tried = Vec::new();
    for step in steps {
        tried.push(run.preview_step(parse::required("steps.request", step.request)?)?);
        tokio::task::yield_now().await;
    }
    let after = run.rehearsal.finish();

    let span = tracing::Span::current();
    let compare = tokio::task::spawn_blocking(move || {
        let _entered = span.enter();
        let _permit = permit;
        let outcome =
            Outcome { core: &core, before: &before, after: &after, caller: &caller, account, now, listed, needs };
        outcome.describe(tried)
    });
    compare.await.map_err(|error| internal("the preview did not finish", &error))?
}

/// A step's preview, with its command if that has changed anything.
struct TriedStep {
    preview: v1::StepPreview,
    command: Option<CommandBody>,
}

impl TriedStep {
    fn without_effect(error: Option<ApiError>) -> Self {
        let error = error.map(|error| error.into_public().detail());
        Self { preview: v1::StepPreview { error, ..Default::default() }, command: None }
    }
}

/// It holds no [`Core`], so no step can reach the log.
struct Run {
    now: UnixMillis,
    entropy: Arc<dyn Entropy>,
    rehearsal: Rehearsal,
    /// The hash of the caller's token.
    token: [u8; 32],
    /// The messages of the denials so far. A read-only caller would otherwise get one for every step.
    denials: BTreeSet<String>,
}

impl Run {
    fn preview_step(&mut self, request: Request) -> Result<TriedStep, ApiError> {
        let before = self.rehearsal.state().clone();

        let mut result = self.rehearse(self.token, request.clone());
        let mut denial = None;
        if result.as_ref().is_err_and(|error| matches!(error.kind, ErrorKind::Denied | ErrorKind::Unauthenticated)) {
            denial = result.err();
            result = self.rehearse(Rehearsal::STAND_IN, request);
        }

        let mut step = match result {
            Ok(step) if step.preview.effects != 0 => step,
            unchanged => return Ok(TriedStep::without_effect(unchanged.err())),
        };

        // An earlier step has locked the caller out, and was reported for that.
        denial.take_if(|denial| denial.kind == ErrorKind::Unauthenticated);
        if let Some(denial) = denial.or(find_harm_to_caller(&before, self.rehearsal.state(), self.token)?)
            && self.denials.insert(denial.message.clone())
        {
            step.preview.denial = Some(denial.into_public().detail());
        }
        Ok(step)
    }

    /// Plans and applies one request as the holder of `token`.
    fn rehearse(&mut self, token: [u8; 32], request: Request) -> Result<TriedStep, ApiError> {
        let state = self.rehearsal.state();
        let PlannedCommand { body, modifiers } = self.plan_step(token, request)?;
        let ended = outcome::count_ended(state, &body)?;

        let effects = convert_check_result(self.rehearsal.apply(token, body.clone(), modifiers))?;
        Ok(TriedStep { preview: v1::StepPreview { effects, ..ended }, command: Some(body) })
    }

    fn plan_step(&self, token: [u8; 32], request: Request) -> Planned {
        match request {
            Request::CreateStore(message) => self.plan(token, &stores::CREATE, stores::plan_create, message),
            Request::EditStore(message) => self.plan(token, &stores::EDIT, stores::plan_edit, message),
            Request::MoveStore(message) => self.plan(token, &stores::CHANGE_DOMAIN, stores::plan_move, message),
            Request::DeleteStore(message) => self.plan(token, &stores::DELETE, stores::plan_delete, message),
            Request::SetDefaultPlan(message) => {
                self.plan(token, &rollouts::SET_DEFAULT, rollouts::plan_set_default, message)
            }
            Request::ChangeRotator(message) => self.plan(token, &rotators::CHANGE, rotators::plan_change, message),
            Request::CreateApp(message) => self.plan(token, &apps::CREATE, apps::plan_create, message),
            Request::ChangeApp(message) => self.plan(token, &apps::CHANGE, apps::plan_change, message),
            Request::CreateConsumer(message) => self.plan(token, &consumers::CREATE, consumers::plan_create, message),
            Request::DeleteConsumer(message) => self.plan(token, &consumers::DELETE, consumers::plan_delete, message),
            Request::Bind(message) => self.plan(token, &bindings::BIND, bindings::plan_bind, message),
            Request::Unbind(message) => self.plan(token, &bindings::UNBIND, bindings::plan_unbind, message),
            Request::CreateReadGrant(message) => {
                self.plan(token, &consumers::CREATE_GRANT, consumers::plan_create_grant, message)
            }
            Request::RevokeReadGrant(message) => {
                self.plan(token, &consumers::REVOKE_GRANT, consumers::plan_revoke_grant, message)
            }
            Request::CreateMember(message) => self.plan(token, &members::CREATE, members::plan_create, message),
            Request::DeleteMember(message) => self.plan(token, &members::DELETE, members::plan_delete, message),
            Request::GrantRole(message) => self.plan(token, &members::GRANT, members::plan_grant, message),
            Request::RevokeRole(message) => self.plan(token, &members::REVOKE, members::plan_revoke, message),
            Request::CreateRule(message) => self.plan(token, &issuers::CREATE_RULE, issuers::plan_create_rule, message),
            Request::DeleteRule(message) => self.plan(token, &issuers::DELETE_RULE, issuers::plan_delete_rule, message),
        }
    }

    /// Plans a request with the permission that its operation declares.
    fn plan<M, R>(
        &self,
        token: [u8; 32],
        operation: &Operation<M, R>,
        plan: fn(Planning<'_>, M) -> Planned,
        message: M,
    ) -> Planned {
        let state = self.rehearsal.state();
        let caller = &Caller::identify(state, &Call::previewed(token, operation.declaration.need), self.now)?;
        plan(Planning { state, caller, now: self.now, entropy: &*self.entropy }, message)
    }
}

/// Returns a denial if a step has taken away the caller's token or one of its roles, or has given a login a new role.
fn find_harm_to_caller(before: &State, after: &State, token: [u8; 32]) -> Result<Option<ApiError>, ApiError> {
    let deny = |message: String| Some(ApiError::new(ErrorKind::Denied, message).with_reason(reason::OWN_ACCESS));
    let Some(caller) = before.operator(token)? else { return Ok(None) };
    if after.operator(token)?.is_none() {
        return Ok(deny("this would revoke the token or login that you are using".to_owned()));
    }

    for member in caller.members() {
        let old = before.member(member)?.map(|record| record.grants).unwrap_or_default();
        let new = after.member(member)?.map(|record| record.grants).unwrap_or_default();
        if old != new && before.is_login(caller.token.token_id)? {
            return Ok(deny(format!("a login cannot change the roles of its own member {}", member.name)));
        }
        if old.iter().any(|grant| !new.contains(grant)) {
            return Ok(deny(format!("this would take a role from your own member {}", member.name)));
        }
    }
    Ok(None)
}
