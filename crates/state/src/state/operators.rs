//! Operators' tokens, together with what they allow now.

use types::{AccountId, TokenId};

use super::{Page, State, lists::page};
use crate::{
    Content, Grant, GrantScope, Key, Keyspace, MemberRef, Permission, Prefix, RecordError, Rights, TypedKey, Write,
    format,
    format::Stored as _,
    key,
    limits::Limits,
    propagated::decode_content as decode,
    record::{HoldingsRecord, LimitsRecord, MemberRecord, OperatorTokenRecord, TokenTermsRecord},
};

/// An operator's token, even if it has expired, with the rights that it has by the roles as they are now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operator {
    /// The token's record. It has no grants if the token belongs to a member.
    pub token: OperatorTokenRecord,
    /// The token's member, permission and reach.
    pub terms: Option<TokenTermsRecord>,
    pub rights: Rights,
    /// The members of a login's further rules.
    joined: Vec<MemberRef>,
}

impl Operator {
    /// Combines a token with its terms and with its member, if it has one.
    pub(crate) fn new(
        token: OperatorTokenRecord,
        terms: Option<TokenTermsRecord>,
        member: Option<MemberRecord>,
    ) -> Self {
        let rights = match &terms {
            None => Rights::new(Permission::Edit, token.grants.clone(), &[]),
            Some(terms) => {
                let grants = match &terms.member {
                    // A member that was deleted has no roles.
                    Some(_) => member.map(|member| member.grants).unwrap_or_default(),
                    None => token.grants.clone(),
                };
                Rights::new(terms.permission, grants, &terms.reach)
            }
        };
        Self { token, terms, rights, joined: Vec::new() }
    }

    /// The member whose roles the token has.
    pub fn member(&self) -> Option<&MemberRef> {
        member_of(self.terms.as_ref())
    }

    pub fn members(&self) -> impl Iterator<Item = &MemberRef> {
        self.member().into_iter().chain(&self.joined)
    }

    /// Tells if a caller may manage this token. That needs the reach of each of its own grants, or the home of any of
    /// its members: an account's administrators must be able to revoke every login that has roles there.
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
        None => grants.iter().map(|grant| grant.scope).collect(),
    }
}

/// The account that a token belongs to, if it reaches nothing else.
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
    /// Finds an operator by the SHA-256 of the token, even if the token has expired. A login that has ended early is
    /// not found.
    pub fn operator(&self, hash: [u8; 32]) -> Result<Option<Operator>, RecordError> {
        let Some(token) = self.operator_by_token(hash)? else { return Ok(None) };
        let terms = self.token_terms(token.token_id)?;
        let member = match member_of(terms.as_ref()) {
            Some(_) if self.is_ended_login(token.token_id)? => return Ok(None),
            Some(member) => self.member(member)?,
            None => None,
        };
        let Some(mut member) = member else { return Ok(Some(Operator::new(token, terms, None))) };
        let joined = self.read_control(key::JoinedRules { token: token.token_id })?.unwrap_or_default();
        let joined: Vec<_> = joined.rules.into_iter().map(|(_, member)| member).collect();
        for other in &joined {
            member.grants.extend(self.member(other)?.into_iter().flat_map(|other| other.grants));
        }
        member.grants.sort_unstable();
        member.grants.dedup();
        Ok(Some(Operator { joined, ..Operator::new(token, terms, Some(member)) }))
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

    /// The records by which a restored state gets a new operator's token.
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

    pub fn member(&self, member: &MemberRef) -> Result<Option<MemberRecord>, RecordError> {
        self.read_control(key::Member { member: member.clone() })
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
        let some = match home {
            Some(account) => Prefix::members(Some(account)),
            None => Prefix::keyspace(Keyspace::Member),
        };
        page(self.scan_control_after(&some, after), limit, |key: &Key, content: &Content| match key.decode() {
            Ok(TypedKey::Member { member }) if keep(&member) => Ok(Some((member, decode(key, content)?))),
            _ => Ok(None),
        })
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

    /// The limits of an account beside its quota. Each one is the account's own, or else the cluster's default, or else
    /// the built-in one.
    pub fn limits(&self, account: AccountId) -> Result<Limits, RecordError> {
        let own: LimitsRecord = self.limits_set(Some(account))?;
        let all = self.limits_set(None)?;
        let built_in = Limits::default();
        Ok(Limits {
            tokens: own.tokens.or(all.tokens).unwrap_or(built_in.tokens),
            undelete_window_ms: own
                .undelete_window_ms
                .or(all.undelete_window_ms)
                .unwrap_or(built_in.undelete_window_ms),
            undelete_secrets: own.undelete_secrets.or(all.undelete_secrets).unwrap_or(built_in.undelete_secrets),
            undelete_bytes: own.undelete_bytes.or(all.undelete_bytes).unwrap_or(built_in.undelete_bytes),
        })
    }

    /// The limits that were set for an account. With `None`, the defaults that were set for all accounts.
    pub fn limits_set(&self, account: Option<AccountId>) -> Result<LimitsRecord, RecordError> {
        Ok(self.read_control(key::Limits { account })?.unwrap_or_default())
    }

    /// How much an account holds, for these limits.
    pub fn holdings(&self, account: AccountId) -> Result<HoldingsRecord, RecordError> {
        Ok(self.read_control(key::Holdings { account: Some(account) })?.unwrap_or_default())
    }
}
