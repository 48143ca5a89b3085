//! Programs keep their variables through an upgrade, whichever release their `exec` is from.

use std::{path::Path, process::Command};

use tests::{
    process::{Fleet, FleetOptions, binary, run},
    support::apps::{AppCluster, EDGE},
};

use super::{NEWEST, find_release};

/// Returns the variables that `program exec` passes to `shop`, as sorted `NAME=VALUE` words.
async fn list_variables(cluster: &AppCluster, program: &Path, options: &str) -> String {
    let line = format!("exec shop {} {options} -- /usr/bin/env", cluster.as_reader("shop"));
    let mut command = Command::new(program);
    command.env_clear().args(line.split_whitespace());

    let run = run(&mut command, &line, b"", cluster.fleet.dir()).await;
    assert_eq!(run.code, 0, "{run:?}");
    let mut lines: Vec<_> = run.stdout.lines().filter(|line| !line.starts_with("CINNABAR")).collect();
    lines.sort_unstable();
    lines.join(" ")
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_exec_of_either_release_keeps_its_variables_through_an_upgrade() {
    let release = find_release();
    let options = FleetOptions { release: Some(release.clone()), direct: true, ..FleetOptions::default() };
    let mut cluster = AppCluster::from_fleet(Fleet::start_with(1, 1, options).await).await;

    cluster.create_store("shared", "BOTH=shared\nCOMMON=shared\nSINGLE=shared\n").await;
    cluster.create_app("shop", "BOTH=own\nDB=own\nENV=own\nSINGLE=own\n", "").await;
    cluster.ok("consumer bind shop --store shared").await;
    cluster.ok("consumer bind shop SINGLE=shared/SINGLE --wait").await;

    let unchanged = "COMMON=shared DB=own SINGLE=shared";
    let check = async |cluster: &AppCluster, expected_of_new: &str| {
        assert_eq!(list_variables(cluster, &release, "").await, unchanged);
        assert_eq!(list_variables(cluster, &binary(), "").await, expected_of_new);
        for program in [&release, &binary()] {
            let selected = list_variables(cluster, program, "--only DB,ENV --map OTHER=shared/BOTH").await;
            assert_eq!(selected, "DB=own ENV=own OTHER=shared");
        }
    };
    check(&cluster, unchanged).await;

    cluster.fleet.use_current_build();
    for node in ["control-1", EDGE] {
        cluster.fleet.stop(node).await;
        cluster.fleet.start_node(node).await;
    }
    check(&cluster, unchanged).await;

    // The only difference is that the app's own value now decides a name that used to be skipped.
    cluster.until_prints("cluster level raise --yes", &format!("feature level {NEWEST} is active")).await;
    cluster.create_token("shop").await;
    check(&cluster, &format!("BOTH=own {unchanged}")).await;
    assert_eq!(cluster.json("app list").await[0]["allowed"], serde_json::json!([]));
}
