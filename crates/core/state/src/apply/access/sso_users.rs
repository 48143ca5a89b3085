//! Identifies the person behind a login, and remembers them after the login has expired.

use types::{IssuerName, PrincipalName};

use crate::{
    Feature, Keyspace, MemberRef, NewLogin, Operator, Prefix, RecordError, State,
    apply::{Halt, View},
    digest::hash_parts,
    key,
    limits::{GRANTS_MAX, SSO_USERS_MAX},
    record::{Actor, JoinedRules, SsoUserRecord, Subject},
};

impl State {
    pub(crate) fn actor(&self, operator: &Operator) -> Result<Actor, RecordError> {
        let token = operator.token.token_id;
        let name = operator.token.name.clone();
        let login = self.read_control(key::Login { token })?;
        let subject =
            login.zip(operator.member()).map(|(login, member)| parse_subject(login.rule.issuer, &name, member));
        Ok(Actor { token, name, member: operator.member().cloned(), subject })
    }
}

/// Extracts the subject from a login's name, which is `LABEL(MEMBER/SUBJECT)` or `MEMBER/SUBJECT`.
pub(super) fn parse_subject(issuer: IssuerName, login: &PrincipalName, member: &MemberRef) -> Subject {
    let name = PrincipalName::split_label(login.as_str()).map_or(login.as_str(), |(_, name)| name);
    let id = [member.name.as_str(), PrincipalName::SEVERAL_MEMBERS]
        .iter()
        .find_map(|start| name.strip_prefix(start)?.strip_prefix('/'));
    Subject { issuer, id: id.unwrap_or(name).to_owned() }
}

/// Updates the record of the person who has just signed in. Does nothing for a pipeline's login.
pub(super) fn record_sign_in(view: &mut View<'_>, login: &NewLogin, joined: &JoinedRules) -> Result<(), Halt> {
    let issuer = &login.matched.rule.issuer;
    let is_sso = view.state.issuer(issuer)?.is_some_and(|issuer| issuer.settings.client_id.is_some());
    if !is_sso || !view.supports(Feature::CredentialOwners)? {
        return Ok(());
    }

    let subject = parse_subject(issuer.clone(), &login.name, &login.member);
    let user = *hash_parts("cinnabar sso user v1", &[issuer.as_str().as_bytes(), subject.id.as_bytes()]).as_bytes();
    let known = view.read(key::SsoUser { user })?;
    if known.is_none() {
        evict_oldest_if_full(view)?;
    }

    let mut members = known.map(|record| record.members).unwrap_or_default();
    for member in joined.rules.iter().map(|(_, member)| member).chain([&login.member]) {
        members.retain(|earlier| earlier != member);
        members.insert(0, member.clone());
    }
    members.truncate(GRANTS_MAX);

    let last_login = Actor {
        token: login.token,
        name: login.name.clone(),
        member: Some(login.member.clone()),
        subject: Some(subject),
    };
    view.put(key::SsoUser { user }, &SsoUserRecord { last_login, signed_in: view.time, members });
    Ok(())
}

fn evict_oldest_if_full(view: &mut View<'_>) -> Result<(), Halt> {
    let all = Prefix::keyspace(Keyspace::SsoUser);
    if view.state.keys(&all).count() < SSO_USERS_MAX {
        return Ok(());
    }

    let mut sign_ins = Vec::new();
    for key::SsoUser { user } in view.state.keys_of(&all) {
        sign_ins.extend(view.read(key::SsoUser { user })?.map(|record| (record.signed_in, user)));
    }
    if let Some((_, user)) = sign_ins.into_iter().min() {
        view.delete(key::SsoUser { user });
    }
    Ok(())
}
