//! Access ends: nothing that a caller hands out outlives the token or the role that permitted it. Since feature level 12.
//!
//! | handed out | may last until |
//! |---|---|
//! | a token or read grant | the caller's token or the needed role expires |
//! | a role | the needed role expires. A token with roles of its own takes them along when it expires. |
//! | an issuer, a rule or a control node, which cannot expire | only for a caller whose token and role last |
//! | a store, to the roles of another place | only for a caller whose roles last |
//!
//! A token that the recovery key has created is exempt, because it must lead to a lasting one.

use types::UnixMillis;

use crate::{
    CommandBody, Feature, Operator, Principal, Reason, State,
    apply::{Halt, Identity, Verdict, View, gate, reject, verdict::split_rejection},
    key,
    properties::Issues,
    record::NodeRole,
};

/// Whether the first expiry is after the second. `None` is never.
pub(crate) fn outlives(one: Option<UnixMillis>, other: Option<UnixMillis>) -> bool {
    other.is_some_and(|other| one.is_none_or(|one| one > other))
}

enum Issued {
    Credential(Option<UnixMillis>),
    Role(Option<UnixMillis>),
    /// Something that cannot expire, and leads to further credentials.
    Source,
}

/// Rejects a permitted command if it hands out access that lasts longer than the caller's own.
pub(crate) fn check(view: &View<'_>, caller: &Operator, body: &CommandBody) -> Verdict<()> {
    let Some(issued) = find_issued(view, body)? else { return Ok(()) };
    let Some(end) = find_end(view, caller, body, &issued)? else { return Ok(()) };

    let left = types::roughly(end.since(view.time));
    match issued {
        Issued::Credential(expires) if outlives(expires, Some(end)) => reject(Reason::OutlivesCaller { left }),
        Issued::Role(expires) if outlives(expires, Some(end)) => reject(Reason::RoleOutlivesCaller { left }),
        Issued::Source => reject(Reason::NeedsLastingAccess { left }),
        Issued::Credential(_) | Issued::Role(_) => Ok(()),
    }
}

impl State {
    /// Lets a new credential without an expiry expire with the caller's access. A replacement is left as it is, and so
    /// rejected: its holder expects it to last as long as the old one. So is whatever a login creates, which would
    /// last only minutes. Returns true if it has set an expiry.
    pub fn limit_lifetime(&self, principal: Principal, body: &mut CommandBody, now: UnixMillis) -> Result<bool, Halt> {
        if !matches!(find_new_expiry(body), Some(None)) {
            return Ok(false);
        }
        let view = View::new(self, self.applied, now.max(self.time));
        let caller = match split_rejection(gate::identify_principal(self, principal, view.time))? {
            Ok(Identity::Operator(caller)) if !self.is_login(caller.token.token_id)? => caller,
            _ => return Ok(false),
        };

        let end = find_end(&view, &caller, body, &Issued::Credential(None))?;
        if let Some(expires) = find_new_expiry(body) {
            *expires = end;
        }
        Ok(end.is_some())
    }
}

const fn find_new_expiry(body: &mut CommandBody) -> Option<&mut Option<UnixMillis>> {
    match body {
        CommandBody::CreateOperatorToken { expires, .. }
        | CommandBody::CreateToken { expires, .. }
        | CommandBody::CreateConsumerToken { expires, .. }
        | CommandBody::CreateReadGrant { expires, .. } => Some(expires),
        _ => None,
    }
}

fn find_issued(view: &View<'_>, body: &CommandBody) -> Result<Option<Issued>, Halt> {
    Ok(Some(match body {
        CommandBody::CreateOperatorToken { expires, .. }
        | CommandBody::CreateToken { expires, .. }
        | CommandBody::CreateConsumerToken { expires, .. }
        | CommandBody::RollConsumerToken { expires, .. }
        | CommandBody::CreateReadGrant { expires, .. } => Issued::Credential(*expires),
        CommandBody::RollOperatorToken { replaces, expires, .. }
        | CommandBody::TakeOverToken { replaces, expires, .. } => {
            Issued::Credential(expires.or(view.state.operator_by_id(*replaces)?.and_then(|old| old.expires)))
        }
        CommandBody::CreateJoinToken { token, .. } | CommandBody::CreateJoinTokenForDomains { token, .. }
            if token.role != NodeRole::Control =>
        {
            Issued::Credential(Some(token.expires))
        }
        CommandBody::CreateMember { grants, .. } if !grants.is_empty() => Issued::Role(None),
        CommandBody::GrantRole { .. } => Issued::Role(None),
        CommandBody::GrantRoleUntil { expires, .. } => Issued::Role(Some(*expires)),
        _ => match body.kind().properties().issues {
            Issues::Nothing | Issues::Derived => return Ok(None),
            Issues::OperatorToken | Issues::LoginRule | Issues::Expiring => Issued::Source,
        },
    }))
}

/// Returns the time until which the caller could send this command, or `None` if there is no such limit.
fn find_end(
    view: &View<'_>,
    caller: &Operator,
    body: &CommandBody,
    issued: &Issued,
) -> Result<Option<UnixMillis>, Halt> {
    if !view.supports(Feature::LimitedLifetimes)? || view.state.is_of_recovery_key(&caller.token)? {
        return Ok(None);
    }

    // A member's roles outlast each of its tokens and logins.
    let is_members_role = matches!(issued, Issued::Role(_)) && caller.member().is_some();
    let token_end = if is_members_role { None } else { caller.token.expires };
    let role_end = find_role_end(view, caller, |later| gate::check_roles(view, later, body))?;
    Ok(role_end.into_iter().chain(token_end).min())
}

/// Rejects a caller who passes `check` only until a role expires.
pub(crate) fn check_roles_last(
    view: &View<'_>,
    identity: &Identity,
    check: impl Fn(&Identity) -> Verdict<()>,
) -> Verdict<()> {
    let Some(caller) = identity.operator() else { return Ok(()) };
    match find_role_end(view, caller, check)? {
        Some(end) => reject(Reason::NeedsLastingAccess { left: types::roughly(end.since(view.time)) }),
        None => Ok(()),
    }
}

fn find_role_end(
    view: &View<'_>,
    caller: &Operator,
    check: impl Fn(&Identity) -> Verdict<()>,
) -> Result<Option<UnixMillis>, Halt> {
    let Some(hash) = view.read(key::OperatorTokenId { token: caller.token.token_id })? else { return Ok(None) };
    for &time in &caller.role_expiries {
        let Some(later) = view.state.operator_at(hash, time)? else { return Ok(Some(time)) };
        if split_rejection(check(&Identity::Operator(Box::new(later))))?.is_err() {
            return Ok(Some(time));
        }
    }
    Ok(None)
}
