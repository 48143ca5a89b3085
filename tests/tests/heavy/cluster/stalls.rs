//! Hung disks whose effects appear only after a long timeout.

use std::time::Duration;

use tests::{
    process::{Disks, Fleet, FleetOptions, until},
    support::stalls::{HUNG, stall_quorum, until_denied},
};
use wire::ErrorKind;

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
