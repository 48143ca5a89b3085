//! Offboarding removes a person's access with the ordinary revocation commands. Each is therefore authorized by
//! `apply`, appears in its own account's audit log, and is replayed by a restore.
//!
//! The person may create a credential while this runs. So it plans again after each round, and succeeds only when the
//! newest state has nothing left to remove. A new credential cannot hide, because it records its chain of creators.

use std::{collections::BTreeSet, sync::Arc};

use futures::{FutureExt, StreamExt, stream};
use state::{
    AccessItem, CommandBody, CommandKind, Principal, State,
    limits::OFFBOARDED_STORES_MAX,
    review::{Person, Relation},
};
use types::UnixMillis;
use wire::{ErrorKind, v1};

use super::{
    person::{Stores, concerns_caller, descends_from_caller, find_readable_stores, parse_name},
    scan_newest_state,
};
use crate::{
    core::Core,
    error::{ApiError, convert_check_result},
    operations::operation::{Need, Operation},
    request::{call::Call, caller::Caller, supervise::run_detached},
};

const ROUNDS_MAX: usize = 8;
const CONCURRENT_REVOCATIONS: usize = 32;

struct Plan {
    principal: Principal,
    revocations: Vec<CommandBody>,
    /// These run last. Deleting a member also removes its tokens and grants, whose own revocations would then fail.
    member_deletions: Vec<CommandBody>,
    /// What the person can read so far.
    stores: Stores,
    reply: v1::OffboardReply,
}

pub(crate) static OFFBOARD: Operation<v1::OffboardRequest, v1::OffboardReply> =
    Operation::repeatable_change("access.offboard", Need::Somewhere(CommandKind::DeleteMember.right()), &offboard);

async fn offboard(core: Arc<Core>, call: Call, message: v1::OffboardRequest) -> Result<v1::OffboardReply, ApiError> {
    call.count_change(&core)?;

    // Finish even if the caller stops waiting.
    let call = Call { deadline: None, ..call };
    run_detached(&core, "access.offboard", remove_until_done(core.clone(), call, message).boxed()).await
}

async fn remove_until_done(
    core: Arc<Core>,
    call: Call,
    message: v1::OffboardRequest,
) -> Result<v1::OffboardReply, ApiError> {
    let person = parse_name(&message.person)?;
    for _ in 0..ROUNDS_MAX {
        let message = message.clone();
        let plan =
            scan_newest_state(&core, &call, move |state, caller, now| plan_removals(state, caller, now, &message))
                .await?;
        if plan.revocations.is_empty() && plan.member_deletions.is_empty() {
            return Ok(plan.reply);
        }

        // One store more than fits marks the list as incomplete.
        let stores = Vec::from_iter(plan.stores.into_iter().take(OFFBOARDED_STORES_MAX + 1));
        let has_stores = !stores.is_empty();
        let note = CommandBody::NoteOffboarding { person: person.clone(), stores };
        if has_stores && note.level() <= core.consensus.local_state().feature_level()? {
            core.propose_own(note).await?;
        }

        let revoked = propose_all(&core, &call, plan.principal, plan.revocations).await;
        let deleted = propose_all(&core, &call, plan.principal, plan.member_deletions).await;
        revoked.and(deleted)?;
    }
    Err(ApiError::new(
        ErrorKind::Precondition,
        "this person keeps obtaining new credentials: disable them at the identity provider, and try again",
    ))
}

/// Proposes every command, even after one has failed, and returns the first error other than "not found".
async fn propose_all(core: &Core, call: &Call, principal: Principal, bodies: Vec<CommandBody>) -> Result<(), ApiError> {
    let proposals: Vec<_> = bodies.into_iter().map(|body| core.propose(call, principal, body)).collect();
    let results: Vec<_> = stream::iter(proposals).buffer_unordered(CONCURRENT_REVOCATIONS).collect().await;
    results.into_iter().filter_map(Result::err).find(|error| error.kind != ErrorKind::NotFound).map_or(Ok(()), Err)
}

fn plan_removals(
    state: &State,
    caller: &Caller,
    now: UnixMillis,
    message: &v1::OffboardRequest,
) -> Result<Plan, ApiError> {
    caller.require_somewhere()?;
    let entries = state.list_access(now)?;
    let person = Person::find(state, &entries, parse_name(&message.person)?.as_str())?;

    let reply = v1::OffboardReply { receipt: Some(state.position().into()), ..Default::default() };
    let paths = entries.iter().filter(|entry| person.relation_to(entry).is_some()).flat_map(|entry| &entry.paths);
    let paths = BTreeSet::from_iter(paths.filter(|path| concerns_caller(caller, path)).cloned());
    let stores = find_readable_stores(state, caller, &paths)?;

    let mut plan =
        Plan { principal: caller.principal(), revocations: Vec::new(), member_deletions: Vec::new(), stores, reply };
    for entry in entries {
        let is_removed = match person.relation_to(&entry) {
            Some(Relation::Own) => true,
            Some(Relation::Linked) if let AccessItem::Member(member) = &entry.item => {
                if caller.may_call(member.home()) && !state.member_tokens(member).is_empty() {
                    plan.reply.linked_members.push(entry.name);
                }
                continue;
            }
            Some(Relation::Created) => message.revoke_created && !descends_from_caller(state, caller, &person, &entry)?,
            _ => false,
        };
        let (true, Some(body)) = (is_removed, entry.item.revocation()) else { continue };

        if caller.token_id().is_some_and(|token| entry.item == AccessItem::OperatorToken(token)) {
            return Err(ApiError::new(
                ErrorKind::Precondition,
                "you cannot offboard yourself: ask another administrator",
            ));
        }
        if convert_check_result(state.authorize_body(plan.principal, &body, now)).is_err() {
            plan.reply.out_of_reach += u32::from(entry.paths.iter().any(|path| concerns_caller(caller, path)));
            continue;
        }
        reject_group(&person, &message.person)?;

        match entry.item {
            AccessItem::Member(_) => plan.member_deletions.push(body),
            _ => plan.revocations.push(body),
        }
    }

    // A proposal outlives its proposer's login.
    for (id, proposal) in state.list_proposals()? {
        let may_reject = caller.may(state::Right::ManageTokens, state::GrantScope::Cluster);
        if may_reject && !person.is_group && proposal.state_at(now).is_open() && person.has_signed(&proposal) {
            plan.revocations.push(CommandBody::RejectProposal { id });
        }
    }
    Ok(plan)
}

fn reject_group(person: &Person, name: &str) -> Result<(), ApiError> {
    if !person.is_group {
        return Ok(());
    }

    let message = format!(
        "{name} is not one person: an issuer rule lets others sign in as this member. Offboard each person by \
         their own name, or delete that rule first"
    );
    Err(ApiError::new(ErrorKind::Precondition, message))
}
