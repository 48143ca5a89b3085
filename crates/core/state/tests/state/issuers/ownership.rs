//! Credentials record their chain of creators and their last use.

use state::{AccessItem, Grant, GrantScope, Role, limits::CREATORS_MAX};

use super::*;

fn create_token(name: &str) -> CommandBody {
    let grants = vec![Grant { role: Role::SuperAdministrator, scope: GrantScope::Cluster }];
    CommandBody::CreateOperatorToken {
        token: token(name),
        hash: hash(name),
        name: name.parse().unwrap(),
        grants,
        expires: None,
    }
}

#[test]
fn long_chain_of_revoked_tokens_keeps_its_origin() {
    let mut fixture = Fixture::with_issuers();
    fixture.root(create_token("ana")).result.unwrap();

    let mut last = "ana".to_owned();
    for number in 0..3 * CREATORS_MAX {
        let next = format!("link{number}");
        assert_eq!(fixture.attempt(operator(&last), create_token(&next)), "done");
        fixture.root(CommandBody::RevokeOperatorToken { token: token(&last) }).result.unwrap();
        assert_eq!(fixture.state.ownership(&AccessItem::OperatorToken(token(&last))), Ok(Default::default()));
        last = next;
    }

    let creators = fixture.state.ownership(&AccessItem::OperatorToken(token(&last))).unwrap().creators;
    assert_eq!(creators.len(), CREATORS_MAX);
    assert!(creators.iter().any(|creator| creator.name.as_str() == "ana"));
}

#[test]
fn use_is_recorded_once_a_day_without_audit_entry_or_replication() {
    let mut fixture = Fixture::with_issuers();
    fixture.root(create_token("ana")).result.unwrap();
    let ana = AccessItem::OperatorToken(token("ana"));

    for _ in 0..2 {
        assert_eq!(fixture.state.is_new_use(&ana), Ok(true));
        let applied = fixture.apply_as_node(CommandBody::NoteCredentialUses { credentials: vec![ana.clone()] });
        assert!(applied.audit.is_none() && applied.change_set.is_none());
        assert_eq!(fixture.state.is_new_use(&ana), Ok(false));

        fixture.clock += 86_400_000;
        fixture.apply_as_node(CommandBody::Tick);
    }
}
