//! Saves a change as a proposal, shows it, and approves or rejects it. `state::apply::approval` has the rules.

use std::sync::Arc;

use state::{
    CommandBody, CommandKind, GrantScope, Modifier, NewProposal, Principal, ProposalContent, Reason, Reply, ReplyBody,
    Right, State,
    record::{Party, ProposalId, ProposalRecord, ProposalState, Signature},
    target::{Secrets, Target},
};
use wire::{
    ErrorKind,
    parse::{AccountTarget, FieldError},
    reason, v1,
};

use super::{
    lists::run_scan,
    operation::{KeyUse, Need, Operation},
    secrets::changes::ChangeView,
    write,
};
use crate::{
    cluster::level,
    core::Core,
    error::{ApiError, convert_check_result, from_rejection},
    keys,
    request::{
        call::{Call, PlannedCommand},
        caller::Caller,
        resolve,
    },
};

const APPROVERS_NAMED: usize = 10;

/// Saves a planned command instead of applying it. Returns the reply to that.
pub(super) async fn save(
    core: &Core,
    call: &Call,
    token: [u8; 32],
    planned: PlannedCommand,
) -> Result<Reply, ApiError> {
    let state = core.newest_state().await?;
    let operator = Principal::Operator { token };
    check_level(core, &state, operator)?;
    if call.read_expected_effects()?.is_some() {
        return Err(FieldError::new(wire::EXPECT_EFFECTS_METADATA, "does not apply to a proposal").into());
    }

    // The dry run also checks the etags, and what `apply` cannot know, such as whether a rollout would try anything.
    let mut modifiers = [&call.modifiers[..], &planned.modifiers].concat();
    modifiers.retain(|modifier| modifier.is_part_of_proposal() || matches!(modifier, Modifier::ExpectEtags(_)));
    let mut planned = PlannedCommand { modifiers, ..planned };
    let plan = convert_check_result(state.plan_proposal(token, &planned.body, &planned.modifiers, core.now()))?;
    let call = &Call { modifiers: Vec::new(), ..call.clone() };
    write::dry_run(core, call, &state, Principal::Proposer { token }, planned.clone()).await?;
    planned.modifiers.retain(Modifier::is_part_of_proposal);

    let content = match plan.token_lifetime_ms {
        Some(_) => ProposalContent { key: None, command: Vec::new() },
        None => keys::proposals::pack(core, &state, planned)?,
    };
    drop(state);

    let id = ProposalId::from_random(core.entropy.id());
    let note = call.proposal_note.clone().unwrap_or_default();
    core.propose(call, operator, CommandBody::Propose(Box::new(NewProposal { id, plan, note, content }))).await
}

/// Comes before an undelete that takes several commands. Fails if that needs approval, or was saved as a proposal.
pub(super) async fn undelete_in_one_change(core: &Core, call: &Call, body: CommandBody) -> Result<(), ApiError> {
    let (caller, state) = core.identify_on_newest(call).await?;
    let modifiers = vec![Modifier::UndeleteAll];
    if call.proposal_note.is_some() {
        drop(state);
        return core.propose(call, caller.principal(), PlannedCommand { body, modifiers }).await.map(drop);
    }
    if state.list_protections()?.is_empty() {
        return Ok(());
    }

    match convert_check_result(state.dry_run_with_modifiers(caller.principal(), &body, &modifiers, core.now())) {
        Err(error) if error.reason == "approval_needed" => Err(error),
        _ => Ok(()),
    }
}

/// An older node would ignore the request for a proposal, and make the change.
fn check_level(core: &Core, state: &State, caller: Principal) -> Result<(), ApiError> {
    let id = ProposalId::from_random([0; 16]);
    level::check_command(core, state, caller, &CommandBody::ApproveProposal { id }, &[])
}

/// No operation may take a saved proposal for a change that was made, so that reply becomes an error.
pub(super) fn stop_if_proposed(core: &Core, reply: Reply) -> Result<Reply, ApiError> {
    let ReplyBody::Proposed { id } = reply.body else { return Ok(reply) };
    let state = core.consensus.local_state();
    let approvers = state.proposal(id)?.map(|proposal| list_waited_for(&state, &proposal)).transpose()?;

    let message = format!("the change was not made, but saved as the proposal {id}");
    let error = ApiError::new(ErrorKind::Precondition, message).with_reason(reason::PROPOSED);
    let waiting_for = types::join_first(&approvers.unwrap_or_default(), APPROVERS_NAMED);
    Err(error.with_argument("proposal", id).with_argument("waiting_for", waiting_for))
}

fn list_waited_for(state: &State, proposal: &ProposalRecord) -> Result<Vec<String>, ApiError> {
    let mut names = Vec::new();
    for environment in state.list_unsigned(proposal)? {
        let approvers = state.protection(&environment)?.unwrap_or_default().approvers;
        names.extend(approvers.into_iter().filter(|(party, _)| may_sign(proposal, party)).map(|(_, name)| name));
    }
    names.sort();
    names.dedup();
    Ok(names)
}

fn needs_several_approvals(state: &State, proposal: &ProposalRecord) -> Result<bool, ApiError> {
    for environment in state.list_unsigned(proposal)? {
        let approvers = state.protection(&environment)?.unwrap_or_default().approvers;
        for party in approvers.keys().filter(|party| may_sign(proposal, party)) {
            if is_signed_with(state, proposal, party)? {
                return Ok(false);
            }
        }
    }
    Ok(true)
}

/// Whether the approval of `party` is the last one that the proposal needs.
fn is_signed_with(state: &State, proposal: &ProposalRecord, party: &Party) -> Result<bool, ApiError> {
    let mut signed = proposal.clone();
    signed.approvals.push(Signature { party: party.clone(), name: proposal.token.name.clone() });
    Ok(state.list_unsigned(&signed)?.is_empty())
}

fn may_sign(proposal: &ProposalRecord, party: &Party) -> bool {
    *party != proposal.proposer && proposal.approvals.iter().all(|signature| signature.party != *party)
}

/// The proposals as one caller may see them.
struct Viewer<'a> {
    core: &'a Core,
    state: &'a State,
    caller: &'a Caller,
    token: [u8; 32],
    party: Party,
}

impl<'a> Viewer<'a> {
    fn new(core: &'a Core, state: &'a State, caller: &'a Caller) -> Result<Self, ApiError> {
        caller.require_somewhere()?;
        check_level(core, state, caller.principal())?;
        let Principal::Operator { token } = caller.principal() else {
            return Err(from_rejection(Reason::ProposalNeedsOperator.into()));
        };
        let party = state.find_party(&state.operator(token)?.ok_or_else(Caller::unknown)?)?;
        Ok(Self { core, state, caller, token, party })
    }

    /// A proposal without a store may name members, rules and nodes.
    fn sees(&self, proposal: &ProposalRecord) -> Result<bool, ApiError> {
        let sees_target = match proposal.plan.store {
            Some((account, store)) => self.caller.sees_store(account, store),
            None => self.caller.may(Right::ReadTokens, GrantScope::Cluster),
        };
        Ok(sees_target || proposal.proposer == self.party || self.state.is_approver_of(&self.party, proposal)?)
    }

    fn find(&self, id: ProposalId) -> Result<ProposalRecord, ApiError> {
        match self.state.proposal(id)? {
            Some(proposal) if self.sees(&proposal)? => Ok(proposal),
            _ => Err(from_rejection(Reason::NoProposal { proposal: id }.into())),
        }
    }

    fn describe(&self, id: ProposalId, proposal: &ProposalRecord) -> Result<v1::Proposal, ApiError> {
        let now = proposal.state_at(keys::now(self.core, self.state));
        let is_pending = now == ProposalState::Pending;
        let may_write = self.caller.permission() == Right::Propose.permission();
        let is_approver = self.state.is_approver_of(&self.party, proposal)?;
        let store = proposal.plan.store.map(|(_, store)| self.state.store(store)).transpose()?.flatten();

        let state = match now {
            ProposalState::Pending => v1::ProposalState::Pending,
            ProposalState::Approved => v1::ProposalState::Approved,
            ProposalState::Applied => v1::ProposalState::Applied,
            ProposalState::Rejected(_) => v1::ProposalState::Rejected,
            ProposalState::Expired => v1::ProposalState::Expired,
        };
        Ok(v1::Proposal {
            id: id.to_string(),
            state: state.into(),
            proposer: proposal.token.name.to_string(),
            note: proposal.note.clone(),
            created_ms: proposal.created.get(),
            expires_ms: proposal.expires.get(),
            environments: proposal.plan.environments.iter().map(|environment| environment.name.to_string()).collect(),
            store: store.map(|store| store.name.into()).unwrap_or_default(),
            summary: proposal.plan.summary.clone(),
            changes: proposal.plan.changes,
            approved_by: proposal.approvals.iter().map(|signature| signature.name.to_string()).collect(),
            rejected_by: if let ProposalState::Rejected(name) = &now { name.to_string() } else { String::new() },
            waiting_for: if is_pending { list_waited_for(self.state, proposal)? } else { Vec::new() },
            may_approve: may_write && is_pending && is_approver && may_sign(proposal, &self.party),
            may_reject: may_write
                && now.is_open()
                && (is_approver
                    || proposal.proposer == self.party
                    || self.caller.may(Right::ManageTokens, GrantScope::Cluster)),
            for_token: proposal.plan.token_lifetime_ms.is_some(),
            outdated: false,
            needs_several: is_pending && needs_several_approvals(self.state, proposal)?,
            account_id: proposal.account().map(|account| account.to_string()).unwrap_or_default(),
        })
    }

    /// Returns the command that applies a pending proposal, if it still can.
    fn prepare(&self, id: ProposalId, proposal: &ProposalRecord) -> Result<PlannedCommand, ApiError> {
        let prepare = || {
            let mut planned = keys::proposals::unpack(self.core, self.state, id, proposal)?;
            planned.modifiers.push(Modifier::Approve(id));
            let rehearsal = Principal::Proposer { token: self.token };
            let now = self.core.now();
            convert_check_result(self.state.dry_run_with_modifiers(rehearsal, &planned.body, &planned.modifiers, now))?;
            Ok(planned)
        };

        // The command was valid when it was proposed, so these errors mean that its base has changed.
        prepare().map_err(|error: ApiError| match error.kind {
            ErrorKind::Reseal | ErrorKind::NotFound | ErrorKind::AlreadyExists => {
                from_rejection(Reason::ProposalOutdated { proposal: id }.into())
            }
            ErrorKind::Precondition if ["condition_failed", "plan_outdated"].contains(&error.reason.as_str()) => {
                from_rejection(Reason::ProposalOutdated { proposal: id }.into())
            }
            ErrorKind::Denied => {
                let message = format!("the proposer may no longer make this change: {}", error.message);
                ApiError::new(ErrorKind::Precondition, message)
            }
            _ => error,
        })
    }

    fn plan_approval(&self, id: ProposalId, proposal: &ProposalRecord) -> Result<PlannedCommand, ApiError> {
        let signing = CommandBody::ApproveProposal { id };
        // Such a command applies nothing, or is rejected with the right reason.
        if proposal.plan.token_lifetime_ms.is_some() || !self.describe(id, proposal)?.may_approve {
            return Ok(signing.into());
        }

        let applying = self.prepare(id, proposal)?;
        Ok(if is_signed_with(self.state, proposal, &self.party)? { applying } else { signing.into() })
    }

    /// Describes what the proposal would do to secrets, and adds its warnings to the call.
    async fn rehearse(
        &self,
        call: &Call,
        id: ProposalId,
        proposal: &ProposalRecord,
    ) -> Result<Vec<v1::SecretChange>, ApiError> {
        let Self { core, state, caller, token, .. } = *self;
        let planned = self.prepare(id, proposal)?;
        let target = match planned.body.target() {
            Target::Secrets(Secrets { account, store, .. }) => Some((account, store)),
            Target::NewApp(new) => Some((new.consumer.account, new.store)),
            _ => None,
        };

        let (reply, after) = write::dry_run(core, call, state, Principal::Proposer { token }, planned).await?;
        let Some((account, store)) = target.filter(|_| reply.position > state.position()) else {
            return Ok(Vec::new());
        };
        let view = ChangeView { core, caller, account, store, states: &[&after, state] };
        Ok(after.change(store, reply.position)?.map(|change| view.describe(&change)).transpose()?.unwrap_or_default())
    }
}

fn parse_id(text: &str) -> Result<ProposalId, FieldError> {
    text.parse().map_err(|problem: &str| FieldError::new("id", problem))
}

pub(crate) static LIST: Operation<v1::ListProposalsRequest, v1::ListProposalsReply> =
    Operation::read("proposals.list", Need::Somewhere(Right::ReadMetadata), &list);

async fn list(
    core: Arc<Core>,
    call: Call,
    message: v1::ListProposalsRequest,
) -> Result<v1::ListProposalsReply, ApiError> {
    let account = AccountTarget::parse_optional("account", message.account)?;
    let (caller, state) = core.identify_on_newest(&call).await?;
    if state.feature_level()? < CommandKind::ApproveProposal.level() {
        return Ok(v1::ListProposalsReply::default());
    }

    run_scan(move || {
        let viewer = Viewer::new(&core, &state, &caller)?;
        let account = account.as_ref().map(|account| resolve::account(&state, &caller, Some(account))).transpose()?;

        let mut proposals = Vec::new();
        for (id, proposal) in state.list_proposals()? {
            let is_wanted =
                account.is_none_or(|wanted| proposal.plan.environments.iter().any(|own| own.account == wanted));
            if is_wanted && viewer.sees(&proposal)? {
                // One line of each keeps the reply small.
                let mut shown = viewer.describe(id, &proposal)?;
                shown.summary.truncate(1);
                shown.outdated = shown.state() == v1::ProposalState::Pending
                    && !shown.for_token
                    && viewer.prepare(id, &proposal).is_err_and(|error| !error.kind.retryable());
                proposals.push(shown);
            }
        }
        proposals.sort_by_key(|proposal| std::cmp::Reverse(proposal.created_ms));
        Ok(v1::ListProposalsReply { proposals })
    })
    .await
}

pub(crate) static SHOW: Operation<v1::ShowProposalRequest, v1::ShowProposalReply> =
    Operation::read("proposals.show", Need::Somewhere(Right::ReadMetadata), &show);

async fn show(
    core: Arc<Core>,
    call: Call,
    message: v1::ShowProposalRequest,
) -> Result<v1::ShowProposalReply, ApiError> {
    let id = parse_id(&message.id)?;
    let (caller, state) = core.identify_on_newest(&call).await?;
    let viewer = Viewer::new(&core, &state, &caller)?;
    let proposal = viewer.find(id)?;

    let mut reply = v1::ShowProposalReply { proposal: Some(viewer.describe(id, &proposal)?), ..Default::default() };
    let is_pending = proposal.state_at(keys::now(&core, &state)) == ProposalState::Pending;
    if is_pending && proposal.plan.token_lifetime_ms.is_none() {
        match viewer.rehearse(&call, id, &proposal).await {
            Ok(changes) => reply.changes = changes,
            Err(error) if error.kind.retryable() => return Err(error),
            Err(error) => {
                reply.obstacle.clone_from(&error.message);
                reply.proposal.get_or_insert_default().outdated = true;
            }
        }
    }
    Ok(reply)
}

pub(crate) static DECIDE: Operation<v1::DecideProposalRequest, v1::DecideProposalReply> =
    Operation::change("proposals.decide", Need::Somewhere(Right::Propose), &decide)
        .with_keys(|message| if message.approve { KeyUse::COPIES_VALUE } else { KeyUse::default() });

async fn decide(
    core: Arc<Core>,
    call: Call,
    message: v1::DecideProposalRequest,
) -> Result<v1::DecideProposalReply, ApiError> {
    let id = parse_id(&message.id)?;
    let find = |state: &State, caller: &Caller| {
        let viewer = Viewer::new(&core, state, caller)?;
        let proposal = viewer.find(id)?;
        if message.approve {
            viewer.plan_approval(id, &proposal)
        } else {
            Ok(CommandBody::RejectProposal { id }.into())
        }
    };
    let (_, reply) = write::commit_confirmed(&core, &call, find, |_| true, |_, _, planned| Ok(planned.clone())).await?;

    // The change may have taken the caller off the list of approvers.
    let describe = |state: &State, caller: &Caller| {
        let viewer = Viewer::new(&core, state, caller)?;
        state.proposal(id)?.map(|proposal| viewer.describe(id, &proposal)).transpose()
    };
    let rollout = match reply.body {
        ReplyBody::RolloutStarted { rollout, .. } | ReplyBody::SecretsWritten { rollout: Some(rollout), .. } => {
            Some(rollout)
        }
        _ => None,
    };
    let is_applied = !matches!(reply.body, ReplyBody::ProposalMoved { .. });
    Ok(v1::DecideProposalReply {
        proposal: core.read(&call, describe).await?,
        receipt: is_applied.then(|| reply.position.into()),
        rollout: rollout.map(Into::into),
        ..Default::default()
    })
}
