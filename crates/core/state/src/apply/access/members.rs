//! Members, and the roles that they hold.
//!
//! A member's roles are confined to its home (an account or the cluster), so an administrator of the home cannot grant
//! anything outside it. Tokens look up their member's roles on each use, so a role change writes only one record.

use types::UnixMillis;

use super::{issuers, lifetimes::outlives, operators};
use crate::{
    Grant, GrantScope, MemberRef, Reason, ReplyBody,
    apply::{Verdict, View, reject},
    key,
    limits::{GRANTS_MAX, MEMBERS_MAX},
    record::{HoldingsRecord, MemberExtras, MemberRecord, RuleResult},
};

pub(crate) fn create(view: &mut View<'_>, member: &MemberRef, grants: &[Grant]) -> Verdict<ReplyBody> {
    operators::check_scope_exists(view, &member.home())?;
    let key = key::Member { member: member.clone() };
    if view.has(key.clone()) {
        return reject(Reason::MemberExists { member: member.name.clone() });
    }

    let mut record =
        MemberRecord { grants: Vec::new(), created: view.time, modified: view.time, extras: MemberExtras::default() };
    for grant in grants {
        add_grant(view, member, &mut record, grant)?;
    }

    let holdings = key::Holdings { account: member.account };
    let mut held: HoldingsRecord = view.read(holdings.clone())?.unwrap_or_default();
    if held.members >= MEMBERS_MAX {
        return reject(Reason::TooManyMembers { max: MEMBERS_MAX });
    }
    held.members += 1;
    view.put(holdings, &held);

    view.put(key, &record);
    Ok(ReplyBody::MemberCreated)
}

pub(crate) fn delete(view: &mut View<'_>, member: &MemberRef) -> Verdict<ReplyBody> {
    find_member(view, member)?;
    let before = operators::list_administrators(view)?;

    let mut revoked = 0;
    for token in view.state.member_tokens(member) {
        if let Some(hash) = view.read(key::OperatorTokenId { token })? {
            operators::remove(view, token, hash)?;
            revoked += 1;
        }
    }

    for (consumer, member) in view.state.list_read_grants(None).into_iter().filter(|(_, granted)| granted == member) {
        view.delete(key::ReadGrant { consumer, member });
    }
    issuers::remove_rules(view, |_, result| matches!(result, RuleResult::Login(terms) if terms.member == *member))?;

    view.delete(key::Member { member: member.clone() });
    view.update(key::Holdings { account: member.account }, |held| held.members = held.members.saturating_sub(1))?;
    check_administrator_left(view, &before)?;
    Ok(ReplyBody::MemberDeleted { tokens: revoked })
}

/// Grants a role, or extends it. Shortening a role is a revocation, which a restore must be able to repeat.
pub(crate) fn grant(
    view: &mut View<'_>,
    member: &MemberRef,
    grant: &Grant,
    expires: Option<UnixMillis>,
) -> Verdict<ReplyBody> {
    operators::check_expiry(view, expires)?;
    let before = find_member(view, member)?;
    let mut record = before.clone();
    if !add_grant(view, member, &mut record, grant)? && outlives(before.expiry_of(grant), expires) {
        return reject(Reason::RoleLastsLonger { member: member.clone(), role: grant.role.name() });
    }

    record.set_expiry(grant, expires);
    if record != before {
        record.modified = view.time;
        view.put(key::Member { member: member.clone() }, &record);
    }
    Ok(ReplyBody::RoleGranted)
}

pub(crate) fn revoke(view: &mut View<'_>, member: &MemberRef, grant: &Grant) -> Verdict<ReplyBody> {
    let mut record = find_member(view, member)?;
    let Ok(index) = record.grants.binary_search(grant) else {
        return reject(Reason::RoleNotHeld { member: member.clone(), role: grant.role.name() });
    };

    let before = operators::list_administrators(view)?;
    record.grants.remove(index);
    record.set_expiry(grant, None);
    record.modified = view.time;
    view.put(key::Member { member: member.clone() }, &record);
    check_administrator_left(view, &before)?;
    Ok(ReplyBody::RoleRevoked)
}

/// Grants a role to a member. The role's scope must be within the member's home (its account, or the cluster). Returns
/// false if the member already had the role.
fn add_grant(view: &View<'_>, member: &MemberRef, record: &mut MemberRecord, grant: &Grant) -> Verdict<bool> {
    if !member.home().covers(&grant.scope) {
        return reject_beyond_home(member, &grant.scope);
    }
    operators::check_scope_exists(view, &grant.scope)?;

    let Err(index) = record.grants.binary_search(grant) else { return Ok(false) };
    if record.grants.len() >= GRANTS_MAX {
        return reject(Reason::TooManyRoles { member: member.clone(), max: GRANTS_MAX });
    }
    record.grants.insert(index, grant.clone());
    Ok(true)
}

/// Returns the rejection for a scope outside the account that the member belongs to.
pub(crate) fn reject_beyond_home<T>(member: &MemberRef, scope: &GrantScope) -> Verdict<T> {
    let member = member.clone();
    reject(match *scope {
        GrantScope::Cluster => Reason::ClusterBeyondHome { member },
        GrantScope::Account(account) | GrantScope::Place(account, _) => Reason::AccountBeyondHome { member, account },
        GrantScope::Store(_, store) => Reason::StoreBeyondHome { member, store },
    })
}

pub(crate) fn find_member(view: &View<'_>, member: &MemberRef) -> Verdict<MemberRecord> {
    let missing = || Reason::NoMember { member: member.name.clone() };
    Ok(view.require(key::Member { member: member.clone() }, missing)?.at_time(view.time))
}

/// Rejects a change after which no token could administer the cluster.
fn check_administrator_left(view: &View<'_>, before: &[types::TokenId]) -> Verdict<()> {
    if !before.is_empty() && operators::list_administrators(view)?.is_empty() {
        return reject(Reason::NoAdministratorLeft);
    }
    Ok(())
}
