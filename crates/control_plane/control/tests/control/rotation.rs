//! Key rotation on a single node: what a reseal covers and skips, what stays exposed, and scheduled rotation.

use std::time::Duration;

use client::Client;
use state::{CommandBody, SealedInput, Stage};
use types::{KeyDomain, SealedValue, ValueId};
use wire::v1::{self, EpochState};

use crate::harness::{Cluster, Fixture, create, delete, item, secret, set, until, with_store};

async fn read_status(client: &Client) -> v1::KeyStatusReply {
    client.key_status(v1::KeyStatusRequest::default()).await.unwrap()
}

/// Returns each key epoch's number, its state, and how many data keys it wraps.
async fn list_epochs(client: &Client) -> Vec<(u32, EpochState, u64)> {
    read_status(client).await.domains[0]
        .epochs
        .iter()
        .map(|epoch| (epoch.epoch, epoch.state(), epoch.data_keys))
        .collect()
}

/// Runs a reseal. Returns the numbers of resealed and of unreadable values.
async fn reseal(client: &Client) -> (u64, u64) {
    client.reseal(v1::ResealRequest::default()).await.unwrap();
    let ended = async || read_status(client).await.rotation.unwrap().reseals.pop().filter(|job| job.ended_ms > 0);
    let job = until("the reseal ends", ended).await;
    (job.values_resealed, job.values_unreadable)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reseal_covers_old_versions_and_deleted_secrets() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let client = node.operator();
    let store = with_store(&client).await.id.parse().unwrap();

    client.write_secrets(create(vec![item("LARGE", vec![1; 65_536]), item("GONE", "deleted")])).await.unwrap();
    for version in 2..=20 {
        client.write_secrets(set("LARGE", vec![version; 65_536])).await.unwrap();
    }
    client.write_secrets(delete(&["GONE"], false)).await.unwrap();
    let quota = v1::SetQuotaRequest { account: "acme".into(), value_bytes_max: Some(100), ..Default::default() };
    client.set_quota(quota).await.unwrap();

    let list_versions =
        async || client.list_versions(v1::ListVersionsRequest { secret: secret("LARGE") }).await.unwrap();
    let before = list_versions().await;

    assert_eq!(reseal(&client).await, (21, 0), "a lower quota does not stop a reseal");
    assert_eq!(list_epochs(&client).await, [(1, EpochState::Active, 1)]);
    assert_eq!(list_versions().await, before);

    client.undelete_secret(v1::UndeleteSecretRequest { secret: secret("GONE"), ..Default::default() }).await.unwrap();
    assert_eq!(
        client.write_secrets(set("GONE", "deleted")).await.unwrap().secrets[0].version,
        1,
        "the writer still recognises its own value"
    );
    node.stop().await;

    let log = fixture.read().await;
    assert_eq!(log.value(&fixture, store, "GONE", 1), b"deleted");
    assert!((1..=20).all(|version| log.value(&fixture, store, "LARGE", version) == [version as u8; 65_536]));
    log.close().await;
}

/// The corrupt value is counted as unreadable, and its data key is kept.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reseal_leaves_a_corrupt_value_unchanged() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let store = with_store(&node.operator()).await.id.parse().unwrap();
    node.operator().write_secrets(create(vec![item("A", "one")])).await.unwrap();
    node.stop().await;

    let log = fixture.log().await;
    let (id, record) = log.state().secret_by_name(store, &"A".parse().unwrap()).unwrap().unwrap();
    let good = log.state().value(id, record.current_entry().unwrap()).unwrap().unwrap();

    // Corrupt a value by storing its ciphertext under another value id, so that it no longer decrypts.
    let sealed = SealedValue::from_bytes(good.sealed.as_bytes().to_vec()).unwrap();
    let value =
        SealedInput { value_id: ValueId::from_bytes([9; 16]), dek: good.dek, domain: KeyDomain::global(), sealed };
    let account = record.account;
    let stage = Stage::Candidate;
    let body = CommandBody::SetValue {
        account,
        store,
        secret: id,
        value,
        expect: None,
        stage,
        scopes: None,
        comment: None,
        new_dek: None,
    };
    log.propose(fixture.first_operator(), body).await;
    log.close().await;

    let node = fixture.start().await;
    assert_eq!(reseal(&node.operator()).await, (1, 1));
    assert_eq!(list_epochs(&node.operator()).await, [(1, EpochState::Active, 2)]);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exposed_value_stays_exposed_after_copy_or_reseal() {
    let fixture = Fixture::new();
    let node = fixture.start_with(fixture.config_with_edge()).await;
    let client = node.operator();
    with_store(&client).await;
    client.write_secrets(create(vec![item("KNOWN", "one"), item("REPLACED", "one")])).await.unwrap();

    let revoked = client.revoke_node(v1::RevokeNodeRequest { node: "101".into(), ..Default::default() }).await.unwrap();
    let revoked_ms = revoked.node.unwrap().revoked_ms;
    until("the millisecond of the revocation is over", async || {
        (read_status(&client).await.now_ms > revoked_ms).then_some(())
    })
    .await;

    client.write_secrets(set("REPLACED", "two")).await.unwrap();
    for (source, name) in [("KNOWN", "COPY"), ("COPY", "COPY_OF_COPY"), ("REPLACED", "CLEAN")] {
        let request = v1::DuplicateSecretRequest { source: secret(source), name: name.into(), ..Default::default() };
        client.duplicate_secret(request).await.unwrap();
    }
    client.write_secrets(delete(&["COPY"], false)).await.unwrap();

    let list_exposed = async || {
        let reply = client.node_exposure(v1::ExposureRequest { node: "101".into(), page: None }).await.unwrap();
        let mut listed: Vec<_> =
            reply.secrets.iter().map(|secret| format!("{} {:?}", secret.secret_name, secret.versions)).collect();
        listed.sort();
        listed
    };

    let exposed = ["COPY [1]", "COPY_OF_COPY [1]", "KNOWN [1]", "REPLACED [1]"];
    assert_eq!(list_exposed().await, exposed);
    assert_eq!(reseal(&client).await, (6, 0));
    assert_eq!(list_exposed().await, exposed);
    node.stop().await;
}

/// The old keys are destroyed a day after the rotation.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kek_is_rotated_on_schedule() {
    const DAY: Duration = Duration::from_secs(24 * 60 * 60);
    let cluster = Cluster::new(1).await;
    let node = cluster.start(1).await;
    node.ready().await;
    let client = node.operator();

    let advance_time = |days: u32, total_days: u32| {
        cluster.set_clock(1, (DAY * total_days).as_millis() as i64 + i64::from(total_days) * 60_000);
        cluster.advance_time(1, DAY * days);
    };
    let until_epochs = async |wanted: &[(u32, EpochState, u64)]| {
        until(&format!("the epochs are {wanted:?}"), async || (list_epochs(&client).await == wanted).then_some(()))
            .await;
    };

    with_store(&client).await;
    client.write_secrets(create(vec![item("A", "one")])).await.unwrap();
    let status = read_status(&client).await;
    assert_eq!(
        status.rotation.unwrap().next_rotation_ms - status.domains[0].epochs[0].created_ms,
        90 * DAY.as_millis() as u64
    );
    let every = v1::ChangeKeySettingsRequest { kek_every_ms: Some(2 * DAY.as_millis() as u64), ..Default::default() };
    client.change_key_settings(every).await.unwrap();

    advance_time(1, 1);
    client.write_secrets(set("A", "two")).await.unwrap();
    assert_eq!(list_epochs(&client).await, [(1, EpochState::Active, 2)], "a data key lasts a day");

    advance_time(1, 2);
    until_epochs(&[(1, EpochState::Retired, 0), (2, EpochState::Active, 2)]).await;

    let destroy = v1::DestroySecretRequest { secret: secret("A"), version: 1, ..Default::default() };
    client.destroy_secret(destroy).await.unwrap();
    advance_time(1, 3);
    until_epochs(&[(2, EpochState::Active, 1)]).await;
    node.stop().await;
}
