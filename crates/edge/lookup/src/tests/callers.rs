use std::time::Duration;

use seams::Clock;
use state::TypedKey;
use types::AccountName;
use wire::{ErrorKind, parse::IdOrName};

use crate::{
    Authenticator, Caller, ConsumerTarget, FreshnessTarget, LocalUserRule, LookupError, PeerPattern, ProvenPeer,
    fixture::*,
};

fn get(fixture: &Fixture, caller: &Caller) -> Result<(String, u64), LookupError> {
    opened(fixture.lookup.get(caller, &wanted("API_KEY"), unbounded()))
}

#[test]
fn token_grants_access_until_it_is_removed() {
    let mut fixture = Fixture::new();
    let token = fixture.token("worker/web", None);
    fixture.publish();
    let caller = bearer(&token);
    assert_eq!(get(&fixture, &caller), Ok(("first".to_owned(), 1)));

    fixture.remove(TypedKey::ConsumerToken { hash: token.hash() });
    let position = fixture.publish();
    assert_eq!(
        get(&fixture, &caller),
        Err(LookupError::Revoked { what: "this token is unknown or revoked".to_owned(), position })
    );
}

#[test]
pub(super) fn token_expiry_uses_later_of_wall_clock_and_checkpoint() {
    let mut fixture = Fixture::new();
    let token = fixture.token("worker/web", Some(START.plus(Duration::from_secs(60))));
    fixture.publish();
    let caller = bearer(&token);

    fixture.advance(Duration::from_secs(59));
    assert!(get(&fixture, &caller).is_ok());
    fixture.advance(Duration::from_secs(1));
    assert_eq!(get(&fixture, &caller), Err(LookupError::Expired { what: "this token" }));

    fixture.checkpoint();
    fixture.clock.set_wall(START);
    assert!(get(&fixture, &caller).is_err(), "setting the clock back must not revive an expired token");
    assert_eq!(fixture.clock.wall(), START);
}

/// While the replica is behind `min_position`, an unknown token may just be new, so the error is "not synced".
#[test]
fn lagging_replica_does_not_report_tokens_as_revoked() {
    let mut fixture = Fixture::new();
    let token = fixture.token("worker/web", None);
    let caller = bearer(&token);
    let freshness = FreshnessTarget { min_position: Some(at(2)), ..unbounded() };

    let before = opened(fixture.lookup.get(&caller, &wanted("API_KEY"), freshness));
    assert_eq!(before, Err(LookupError::NotSynced), "a replica that is behind must not report a revocation");
    assert!(matches!(get(&fixture, &caller), Err(LookupError::Revoked { .. })));

    fixture.publish();
    assert!(opened(fixture.lookup.get(&caller, &wanted("API_KEY"), freshness)).is_ok());
}

#[test]
fn malformed_token_is_rejected_without_echoing_it() {
    for text in ["", "cbc_", "cbc_aaaa", "cbo_aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa", "hunter2"] {
        let error = Authenticator::default().verify_caller(&ProvenPeer::default(), Some(text), None).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unauthenticated, "{text}");
        assert!(!error.to_string().contains("hunter2") && !error.to_string().contains("aaaa"), "{error}");
    }
}

#[test]
fn caller_without_any_credential_is_unauthenticated() {
    let error =
        Authenticator::default().verify_caller(&ProvenPeer::default(), None, Some(target("worker/web"))).unwrap_err();
    assert_eq!(error, LookupError::Unauthenticated);
}

#[test]
fn invalid_token_does_not_fall_back_to_certificate() {
    let connection =
        ProvenPeer { identity: Some(consumer("worker/web")), not_after: None, uid: Some(0), ..Default::default() };
    assert!(Authenticator::default().verify_caller(&connection, Some("cbc_bad"), None).is_err());
}

#[test]
fn certificate_grants_access_while_its_consumer_exists() {
    let mut fixture = Fixture::new();
    assert!(get(&fixture, &certified("worker/web")).is_ok());
    assert!(matches!(get(&fixture, &certified("worker/unknown")), Err(LookupError::NoConsumer { .. })));

    fixture.remove(TypedKey::Consumer { consumer: consumer("worker/web") });
    fixture.publish();
    assert!(matches!(get(&fixture, &certified("worker/web")), Err(LookupError::NoConsumer { .. })));
}

#[test]
fn expired_certificate_is_rejected_on_already_open_connection() {
    let fixture = Fixture::new();
    let not_after = Some(START.plus(Duration::from_secs(60)));
    let connection = ProvenPeer { identity: Some(consumer("worker/web")), not_after, uid: None, ..Default::default() };
    let caller = Authenticator::default().verify_caller(&connection, None, None).unwrap();
    assert!(get(&fixture, &caller).is_ok());
    assert_eq!(fixture.lookup.whoami(&caller).unwrap().1, not_after);

    fixture.advance(Duration::from_secs(60));
    assert!(matches!(get(&fixture, &caller), Err(LookupError::Expired { .. })));
}

#[test]
fn requested_consumer_must_match_credential() {
    let mut fixture = Fixture::new();
    fixture.consumer("worker/other");
    let token = fixture.token("worker/web", None);
    let name = AccountName::new("Acme").unwrap();
    let account =
        state::record::AccountRecord { name: name.clone(), created: START, current_dek: None, previous_dek: None };
    fixture.put(TypedKey::Account { account: ACCOUNT }, account.encode());
    fixture.publish();

    let get_as = |act_as: ConsumerTarget| {
        let text = token.text();
        let caller =
            Authenticator::default().verify_caller(&ProvenPeer::default(), Some(text.expose()), Some(act_as)).unwrap();
        get(&fixture, &caller)
    };
    let by_id = |account| Some(IdOrName { id: Some(account), name: None });
    let by_name = |name: &str| Some(IdOrName { id: None, name: Some(AccountName::new(name).unwrap()) });

    assert!(get_as(target("worker/web")).is_ok());
    assert!(get_as(ConsumerTarget { account: by_id(ACCOUNT), ..target("worker/web") }).is_ok());
    assert!(get_as(ConsumerTarget { account: by_name("Acme"), ..target("worker/web") }).is_ok());

    for other in [
        target("worker/other"),
        target("gateway/web"),
        ConsumerTarget { account: by_id(OTHER_ACCOUNT), ..target("worker/web") },
        ConsumerTarget { account: by_name("Ajax"), ..target("worker/web") },
    ] {
        let error = get_as(other).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Denied, "{error}");
    }
}

#[test]
fn peer_rules_map_uids_to_consumers() {
    let fixture = Fixture::new();
    let rule = |uid, account, pattern| LocalUserRule::new(uid, account, pattern);
    let one = |text: &str| PeerPattern::One(consumer(text).kind, consumer(text).name);
    let authenticator = Authenticator::new(vec![
        rule(1000, ACCOUNT, one("worker/web")),
        rule(1001, ACCOUNT, PeerPattern::Kind(types::ConsumerKind::Worker)),
        rule(1002, ACCOUNT, PeerPattern::Any),
        rule(1002, OTHER_ACCOUNT, PeerPattern::Any),
        rule(1003, ACCOUNT, one("worker/web")),
        rule(1003, ACCOUNT, one("worker/other")),
    ]);

    let act = |uid, wanted: Option<ConsumerTarget>| {
        let caller = authenticator.verify_caller(
            &ProvenPeer { identity: None, not_after: None, uid: Some(uid), ..Default::default() },
            None,
            wanted,
        )?;
        get(&fixture, &caller).map(|_| ())
    };
    let in_account = |account, text: &str| {
        Some(ConsumerTarget { account: Some(IdOrName { id: Some(account), name: None }), ..target(text) })
    };
    let kind = |outcome: Result<(), LookupError>| outcome.map_err(|error| error.kind());

    let cases = [
        (1000, None, Ok(())),
        (1000, Some(target("worker/web")), Ok(())),
        (1000, in_account(ACCOUNT, "worker/web"), Ok(())),
        (1000, in_account(OTHER_ACCOUNT, "worker/web"), Err(ErrorKind::Denied)),
        (1000, Some(target("worker/other")), Err(ErrorKind::Denied)),
        (1001, Some(target("worker/web")), Ok(())),
        (1001, Some(target("gateway/web")), Err(ErrorKind::Denied)),
        (1001, None, Err(ErrorKind::InvalidArgument)),
        (1002, Some(target("worker/web")), Err(ErrorKind::InvalidArgument)),
        (1002, in_account(ACCOUNT, "worker/web"), Ok(())),
        (1003, None, Err(ErrorKind::InvalidArgument)),
        (1003, Some(target("worker/web")), Ok(())),
        (1004, None, Err(ErrorKind::Denied)),
        (0, Some(target("worker/web")), Err(ErrorKind::Denied)),
    ];

    for (uid, wanted, expected) in cases {
        assert_eq!(kind(act(uid, wanted.clone())), expected, "{uid} as {wanted:?}");
    }
}

#[test]
fn caller_debug_omits_token_hash() {
    let mut fixture = Fixture::new();
    let token = fixture.token("worker/web", None);
    assert_eq!(format!("{:?}", bearer(&token)), "Caller(token)");
    assert_eq!(format!("{:?}", certified("worker/web")), "Caller(worker/web)");
}
