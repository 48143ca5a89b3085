//! Reads protections and proposals, and decides who counts as a second person.

use std::collections::BTreeMap;

use types::{AccountId, StoreId, TokenId, UnixMillis};

use super::{Operator, State};
use crate::{
    Keyspace, Prefix, Principal, RecordError,
    key::{self, RecordKey as _},
    record::{EnvironmentRef, Party, ProposalId, ProposalRecord, ProtectionRecord, SsoUserRecord},
};

/// Somebody who has proposed or created a token.
pub(crate) struct EarlierCaller {
    pub(crate) party: Option<Party>,
    pub(crate) token: TokenId,
    /// A time at which that token existed. A roll can put another token under its id.
    pub(crate) time: UnixMillis,
}

fn make_key(environment: &EnvironmentRef) -> key::Protection {
    key::Protection { account: environment.account, name: environment.name.clone() }
}

impl State {
    pub fn is_protected(&self, environment: &EnvironmentRef) -> bool {
        self.stored(&make_key(environment).encode()).is_some()
    }

    pub fn protection(&self, environment: &EnvironmentRef) -> Result<Option<ProtectionRecord>, RecordError> {
        self.read_control(make_key(environment))
    }

    pub fn list_protections(&self) -> Result<BTreeMap<EnvironmentRef, ProtectionRecord>, RecordError> {
        let mut all = BTreeMap::new();
        for key::Protection { account, name } in self.keys_of(&Prefix::keyspace(Keyspace::Protection)) {
            let environment = EnvironmentRef { account, name };
            all.extend(self.protection(&environment)?.map(|record| (environment, record)));
        }
        Ok(all)
    }

    pub fn proposal(&self, id: ProposalId) -> Result<Option<ProposalRecord>, RecordError> {
        self.read_control(key::Proposal { id })
    }

    pub fn list_proposals(&self) -> Result<Vec<(ProposalId, ProposalRecord)>, RecordError> {
        let mut all = Vec::new();
        for key::Proposal { id } in self.keys_of(&Prefix::keyspace(Keyspace::Proposal)) {
            all.extend(self.proposal(id)?.map(|record| (id, record)));
        }
        Ok(all)
    }

    /// Returns the encoded command of a pending proposal.
    pub fn read_proposed_command(&self, id: ProposalId) -> Result<Vec<u8>, RecordError> {
        let mut command = Vec::new();
        for part in self.keys_of::<key::ProposalPart>(&Prefix::proposal_parts(id)) {
            command.extend(self.read_control(part)?.unwrap_or_default());
        }
        Ok(command)
    }

    pub fn list_sso_users(&self) -> Result<Vec<SsoUserRecord>, RecordError> {
        let all = Prefix::keyspace(Keyspace::SsoUser);
        self.keys_of::<key::SsoUser>(&all).filter_map(|key| self.read_control(key).transpose()).collect()
    }

    /// Lists the parties that a credential belongs to, with its holder first.
    pub(crate) fn list_parties(&self, operator: &Operator) -> Result<Vec<Party>, RecordError> {
        let token = operator.token.token_id;
        if let Some(login) = self.read_control(key::Login { token })? {
            let is_sso = self.issuer(&login.rule.issuer)?.is_some_and(|issuer| issuer.settings.client_id.is_some());
            return Ok(match self.actor(operator)?.subject {
                Some(subject) if is_sso => vec![Party::Person(subject)],
                _ => self.list_rules_of_login(token, &login)?.into_iter().map(Party::Rule).collect(),
            });
        }

        // The login of a proposer may have expired.
        let Some(line) = self.find_token_line(token)? else { return Ok(Vec::new()) };
        Ok(operator.member().cloned().map(Party::Member).into_iter().chain([line]).collect())
    }

    /// The party of one token and its replacements.
    pub fn find_token_line(&self, token: TokenId) -> Result<Option<Party>, RecordError> {
        let hash = self.read_control(key::OperatorTokenId { token })?;
        hash.map(|hash| self.first_token(hash).map(Party::Token)).transpose()
    }

    /// Finds the holder of a valid credential.
    pub fn find_party(&self, operator: &Operator) -> Result<Party, RecordError> {
        Ok(self.list_parties(operator)?.into_iter().next().unwrap_or(Party::Token([0; 32])))
    }

    /// Whether `operator` is certainly the earlier caller. A name proves that only if the environment's protection guards
    /// it. One administrator could issue the credentials of any other party, or change its issuer or rule.
    pub(crate) fn is_same_caller(
        &self,
        operator: &Operator,
        earlier: &EarlierCaller,
        environment: &EnvironmentRef,
    ) -> Result<bool, RecordError> {
        if operator.token.token_id == earlier.token && operator.token.created <= earlier.time {
            return Ok(true);
        }

        let party = self.find_party(operator)?;
        let guards = |named: &Party| match (named, &party) {
            (Party::Person(named), Party::Person(own)) => named.issuer == own.issuer,
            _ => *named == party,
        };
        let protection = self.protection(environment)?.unwrap_or_default();
        Ok(earlier.party.as_ref() == Some(&party) && protection.each_party().any(guards))
    }

    /// Whether a protection keeps this caller from giving itself access to the values of a store.
    pub fn needs_approval_to_read(
        &self,
        account: AccountId,
        store: StoreId,
        caller: Principal,
        now: UnixMillis,
    ) -> Result<bool, RecordError> {
        let Some(name) = self.place_of_store(store)?.environment else {
            return Ok(false);
        };
        let Some(protection) = self.protection(&EnvironmentRef { account, name })? else { return Ok(false) };
        let (Principal::Operator { token } | Principal::Proposer { token }) = caller else { return Ok(true) };
        let Some(operator) = self.operator_at(token, now)? else { return Ok(true) };

        Ok(!self.list_parties(&operator)?.iter().any(|party| protection.pipelines.contains_key(party)))
    }

    pub fn is_approver_of(&self, party: &Party, proposal: &ProposalRecord) -> Result<bool, RecordError> {
        for environment in &proposal.plan.environments {
            if self.protection(environment)?.is_some_and(|protection| protection.approvers.contains_key(party)) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Lists the environments for which fewer than two people have signed a proposal.
    ///
    /// An approver could have sent the proposal with a pipeline's token, or with a token in a colleague's name. So the
    /// proposer counts only if it is listed too, or if an approver's own issuer says that it is somebody else.
    pub fn list_unsigned(&self, proposal: &ProposalRecord) -> Result<Vec<EnvironmentRef>, RecordError> {
        let mut unsigned = Vec::new();
        for environment in &proposal.plan.environments {
            let listed = self.protection(environment)?.unwrap_or_default().approvers;
            let approvers = proposal.approvals.iter().map(|signature| &signature.party);
            let approvers = Vec::from_iter(approvers.filter(|party| listed.contains_key(party)));

            let shares_issuer = |approver: &&Party| match (approver, &proposal.proposer) {
                (Party::Person(one), Party::Person(other)) => one.issuer == other.issuer,
                _ => false,
            };
            let proposer_counts = listed.contains_key(&proposal.proposer) || approvers.iter().any(shares_issuer);
            if approvers.len() + usize::from(proposer_counts) < 2 {
                unsigned.push(environment.clone());
            }
        }
        Ok(unsigned)
    }
}
