use std::time::Duration;

use futures::FutureExt;
use state::{TypedKey, record::SettingsRecord};
use types::{Scope, SecretId, Version};
use wire::ErrorKind;

use crate::{Age, FreshnessTarget, LookupError, LookupStage, LookupTarget, Serving, VersionChoice, fixture::*};

#[test]
fn lookup_returns_the_value_with_its_metadata() {
    let mut fixture = Fixture::new();
    assert_eq!(fixture.get(), Ok(("first".to_owned(), 1)));

    fixture.set(fixture.first(), "second");
    let position = fixture.publish();
    fixture.advance(Duration::from_millis(700));

    let found = fixture.lookup.get(&certified("worker/web"), &wanted("API_KEY"), unbounded()).unwrap();
    assert_eq!((found.value.expose(), found.version.get()), (&b"second"[..], 2));
    assert_eq!((found.position, found.age), (position, Age::Known(Duration::from_millis(700))));

    let mut readers = Vec::new();
    fixture.serving.collect_accesses().queue_readers(&mut readers);
    assert_eq!(readers.len(), 1, "one reader of one secret");
}

/// A candidate that no rollout has brought to this node cannot be read by its version number.
#[test]
fn lookup_can_request_an_older_version() {
    let mut fixture = Fixture::new();
    let id = fixture.first();
    let get = |fixture: &Fixture, which| {
        opened(fixture.lookup.get(&certified("worker/web"), &LookupTarget { which, ..wanted("API_KEY") }, unbounded()))
    };
    let none = |which| Err(LookupError::NoSuchVersion { binding: binding("API_KEY"), secret: None, wanted: which });
    assert_eq!(get(&fixture, VersionChoice::Previous), none(VersionChoice::Previous));

    fixture.set(id, "second");
    fixture.set(id, "third");
    fixture.edit(id, |record| {
        // Make version 3 a candidate, as `SetValue` with the stage "candidate" would.
        record.candidate = Some(Version::new(3));
        record.current = Version::new(2);
        record.previous = Some(Version::new(1));
    });
    fixture.publish();

    assert_eq!(get(&fixture, VersionChoice::Current), Ok(("second".to_owned(), 2)));
    assert_eq!(get(&fixture, VersionChoice::Previous), Ok(("first".to_owned(), 1)));
    assert_eq!(get(&fixture, VersionChoice::Exact(Version::new(1))), Ok(("first".to_owned(), 1)));
    for unseen in [3, 4, u64::MAX] {
        let which = VersionChoice::Exact(Version::new(unseen));
        assert_eq!(get(&fixture, which), none(which), "version {unseen}");
    }
    assert_eq!(none(VersionChoice::Current).unwrap_err().kind(), ErrorKind::Absent);
}

#[test]
pub(super) fn lookup_before_initial_sync_returns_not_synced() {
    let fixture = Fixture::new();
    let empty = Serving::new(fixture.clock.clone(), fixture.serving.keys().clone());
    let lookup = std::sync::Arc::new(crate::Lookup::new(empty.into(), &"edge-1".parse().unwrap()));

    for name in ["API_KEY", "NOTHING"] {
        assert_eq!(
            opened(lookup.get(&certified("worker/web"), &wanted(name), unbounded())),
            Err(LookupError::NotSynced)
        );
    }
    assert_eq!(
        lookup.fetch_many(&certified("worker/web"), &[wanted("API_KEY")], unbounded()).now_or_never().unwrap()[0]
            .as_ref()
            .err(),
        Some(&LookupError::NotSynced)
    );
    assert_eq!(LookupError::NotSynced.kind(), ErrorKind::NotSynced);
}

/// Each case breaks one thing in a valid state, and names the error that must follow.
#[test]
fn each_cause_of_rejection_has_its_own_lookup_error() {
    type Break = fn(&mut Fixture);
    let consumer = consumer("worker/web");
    let binding = binding("API_KEY");
    let deleted = LookupError::Deleted { consumer: consumer.clone(), binding: binding.clone() };

    let cases: [(&str, Break, LookupError, ErrorKind); 8] = [
        (
            "binding removed",
            |fixture| fixture.unbind("worker/web", "API_KEY"),
            LookupError::NotBound { consumer: consumer.clone(), binding: binding.clone(), position: at(2) },
            ErrorKind::NotBound,
        ),
        (
            "scope removed",
            |fixture| {
                fixture.edit(fixture.first(), |record| {
                    record.scopes = ["dex".parse::<Scope>().unwrap()].into_iter().collect()
                })
            },
            LookupError::ScopeNotAllowed {
                consumer: consumer.clone(),
                binding: binding.clone(),
                scope: "workers".parse().unwrap(),
            },
            ErrorKind::ScopeNotAllowed,
        ),
        (
            "consumer deleted, its binding forgotten",
            |fixture| fixture.remove(TypedKey::Consumer { consumer: crate::fixture::consumer("worker/web") }),
            LookupError::NoConsumer { consumer: consumer.clone(), position: at(2) },
            ErrorKind::Revoked,
        ),
        (
            "secret marked as deleting",
            |fixture| fixture.edit(fixture.first(), |record| record.deleting = true),
            deleted.clone(),
            ErrorKind::Absent,
        ),
        ("store marked as deleting", mark_store_deleting, deleted.clone(), ErrorKind::Absent),
        (
            "secret deleted",
            |fixture| fixture.remove(TypedKey::Secret { store: STORE, secret: fixture.first() }),
            deleted.clone(),
            ErrorKind::Absent,
        ),
        (
            "secret deleted and made again under its name",
            |fixture| {
                fixture.remove(TypedKey::Secret { store: STORE, secret: fixture.first() });
                fixture.secret("SECRET", "workers", "again");
            },
            deleted.clone(),
            ErrorKind::Absent,
        ),
        (
            "key epoch missing",
            |fixture| {
                fixture.serving.keys().remove_kek(&domain(), epoch());
            },
            LookupError::KeyMissing { domain: domain(), epoch: epoch() },
            ErrorKind::Unavailable,
        ),
    ];

    for (what, change, error, kind) in cases {
        let mut fixture = Fixture::new();
        assert!(fixture.get().is_ok());
        change(&mut fixture);
        fixture.publish();
        assert_eq!(fixture.get(), Err(error.clone()), "{what}");
        assert_eq!(error.kind(), kind, "{what}");
        assert_eq!(error.public().kind, kind, "{what}");
    }
}

fn mark_store_deleting(fixture: &mut Fixture) {
    let key = TypedKey::Store { store: STORE };
    let mut record = state::record::StoreRecord::decode(&fixture.records[&key.clone().encode()]).unwrap();
    record.deleting = true;
    fixture.put(key, record.encode());
}

#[test]
fn moved_or_missing_value_record_is_reported_as_corrupt() {
    let mut fixture = Fixture::new();
    let a = fixture.first();
    let b = fixture.secret("OTHER", "workers", "other");
    let value_of = |fixture: &Fixture, id| {
        let record = state::record::SecretRecord::decode(
            &fixture.records[&TypedKey::Secret { store: STORE, secret: id }.encode()],
        )
        .unwrap();
        TypedKey::Value { secret: id, slot: state::ValueSlot::Version(record.current) }
    };
    let of_a = value_of(&fixture, a);
    let of_b = value_of(&fixture, b);

    let moved = fixture.records[&of_b.encode()].clone();
    fixture.put(of_a.clone(), moved);
    fixture.publish();
    assert_eq!(fixture.get(), Err(LookupError::Corrupt), "another secret's sealed value does not open here");

    fixture.remove(of_a);
    fixture.publish();
    assert_eq!(fixture.get(), Err(LookupError::Corrupt));

    fixture.put(TypedKey::Secret { store: STORE, secret: a }, bytes::Bytes::from_static(b"\x01\xff"));
    fixture.publish();
    assert_eq!(fixture.get(), Err(LookupError::Corrupt));
    assert_eq!(LookupError::Corrupt.kind(), ErrorKind::Internal);
}

#[test]
fn store_binding_hides_out_of_scope_secrets() {
    let mut fixture = Fixture::new();
    fixture.bind("worker/web", "STORE", fixture.to_store());
    fixture.secret("HIDDEN", "dex", "not for workers");
    fixture.publish();
    let get = |fixture: &Fixture, name: &str| {
        let wanted = LookupTarget { secret: Some(name.parse().unwrap()), ..wanted("STORE") };
        opened(fixture.lookup.get(&certified("worker/web"), &wanted, unbounded()))
    };

    assert_eq!(get(&fixture, "SECRET"), Ok(("first".to_owned(), 1)));
    let hidden = get(&fixture, "HIDDEN").unwrap_err();
    let unknown = get(&fixture, "UNKNOWN").unwrap_err();
    assert_eq!(
        hidden.to_string().replace("HIDDEN", "UNKNOWN"),
        unknown.to_string(),
        "an unreadable secret must look like a missing one"
    );
    assert_eq!((hidden.kind(), unknown.kind()), (ErrorKind::Absent, ErrorKind::Absent));

    fixture.remove(TypedKey::Store { store: STORE });
    fixture.publish();
    assert!(matches!(get(&fixture, "SECRET"), Err(LookupError::Deleted { .. })));
}

#[test]
fn error_explains_a_wrong_binding_kind() {
    let mut fixture = Fixture::new();
    fixture.bind("worker/web", "STORE", fixture.to_store());
    fixture.publish();

    let caller = certified("worker/web");
    let named = LookupTarget { secret: Some("SECRET".parse().unwrap()), ..wanted("API_KEY") };
    let cases = [
        (named, "field `wanted.secret`: must be empty, because API_KEY is bound to a single secret"),
        (
            wanted("STORE"),
            "field `wanted.secret`: is missing: STORE is bound to a store, so specify a secret in that store",
        ),
    ];

    for (wanted, text) in cases {
        let error = opened(fixture.lookup.get(&caller, &wanted, unbounded())).unwrap_err();
        assert_eq!((error.to_string().as_str(), error.kind()), (text, ErrorKind::InvalidArgument));
    }
}

#[test]
fn forged_binding_cannot_read_another_account() {
    let mut fixture = Fixture::new();
    let id = fixture.first();
    let outsider = types::ConsumerRef { account: OTHER_ACCOUNT, ..consumer("worker/web") };
    fixture.put(
        TypedKey::Consumer { consumer: outsider.clone() },
        state::record::ConsumerRecord { created: START }.encode(),
    );
    let key = TypedKey::Binding { consumer: outsider.clone(), name: binding("API_KEY") };
    fixture.put(key, state::record::BindingRecord { target: fixture.to_secret(id), created: START }.encode());
    fixture.publish();

    let connection = crate::ProvenPeer { identity: Some(outsider), not_after: None, uid: None, ..Default::default() };
    let caller = crate::Authenticator::default().verify_caller(&connection, None, None).unwrap();
    assert!(matches!(
        opened(fixture.lookup.get(&caller, &wanted("API_KEY"), unbounded())),
        Err(LookupError::Deleted { .. })
    ));
}

#[test]
pub(super) fn lookup_enforces_every_freshness_limit() {
    let mut fixture = Fixture::new();
    let get = |fixture: &Fixture, freshness| {
        opened(fixture.lookup.get(&certified("worker/web"), &wanted("API_KEY"), freshness))
    };
    let max_age = |ms| FreshnessTarget { max_age: Some(Duration::from_millis(ms)), ..unbounded() };
    let min_position = |revision| FreshnessTarget { min_position: Some(at(revision)), ..unbounded() };

    assert!(get(&fixture, min_position(1)).is_ok());
    assert_eq!(get(&fixture, min_position(2)), Err(LookupError::BehindPosition { position: at(1), wanted: at(2) }));

    fixture.advance(Duration::from_millis(500));
    assert!(get(&fixture, max_age(500)).is_ok());
    let stale = |age, allowed, bound| {
        Err(LookupError::TooStale { age: Age::Known(Duration::from_millis(age)), allowed, bound })
    };
    assert_eq!(get(&fixture, max_age(499)), stale(500, 499, "max_age"));

    let bound = Duration::from_secs(3600);
    fixture.put(
        TypedKey::Settings,
        SettingsRecord { edge_offline_max_ms: Some(bound.as_millis() as u64), ..SettingsRecord::defaults(CLUSTER) }
            .encode(),
    );
    fixture.publish();
    fixture.advance(bound - Duration::from_millis(500));
    assert!(get(&fixture, unbounded()).is_ok() && fixture.serving.fresh_enough());

    fixture.advance(Duration::from_millis(1));
    assert_eq!(get(&fixture, unbounded()), stale(3_600_001, 3_600_000, "edge_offline_max"));
    assert!(!fixture.serving.fresh_enough());

    fixture.checkpoint();
    assert!(get(&fixture, unbounded()).is_ok(), "the next checkpoint makes the replica fresh again");

    fixture.put(
        TypedKey::Settings,
        SettingsRecord { edge_offline_max_ms: None, ..SettingsRecord::defaults(CLUSTER) }.encode(),
    );
    fixture.publish();
    fixture.advance(Duration::from_secs(365 * 86_400));
    assert!(get(&fixture, unbounded()).is_ok(), "without a limit, any age is served");
}

#[test]
fn unknown_replica_age_fails_only_age_limited_lookups() {
    let mut fixture = Fixture::new();
    fixture.put(
        TypedKey::Settings,
        SettingsRecord { edge_offline_max_ms: None, ..SettingsRecord::defaults(CLUSTER) }.encode(),
    );
    let served = fixture.served();
    let restarted = std::sync::Arc::new(Serving::new(fixture.clock.clone(), fixture.serving.keys().clone()));
    restarted.publish(served);
    let lookup = std::sync::Arc::new(crate::Lookup::new(restarted.clone(), &"edge-1".parse().unwrap()));
    let get = |freshness| lookup.get(&certified("worker/web"), &wanted("API_KEY"), freshness);

    let found = get(unbounded()).unwrap();
    assert_eq!((found.age, found.age.millis()), (Age::Unknown, None));

    let demanding = FreshnessTarget { max_age: Some(Duration::MAX), ..unbounded() };
    assert!(matches!(opened(get(demanding)), Err(LookupError::TooStale { age: Age::Unknown, bound: "max_age", .. })));

    restarted.record_checkpoint(crate::Checkpoint::restored(START, START, START, &*fixture.clock));
    assert!(get(demanding).is_ok());
}

#[test]
fn older_state_never_replaces_a_newer_one() {
    let mut fixture = Fixture::new();
    let old = fixture.served();
    fixture.publish();
    fixture.serving.publish(old);
    assert_eq!(fixture.serving.position(), Some(at(3)));

    fixture.advance(Duration::from_secs(10));
    fixture.checkpoint();
    fixture.serving.record_checkpoint(crate::Checkpoint::received(START, &*fixture.clock));
    assert_eq!(fixture.serving.age(), Age::Known(Duration::ZERO));
}

#[test]
pub(super) fn revoked_node_rejects_lookups() {
    let fixture = Fixture::new();
    fixture.serving.revoke();
    assert_eq!(fixture.get(), Err(LookupError::NodeRevoked));
}

#[test]
fn fetch_many_returns_outcomes_in_request_order() {
    let mut fixture = Fixture::new();
    let second = fixture.secret("SECOND", "workers", "2");
    fixture.bind("worker/web", "TWO", fixture.to_secret(second));
    fixture.publish();

    let many = [wanted("TWO"), wanted("NOTHING"), wanted("API_KEY")];
    let outcomes = fixture.lookup.fetch_many(&certified("worker/web"), &many, unbounded()).now_or_never().unwrap();
    let outcomes: Vec<_> = outcomes.into_iter().map(opened).collect();

    assert_eq!(outcomes[0], Ok(("2".to_owned(), 1)));
    assert!(matches!(outcomes[1], Err(LookupError::NotBound { .. })));
    assert_eq!(outcomes[2], Ok(("first".to_owned(), 1)));
}

#[test]
fn lookup_reports_each_step_for_benchmarking() {
    let fixture = Fixture::new();
    let mut stages = Vec::new();
    let found = fixture
        .lookup
        .get_staged(&certified("worker/web"), &wanted("API_KEY"), unbounded(), &mut |stage| stages.push(stage))
        .unwrap();

    assert_eq!(found.version.get(), 1);
    assert_eq!(stages, [LookupStage::Find, LookupStage::Prepare, LookupStage::Fresh, LookupStage::Open]);
}

#[test]
fn errors_leak_no_secret_names_or_values() {
    let mut fixture = Fixture::new();
    let id: SecretId = fixture.first();
    fixture.edit(id, |record| record.scopes = ["dex".parse::<Scope>().unwrap()].into_iter().collect());
    fixture.publish();

    for (caller, name) in [("worker/web", "API_KEY"), ("worker/web", "NOTHING"), ("worker/other", "API_KEY")] {
        let error = opened(fixture.lookup.get(&certified(caller), &wanted(name), unbounded())).unwrap_err();
        for text in [error.to_string(), format!("{error:?}"), error.public().message] {
            assert!(!text.contains("SECRET") && !text.contains("first") && !text.contains(&id.to_string()), "{text}");
        }
    }
}

#[test]
fn list_reports_unreadable_bindings() {
    let mut fixture = Fixture::new();
    fixture.edit(fixture.first(), |record| record.scopes = ["dex".parse::<Scope>().unwrap()].into_iter().collect());
    fixture.publish();

    let listed = fixture.lookup.list(&certified("worker/web"), unbounded()).unwrap();
    let [(name, LookupError::ScopeNotAllowed { .. })] = &listed.unreadable[..] else {
        panic!("{:?}", listed.unreadable)
    };
    assert!(name.as_str() == "API_KEY" && !listed.bound.iter().any(|bound| bound.binding == *name));
}

#[test]
fn oversized_list_is_rejected_not_truncated() {
    let mut fixture = Fixture::new();
    let secret = fixture.to_secret(fixture.first());
    for number in 1..10_000 {
        fixture.bind("worker/web", &format!("B{number}"), secret.clone());
    }
    fixture.publish();

    let list =
        |fixture: &Fixture| fixture.lookup.list(&certified("worker/web"), unbounded()).map(|listed| listed.bound.len());
    assert_eq!(list(&fixture), Ok(10_000));

    fixture.bind("worker/web", "ONE_MORE", secret);
    fixture.publish();
    assert!(matches!(list(&fixture), Err(LookupError::TooManyNames { max: 10_000, .. })));
}
