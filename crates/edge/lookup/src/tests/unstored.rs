//! Tests an edge that has verified a newer state but cannot write it to disk. Revocations in that state must take
//! effect. New values and bindings in it must not be served.

use state::{
    TypedKey,
    record::{BindingRecord, DroppedRecord, KekEpochRecord, KekState, ReachedStage, ValueRecord},
};
use types::{KeyDomain, Scope, UnixMillis, Version};

use super::{
    stages::{label_edge, make_edge, stage},
    watches::poll_watch,
};
use crate::{LookupError, Watch, fixture::*};

fn restrict(fixture: &mut Fixture) {
    let newer = fixture.served();
    fixture.lookup.serving().restrict(&newer.state);
}

#[test]
fn revocations_apply_to_cached_lookups_and_watches() {
    let revocations: [fn(&mut Fixture); 7] = [
        |fixture| fixture.lookup.serving().set_suspended(true),
        |fixture| {
            let kept = fixture.set(fixture.first(), "second");
            fixture.edit(fixture.first(), |secret| secret.inline_versions.retain(|entry| entry.version == kept));
        },
        |fixture| {
            fixture.set(fixture.first(), "second");
            let granted_again =
                BindingRecord { target: fixture.to_secret(fixture.first()), created: UnixMillis::default() };
            fixture.put(
                TypedKey::Binding { consumer: consumer("worker/web"), name: binding("API_KEY") },
                granted_again.encode(),
            );
        },
        |fixture| fixture.unbind("worker/web", "API_KEY"),
        |fixture| fixture.remove(TypedKey::Consumer { consumer: consumer("worker/web") }),
        |fixture| {
            fixture.edit(fixture.first(), |secret| {
                secret.scopes = ["ai-gateway".parse::<Scope>().unwrap()].into_iter().collect()
            })
        },
        |fixture| {
            let other = fixture.secret("OTHER", "workers", "other");
            fixture.bind("worker/web", "API_KEY", fixture.to_secret(other));
        },
    ];

    for (number, revoke) in revocations.into_iter().enumerate() {
        let mut fixture = Fixture::new();
        let mut watch = Watch::new(fixture.lookup.clone(), certified("worker/web"), wanted("API_KEY"), unbounded());
        poll_watch(&mut watch).unwrap().unwrap();

        revoke(&mut fixture);
        restrict(&mut fixture);
        assert!(fixture.get().is_err(), "{number}");
        assert!(poll_watch(&mut watch).unwrap().is_err(), "{number}");
    }
}

#[test]
fn token_revocation_applies_despite_disk_failure() {
    let mut fixture = Fixture::new();
    let without_token = fixture.records.clone();
    let caller = bearer(&fixture.token("worker/web", None));
    fixture.publish();

    fixture.records = without_token;
    restrict(&mut fixture);

    let lookup = &fixture.lookup;
    let errors = [
        lookup.get(&caller, &wanted("API_KEY"), unbounded()).err(),
        lookup.list(&caller, unbounded()).err(),
        lookup.identify_if_serving(&caller).err(),
    ];
    assert!(errors.iter().all(|error| matches!(error, Some(LookupError::Revoked { .. }))), "{errors:?}");
}

#[test]
fn edge_does_not_serve_unpersisted_changes() {
    let mut fixture = Fixture::new();
    let position = fixture.publish();
    fixture.set(fixture.first(), "second");
    fixture.bind("worker/web", "NEW", fixture.to_secret(fixture.first()));

    restrict(&mut fixture);
    assert_eq!(fixture.get(), Ok(("first".to_owned(), 1)));
    assert!(fixture.lookup.get(&certified("worker/web"), &wanted("NEW"), unbounded()).is_err());
    assert_eq!(fixture.lookup.serving().position(), Some(position));
}

#[test]
fn evicted_version_is_served_but_a_destroyed_one_is_not() {
    let mut fixture = Fixture::new();
    fixture.set(fixture.first(), "second");
    fixture.evict_old_versions();
    restrict(&mut fixture);
    assert_eq!(fixture.get(), Ok(("first".to_owned(), 1)));

    fixture.mark_destroyed(1);
    restrict(&mut fixture);
    assert_eq!(fixture.get(), Err(LookupError::Unstored));
}

#[test]
fn unpersisted_revocation_applies_until_the_edge_catches_up() {
    let mut fixture = Fixture::new();
    let secret = fixture.first();
    let before_revocation = fixture.served();
    fixture.unbind("worker/web", "API_KEY");
    restrict(&mut fixture);

    fixture.lookup.serving().publish(before_revocation);
    assert!(fixture.get().is_err());
    assert!(fixture.lookup.list(&certified("worker/web"), unbounded()).unwrap().bound.is_empty());

    fixture.bind("worker/web", "API_KEY", fixture.to_secret(secret));
    fixture.publish();
    assert!(fixture.get().is_ok());
}

#[test]
fn rollout_abort_applies_despite_disk_failure() {
    let mut fixture = make_edge();
    label_edge(&mut fixture, "true");
    stage(&mut fixture, &[ReachedStage::Label { key: "canary".into(), value: "true".into() }]);
    fixture.publish();
    assert_eq!(fixture.get(), Ok(("second".to_owned(), 2)));

    let dropped = DroppedRecord { store: STORE, until: START, rollout: None };
    fixture.put(TypedKey::Dropped { secret: fixture.first(), version: Version::new(2) }, dropped.encode());
    restrict(&mut fixture);
    assert_eq!(fixture.get(), Ok(("first".to_owned(), 1)));
}

#[test]
fn edge_denies_values_moved_outside_its_key_domains() {
    let mut fixture = make_edge();
    let foreign = KeyDomain::new("eu").unwrap();
    label_edge(&mut fixture, "false");
    for domain in [domain(), foreign.clone()] {
        let record = KekEpochRecord {
            domain: domain.clone(),
            n: epoch(),
            commitment: [0; 32],
            state: KekState::Active,
            created: START,
        };
        fixture.put(TypedKey::KekEpoch { domain, epoch: epoch() }, record.encode());
    }
    fixture.publish();
    assert!(fixture.get().is_ok());

    for (key, bytes) in &mut fixture.records {
        if let Ok(TypedKey::Value { .. }) = key.decode() {
            *bytes = ValueRecord { domain: foreign.clone(), ..ValueRecord::decode(bytes).unwrap() }.encode();
        }
    }
    restrict(&mut fixture);
    assert_eq!(fixture.get(), Err(LookupError::ForeignDomain { domain: foreign }));
}

#[tokio::test]
async fn vault_listing_omits_deleted_and_out_of_scope_secrets() {
    let mut fixture = Fixture::new();
    let deleted = fixture.secret("DELETED", "workers", "value");
    let unscoped = fixture.secret("UNSCOPED", "workers", "value");
    fixture.bind("worker/web", "ALL", fixture.to_store());
    fixture.publish();
    let list = async |fixture: &Fixture| {
        fixture.lookup.with_tree(certified("worker/web"), |tree| tree.list("default")).await.unwrap()
    };
    assert_eq!(list(&fixture).await.len(), 3);

    fixture.remove(TypedKey::Secret { store: STORE, secret: deleted });
    fixture.edit(unscoped, |secret| secret.scopes = ["ai-gateway".parse::<Scope>().unwrap()].into_iter().collect());
    restrict(&mut fixture);
    assert_eq!(list(&fixture).await, ["SECRET".to_owned()].into());
}
