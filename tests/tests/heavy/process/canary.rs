//! Canary values must not remain in any node's memory or environment (guarantee P2).

use std::{collections::BTreeSet, fs};

use tests::{
    canary::{Memory, Needle, PRIVILEGES_HINT, Search, format_leaks, random_alphanumeric},
    process::{Cluster, until},
    support::canary::{ExercisedCluster, use_values_everywhere},
};

#[tokio::test]
#[ignore = "needs root: it reads the memory and the environment of hardened processes"]
async fn heavy_canaries_are_absent_from_memory_and_environment() {
    let ExercisedCluster { cluster, operator, needles, .. } = use_values_everywhere().await;
    let search = Search::new(&needles.each_ref());
    for server in cluster.servers() {
        let environment = fs::read(format!("/proc/{}/environ", server.pid()))
            .unwrap_or_else(|error| panic!("{error}: {PRIVILEGES_HINT}"));
        assert!(String::from_utf8_lossy(&environment).contains("CINNABAR_ANY_PORT"), "the environment was looked at");
        assert_eq!(search.bytes(server.name(), &environment), BTreeSet::new());
    }

    let name = format!("NAME_{}", random_alphanumeric(40));
    operator.until_live(operator.create_bound(&name, b"no mark").await).await;
    drop(operator);
    assert_not_in_memory(&cluster, &needles[..3], &name).await;
}

/// No value may remain in memory once all clients that sent or read one have disconnected. A secret's name must be
/// found, which proves that the search works.
async fn assert_not_in_memory(cluster: &Cluster, values: &[Needle], name: &str) {
    let values = Search::new(&values.iter().collect::<Vec<_>>());
    let known = Search::new(&[&Needle::of("a name", name.as_bytes())]);

    for server in cluster.servers() {
        let limits = fs::read_to_string(format!("/proc/{}/limits", server.pid())).unwrap();
        let core = limits.lines().find_map(|line| line.strip_prefix("Max core file size")).unwrap();
        assert_eq!(core.split_whitespace().next(), Some("0"), "{} may leave a core dump", server.name());

        let mut memory = Memory::of(server.pid()).unwrap_or_else(|error| panic!("{error}"));
        let (bytes, found) = memory.search(&known, server.name());
        assert!(!found.is_empty(), "the secret's name is not in the {bytes} bytes searched on {}", server.name());

        until(&format!("{} to have freed all values", server.name()), async || {
            let (_, found) = memory.search(&values, server.name());
            if found.is_empty() { Ok(()) } else { Err(format_leaks(&found)) }
        })
        .await;
    }
}
