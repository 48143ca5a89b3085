//! A login can read as a consumer only with a read grant, and only while both the login and the grant are valid.

use std::time::Duration;

use state::limits::{READ_TOKENS_MAX, READ_TOKENS_PER_LOGIN_MAX};

use super::*;

fn grant(expires: Option<UnixMillis>) -> CommandBody {
    CommandBody::CreateReadGrant { consumer: shop(), member: member(), expires }
}

impl Fixture {
    fn with_login() -> Self {
        let mut fixture = Self::with_issuers();
        assert_eq!(
            [fixture.add_rule(Preset::Github, "/repository_id", login_result(100, 100)), fixture.log_in("ann")],
            ["done"; 2]
        );
        fixture
    }

    fn exchange(&mut self, login: &str, name: &str) -> String {
        self.attempt(operator(login), CommandBody::CreateReadToken { consumer: shop(), hash: hash(name) })
    }

    fn count_read_tokens_at_edge(&self) -> usize {
        self.follower.records().filter(|(key, _)| key.keyspace() == Some(Keyspace::ReadToken)).count()
    }
}

#[test]
fn creating_read_token_requires_login_and_read_grant() {
    let mut fixture = Fixture::with_login();
    assert_eq!(fixture.exchange("ann", "read"), "read_not_granted");
    assert_eq!(fixture.attempt(operator("ann"), grant(None)), "grant_outlives_login");

    fixture.root(grant(None)).result.unwrap();
    assert_eq!([fixture.exchange("root", "read"), fixture.exchange("ann", "read")], ["read_needs_login", "done"]);
}

#[test]
fn read_token_expires_with_its_login_or_grant() {
    for is_grant_shorter in [false, true] {
        let mut fixture = Fixture::with_login();
        let grant_expiry = is_grant_shorter.then(|| fixture.state.last_time().plus(Duration::from_secs(60)));
        fixture.root(grant(grant_expiry)).result.unwrap();
        assert_eq!(fixture.exchange("ann", "read"), "done");

        let login_expiry = fixture.state.operator(hash("ann")).unwrap().unwrap().token.expires;
        assert_eq!(
            fixture.follower.read_token(hash("read")).unwrap().unwrap().token.expires,
            grant_expiry.or(login_expiry)
        );
    }
}

/// Restoring a backup deletes read tokens too.
#[test]
fn revoking_access_deletes_dependent_read_tokens() {
    let rule = rule_ref(Preset::Github);
    for (revocation, grants_left) in [
        (CommandBody::RevokeReadGrant { consumer: shop(), member: member() }, 0),
        (CommandBody::DeleteConsumer { consumer: shop() }, 0),
        (CommandBody::DeleteMember { member: member() }, 0),
        (CommandBody::RevokeOperatorToken { token: token("ann") }, 1),
        (CommandBody::DeleteIssuer { issuer: rule.issuer.clone() }, 1),
        (CommandBody::DeleteRule { rule }, 1),
    ] {
        let mut fixture = Fixture::with_login();
        fixture.root(grant(None)).result.unwrap();
        fixture.exchange("ann", "read");
        fixture.root(CommandBody::DeleteIssuer { issuer: rule_ref(Preset::Gitlab).issuer }).result.unwrap();
        assert_eq!(fixture.count_read_tokens_at_edge(), 1);

        assert_eq!(
            begin_generation(&fixture.state, &generation_plan(), signature).unwrap().state.read_token(hash("read")),
            Ok(None)
        );

        fixture.root(revocation.clone()).result.unwrap();
        assert_eq!(
            (fixture.count_read_tokens_at_edge(), fixture.state.list_read_grants(None).len()),
            (0, grants_left),
            "{revocation:?}"
        );
    }
}

#[test]
fn replacing_a_rule_deletes_read_tokens_only_if_it_differs() {
    for (result, is_revoked) in [(login_result(100, 100), false), (login_result(50, 100), true)] {
        let mut fixture = Fixture::with_login();
        fixture.root(grant(None)).result.unwrap();
        assert_eq!(fixture.exchange("ann", "read"), "done");

        let rule = rule_ref(Preset::Github);
        let claims = fixture.state.rule(&rule).unwrap().unwrap().claims;
        let mut command = fixture.command(operator("root"), None, CommandBody::CreateRule { rule, claims, result });
        command.modifiers.push(state::Modifier::Replace);
        let index = fixture.state.applied_index().next().unwrap();
        fixture.state.apply(index, &command).unwrap().result.unwrap();

        assert_eq!(fixture.state.read_token(hash("read")).unwrap().is_none(), is_revoked);
        assert_eq!(
            fixture.state.last_backup_invalidation().unwrap().is_some_and(|last| last.index == index),
            is_revoked
        );
    }
}

#[test]
fn exceeding_read_token_limit_evicts_older_token() {
    let mut fixture = Fixture::with_login();
    fixture.root(grant(None)).result.unwrap();

    for logins in 1..=16 {
        let login = format!("dev{logins}");
        fixture.log_in(&login);
        for run in 0..=READ_TOKENS_PER_LOGIN_MAX {
            assert_eq!(fixture.exchange(&login, &format!("{login}-{run}")), "done");
        }
        assert_eq!(fixture.count_read_tokens_at_edge(), READ_TOKENS_MAX.min(logins * READ_TOKENS_PER_LOGIN_MAX));
    }

    fixture.root(CommandBody::DeleteConsumer { consumer: shop() }).result.unwrap();
    assert_eq!(fixture.count_read_tokens_at_edge(), 0);
}
