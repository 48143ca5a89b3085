//! A state that an edge has verified but cannot store takes access away, and grants nothing.

use state::{
    TypedKey,
    record::{BindingRecord, DroppedRecord, KekEpochRecord, KekState, ReachedStage, ValueRecord},
};
use types::{KeyDomain, Scope, UnixMillis, Version};

use super::{
    stages::{label_edge, make_edge, stage},
    watches::told,
};
use crate::{LookupError, Watch, world::*};

fn restrict(world: &mut World) {
    let newer = world.served();
    world.lookup.serving().restrict(&newer.state);
}

#[test]
fn each_kind_of_revocation_denies_cached_lookups_and_watches() {
    let revocations: [fn(&mut World); 7] = [
        |world| world.lookup.serving().set_suspended(true),
        |world| {
            let kept = world.set(world.first(), "second");
            world.edit(world.first(), |secret| secret.versions.retain(|entry| entry.version == kept));
        },
        |world| {
            world.set(world.first(), "second");
            let granted_again = BindingRecord { target: world.to_secret(world.first()), created: UnixMillis::default() };
            world.put(TypedKey::Binding { consumer: consumer("worker/web"), name: binding("API_KEY") }, granted_again.encode());
        },
        |world| world.unbind("worker/web", "API_KEY"),
        |world| world.remove(TypedKey::Consumer { consumer: consumer("worker/web") }),
        |world| world.edit(world.first(), |secret| secret.scopes = ["ai-gateway".parse::<Scope>().unwrap()].into_iter().collect()),
        |world| {
            let other = world.secret("OTHER", "workers", "other");
            world.bind("worker/web", "API_KEY", world.to_secret(other));
        },
    ];
    for (number, revoke) in revocations.into_iter().enumerate() {
        let mut world = World::new();
        let mut watch = Watch::new(world.lookup.clone(), certified("worker/web"), wanted("API_KEY"), unbounded());
        told(&mut watch).unwrap().unwrap();

        revoke(&mut world);
        restrict(&mut world);
        assert!(world.get().is_err(), "{number}");
        assert!(told(&mut watch).unwrap().is_err(), "{number}");
    }
}

#[test]
fn revoked_token_identifies_nobody() {
    let mut world = World::new();
    let without_token = world.records.clone();
    let caller = bearer(&world.token("worker/web", None));
    world.publish();

    world.records = without_token;
    restrict(&mut world);
    let lookup = &world.lookup;
    let errors = [
        lookup.get(&caller, &wanted("API_KEY"), unbounded()).err(),
        lookup.list(&caller, unbounded()).err(),
        lookup.vouch_for(&caller).err(),
    ];
    assert!(errors.iter().all(|error| matches!(error, Some(LookupError::Revoked { .. }))), "{errors:?}");
}

#[test]
fn new_values_and_bindings_are_not_served() {
    let mut world = World::new();
    let position = world.publish();
    world.set(world.first(), "second");
    world.bind("worker/web", "NEW", world.to_secret(world.first()));

    restrict(&mut world);
    assert_eq!(world.get(), Ok(("first".to_owned(), 1)));
    assert!(world.lookup.get(&certified("worker/web"), &wanted("NEW"), unbounded()).is_err());
    assert_eq!(world.lookup.serving().position(), Some(position));
}

#[test]
fn denial_lasts_until_the_edge_has_caught_up() {
    let mut world = World::new();
    let secret = world.first();
    let before_revocation = world.served();
    world.unbind("worker/web", "API_KEY");
    restrict(&mut world);

    world.lookup.serving().publish(before_revocation);
    assert!(world.get().is_err());
    assert!(world.lookup.list(&certified("worker/web"), unbounded()).unwrap().bound.is_empty());

    world.bind("worker/web", "API_KEY", world.to_secret(secret));
    world.publish();
    assert!(world.get().is_ok());
}

#[test]
fn aborted_candidate_gives_way_to_the_current_version() {
    let mut world = make_edge();
    label_edge(&mut world, "true");
    stage(&mut world, &[ReachedStage::Label { key: "canary".into(), value: "true".into() }]);
    world.publish();
    assert_eq!(world.get(), Ok(("second".to_owned(), 2)));

    let dropped = DroppedRecord { store: STORE, until: START, rollout: None };
    world.put(TypedKey::Dropped { secret: world.first(), version: Version::new(2) }, dropped.encode());
    restrict(&mut world);
    assert_eq!(world.get(), Ok(("first".to_owned(), 1)));
}

#[test]
fn value_moved_to_a_foreign_key_domain_is_denied() {
    let mut world = make_edge();
    let foreign = KeyDomain::new("eu").unwrap();
    label_edge(&mut world, "false");
    for domain in [domain(), foreign.clone()] {
        let record = KekEpochRecord { domain: domain.clone(), n: epoch(), commitment: [0; 32], state: KekState::Active, created: START };
        world.put(TypedKey::KekEpoch { domain, epoch: epoch() }, record.encode());
    }
    world.publish();
    assert!(world.get().is_ok());

    for (key, bytes) in &mut world.records {
        if let Ok(TypedKey::Value { .. }) = key.decode() {
            *bytes = ValueRecord { domain: foreign.clone(), ..ValueRecord::decode(bytes).unwrap() }.encode();
        }
    }
    restrict(&mut world);
    assert_eq!(world.get(), Err(LookupError::ForeignDomain { domain: foreign }));
}

#[tokio::test]
async fn vault_listing_omits_deleted_and_unscoped_secrets() {
    let mut world = World::new();
    let deleted = world.secret("DELETED", "workers", "value");
    let unscoped = world.secret("UNSCOPED", "workers", "value");
    world.bind("worker/web", "ALL", world.to_store());
    world.publish();
    let list = async |world: &World| world.lookup.with_tree(certified("worker/web"), |tree| tree.list("default")).await.unwrap();
    assert_eq!(list(&world).await.len(), 3);

    world.remove(TypedKey::Secret { store: STORE, secret: deleted });
    world.edit(unscoped, |secret| secret.scopes = ["ai-gateway".parse::<Scope>().unwrap()].into_iter().collect());
    restrict(&mut world);
    assert_eq!(list(&world).await, ["SECRET".to_owned()].into());
}
