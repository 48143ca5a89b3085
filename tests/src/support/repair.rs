//! Corrupts a voter's Raft files, and checks the recovery.

use std::{
    fs,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
};

use wire::v1;

use super::fleet::{
    hash_files, log, other_controls, text, until_diagnosed, until_healthy, until_not_ready, until_served_fresh,
};
use crate::process::{Fleet, FleetOptions, Role, until};

pub const CANNOT_REPAIR: &str = "cannot repair this node yet";

/// Starts a cluster in which `DB` has version 1 on every node.
pub async fn start_cluster(voters: usize, edges: usize, control: &str) -> Fleet {
    let fleet =
        Fleet::start_with(voters, edges, FleetOptions { control: control.to_owned(), ..FleetOptions::default() }).await;
    fleet.operator().create_bound("DB", b"one").await;
    assert_version_everywhere(&fleet, 1).await;
    fleet
}

pub async fn read_version(fleet: &Fleet, node: &str) -> u64 {
    let operator = fleet.operator_at(&[node]);
    let request = v1::ShowSecretRequest { secret: Some(operator.secret("DB")) };
    let read = async || operator.client.show_secret(request.clone()).await.map_err(|error| error.error.to_string());
    until(&format!("a consistent read at {node}"), read).await.current_version
}

pub async fn assert_version_everywhere(fleet: &Fleet, version: u64) {
    for node in fleet.names(Role::Control) {
        assert_eq!(read_version(fleet, &node).await, version, "at {node}");
    }
}

pub async fn until_logged(fleet: &Fleet, node: &str, expected: &str) {
    until(&format!("{node} to log: {expected}"), async || {
        let log = log(fleet, node);
        if log.contains(expected) { Ok(()) } else { Err(log) }
    })
    .await;
}

/// Lists the segments or the snapshot files of a node, oldest first.
pub fn list_files(fleet: &Fleet, node: &str, dir: &str) -> Vec<PathBuf> {
    let paths = fs::read_dir(fleet.data(node).join("raft").join(dir)).unwrap().map(|entry| entry.unwrap().path());
    let mut files: Vec<_> = paths
        .filter(|path| path.extension().is_some_and(|extension| extension == "seg" || extension == "snap"))
        .collect();
    files.sort();
    files
}

/// Flips one bit in place, at this percentage of the used bytes.
pub fn flip_bit(path: &Path, percent: usize) {
    let bytes = fs::read(path).unwrap();
    let used = bytes.chunks(512).rposition(|sector| sector != [0; 512]).unwrap() * 512;
    let offset = used * percent / 100;

    let file = fs::OpenOptions::new().write(true).open(path).unwrap();
    file.write_all_at(&[bytes[offset] ^ 1], offset as u64).unwrap();
}

pub async fn stop_and_corrupt_log(fleet: &mut Fleet, node: &str, percent: usize) {
    fleet.stop(node).await;
    flip_bit(&list_files(fleet, node, "log")[0], percent);
}

/// Saves a backup from a stopped node's directory, and returns its path.
pub async fn save_from_data(fleet: &Fleet, node: &str) -> String {
    let backup = text(&fleet.dir().join(format!("{node}.cbsnap")));
    fleet
        .cli
        .ok(&[
            "backup",
            "save",
            &backup,
            "--from-data",
            &text(&fleet.data(node)),
            "--config",
            &text(&fleet.config(node)),
        ])
        .await;
    backup
}

/// Corrupts the logs of all followers, and follows the guide on quorum loss.
pub async fn recover_from_the_only_intact_voter(voters: usize) {
    let mut fleet = start_cluster(voters, 1, "").await;
    let intact = fleet.leader().await;
    let corrupt = other_controls(&fleet, &intact);
    let hash_corrupt =
        |fleet: &Fleet| corrupt.iter().map(|node| hash_files(&fleet.data(node).join("raft"))).collect::<Vec<_>>();

    for node in &corrupt {
        stop_and_corrupt_log(&mut fleet, node, 50).await;
    }
    let before = hash_corrupt(&fleet);

    for node in &corrupt {
        fleet.launch(node);
    }
    for node in &corrupt {
        until_diagnosed(&fleet, &[("control_went_back", node), ("no_majority", &intact)]).await;
        until_not_ready(&mut fleet, node, "Recover from quorum loss").await;
        until_logged(&fleet, node, CANNOT_REPAIR).await;
    }

    for node in fleet.names(Role::Control) {
        fleet.stop(&node).await;
    }
    assert_eq!(hash_corrupt(&fleet), before);

    let backup = save_from_data(&fleet, &intact).await;
    super::restores::restore_node(&mut fleet, &intact, &[&backup]).await;
    until_healthy(&fleet).await;
    until_served_fresh(&fleet, "edge-1", b"one").await;
}
