//! Stores proposals, collects their approvals, and ends them.
//!
//! **Invariants**
//! 1. A proposal has its parts and its key exactly while it is pending. The key counts as a use of its KEK, so a
//!    rotation cannot destroy that KEK before it has sealed the values again.
//! 2. A pending proposal lacks an approval. The last one comes with the command, or lets the proposer repeat it.

use types::DekId;

use crate::{
    AuditChange, AuditValue, CommandBody, GrantScope, Modifier, NewProposal, Operator, Prefix, ProposalContent, Reason,
    ReplyBody, Right,
    apply::{Halt, Identity, Verdict, View, keys::deks, reject},
    audit::fields::{AuditField, ObjectKind},
    key,
    limits::{
        ENDED_PROPOSALS_KEPT, PROPOSAL_AGE, PROPOSAL_BYTES_PER_ACCOUNT_MAX, PROPOSAL_NOTE_BYTES_MAX,
        PROPOSAL_PART_BYTES, PROPOSALS_PER_ACCOUNT_MAX, PROPOSALS_PER_PARTY_MAX,
    },
    record::{Place, ProposalId, ProposalRecord, ProposalState, Signature},
};

fn require_operator<'a>(view: &View<'_>, caller: &'a Identity) -> Verdict<&'a Operator> {
    let Some(operator) = caller.operator() else { return reject(Reason::ProposalNeedsOperator) };
    check_may_sign(view, operator)?;
    Ok(operator)
}

/// Somebody who has lost all roles can no longer approve, even while the protection lists them.
fn check_may_sign(view: &View<'_>, operator: &Operator) -> Verdict<()> {
    let grants = operator.rights.grants();
    let scope = grants.iter().find(|grant| grant.has_right(Right::Propose)).map(|grant| grant.scope.clone());
    let identity = Identity::Operator(Box::new(operator.clone()));
    crate::apply::gate::permit(view, &identity, Right::Propose, scope.unwrap_or(GrantScope::Cluster))
}

pub(crate) fn create(view: &mut View<'_>, caller: &Identity, new: &NewProposal) -> Verdict<ReplyBody> {
    let operator = require_operator(view, caller)?;
    let id = new.id;
    if view.has(key::Proposal { id }) {
        return reject(Reason::ProposalChanged);
    }
    if new.note.len() > PROPOSAL_NOTE_BYTES_MAX {
        return reject(Reason::ProposalNoteTooLong { max: PROPOSAL_NOTE_BYTES_MAX });
    }

    let is_login = view.state.is_login(operator.token.token_id)?;
    let mut proposal = ProposalRecord {
        plan: new.plan.clone(),
        note: new.note.clone(),
        proposer: view.state.find_party(operator)?,
        token: operator.token.clone(),
        members: if is_login { operator.members().cloned().collect() } else { Vec::new() },
        approvals: Vec::new(),
        state: ProposalState::Pending,
        created: view.time,
        expires: view.time.plus(PROPOSAL_AGE),
        key: None,
        bytes: 0,
    };
    put_content(view, id, &mut proposal, Some(&new.content))?;
    make_room(view, &proposal)?;

    audit_state(view, id, &proposal, None);
    view.put(key::Proposal { id }, &proposal);
    Ok(ReplyBody::Proposed { id })
}

/// Checks the quota, and forgets the account's oldest proposals that have ended.
fn make_room(view: &mut View<'_>, new: &ProposalRecord) -> Verdict<()> {
    let mut all = view.state.list_proposals()?;
    all.retain(|(_, other)| other.account() == new.account());
    let (open, mut ended): (Vec<_>, Vec<_>) = all.into_iter().partition(|(_, other)| other.state.is_open());

    if open.iter().filter(|(_, other)| other.proposer == new.proposer).count() >= PROPOSALS_PER_PARTY_MAX {
        return reject(Reason::TooManyOwnProposals { max: PROPOSALS_PER_PARTY_MAX });
    }
    let bytes = open.iter().map(|(_, other)| other.bytes).sum::<u64>() + new.bytes;
    if open.len() >= PROPOSALS_PER_ACCOUNT_MAX || bytes > PROPOSAL_BYTES_PER_ACCOUNT_MAX {
        let max_mib = PROPOSAL_BYTES_PER_ACCOUNT_MAX >> 20;
        return reject(Reason::TooManyProposals { max: PROPOSALS_PER_ACCOUNT_MAX, max_mib });
    }

    ended.sort_by_key(|(_, other)| other.created);
    for (id, _) in ended.into_iter().rev().skip(ENDED_PROPOSALS_KEPT) {
        view.delete(key::Proposal { id });
    }
    Ok(())
}

/// Replaces or removes the parts and the key. The caller stores the record.
fn put_content(
    view: &mut View<'_>,
    id: ProposalId,
    proposal: &mut ProposalRecord,
    content: Option<&ProposalContent>,
) -> Verdict<()> {
    let new_key = content.and_then(|content| content.key.clone());
    deks::replace_wrap(view, proposal.key.as_ref().map(|key| &key.wrap), new_key.as_ref().map(|key| &key.wrap))?;
    proposal.key = new_key;

    for part in view.state.keys(&Prefix::proposal_parts(id)) {
        view.delete(part);
    }
    let command = content.map_or(&[][..], |content| &content.command);
    for (bytes, number) in command.chunks(PROPOSAL_PART_BYTES).zip(0..) {
        view.put(key::ProposalPart { id, number }, &bytes.to_vec());
    }
    proposal.bytes = command.len() as u64;
    Ok(())
}

/// Does nothing if the proposal has ended, or has another key by now.
pub(crate) fn reseal(
    view: &mut View<'_>,
    id: ProposalId,
    replaces: DekId,
    content: &ProposalContent,
) -> Verdict<ReplyBody> {
    if let Some(mut proposal) = view.read(key::Proposal { id })?
        && proposal.key.as_ref().is_some_and(|key| key.dek == replaces)
    {
        put_content(view, id, &mut proposal, Some(content))?;
        view.put(key::Proposal { id }, &proposal);
    }
    Ok(ReplyBody::ProposalMoved { id })
}

fn find_open(view: &View<'_>, id: ProposalId) -> Verdict<ProposalRecord> {
    let proposal = view.require(key::Proposal { id }, || Reason::NoProposal { proposal: id })?;
    match proposal.state_at(view.time) {
        state if state.is_open() => Ok(proposal),
        state => reject(Reason::ProposalEnded { proposal: id, state: state.name() }),
    }
}

pub(super) fn find_pending(view: &View<'_>, id: ProposalId) -> Verdict<ProposalRecord> {
    match find_open(view, id)? {
        proposal if proposal.state == ProposalState::Pending => Ok(proposal),
        proposal => reject(Reason::ProposalEnded { proposal: id, state: proposal.state.name() }),
    }
}

/// Adds the caller's approval to a copy of the proposal.
fn sign(view: &View<'_>, caller: &Operator, id: ProposalId, proposal: &ProposalRecord) -> Verdict<ProposalRecord> {
    check_may_sign(view, caller)?;
    let party = view.state.find_party(caller)?;
    if party == proposal.proposer {
        return reject(Reason::OwnProposal { proposal: id });
    }
    if !view.state.is_approver_of(&party, proposal)? {
        return reject(Reason::NotAnApprover { principal: caller.token.name.clone(), proposal: id });
    }

    let mut signed = proposal.clone();
    if signed.approvals.iter().all(|earlier| earlier.party != party) {
        signed.approvals.push(Signature { party, name: caller.token.name.clone() });
    }
    Ok(signed)
}

pub(super) fn check_last_approval(
    view: &View<'_>,
    caller: &Operator,
    id: ProposalId,
    proposal: &ProposalRecord,
) -> Verdict<()> {
    let is_complete = view.state.list_unsigned(&sign(view, caller, id, proposal)?)?.is_empty();
    if is_complete && proposal.plan.token_lifetime_ms.is_none() { Ok(()) } else { reject(Reason::ProposalChanged) }
}

/// Records an approval that does not come with the proposal's command.
pub(crate) fn approve(view: &mut View<'_>, caller: &Identity, id: ProposalId) -> Verdict<ReplyBody> {
    let operator = require_operator(view, caller)?;
    let mut proposal = sign(view, operator, id, &find_pending(view, id)?)?;

    if !view.state.list_unsigned(&proposal)?.is_empty() {
        audit(view, id, &proposal, AuditField::APPROVED_BY, None, operator.token.name.as_str());
        view.put(key::Proposal { id }, &proposal);
    } else if proposal.plan.token_lifetime_ms.is_some() {
        move_to(view, id, &mut proposal, ProposalState::Approved)?;
    } else {
        return reject(Reason::ProposalChanged);
    }
    Ok(ReplyBody::ProposalMoved { id })
}

/// The proposer withdraws a proposal in the same way, and so does an administrator who offboards somebody.
pub(crate) fn decline(view: &mut View<'_>, caller: &Identity, id: ProposalId) -> Verdict<ReplyBody> {
    let operator = require_operator(view, caller)?;
    let mut proposal = find_open(view, id)?;
    let party = view.state.find_party(operator)?;
    let is_administrator = operator.rights.allows(Right::ManageTokens, &GrantScope::Cluster, view);
    if !is_administrator && party != proposal.proposer && !view.state.is_approver_of(&party, &proposal)? {
        return reject(Reason::NotAnApprover { principal: operator.token.name.clone(), proposal: id });
    }

    move_to(view, id, &mut proposal, ProposalState::Rejected(operator.token.name.clone()))?;
    Ok(ReplyBody::ProposalMoved { id })
}

/// Ends the proposal whose command this is.
pub(super) fn finish(
    view: &mut View<'_>,
    id: ProposalId,
    mut proposal: ProposalRecord,
    body: &CommandBody,
) -> Verdict<()> {
    if view.modifiers.contains(&Modifier::Approve(id))
        && let Some(approver) = view.caller.filter(|caller| !caller.is_proposer)
    {
        proposal = sign(view, approver, id, &proposal)?;
    }
    record_origins(view, &proposal, body)?;
    view.approvers = proposal.approvals.iter().map(|signature| signature.name.clone()).collect();
    move_to(view, id, &mut proposal, ProposalState::Applied)
}

/// A control node that was revoked since the proposal was made knows its values.
fn record_origins(view: &mut View<'_>, proposal: &ProposalRecord, body: &CommandBody) -> Result<(), Halt> {
    let mut body = body.clone();
    for carried in body.values_mut().into_iter().flat_map(|carried| carried.values) {
        let at = key::Origin { secret: carried.secret, value: carried.value.value_id };
        view.update(at, |origin| {
            origin.add_domain(&carried.value.domain, proposal.created);
            origin.domains.iter_mut().for_each(|(_, since)| *since = proposal.created.min(*since));
        })?;
    }
    Ok(())
}

pub(crate) fn expire(view: &mut View<'_>, id: ProposalId) -> Verdict<()> {
    match view.read(key::Proposal { id })? {
        Some(mut proposal) if proposal.state.is_open() => move_to(view, id, &mut proposal, ProposalState::Expired),
        _ => Ok(()),
    }
}

fn move_to(view: &mut View<'_>, id: ProposalId, proposal: &mut ProposalRecord, state: ProposalState) -> Verdict<()> {
    let before = std::mem::replace(&mut proposal.state, state);
    put_content(view, id, proposal, None)?;
    audit_state(view, id, proposal, Some(&before));
    view.put(key::Proposal { id }, proposal);
    Ok(())
}

fn audit_state(view: &mut View<'_>, id: ProposalId, proposal: &ProposalRecord, before: Option<&ProposalState>) {
    audit(view, id, proposal, AuditField::PROPOSAL_STATE, before.map(ProposalState::name), proposal.state.name());
    audit(view, id, proposal, AuditField::PROPOSED_BY, None, proposal.token.name.as_str());
    for environment in &proposal.plan.environments {
        audit(view, id, proposal, AuditField::PROPOSAL_ENVIRONMENT, None, environment.name.as_str());
    }
    for Signature { name, .. } in &proposal.approvals {
        audit(view, id, proposal, AuditField::APPROVED_BY, None, name.as_str());
    }
}

/// Shows the change to the auditors of the proposal's store, or else of each environment.
fn audit(
    view: &mut View<'_>,
    id: ProposalId,
    proposal: &ProposalRecord,
    field: AuditField,
    before: Option<&str>,
    after: &str,
) {
    let environments = proposal.plan.environments.iter().map(|environment| {
        GrantScope::Place(environment.account, Place { project: None, environment: Some(environment.name.clone()) })
    });
    let scopes = match proposal.plan.store {
        Some((account, store)) => vec![GrantScope::Store(account, store)],
        None => environments.collect(),
    };

    view.other_effects.extend(scopes.into_iter().map(|scope| AuditChange {
        scope,
        secret: None,
        object: ObjectKind::Proposal.name_object(id),
        field: field.name.to_owned(),
        before: before.map(|text| AuditValue::Text(text.to_owned())),
        after: Some(AuditValue::Text(after.to_owned())),
    }));
}
