//! The lifecycle of the locked file: its slots, changes of keepers, the recovery key, and corruption.

use std::{fs, path::Path};

use keeper::{KeeperError, KeyName, NodeKeys, PrivateKeys};
use seams::Disk;

use crate::fixture::{Fixture, LOCKED, is_complete, keys, recovery_key};

fn failing(keys: &NodeKeys) -> Vec<String> {
    keys.report().keepers.into_iter().filter(|keeper| keeper.problem.is_some()).map(|keeper| keeper.name).collect()
}

#[tokio::test]
async fn unlocking_restores_the_unencrypted_key_files() {
    let fixture = Fixture::new();
    let keeper = fixture.file_keeper("a");
    let before = fixture.clear_files();
    assert_eq!(fixture.store("").open().await.unwrap().report().locked, None);

    assert!(fixture.store(&keeper).open().await.unwrap().report().locked.is_some());
    assert_eq!((fixture.disk.files(), fixture.clear_files().len()), (vec![LOCKED.into()], 0));
    assert!(matches!(fixture.store("").open().await, Err(KeeperError::NoKeeper { .. })));

    assert!(fixture.store(&keeper).unlock().await.unwrap());
    assert_eq!((fixture.locked(), fixture.clear_files()), (None, before));
    assert!(is_complete(&fixture.store("").open().await.unwrap()));
}

#[tokio::test]
async fn all_zero_keeper_key_is_rejected() {
    let fixture = Fixture::new();
    let keeper = fixture.file_keeper("a");
    fs::write(fixture.at("a"), [0; 32]).unwrap();
    assert!(fixture.rejection(&keeper).await.contains("only zeros"));
}

#[tokio::test]
async fn enrolled_node_requires_all_its_private_keys() {
    let fixture = Fixture::new();
    let keeper = fixture.file_keeper("a");
    fixture.disk.remove_file(Path::new("/data/identity/envelope.key")).unwrap();

    for keepers in ["", &keeper] {
        assert!(fixture.rejection(keepers).await.starts_with("/data/identity/envelope.key is missing"));
        assert_eq!(fixture.disk.files().len(), 3);
    }

    let new = keys().with(KeyName::Identity, b"another than the registry may know");
    assert!(is_complete(&fixture.store(&keeper).with_new_keys(new).open().await.unwrap()));
    assert!(fixture.clear_files().is_empty());

    fixture.disk.remove_file(Path::new(LOCKED)).unwrap();
    assert!(fixture.rejection(&keeper).await.starts_with("/data/identity/keys.locked is missing"));
}

#[tokio::test]
async fn conflicting_unencrypted_key_file_is_not_deleted() {
    let fixture = Fixture::new();
    let file = Path::new("/data/identity/node.key");
    let keeper = fixture.file_keeper("a");
    fixture.store(&keeper).open().await.unwrap();
    fixture.disk.replace(file, b"another").unwrap();

    assert!(matches!(fixture.store(&keeper).open().await, Err(KeeperError::Conflict { .. })));
    assert!(matches!(fixture.store(&keeper).unlock().await, Err(KeeperError::Conflict { .. })));
    assert_eq!(fixture.disk.read(file).unwrap(), b"another");
}

#[tokio::test]
async fn key_file_slots_are_updated_when_keepers_change() {
    let fixture = Fixture::new();
    let a = fixture.file_keeper("a");
    let b = fixture.file_keeper("b");
    fixture.store(&a).open().await.unwrap();

    // A new keeper that is down is reported. It gets its slot when the keepers are tested after it recovers.
    fs::remove_file(fixture.at("b")).unwrap();
    let running = fixture.store(&format!("{a}{b}")).open().await.unwrap();
    assert_eq!(failing(&running), ["b"]);
    fixture.file_keeper("b");
    running.test_slots().await;
    assert!(failing(&running).is_empty());

    fs::remove_file(fixture.at("a")).unwrap();
    assert_eq!(failing(&fixture.store(&format!("{a}{b}")).open().await.unwrap()), ["a"]);

    // Rename keeper `b` to `c`, and remove the other keeper. The renamed keeper must still decrypt the key file.
    assert!(is_complete(&fixture.store(&b.replace("name = 'b'", "name = 'c'")).open().await.unwrap()));
    assert!(fixture.rejection(&fixture.file_keeper("a")).await.contains("no slot for it"));
}

#[tokio::test]
async fn running_node_replaces_failed_keeper() {
    let fixture = Fixture::new();
    let old = fixture.file_keeper("old");
    let new = fixture.file_keeper("new");
    let running = fixture.store(&old).with_recovery_slot(recovery_key(1).public().opening).open().await.unwrap();
    let before = fixture.locked();

    fs::remove_file(fixture.at("old")).unwrap();
    running.test_slots().await;
    assert_eq!(failing(&running), ["old"]);

    // Relocking fails instead of skipping a failing keeper. Removing all keepers does not leave the keys unencrypted.
    for keepers in [format!("{new}{old}"), String::new(), "[[keeper]]".to_owned()] {
        fixture.configure(&keepers);
        assert!(running.relock(7).await.is_err());
        assert_eq!((fixture.locked(), running.report().locked.unwrap().round), (before.clone(), 0));
    }

    fixture.configure(&new);
    running.relock(7).await.unwrap();
    assert!(failing(&running).is_empty());

    let started = fixture.store(&new).open().await.unwrap();
    assert_eq!((started.report().locked.unwrap().round, started.report().has_recovery_slot), (7, true));
    assert!(fixture.store(&fixture.file_keeper("old")).open().await.is_err());
}

#[tokio::test]
async fn recovery_key_decrypts_the_key_file() {
    let fixture = Fixture::new();
    let keeper = fixture.file_keeper("a");
    let running = fixture.store(&keeper).open().await.unwrap();
    let recover = async |seed| fixture.store(&keeper).with_recovery_key(Some(recovery_key(seed))).open().await;
    assert!(matches!(recover(1).await, Err(KeeperError::NoRecoverySlot { .. })));

    fs::remove_file(fixture.at("a")).unwrap();
    running.add_recovery_slot(recovery_key(1).public().opening).await.unwrap();
    assert!(matches!(recover(2).await, Err(KeeperError::OtherRecoveryKey { .. })));

    let recovered = recover(1).await.unwrap();
    assert!(is_complete(&recovered) && recovered.report().opened_by_recovery_key);
    assert_eq!(failing(&recovered), ["a"]);

    runtime::write_secret_file(&fixture.at("a"), &[0xa5; 32]).unwrap();
    assert!(fixture.rejection(&keeper).await.contains("does not contain the key that encrypted"));
    recover(1).await.unwrap();
    assert!(!fixture.store(&keeper).open().await.unwrap().report().opened_by_recovery_key);
}

#[tokio::test]
async fn corrupt_file_is_detected_and_repaired() {
    let fixture = Fixture::new();
    let path = Path::new(LOCKED);
    let keeper = fixture.file_keeper("a");
    let running = fixture.store(&keeper).open().await.unwrap();
    let good = fixture.locked().unwrap();
    let store = fixture.store(&keeper);

    for at in 0..good.len() {
        fixture.disk.corrupt(path, at as u64, 1).unwrap();
        // The only harmless corruption is in the slot's name.
        assert!(store.read().await.map_or(true, |read| read == keys()), "byte {at}");

        fixture.disk.replace(path, &good[..at]).unwrap();
        assert!(matches!(store.read().await, Err(KeeperError::Corrupt { .. })), "cut to {at}");

        running.test_slots().await;
        assert_eq!(fixture.locked().unwrap(), good);
    }
}

#[tokio::test]
async fn bootstrap_data_can_be_removed_completely() {
    let fixture = Fixture::new();
    for keepers in [String::new(), fixture.file_keeper("a")] {
        let store =
            fixture.store(&keepers).with_new_keys(PrivateKeys::default().with(KeyName::Bootstrap, b"the CA's key"));
        let running = store.open().await.unwrap();
        assert!(running.get(KeyName::Bootstrap).is_ok());

        running.forget_bootstrap().await.unwrap();
        assert!(
            running.get(KeyName::Bootstrap).is_err() && store.read().await.unwrap().get(KeyName::Bootstrap).is_none()
        );
    }
}

/// `cluster init` wrote the fixture for a cluster that never ran. Never regenerate it, because deployed nodes have
/// files in this format.
#[tokio::test]
async fn key_file_of_format_1_still_opens() {
    let fixture = Fixture::new();
    fixture.disk.replace(Path::new(LOCKED), include_bytes!("../fixtures/keys_1.locked")).unwrap();
    let recovery = seal::RecoveryKey::parse(include_str!("../fixtures/keys_1.recovery").trim()).unwrap();

    let by_keeper = fixture.store(&fixture.file_keeper("a")).read().await.unwrap();
    assert!(by_keeper == fixture.store("").with_recovery_key(Some(recovery)).read().await.unwrap());
    assert!(by_keeper.get(KeyName::Identity).unwrap().expose().starts_with(b"-----BEGIN PRIVATE KEY"));
    assert!(by_keeper.get(KeyName::Bootstrap).unwrap().expose().starts_with(b"CBN-FND"));
}
