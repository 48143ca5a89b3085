//! Durability and consistency (guarantees P1 and P3) under power cuts. All nodes die at the same moment, and their
//! disks lose everything that was not synced.

use std::sync::{Arc, Mutex, PoisonError};

use tests::{
    process::{Disks, Fleet, FleetOptions, Operator, Readers, Role, TIMEOUT, until},
    support::fleet::{clients, until_all_unreachable, until_healthy, verify_workload},
};
use types::Position;
use wire::{ErrorKind, v1};

/// Writes that must be acknowledged before and after each power cut.
const WRITES: usize = 15;
/// The number of power cuts. The second one tests the data that was recovered after the first.
const CUTS: usize = 2;

/// Writes until the power is cut, recording the newest position that every edge has acknowledged as durable.
async fn track_durable_position(operator: Operator, durable: Arc<Mutex<Position>>) {
    while let Ok((_, position)) = operator.try_set("RECEIPTS", b"a value").await {
        match operator.client.wait_live(position, TIMEOUT).await {
            Ok(receipt) if receipt.is_everywhere() => {
                *durable.lock().unwrap_or_else(PoisonError::into_inner) = position
            }
            _ => return,
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_writes_survive_total_power_loss() {
    let mut fleet =
        Fleet::start_with(3, 2, FleetOptions { disks: Disks::LoseUnsynced, ..FleetOptions::default() }).await;
    fleet.operator().create_bound("RECEIPTS", b"a value").await;
    let (mut writers, readers) = clients(&fleet).await;
    // Stop the readers first, because their lookups would fail once the edges lose power.
    readers.finish().await;

    for cut in 1..=CUTS {
        let durable = Arc::<Mutex<Position>>::default();
        let tracker = tokio::spawn(track_durable_position(fleet.operator(), durable.clone()));
        writers.until_acknowledged(WRITES).await;
        until("a receipt", async || {
            assert!(!tracker.is_finished(), "receipts come");
            let none = *durable.lock().unwrap_or_else(PoisonError::into_inner) == Position::default();
            if none { Err("none yet".to_owned()) } else { Ok(()) }
        })
        .await;

        let lost = fleet.cut_power();
        tracker.abort();
        let durable = *durable.lock().unwrap_or_else(PoisonError::into_inner);
        assert!(lost.writes > 0, "the disks had synced everything, and nothing was tried: {lost:?}");

        // Everything that an edge has acknowledged must be there before any control node is up to send it again.
        for edge in fleet.names(Role::Edge) {
            fleet.start_node(&edge).await;
            let found =
                fleet.reader(&edge).get("COUNTER_0").await.unwrap_or_else(|error| panic!("{edge}: {}", error.error));
            let shown = Position::from(found.position.unwrap());
            assert!(
                shown >= durable,
                "cut {cut}: {edge} went back to {shown} from {durable}, which it had acknowledged"
            );
        }

        until_all_unreachable(&fleet).await;
        let readers = Readers::start(fleet.readers());
        for control in fleet.names(Role::Control) {
            fleet.launch(&control);
        }
        for control in fleet.names(Role::Control) {
            fleet.until_health(&control, "/readyz", 200).await;
        }
        writers.until_acknowledged(WRITES).await;
        assert!(readers.finish().await > 0);
    }

    until_healthy(&fleet).await;
    let readers = Readers::start(fleet.readers());
    verify_workload(&fleet, writers, readers).await;
}

/// Proves that the test above can fail: on disks that only pretend to sync, acknowledged writes are lost.
#[tokio::test(flavor = "multi_thread")]
async fn power_cut_loses_writes_if_disks_ignore_sync() {
    let mut fleet =
        Fleet::start_with(1, 1, FleetOptions { disks: Disks::IgnoreSyncs, ..FleetOptions::default() }).await;
    let operator = fleet.operator();
    operator.until_live(operator.create_bound("A", b"acknowledged").await).await;
    assert_eq!(fleet.reader("edge-1").get("A").await.unwrap().value, b"acknowledged");

    fleet.cut_power();
    fleet.start_node("control-1").await;

    let show = v1::ShowSecretRequest { secret: Some(operator.secret("A")) };
    assert_eq!(operator.client.show_secret(show).await.unwrap_err().kind(), ErrorKind::NotFound);
}
