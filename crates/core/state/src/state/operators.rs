//! Operator tokens and their effective permissions.

use std::collections::BTreeSet;

use types::{AccountId, TokenId, UnixMillis};

use super::{Page, State, lists::page};
use crate::{
    Content, Grant, GrantScope, Key, Keyspace, MemberRef, Permission, Places, Prefix, RecordError, Rights, TypedKey,
    Write, format,
    format::Stored as _,
    key,
    limits::Limits,
    propagated::decode_content as decode,
    record::{HoldingsRecord, LimitsRecord, MemberRecord, OperatorTokenRecord, TokenTermsRecord},
};

/// An operator token, possibly expired, with the permissions that its current roles grant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operator {
    /// The token's record. It has no grants if the token belongs to a member.
    pub token: OperatorTokenRecord,
    /// The token's member, permission and reach.
    pub terms: Option<TokenTermsRecord>,
    pub rights: Rights,
    /// The additional members of a login that matched several rules.
    pub(crate) joined: Vec<MemberRef>,
    /// The times at which one of its roles expires.
    pub(crate) role_expiries: BTreeSet<UnixMillis>,
    /// Its command is that of a proposal.
    pub(crate) is_proposer: bool,
}

impl Operator {
    /// Computes a token's effective permissions from its record, its restrictions (`terms`) and its members' roles.
    pub(crate) fn new(
        token: OperatorTokenRecord,
        terms: Option<TokenTermsRecord>,
        member_grants: Vec<Grant>,
        places: &impl Places,
    ) -> Self {
        let rights = match &terms {
            None => Rights::new(Permission::Edit, token.grants.clone(), &[], places),
            Some(terms) => {
                let grants = if terms.member.is_some() { member_grants } else { token.grants.clone() };
                Rights::new(terms.permission, grants, &terms.reach, places)
            }
        };
        Self { token, terms, rights, joined: Vec::new(), role_expiries: BTreeSet::new(), is_proposer: false }
    }

    /// The member whose roles the token has.
    pub fn member(&self) -> Option<&MemberRef> {
        member_of(self.terms.as_ref())
    }

    pub fn members(&self) -> impl Iterator<Item = &MemberRef> {
        self.member().into_iter().chain(&self.joined)
    }

    /// Whether a caller is allowed to manage this token.
    ///
    /// If the token has its own roles, the caller must administer the scope of every role. If it belongs to a member,
    /// the caller must administer that member's account, or the cluster. If a login acts as several members,
    /// administering one of them is enough. So an account's administrators can revoke every login that has roles in
    /// their account.
    pub fn is_managed_by(&self, administers: impl Fn(GrantScope) -> bool) -> bool {
        managed_within(&self.token.grants, self.member()).into_iter().all(&administers)
            || self.joined.iter().any(|member| administers(member.home()))
    }
}

pub(crate) fn member_of(terms: Option<&TokenTermsRecord>) -> Option<&MemberRef> {
    terms.and_then(|terms| terms.member.as_ref())
}

pub(crate) fn managed_within(grants: &[Grant], member: Option<&MemberRef>) -> Vec<GrantScope> {
    match member {
        Some(member) => vec![member.home()],
        None => grants.iter().map(|grant| grant.scope.clone()).collect(),
    }
}

/// The single account that a token is confined to; `None` if the token has wider access.
pub(crate) fn own_account(grants: &[Grant], member: Option<&MemberRef>) -> Option<AccountId> {
    match member {
        Some(member) => member.account,
        None => {
            let mut accounts = grants.iter().map(|grant| grant.scope.account());
            let first = accounts.next().flatten()?;
            accounts.all(|account| account == Some(first)).then_some(first)
        }
    }
}

impl State {
    /// Finds an operator by the SHA-256 of the token, even if the token has expired. Returns `None` for an invalidated
    /// login.
    pub fn operator(&self, hash: [u8; 32]) -> Result<Option<Operator>, RecordError> {
        self.operator_at(hash, self.time)
    }

    /// Like [`State::operator`], with the roles that are left at the time `now`.
    pub fn operator_at(&self, hash: [u8; 32], now: UnixMillis) -> Result<Option<Operator>, RecordError> {
        let Some(token) = self.operator_by_token(hash)? else { return Ok(None) };
        let terms = self.token_terms(token.token_id)?;
        let member = match member_of(terms.as_ref()) {
            Some(_) if self.is_invalidated_login(token.token_id)? => return Ok(None),
            Some(member) => self.member_at(member, now)?,
            None => None,
        };
        // A member that was deleted has no roles.
        let Some(member) = member else { return Ok(Some(Operator::new(token, terms, Vec::new(), self))) };

        // A login that matched several rules has the roles of all their members.
        let joined = self.read_control(key::JoinedRules { token: token.token_id })?.unwrap_or_default();
        let joined: Vec<_> = joined.rules.into_iter().map(|(_, member)| member).collect();
        let mut grants = member.grants;
        let mut role_expiries = BTreeSet::from_iter(member.extras.expiries.unwrap_or_default().into_values());
        for other in &joined {
            let Some(other) = self.member_at(other, now)? else { continue };
            grants.extend(other.grants);
            role_expiries.extend(other.extras.expiries.unwrap_or_default().into_values());
        }
        grants.sort_unstable();
        grants.dedup();
        Ok(Some(Operator { joined, role_expiries, ..Operator::new(token, terms, grants, self) }))
    }

    /// Returns the hash that a token had before it was first rolled.
    pub fn first_token(&self, hash: [u8; 32]) -> Result<[u8; 32], RecordError> {
        Ok(self.read_control(key::FirstToken { hash })?.unwrap_or(hash))
    }

    /// Like [`State::operator`], by the token's public id.
    pub fn operator_with_id(&self, token: TokenId) -> Result<Option<Operator>, RecordError> {
        self.read_control(key::OperatorTokenId { token })?.map_or(Ok(None), |hash| self.operator(hash))
    }

    /// Operators' tokens, by public id. Only those that `keep` accepts are returned.
    pub fn operators(
        &self,
        after: Option<&Key>,
        limit: usize,
        keep: impl Fn(&Operator) -> bool,
    ) -> Result<Page<Operator>, RecordError> {
        let all = Prefix::keyspace(Keyspace::OperatorTokenId);
        page(self.scan_control_after(&all, after), limit, |key, content| {
            Ok(self.operator(decode(key, content)?)?.filter(&keep))
        })
    }

    /// Returns the writes that add an operator token to a restored state.
    pub fn writes_of_operator_token(
        &self,
        hash: [u8; 32],
        record: &OperatorTokenRecord,
    ) -> Result<Vec<Write>, RecordError> {
        let mut totals = self.totals()?;
        totals.operator_tokens += 1;

        let by_id = TypedKey::OperatorTokenId { token: record.token_id };
        let write = |key: TypedKey, value| Write { key: key.encode(), value: Some(value) };
        Ok(vec![
            write(TypedKey::OperatorToken { hash }, record.encode()),
            write(by_id, format::encode(<[u8; 32]>::FORMAT, &hash)),
            write(TypedKey::Totals, totals.encode()),
        ])
    }

    /// The member, permission and reach of a token; `None` if nothing restricts its own grants.
    pub fn token_terms(&self, token: TokenId) -> Result<Option<TokenTermsRecord>, RecordError> {
        self.read_control(key::TokenTerms { token })
    }

    /// Leaves out the roles that have expired by log time.
    pub fn member(&self, member: &MemberRef) -> Result<Option<MemberRecord>, RecordError> {
        self.member_at(member, self.time)
    }

    pub fn member_at(&self, member: &MemberRef, now: UnixMillis) -> Result<Option<MemberRecord>, RecordError> {
        Ok(self.read_control(key::Member { member: member.clone() })?.map(|record| record.at_time(now)))
    }

    /// The members of an account, by name. With `None`, all members: first those of the cluster, then those of
    /// accounts. Only those that `keep` accepts are returned.
    pub fn members(
        &self,
        home: Option<AccountId>,
        after: Option<&Key>,
        limit: usize,
        keep: impl Fn(&MemberRef) -> bool,
    ) -> Result<Page<(MemberRef, MemberRecord)>, RecordError> {
        let prefix = match home {
            Some(account) => Prefix::members(Some(account)),
            None => Prefix::keyspace(Keyspace::Member),
        };
        page(self.scan_control_after(&prefix, after), limit, |key: &Key, content: &Content| match key.decode() {
            Ok(TypedKey::Member { member }) if keep(&member) => {
                Ok(Some((member, decode::<MemberRecord>(key, content)?.at_time(self.time))))
            }
            _ => Ok(None),
        })
    }

    /// Formats a scope as `ACCOUNT[/STORE]` or `ACCOUNT/PLACE`, or as an empty string for the cluster. A deleted store
    /// appears as its id.
    pub fn name_scope(&self, scope: GrantScope) -> Result<String, RecordError> {
        let Some(account) = scope.account() else { return Ok(String::new()) };
        let account = self.account(account)?.map_or_else(|| account.to_string(), |record| record.name.into());
        let store = match scope {
            GrantScope::Store(_, store) => store,
            GrantScope::Place(_, place) => return Ok(format!("{account}/{place}")),
            GrantScope::Cluster | GrantScope::Account(_) => return Ok(account),
        };

        let store = self.store(store)?.map_or_else(|| store.to_string(), |record| record.name.into());
        Ok(format!("{account}/{store}"))
    }

    /// Formats a role as `ROLE[@ACCOUNT[/STORE]]`. Audit entries store this text, so its format must not change.
    pub fn name_grant(&self, grant: &Grant) -> Result<String, RecordError> {
        let separator = if grant.scope == GrantScope::Cluster { "" } else { "@" };
        Ok(format!("{}{separator}{}", grant.role.name(), self.name_scope(grant.scope.clone())?))
    }

    /// The tokens of a member, by id.
    pub fn member_tokens(&self, member: &MemberRef) -> Vec<TokenId> {
        let all = Prefix::member_tokens(member);
        let found = self.keys(&all).filter_map(|key| match key {
            TypedKey::MemberToken { token, .. } => Some(token),
            _ => None,
        });
        found.collect()
    }

    /// An account's limits other than its quota. Each falls back to the cluster's default, then to the built-in one.
    pub fn limits(&self, account: AccountId) -> Result<Limits, RecordError> {
        self.combine_limits(&self.limits_set(Some(account))?, &self.limits_set(None)?)
    }

    pub(crate) fn combine_limits(&self, own: &LimitsRecord, cluster: &LimitsRecord) -> Result<Limits, RecordError> {
        let mut built_in = Limits::default();
        if self.supports(crate::Feature::FairUndelete)? {
            built_in.undelete_secrets = crate::limits::UNDELETE_SECRETS_UNLIMITED;
        }

        Ok(Limits {
            tokens: own.tokens.or(cluster.tokens).unwrap_or(built_in.tokens),
            undelete_window_ms: own
                .undelete_window_ms
                .or(cluster.undelete_window_ms)
                .unwrap_or(built_in.undelete_window_ms),
            undelete_secrets: own.undelete_secrets.or(cluster.undelete_secrets).unwrap_or(built_in.undelete_secrets),
            undelete_bytes: own.undelete_bytes.or(cluster.undelete_bytes).unwrap_or(built_in.undelete_bytes),
        })
    }

    /// The limits that were set for an account. With `None`, the defaults that were set for all accounts.
    pub fn limits_set(&self, account: Option<AccountId>) -> Result<LimitsRecord, RecordError> {
        Ok(self.read_control(key::Limits { account })?.unwrap_or_default())
    }

    /// An account's usage, as counted against [`State::limits`].
    pub fn holdings(&self, account: AccountId) -> Result<HoldingsRecord, RecordError> {
        Ok(self.read_control(key::Holdings { account: Some(account) })?.unwrap_or_default())
    }
}
