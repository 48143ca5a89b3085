//! Revokes logins before they expire, with their dashboard sessions and read tokens.

use std::collections::BTreeSet;

use types::{IssuerName, PrincipalName, TokenId};

use super::{logins, read_grants, sessions, sso_users};
use crate::{
    Keyspace, Prefix, Reason, ReplyBody,
    apply::{Identity, Verdict, View, reject},
    key,
};

pub(crate) fn revoke_own(view: &mut View<'_>, identity: &Identity) -> Verdict<ReplyBody> {
    match identity {
        Identity::Operator(caller) if view.state.is_login(caller.token.token_id)? => {
            revoke(view, [caller.token.token_id])
        }
        _ => reject(Reason::TokenIsNoLogin),
    }
}

/// Revokes all logins of a user. Logins are matched by the JWT's issuer and subject, so logins under the user's former
/// name are revoked too.
pub(crate) fn revoke_person(view: &mut View<'_>, user: &PrincipalName) -> Verdict<ReplyBody> {
    let mut logins = Vec::new();
    let mut matched = BTreeSet::new();
    for key::Login { token } in view.state.keys_of(&Prefix::keyspace(Keyspace::Login)) {
        let Some((login, record)) = view.read(key::Login { token })?.zip(view.state.operator_by_id(token)?) else {
            continue;
        };
        let Some(member) = view.state.token_terms(token)?.and_then(|terms| terms.member) else { continue };

        let person = sso_users::parse_subject(login.rule.issuer, &record.name, &member);

        if record.name.is_called(user.as_str()) || person.id == user.as_str() {
            matched.insert(person.clone());
        }
        logins.push((token, person));
    }

    if matched.is_empty() {
        return reject(Reason::NoLogins);
    }
    revoke(view, logins.into_iter().filter(|(_, person)| matched.contains(person)).map(|(token, _)| token))
}

/// Revokes the logins that matched several rules, if their issuer now applies only the first matching rule.
pub(crate) fn revoke_joined(view: &mut View<'_>, issuer: &IssuerName) -> Verdict<()> {
    if view.read(key::IssuerOptions { issuer: issuer.clone() })?.is_none_or(|options| options.all_rules) {
        return Ok(());
    }

    let mut tokens = Vec::new();
    for key::JoinedRules { token } in view.state.keys_of(&Prefix::keyspace(Keyspace::JoinedRules)) {
        if view.read(key::Login { token })?.is_some_and(|login| login.rule.issuer == *issuer) {
            tokens.push(token);
        }
    }
    revoke(view, tokens).map(drop)
}

fn revoke(view: &mut View<'_>, tokens: impl IntoIterator<Item = TokenId>) -> Verdict<ReplyBody> {
    let mut count = 0;
    for token in tokens {
        count += u32::from(logins::remove(view, token)?);
        sessions::remove_all(view, token)?;
    }

    read_grants::remove_revoked_tokens(view)?;
    Ok(ReplyBody::LoginsRevoked { count })
}
