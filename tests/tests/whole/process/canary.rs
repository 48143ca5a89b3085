//! Checks on real processes that no plaintext leaks (guarantee P2). Canary values are written in every possible way.
//! Afterwards they must not be found in any file, log, metric, error, argument or environment, nor in the memory of any
//! node once all clients have disconnected. The same holds for tokens, except in the files that are meant to hold them.
//!
//! Every other test of whole processes carries one canary ([`tests::canary::Canary`]). This one has several, and sends
//! them everywhere.

use std::{collections::BTreeSet, fs, path::PathBuf, time::Duration};

use tests::{
    canary::{Needle, Search, format_leaks, record_client_output},
    process::{Cluster, Server, until},
    support::canary::{ExercisedCluster, use_values_everywhere},
};

#[tokio::test]
async fn values_and_tokens_are_never_leaked() {
    let ExercisedCluster { cluster, operator, needles, said, shown, token_file } = use_values_everywhere().await;
    drop(operator);

    let search = Search::new(&needles.each_ref());
    let token_files: [PathBuf; 3] =
        [cluster.data().join("keys/operator.token"), cluster.cli_dir().join("contexts.toml"), token_file];
    for file in &token_files {
        assert!(
            !search.bytes("", &fs::read(file).unwrap()).is_empty(),
            "{} holds a token, and the search finds it",
            file.display()
        );
    }

    let mut found = BTreeSet::new();
    for text in &said.0 {
        found.extend(search.bytes("an error or output", text.as_bytes()));
    }
    for text in &shown {
        found.extend(search.bytes("metrics or /proc", text.as_bytes()));
    }
    for dir in [cluster.data(), cluster.logs(), cluster.cli_dir()] {
        let (files, sightings) = search.dir(&dir, &token_files);
        assert!(files > 0, "{} holds files", dir.display());
        found.extend(sightings);
    }
    assert_eq!(found, BTreeSet::new(), "found: {}", format_leaks(&found));

    // Check that the search was meaningful.
    let snapshots = fs::read_dir(cluster.control_config().node.data_dir.join("raft/snapshots")).unwrap().count();
    assert!(snapshots > 0, "a snapshot file was written and searched");
    let traced = cluster.servers().all(|server| server.log().contains("TRACE"));
    assert!(traced, "the logs were written at the level trace");
    assert_search_finds_planted_needles(&cluster, &search, &needles, &token_files);
}

/// Proves that the leak scan works. Writes every encoding of each searched value into a file of an edge, and expects
/// the scan to find it.
fn assert_search_finds_planted_needles(
    cluster: &Cluster,
    search: &Search,
    needles: &[Needle],
    token_files: &[PathBuf],
) {
    // The file gets a new directory, because everything else there was searched before.
    let dir = cluster.edge_data(1).join("planted");
    fs::create_dir(&dir).unwrap();
    let plant = dir.join("file");

    for needle in needles {
        for (form, bytes) in needle.forms() {
            fs::write(&plant, [&[0; 5000][..], bytes, &[0; 5000]].concat()).unwrap();
            let (_, found) = search.dir(&dir, token_files);
            assert!(
                found.iter().any(
                    |sighting| sighting.form == form && sighting.location.starts_with(&plant.display().to_string())
                ),
                "{form} was not found"
            );
        }
    }
}

#[tokio::test]
async fn leak_scan_covers_files_output_and_arguments() {
    leave_canary_everywhere(&["cmdline of leaky", "what a client was told", "a file's name"]).await;
}

#[tokio::test]
#[ignore = "needs root: it reads the memory and the environment of a hardened process"]
async fn leak_scan_covers_memory_and_environment() {
    leave_canary_everywhere(&["environ of leaky", "the memory of leaky"]).await;
}

/// Leaks a cluster's canary in every possible way. The search must find it in a file and at the `expected` locations,
/// and dropping the cluster must panic.
async fn leave_canary_everywhere(expected: &[&str]) {
    let mut cluster = Cluster::prepare(1);
    cluster.start_control().await;
    let value = cluster.canary().value().to_owned();

    let leak_dir = cluster.data().join("leaves");
    fs::create_dir(&leak_dir).unwrap();
    let file = leak_dir.join(format!("{value}.toml"));
    fs::copy(cluster.edge_file(1), &file).unwrap();
    let log = leak_dir.join("log");
    let health = cluster.edge_config(1).listen.health;
    let leaky = Server::start(
        "leaky",
        &["server", "edge", "--config", &file.display().to_string()],
        &[("LEAK", &value)],
        &log,
        Some(health),
    );
    until("the node to respond", async || leaky.health("/livez").map_err(|error| error.to_string())).await;

    let leaked_file = leak_dir.join("left");
    fs::write(&leaked_file, value.bytes().map(|byte| format!("{byte:02x}")).collect::<String>()).unwrap();
    record_client_output(&format!("a table with {value} in it"));

    let found = cluster.canary().find_leaks(vec![leaky], &leak_dir, Duration::ZERO);
    let leaked_file = leaked_file.display().to_string();
    for location in expected.iter().copied().chain([leaked_file.as_str()]) {
        assert!(
            found.iter().any(|sighting| sighting.location.starts_with(location)),
            "not found: {location}; found:{}",
            format_leaks(&found)
        );
    }

    let message = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| drop(cluster))).unwrap_err();
    let message = message.downcast_ref::<String>().unwrap();
    assert!(
        message.starts_with("P2: a secret's value was left behind:") && message.contains(&leaked_file),
        "{message}"
    );
}
