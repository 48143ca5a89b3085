//! Operator tokens.

use types::{PrincipalName, TokenId, UnixMillis};

use super::{logins, members, sessions};
use crate::{
    Feature, Grant, GrantScope, Keyspace, Modifier, Operator, Permission, Prefix, Reason, ReplyBody, Right, Role,
    TokenHolder,
    apply::{Halt, Identity, Verdict, View, limits, places, reject},
    key,
    limits::{EXPIRED_REMOVED_MAX, GRANTS_MAX, OPERATOR_TOKENS_MAX, REACH_MAX, TOKENS_PER_MEMBER_MAX},
    record::{OperatorTokenRecord, TokenTermsRecord},
    state::{member_of, own_account},
};

pub(crate) const RECOVERY_NAME: &str = "recovery";
pub(crate) const RECOVERY_GRANT: Grant = Grant { role: Role::SuperAdministrator, scope: GrantScope::Cluster };

/// The fields of a new operator token that come from the command. When a token is replaced and `expires` is `None`, the
/// new token keeps the old expiry.
pub(crate) struct NewToken {
    pub(crate) token: TokenId,
    pub(crate) hash: [u8; 32],
    pub(crate) expires: Option<UnixMillis>,
}

pub(crate) fn create(
    view: &mut View<'_>,
    new: &NewToken,
    name: &PrincipalName,
    grants: &[Grant],
) -> Verdict<ReplyBody> {
    check_grant_count(grants)?;
    check_expiry(view, new.expires)?;
    check_scopes_exist(view, grants)?;

    insert(view, new.hash, &build_record(view, new, name, grants), None)?;
    Ok(ReplyBody::OperatorTokenCreated { token: new.token })
}

/// Creates a Super Administrator's token for the holder of the recovery key.
pub(crate) fn recover(view: &mut View<'_>, new: &NewToken) -> Verdict<ReplyBody> {
    create(view, new, &recovery_name()?, &[RECOVERY_GRANT])
}

/// The principal name for the holder of the recovery key.
pub(crate) fn recovery_name() -> Result<PrincipalName, Halt> {
    RECOVERY_NAME.parse().map_err(|_| Halt::Broken { what: "the recovery token name is invalid" })
}

fn check_grant_count(grants: &[Grant]) -> Verdict<()> {
    if grants.is_empty() || grants.len() > GRANTS_MAX {
        return reject(Reason::TokenRoleCount { count: grants.len(), max: GRANTS_MAX });
    }
    Ok(())
}

fn build_record(view: &View<'_>, new: &NewToken, name: &PrincipalName, grants: &[Grant]) -> OperatorTokenRecord {
    let NewToken { token, expires, .. } = *new;
    OperatorTokenRecord { token_id: token, name: name.clone(), grants: grants.to_vec(), created: view.time, expires }
}

/// Creates a token with the Read or Edit permission. The token either has its own roles, or uses a member's roles.
pub(crate) fn create_with_terms(
    view: &mut View<'_>,
    new: &NewToken,
    holder: &TokenHolder,
    permission: Permission,
    reach: &[GrantScope],
) -> Verdict<ReplyBody> {
    check_expiry(view, new.expires)?;
    if reach.len() > REACH_MAX {
        return reject(Reason::ReachTooLong { count: reach.len(), max: REACH_MAX });
    }

    let (record, member) = match holder {
        TokenHolder::Own { name, grants } => {
            check_grant_count(grants)?;
            check_scopes_exist(view, grants)?;
            (build_record(view, new, name, grants), None)
        }
        TokenHolder::Member(member) => {
            members::find_member(view, member)?;
            if let Some(beyond) = reach.iter().find(|reach| !member.home().covers(reach)) {
                return members::reject_beyond_home(member, beyond);
            }

            let mut held = view.state.member_tokens(member).len();
            if held >= TOKENS_PER_MEMBER_MAX && view.supports(Feature::ExpiredTokenEviction)? {
                held -= drop_expired(view, |operator| operator.member() == Some(member))?;
            }
            if held >= TOKENS_PER_MEMBER_MAX {
                return reject(Reason::TooManyMemberTokens { member: member.clone(), max: TOKENS_PER_MEMBER_MAX });
            }
            (build_record(view, new, &member.name, &[]), Some(member.clone()))
        }
    };

    reach.iter().try_for_each(|scope| check_scope_exists(view, scope))?;
    let terms = TokenTermsRecord { member, permission, reach: reach.to_vec() };
    insert(view, new.hash, &record, Some(&terms))?;
    if terms.member.is_some() && view.modifiers.contains(&Modifier::UseReadGrants) {
        view.put(key::UsesReadGrants { token: new.token }, &());
    }
    Ok(ReplyBody::OperatorTokenCreated { token: new.token })
}

fn check_scopes_exist(view: &View<'_>, grants: &[Grant]) -> Verdict<()> {
    grants.iter().try_for_each(|grant| check_scope_exists(view, &grant.scope))
}

/// Checks that the target of a grant exists.
pub(crate) fn check_scope_exists(view: &View<'_>, scope: &GrantScope) -> Verdict<()> {
    match *scope {
        GrantScope::Cluster => Ok(()),
        GrantScope::Account(account) => view.account(account).map(drop),
        GrantScope::Store(account, store) => view.store(account, store).map(drop),
        GrantScope::Place(account, ref place) => {
            view.account(account)?;
            places::check_environment_exists(view, account, place)
        }
    }
}

/// Stores a token under its hash and its id.
pub(crate) fn insert(
    view: &mut View<'_>,
    hash: [u8; 32],
    record: &OperatorTokenRecord,
    terms: Option<&TokenTermsRecord>,
) -> Verdict<()> {
    let token = record.token_id;
    let key = key::OperatorToken { hash };
    let by_id = key::OperatorTokenId { token };
    if view.has(key.clone()) || view.has(by_id.clone()) {
        return reject(Reason::TokenExists { token });
    }

    limits::reserve_token(view, own_account(&record.grants, member_of(terms)))?;
    if view.totals()?.operator_tokens >= OPERATOR_TOKENS_MAX && view.supports(Feature::ExpiredTokenEviction)? {
        drop_expired(view, |_| true)?;
    }

    let mut totals = view.totals()?;
    if totals.operator_tokens >= OPERATOR_TOKENS_MAX {
        return reject(Reason::TooManyTokens { max: OPERATOR_TOKENS_MAX });
    }
    totals.operator_tokens += 1;
    view.put(key::Totals, &totals);

    view.put(key, record);
    view.put(by_id, &hash);
    if let Some(terms) = terms {
        view.put(key::TokenTerms { token }, terms);
        if let Some(member) = &terms.member {
            view.put(key::MemberToken { member: member.clone(), token }, &());
        }
    }
    Ok(())
}

pub(crate) fn check_expiry(view: &View<'_>, expires: Option<UnixMillis>) -> Verdict<()> {
    match expires {
        Some(expires) if expires <= view.time => reject(Reason::ExpiryInPast),
        _ => Ok(()),
    }
}

pub(crate) fn revoke(view: &mut View<'_>, identity: &Identity, token: TokenId) -> Verdict<ReplyBody> {
    let Some(hash) = view.read(key::OperatorTokenId { token })? else { return reject_unknown_token(token) };
    let before = list_administrators(view)?;
    if before == [token] {
        return reject(Reason::LastAdministratorToken);
    }

    if view.supports(Feature::RevocationEndsGrace)? {
        // A caller who has lost the new text of their own token must be able to revoke it, and roll again.
        let own = identity.operator().map(|caller| caller.token.token_id);
        for (replaced, hash) in list_replaced(view, hash)?.into_iter().filter(|(replaced, _)| Some(*replaced) != own) {
            remove(view, replaced, hash)?;
        }
    }
    remove(view, token, hash)?;
    if !before.is_empty() && view.supports(Feature::RevocationEndsGrace)? && list_administrators(view)?.is_empty() {
        return reject(Reason::LastAdministratorToken);
    }
    Ok(ReplyBody::OperatorTokenRevoked)
}

/// Lists the tokens in their grace period that were rolled into this one, directly or not.
fn list_replaced(view: &View<'_>, hash: [u8; 32]) -> Result<Vec<(TokenId, [u8; 32])>, Halt> {
    let Some(newer) = view.read(key::OperatorToken { hash })? else { return Ok(Vec::new()) };
    let line = view.state.first_token(hash)?;

    let mut replaced = Vec::new();
    for key::TokenRolled { token } in view.state.keys_of(&Prefix::keyspace(Keyspace::TokenRolled)) {
        if let Some(hash) = view.read(key::OperatorTokenId { token })?
            && view.state.first_token(hash)? == line
            && view.read(key::OperatorToken { hash })?.is_some_and(|older| older.created < newer.created)
        {
            replaced.push((token, hash));
        }
    }
    Ok(replaced)
}

/// Removes a token with everything that belongs to it.
pub(crate) fn remove(view: &mut View<'_>, token: TokenId, hash: [u8; 32]) -> Result<(), Halt> {
    if logins::remove(view, token)? {
        return sessions::remove_all(view, token);
    }

    let record = view.read(key::OperatorToken { hash })?;
    let terms = view.read(key::TokenTerms { token })?;
    if let Some(record) = &record {
        limits::release_token(view, own_account(&record.grants, member_of(terms.as_ref())))?;
    }
    view.update(key::Totals, |totals| totals.operator_tokens = totals.operator_tokens.saturating_sub(1))?;

    view.delete(key::OperatorToken { hash });
    view.delete(key::OperatorTokenId { token });
    view.delete(key::TokenRolled { token });
    view.delete(key::UsesReadGrants { token });
    view.delete(key::FirstToken { hash });
    sessions::remove_all(view, token)?;
    if let Some(terms) = terms {
        view.delete(key::TokenTerms { token });
        if let Some(member) = terms.member {
            view.delete(key::MemberToken { member, token });
        }
    }
    Ok(())
}

/// Replaces a token with a new one that has the same permissions.
pub(crate) fn roll(
    view: &mut View<'_>,
    replaces: TokenId,
    new: &NewToken,
    old_until: Option<UnixMillis>,
) -> Verdict<ReplyBody> {
    let Some(hash) = view.read(key::OperatorTokenId { token: replaces })? else {
        return reject_unknown_token(replaces);
    };
    let Some(old) = view.read(key::OperatorToken { hash })? else { return reject_unknown_token(replaces) };
    if view.has(key::Login { token: replaces }) {
        return reject(Reason::LoginCannotBeRolled);
    }

    let terms = view.read(key::TokenTerms { token: replaces })?;
    let expires = new.expires.or(old.expires);
    check_expiry(view, expires)?;

    // Revoke the old token now, or let it expire after the grace period.
    let old_until = old_until.filter(|until| *until > view.time);
    match old_until {
        None => remove(view, replaces, hash)?,
        Some(_) if new.token == replaces => {
            return reject(Reason::GraceNeedsNewId);
        }
        Some(until) => {
            let until = old.expires.map_or(until, |expires| expires.min(until));
            view.put(key::OperatorToken { hash }, &OperatorTokenRecord { expires: Some(until), ..old.clone() });
            view.note_rolled(replaces)?;
        }
    }

    let record = OperatorTokenRecord { token_id: new.token, created: view.time, expires, ..old };
    insert(view, new.hash, &record, terms.as_ref())?;
    if view.state.uses_read_grants(replaces)? {
        view.put(key::UsesReadGrants { token: new.token }, &());
    }
    if view.supports(Feature::TokenLines)? {
        view.put(key::FirstToken { hash: new.hash }, &view.state.first_token(hash)?);
    }
    let check = new.hash.first_chunk().map_or(0, |start| u64::from_be_bytes(*start));
    Ok(ReplyBody::OperatorTokenRolled { token: new.token, check })
}

/// Rolls the caller's token, so that it can start a new chain of creators.
///
/// A roll by the token itself proves nothing, because whoever created the token may have a copy. But if no other token
/// administers the cluster, the holder of a copy cannot do this without locking the rightful holder out.
pub(crate) fn take_over(
    view: &mut View<'_>,
    identity: &Identity,
    replaces: TokenId,
    new: &NewToken,
) -> Verdict<ReplyBody> {
    if identity.operator().is_none_or(|caller| caller.token.token_id != replaces) {
        return reject(Reason::TakeOverOfOtherToken);
    }
    let others = list_administrators(view)?.into_iter().filter(|token| *token != replaces).count();
    if others > 0 {
        return reject(Reason::OtherAdministratorsLeft { count: others });
    }
    roll(view, replaces, new, None)
}

/// Returns the rejection for an unknown token. It is also used for a token that the caller is not allowed to see.
pub(crate) fn reject_unknown_token<T>(token: TokenId) -> Verdict<T> {
    reject(Reason::NoToken { token })
}

/// The tokens that can administer the cluster.
pub(crate) fn list_administrators(view: &View<'_>) -> Result<Vec<TokenId>, Halt> {
    let mut found = Vec::new();
    visit_operators(view, |operator| {
        let is_unexpired = operator.token.expires.is_none_or(|expires| view.time < expires);
        if is_unexpired && operator.rights.allows(Right::ManageTokens, &GrantScope::Cluster, view) {
            found.push(operator.token.token_id);
        }
    })?;
    Ok(found)
}

/// Removes expired tokens that match `filter`, up to the limit for one command. Returns how many were removed.
pub(crate) fn drop_expired(view: &mut View<'_>, filter: impl Fn(&Operator) -> bool) -> Result<usize, Halt> {
    let mut expired = Vec::new();
    visit_operators(view, |operator| {
        if operator.token.expires.is_some_and(|expires| expires <= view.time) && filter(operator) {
            expired.push(operator.token.token_id);
        }
    })?;
    if view.supports(Feature::ExpiredTokenEviction)? {
        expired.truncate(EXPIRED_REMOVED_MAX);
    }

    for token in &expired {
        if let Some(hash) = view.read(key::OperatorTokenId { token: *token })? {
            remove(view, *token, hash)?;
        }
    }
    Ok(expired.len())
}

/// Calls `visit` for each operator token that existed before this command, with this command's changes applied.
///
/// Logins are skipped. They do not count against token limits, and must not count as the last administrator, because
/// their identity provider may be down. Roles that expire are left out, because the cluster must keep an administrator
/// after they have.
pub(crate) fn visit_operators(view: &View<'_>, mut visit: impl FnMut(&Operator)) -> Result<(), Halt> {
    for key in view.state.keys_of::<key::OperatorToken>(&Prefix::keyspace(Keyspace::OperatorToken)) {
        let Some(record) = view.read(key)? else { continue };
        if view.has(key::Login { token: record.token_id }) {
            continue;
        }

        let terms = view.read(key::TokenTerms { token: record.token_id })?;
        let member = match member_of(terms.as_ref()) {
            Some(member) => view.read(key::Member { member: member.clone() })?,
            None => None,
        };
        let grants = member.map(|member| member.at_time(UnixMillis::new(u64::MAX)).grants).unwrap_or_default();
        visit(&Operator::new(record, terms, grants, view));
    }
    Ok(())
}
