//! Logins, since feature level 8. A login is a short-lived member token, issued when a JWT matches a rule.
//!
//! **Invariants**
//! 1. A login counts only against the limits of its rule. So pipelines cannot use up the tokens of a member, an account
//!    or the cluster.
//! 2. Deleting the rule or restoring a backup invalidates a login. Both delete the [`RuleLoginsRecord`] that counts it.
//! 3. All records of a login are removed soon after it expires.
//! 4. A login cannot create a token that outlives it, or anything that could issue such a token later.

use std::time::Duration;

use types::{TokenId, UnixMillis};

use super::{ownership, sso_users};
use crate::{
    AccessItem, CommandBody, Keyspace, Modifier, NewLogin, Permission, Prefix, Reason, ReplyBody, RuleMatch, RuleRef,
    apply::{Halt, Verdict, View, reject},
    key,
    limits::LOGINS_SWEPT_MAX,
    properties::Issues,
    record::{
        JoinedRules, LoginRecord, LoginTerms, NodeRole, OperatorTokenRecord, RuleLoginsRecord, RuleResult,
        TokenTermsRecord,
    },
};

const MINUTE: Duration = Duration::from_secs(60);

pub(crate) fn create(view: &mut View<'_>, login: &NewLogin) -> Verdict<ReplyBody> {
    let rule = &login.matched.rule;
    let token = login.token;
    let hash = login.hash;

    let terms = match find_result(view, &login.matched)? {
        RuleResult::Login(terms) if terms.member == login.member => terms,
        _ => return reject(Reason::NoRule { rule: rule.clone() }),
    };
    if view.has(key::OperatorToken { hash }) || view.has(key::OperatorTokenId { token }) {
        return reject(Reason::TokenExists { token });
    }
    count_login(view, rule, &terms)?;

    // If several rules matched, the login counts against each of them and gets the shortest lifetime.
    let mut joined = JoinedRules::default();
    let mut lifetime_ms = terms.lifetime_ms;
    if let [Modifier::JoinRules(others), ..] = view.modifiers
        && view.state.issuer_options(&rule.issuer)?.all_rules
    {
        for other in others {
            let RuleResult::Login(terms) = find_result(view, other)? else { continue };
            count_login(view, &other.rule, &terms)?;
            lifetime_ms = lifetime_ms.min(terms.lifetime_ms);
            joined.rules.push((other.rule.clone(), terms.member));
        }
        view.put(key::JoinedRules { token }, &joined);
    }

    let expires = view.time.plus(Duration::from_millis(lifetime_ms));
    let record = OperatorTokenRecord {
        token_id: token,
        name: login.name.clone(),
        grants: Vec::new(),
        created: view.time,
        expires: Some(expires),
    };

    view.put(key::OperatorToken { hash }, &record);
    view.put(key::OperatorTokenId { token }, &hash);
    view.put(
        key::TokenTerms { token },
        &TokenTermsRecord { member: Some(terms.member), permission: Permission::Edit, reach: Vec::new() },
    );
    view.put(key::Login { token }, &LoginRecord { rule: rule.clone(), made: view.index, expires });
    view.put(key::LoginUntil { until: expires, token }, &());

    sso_users::record_sign_in(view, login, &joined)?;
    Ok(ReplyBody::LoggedIn { expires })
}

/// Returns the access that a matched rule grants. Rejects the command if the rule was deleted after the JWT matched it.
pub(crate) fn find_result(view: &View<'_>, matched: &RuleMatch) -> Verdict<RuleResult> {
    match view.read(key::Rule { rule: matched.rule.clone() })? {
        Some(record) if record.made == matched.made => Ok(record.result),
        _ => reject(Reason::NoRule { rule: matched.rule.clone() }),
    }
}

fn count_login(view: &mut View<'_>, rule: &RuleRef, terms: &LoginTerms) -> Verdict<()> {
    let key = key::RuleLogins { rule: rule.clone() };
    let initial = RuleLoginsRecord { since: view.index, held: 0, minute_began: view.time, in_minute: 0 };
    let mut logins = view.read(key.clone())?.unwrap_or(initial);
    if view.time.since(logins.minute_began) >= MINUTE {
        logins.minute_began = view.time;
        logins.in_minute = 0;
    }

    if logins.held >= terms.logins_max {
        return reject(Reason::TooManyLogins { rule: rule.clone(), max: terms.logins_max });
    }
    if logins.in_minute >= terms.logins_per_minute {
        return reject(Reason::LoginsTooFast { rule: rule.clone(), max: terms.logins_per_minute });
    }

    view.put(key, &RuleLoginsRecord { held: logins.held + 1, in_minute: logins.in_minute + 1, ..logins });
    Ok(ownership::record_use(view, &AccessItem::Rule(rule.clone()))?)
}

/// Removes the records of a login, except its sessions. Returns false, and does nothing, if the token is not a login.
pub(crate) fn remove(view: &mut View<'_>, token: TokenId) -> Result<bool, Halt> {
    let Some(login) = view.read(key::Login { token })? else { return Ok(false) };

    if let Some(hash) = view.read(key::OperatorTokenId { token })? {
        view.delete(key::OperatorToken { hash });
    }
    view.delete(key::OperatorTokenId { token });
    view.delete(key::TokenTerms { token });
    view.delete(key::Login { token });
    view.delete(key::LoginUntil { until: login.expires, token });
    view.delete(key::JoinedRules { token });

    for rule in view.state.list_rules_of_login(token, &login)? {
        let key = key::RuleLogins { rule };
        match view.read(key.clone())?.filter(|logins| logins.counts(&login)) {
            Some(logins) if logins.held > 1 => view.put(key, &RuleLoginsRecord { held: logins.held - 1, ..logins }),
            Some(_) => view.delete(key),
            None => {}
        }
    }
    Ok(true)
}

/// Removes a bounded number of expired logins. Their sessions have expired too, and are swept separately.
pub(crate) fn sweep(view: &mut View<'_>) -> Result<(), Halt> {
    let all = Prefix::keyspace(Keyspace::LoginUntil);
    let state = view.state;
    let now = view.time;

    for key in state.keys_of::<key::LoginUntil>(&all).take(LOGINS_SWEPT_MAX).take_while(|key| key.until <= now) {
        remove(view, key.token)?;
    }
    Ok(())
}

/// Prevents a login from creating access that outlives the login. A login is not allowed to create any operator token,
/// because even a short-lived token could create a long-lived one. Adding issuers, rules or control nodes is forbidden
/// for the same reason.
pub(crate) fn check_new_token(view: &View<'_>, caller: TokenId, body: &CommandBody) -> Verdict<()> {
    let reject_login = |reason: Reason| if view.has(key::Login { token: caller }) { reject(reason) } else { Ok(()) };
    match body.kind().properties().issues {
        Issues::Nothing | Issues::Derived => return Ok(()),
        Issues::OperatorToken => return reject_login(Reason::LoginMakesNoToken),
        Issues::LoginRule => return reject_login(Reason::LoginMakesNoRule),
        Issues::Expiring => {}
    }

    let expires: Option<UnixMillis> = match body {
        CommandBody::CreateJoinToken { token, .. } | CommandBody::CreateJoinTokenForDomains { token, .. }
            if token.role == NodeRole::Control =>
        {
            return reject_login(Reason::LoginAdmitsNoControlNode);
        }
        CommandBody::CreateConsumerToken { expires, .. }
        | CommandBody::RollConsumerToken { expires, .. }
        | CommandBody::CreateReadGrant { expires, .. } => *expires,
        CommandBody::CreateJoinToken { token, .. } | CommandBody::CreateJoinTokenForDomains { token, .. } => {
            Some(token.expires)
        }
        // An unknown expiry counts as none, so a login is denied.
        _ => None,
    };

    match view.read(key::Login { token: caller })? {
        Some(login) if expires.is_none_or(|expires| expires > login.expires) => {
            let seconds = login.expires.since(view.time).as_secs();
            let is_grant = matches!(body, CommandBody::CreateReadGrant { .. });
            reject(if is_grant {
                Reason::GrantOutlivesLogin { seconds }
            } else {
                Reason::TokenOutlivesLogin { seconds }
            })
        }
        _ => Ok(()),
    }
}
