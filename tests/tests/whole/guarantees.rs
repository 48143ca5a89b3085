//! Each guarantee has a test with real processes in this target. Those that belong to no other topic are here.

use std::{fs, process::Command};

use tests::{
    process::{Fleet, FleetOptions},
    support::{
        fleet::text,
        private_keys::{decrypt_keys, find_plaintext_keys},
        rollouts::{roll_out, until_read, until_rollout},
    },
};
use wire::v1::RolloutState;

#[test]
fn every_guarantee_names_a_test_of_this_target() {
    let list_tests = |options: &[&str]| {
        let output = Command::new(std::env::current_exe().unwrap()).arg("--list").args(options).output().unwrap();
        String::from_utf8(output.stdout).unwrap()
    };
    let quick = list_tests(&["--skip", "heavy_"]);
    let need_root = list_tests(&["--ignored"]);

    let is_covered = |section: &str| {
        let mut entries = section.split('`').map(|name| format!("::{name}: test"));
        entries.any(|entry| quick.contains(&entry) && !need_root.contains(&entry))
    };
    let sections = include_str!("../../../docs/reference/guarantees.md").split("\n## P").skip(1);
    assert_eq!(sections.map(is_covered).collect::<Vec<_>>(), [true; 12]);
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_edge_serves_again_without_the_control_plane() {
    let mut fleet = Fleet::start(1, 1).await;
    let position = fleet.operator().create_bound("DB", b"kept").await;
    fleet.operator().until_live(position).await;

    fleet.kill("control-1");
    assert_eq!(fleet.reader("edge-1").get("DB").await.unwrap().value, b"kept");

    fleet.kill("edge-1");
    fleet.start_node("edge-1").await;
    assert_eq!(fleet.reader("edge-1").get_at("DB", position).await.unwrap().value, b"kept");
}

#[tokio::test(flavor = "multi_thread")]
async fn binding_and_scope_are_checked_at_bind_and_at_lookup() {
    let fleet = Fleet::start(1, 1).await;
    let operator = fleet.operator();
    let reader = fleet.reader("edge-1");
    operator.create_bound("DB", b"value").await;
    operator.until_live(operator.bind("ALIAS", "DB").await).await;
    for name in ["DB", "ALIAS"] {
        assert_eq!(reader.get(name).await.unwrap().value, b"value");
    }

    operator.until_live(operator.unbind("ALIAS").await).await;
    assert_eq!(reader.get("ALIAS").await.unwrap_err().kind(), wire::ErrorKind::NotBound);

    fleet.cli.ok(&["secret", "edit", "default/DB", "--scope", "containers", "--wait"]).await;
    assert_eq!(reader.get("DB").await.unwrap_err().kind(), wire::ErrorKind::ScopeNotAllowed);
    let bound = fleet.cli.try_run(&["consumer", "bind", "worker/web", "ALIAS=default/DB"]).await;
    assert!(bound.code != 0 && bound.stderr.contains("scope"), "{bound:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_value_reaches_only_the_canary_and_is_rolled_back() {
    let fleet = Fleet::start(1, 2).await;
    let operator = fleet.operator();
    operator.create_bound("DB", b"old").await;
    fleet.cli.ok(&["node", "label", "edge-1", "canary=true"]).await;

    roll_out(&fleet, "bad", "canary=true", "1h").await;
    until_read(&fleet, "edge-1", "bad").await;
    operator.until_live(operator.create_bound("LATER", b"value").await).await;
    assert_eq!(fleet.reader("edge-2").get("DB").await.unwrap().value, b"old");

    let socket = text(&fleet.socket("edge-1"));
    let script = "echo $DB; [ $DB = old ] || exit 3";
    let service = ["exec", "worker/web", "--edge", &socket, "--on-change", "restart", "--", "/bin/sh", "-c", script];
    assert_eq!(fleet.cli.ok(&service).await.stdout, "bad\nold\n");
    until_rollout(&fleet, RolloutState::Failed, 1, "exited with code 3").await;
    until_read(&fleet, "edge-1", "old").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_with_a_keeper_store_no_plaintext_key() {
    let other_disk = tempfile::tempdir().unwrap();
    let key = other_disk.path().join("keeper.key");
    runtime::write_secret_file(&key, &Vec::from_iter(0..32)).unwrap();
    let keeper = format!("\n[[keeper]]\nname = 'file'\nkind = 'file'\npath = {key:?}\n");
    let options = FleetOptions { control: keeper.clone(), edge: keeper, ..Default::default() };
    let mut fleet = Fleet::start_with(1, 1, options).await;

    for node in ["edge-1", "control-1"] {
        fleet.kill(node);
        let keys = decrypt_keys(&fleet, node).await;
        let planted = fleet.data(node).join("planted");
        fs::write(&planted, &keys[1]).unwrap();
        assert_eq!(find_plaintext_keys(&fleet, node, &keys), [planted]);
    }
}
