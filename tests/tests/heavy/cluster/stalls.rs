//! Slow and hung disks whose effects appear only after a long timeout.

use std::time::Duration;

use runtime::RealClock;
use seams::Clock;
use tests::{
    process::{Disks, Fleet, FleetOptions, Operator, new_secret, until, until_within},
    support::{
        fleet::log,
        stalls::{HUNG, stall_quorum, start_cluster, until_denied},
    },
};
use wire::{ErrorKind, v1};

#[tokio::test(flavor = "multi_thread")]
async fn heavy_hung_disk_suspends_lookups_on_control_node() {
    let uid = rustix::process::getuid().as_raw();
    let account = Fleet::ACCOUNT;
    let control = format!(
        "[lookups.unix]\npath = '{{socket}}'\n[[peer]]\nuid = {uid}\naccount = '{account}'\nconsumers = ['worker/*']\n"
    );
    let fleet = Fleet::start_with(
        3,
        0,
        FleetOptions { control, disks: Disks::Delayable, direct: true, ..FleetOptions::default() },
    )
    .await;

    fleet.operator().create_bound("DB", b"one").await;
    let hung = fleet.leader().await;
    let look_up = async || fleet.reader(&hung).get("DB").await.map_err(|error| error.to_string());
    until("a lookup", look_up).await;

    fleet.delay_syncs(&hung, HUNG);
    until_denied(&fleet, &hung, "DB", ErrorKind::Unavailable).await;

    fleet.delay_syncs(&hung, Duration::ZERO);
    until("lookups to resume", look_up).await;
}

/// The leader must not resign, because no quorum of voters has working disks.
#[tokio::test(flavor = "multi_thread")]
async fn heavy_leader_reports_a_stall_when_most_disks_hang() {
    stall_quorum(2).await;
    stall_quorum(3).await;
}

/// Each step of a purge removes a few hundred secrets and waits for one slow sync.
#[tokio::test(flavor = "multi_thread")]
async fn heavy_long_purge_is_not_reported_as_hung() {
    let fleet = start_cluster(1, 0).await;
    let operator = fleet.operator();
    let client = &operator.client;
    fill_store(&operator, 12_000).await;

    fleet.delay_syncs("control-1", Duration::from_secs(2));
    let request = v1::DeleteStoreRequest { store: Some(operator.store()), force: true, ..Default::default() };
    client.delete_store(request).await.unwrap();

    let clock = RealClock::new();
    let began = clock.monotonic();
    until_within(Duration::from_secs(600), "the purge to finish", async || {
        match client.show_quota(v1::ShowQuotaRequest { account: Fleet::ACCOUNT.into() }).await {
            Ok(quota) if quota.secrets == 0 => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
    assert!(clock.monotonic() > began + Duration::from_secs(65), "the purge must outlast the limit for hung jobs");

    let log = log(&fleet, "control-1");
    assert!(!log.contains("background jobs are hung"), "{log}");
}

async fn fill_store(operator: &Operator, count: u64) {
    let quota =
        v1::SetQuotaRequest { account: Fleet::ACCOUNT.into(), secrets_max: Some(2 * count), ..Default::default() };
    operator.client.set_quota(quota).await.unwrap();

    let secrets: Vec<_> = (0..count).map(|number| new_secret(&format!("KEY_{number}"), b"value")).collect();
    for batch in secrets.chunks(100) {
        operator.try_write(batch.to_vec()).await.unwrap();
    }
}
