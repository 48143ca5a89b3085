//! Two-person approval, since feature level 12.
//!
//! One check, [`enforce`], runs after every command of an operator. It asks [`guarded`] what the written records do to
//! protected environments. Such a command is rejected, unless it is the command of a proposal that two people have
//! signed:
//!
//! ```text
//! ana   Propose(plan, the encoded command)      stored, and nothing changes
//! ben   that command + Approve(id)              runs with ana's rights, if it has the plan's digest and base
//! ```
//!
//! An approved change is thus an ordinary command, with its usual rules, history and audit entry.
//!
//! **Invariants**
//! 1. The commands of control nodes are not checked. They only carry out what an operator has started or allowed.
//! 2. A proposal applies at most once, and only if the changes that need approval are those that its plan has shown.
//! 3. Neither a pipeline nor a rotator can change the protection, or get the credential of a party that it names.

mod guarded;
pub(super) mod proposals;
mod reach;

use std::{collections::BTreeMap, time::Duration};

use types::{AccountId, StoreId, UnixMillis};

use self::guarded::{Finding, Kind};
use super::{Halt, Identity, Rehearsal, Verdict, View, call_handler, gate, reject, split_rejection};
use crate::{
    CommandBody, Grant, GrantScope, Keyspace, Modifier, Operator, Permission, Principal, Reason, Rejection, ReplyBody,
    Right, Role, State,
    digest::{hash_list, hash_parts},
    format, key,
    limits::{APPROVERS_MIN, PROTECTION_PARTIES_MAX, SUMMARY_LINE_BYTES_MAX, SUMMARY_LINES_MAX},
    record::{
        EnvironmentRef, Party, ProposalId, ProposalPlan, ProposalRecord, ProposalState, ProtectionRecord, RuleResult,
        TokenTermsRecord,
    },
    state::approval::EarlierCaller,
    target::{Secrets, Target},
};

/// The second request for a token takes longer or less long to reach the log than the first.
const LIFETIME_TOLERANCE: Duration = Duration::from_mins(1);

pub(super) fn protect(
    view: &mut View<'_>,
    environment: &EnvironmentRef,
    protection: Option<&ProtectionRecord>,
) -> Verdict<ReplyBody> {
    let EnvironmentRef { account, name } = environment.clone();
    view.require(key::Environment { account, name: name.clone() }, || Reason::NoEnvironment {
        environment: name.clone(),
    })?;

    let at = key::Protection { account, name };
    match protection {
        Some(protection) => {
            check_parties(view, protection)?;
            view.put(at, protection);
        }
        None => view.delete(at),
    }
    Ok(ReplyBody::EnvironmentChanged)
}

fn check_parties(view: &View<'_>, protection: &ProtectionRecord) -> Verdict<()> {
    let is_person = |party: &&Party| matches!(party, Party::Person(_) | Party::Member(_));
    let people = protection.approvers.keys().filter(is_person).count();
    if people < APPROVERS_MIN.max(protection.approvers.len()) {
        return reject(Reason::TooFewApprovers { min: APPROVERS_MIN });
    }
    if protection.each_party().count() > PROTECTION_PARTIES_MAX {
        return reject(Reason::TooManyParties { max: PROTECTION_PARTIES_MAX });
    }

    for party in protection.rotators.keys().chain(protection.pipelines.keys()) {
        if let Party::Rule(rule) = party
            && view.state.issuer(&rule.issuer)?.is_some_and(|issuer| issuer.settings.client_id.is_some())
        {
            return reject(Reason::ExemptRuleIsForPeople { rule: rule.clone() });
        }
    }
    Ok(())
}

fn find_approved(view: &View<'_>) -> Option<ProposalId> {
    view.modifiers.iter().find_map(|modifier| if let Modifier::Approve(id) = modifier { Some(*id) } else { None })
}

/// Returns the proposer, if the command is that of a proposal. The command then runs with that identity.
pub(super) fn find_proposer(view: &View<'_>, caller: &Identity, body: &CommandBody) -> Verdict<Option<Identity>> {
    let Some(caller) = caller.operator() else { return Ok(None) };
    let mut proposer = match find_approved(view) {
        Some(id) => {
            let proposal = proposals::find_pending(view, id)?;
            if !caller.is_proposer {
                proposals::check_last_approval(view, caller, id, &proposal)?;
            }
            if proposal.plan.digest != hash_command(body, view.modifiers) {
                return reject(Reason::ProposalOutdated { proposal: id });
            }
            restore_proposer(view, id, proposal)?
        }
        None if caller.is_proposer => caller.clone(),
        None => return Ok(None),
    };

    // Any role in a protected store suffices to propose a change to its secrets.
    if let Target::Secrets(Secrets { account, store, .. }) | Target::Rollout(account, Some(store), _) = body.target()
        && body.kind().right() == Right::ManageSecrets
        && proposer.rights.allows(Right::Propose, &GrantScope::Store(account, store), view)
        && reach::find_environment(view, account, store)?.is_some()
    {
        proposer.rights.add(Grant { role: Role::Admin, scope: GrantScope::Store(account, store) });
    }
    proposer.is_proposer = true;
    Ok(Some(Identity::Operator(Box::new(proposer))))
}

/// Returns the proposer with the roles that it has now.
fn restore_proposer(view: &View<'_>, id: ProposalId, proposal: ProposalRecord) -> Verdict<Operator> {
    let ProposalRecord { token, members, .. } = proposal;
    let Some(first) = members.first().cloned() else {
        let hash = view.read(key::OperatorTokenId { token: token.token_id })?;
        return match hash.map(|hash| view.state.operator_at(hash, view.time)).transpose()?.flatten() {
            Some(operator) if operator.token.expires.is_none_or(|expires| view.time < expires) => Ok(operator),
            _ => reject(Reason::ProposerGone { proposal: id, proposer: token.name }),
        };
    };

    // A member counts only while some rule still leads to it.
    let rules = reach::list_rules(view)?;
    let has_rule = |member: &&_| {
        rules.iter().any(|(_, result)| matches!(result, RuleResult::Login(terms) if terms.member == **member))
    };
    let mut grants = Vec::new();
    for member in members.iter().filter(has_rule) {
        grants.extend(view.state.member_at(member, view.time)?.into_iter().flat_map(|record| record.grants));
    }
    let terms = TokenTermsRecord { member: Some(first), permission: Permission::Edit, reach: Vec::new() };
    Ok(Operator::new(token, Some(terms), grants, view))
}

/// Rejects a command that needs approval and lacks it. Otherwise ends the proposal that allows the command.
pub(super) fn enforce(view: &mut View<'_>, identity: &Identity, body: &CommandBody) -> Verdict<()> {
    let Some(operator) = identity.operator() else { return Ok(()) };
    if let Some(id) = find_approved(view) {
        let proposal = proposals::find_pending(view, id)?;
        if hash_findings(&list_findings(view, operator, body)?) != proposal.plan.base {
            return reject(Reason::ProposalOutdated { proposal: id });
        }
        return proposals::finish(view, id, proposal, body);
    }
    if operator.is_proposer || Rehearsal::is_stand_in(operator) || view.modifiers.contains(&Modifier::Restoring) {
        return Ok(());
    }

    let findings = list_findings(view, operator, body)?;
    let Some(first) = findings.first() else { return Ok(()) };
    match find_allowance(view, operator, &findings)? {
        Some((id, proposal)) => proposals::finish(view, id, proposal, body),
        None => {
            let environment = first.environment.name.clone();
            reject(Reason::ApprovalNeeded { environment, object: first.object.clone() })
        }
    }
}

/// Lists what the command has done that this operator may not do alone.
fn list_findings(view: &View<'_>, operator: &Operator, body: &CommandBody) -> Result<Vec<Finding>, Halt> {
    if !view.state.has_records_in(Keyspace::Protection) {
        return Ok(Vec::new());
    }
    let findings = guarded::list(view, operator, body)?;
    if findings.is_empty() {
        return Ok(findings);
    }
    if matches!(body, CommandBody::Protect { .. }) && view.state.is_of_recovery_key(&operator.token)? {
        return Ok(Vec::new());
    }

    let parties = view.state.list_parties(operator)?;
    let is_in = |named: &BTreeMap<Party, String>| parties.iter().any(|party| named.contains_key(party));
    let is_rotation = matches!(body, CommandBody::StepRotator { .. });
    let mut exempt = view.state.list_protections()?;
    exempt.retain(|_, protection| is_in(&protection.pipelines) || is_rotation && is_in(&protection.rotators));

    let needs_approval = |found: &Finding| found.kind == Kind::Protection || !exempt.contains_key(&found.environment);
    Ok(findings.into_iter().filter(needs_approval).collect())
}

/// Finds the approved proposal in which this operator has asked for such a token.
fn find_allowance(
    view: &View<'_>,
    operator: &Operator,
    findings: &[Finding],
) -> Result<Option<(ProposalId, ProposalRecord)>, Halt> {
    let Some(lifetime_ms) = find_token_lifetime(findings) else { return Ok(None) };
    let shortest = lifetime_ms.saturating_sub(types::to_millis(LIFETIME_TOLERANCE));
    let base = hash_findings(findings);

    for (id, proposal) in view.state.list_proposals()? {
        if proposal.state_at(view.time) == ProposalState::Approved
            && proposal.plan.base == base
            && is_proposer(view, operator, &proposal)?
            && proposal.plan.token_lifetime_ms >= Some(shortest)
            && view.state.list_unsigned(&proposal)?.is_empty()
        {
            return Ok(Some((id, proposal)));
        }
    }
    Ok(None)
}

fn is_proposer(view: &View<'_>, operator: &Operator, proposal: &ProposalRecord) -> Result<bool, Halt> {
    let party = Some(proposal.proposer.clone());
    let proposer = EarlierCaller { party, token: proposal.token.token_id, time: proposal.token.created };
    for environment in &proposal.plan.environments {
        if !view.state.is_same_caller(operator, &proposer, environment)? {
            return Ok(false);
        }
    }
    Ok(true)
}

fn find_token_lifetime(findings: &[Finding]) -> Option<u64> {
    findings.iter().filter(|found| found.issues_token).filter_map(|found| found.lifetime_ms).max()
}

fn hash_findings(findings: &[Finding]) -> [u8; 32] {
    let hash = |Finding { environment, object, action, replaces, .. }: &Finding| {
        hash_parts("finding", &[&format::append(Vec::new(), &(environment, object, action, replaces))])
    };
    *hash_list("cinnabar proposal base v1", &[&(findings.len() as u64).to_be_bytes()], findings.iter().map(hash))
        .as_bytes()
}

/// The values are sealed again when they are approved, so only their ids and lengths count.
fn hash_command(body: &CommandBody, modifiers: &[Modifier]) -> [u8; 32] {
    let mut body = body.clone();
    let mut lengths = Vec::new();
    if let Some(carried) = body.values_mut() {
        *carried.new_dek = None;
        for carried in carried.values {
            lengths.push(carried.value.sealed.plaintext_len());
            carried.value.forget_ciphertext();
        }
    }

    let kept = Vec::from_iter(modifiers.iter().filter(|modifier| modifier.is_part_of_proposal()));
    *hash_parts("cinnabar proposed command v1", &[&format::append(Vec::new(), &(body, lengths, kept))]).as_bytes()
}

impl State {
    /// Works out the plan with which the operator with this token can propose a command.
    pub fn plan_proposal(
        &self,
        token: [u8; 32],
        body: &CommandBody,
        modifiers: &[Modifier],
        now: UnixMillis,
    ) -> Result<Result<ProposalPlan, Rejection>, Halt> {
        let mut view = View::new(self, self.applied, now.max(self.time));
        view.modifiers = modifiers;
        split_rejection(plan(&mut view, token, body))
    }
}

fn plan(view: &mut View<'_>, token: [u8; 32], body: &CommandBody) -> Verdict<ProposalPlan> {
    if !body.can_be_proposed() {
        return reject(Reason::CannotBeProposed { command: body.kind().name() });
    }
    let proposer = gate::identify_actor(view, Principal::Proposer { token }, body)?;
    gate::permit_body(view, &proposer, body)?;
    call_handler(view, &proposer, body)?;
    super::byte_limits::charge(view, body)?;
    view.change_set()?;

    let findings = proposer.operator().map(|operator| list_findings(view, operator, body)).transpose()?;
    let Some(findings) = findings.filter(|findings| !findings.is_empty()) else {
        return reject(Reason::NothingToApprove);
    };
    let mut summary = Vec::from_iter(findings.iter().map(Finding::describe));
    summary.dedup();
    let changes = summary.len() as u32;
    summary.truncate(SUMMARY_LINES_MAX);
    for line in &mut summary {
        line.truncate(line.floor_char_boundary(SUMMARY_LINE_BYTES_MAX));
    }

    Ok(ProposalPlan {
        environments: findings.iter().map(|found| found.environment.clone()).collect(),
        store: find_store(view, body)?,
        summary,
        changes,
        base: hash_findings(&findings),
        digest: hash_command(body, view.modifiers),
        token_lifetime_ms: find_token_lifetime(&findings),
    })
}

/// Finds the existing store that a command is about.
fn find_store(view: &View<'_>, body: &CommandBody) -> Result<Option<(AccountId, StoreId)>, Halt> {
    Ok(match body.target() {
        Target::Secrets(Secrets { account, store, .. })
        | Target::Store(account, store, _)
        | Target::Rollout(account, Some(store), _) => Some((account, store)),
        Target::App(consumer)
        | Target::Consumer(consumer)
        | Target::ConsumerToken(consumer, _)
        | Target::Binding(consumer, ..) => view.state.app(consumer)?.map(|app| (consumer.account, app.store)),
        _ => None,
    })
}
