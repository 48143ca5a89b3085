//! What the cluster says about the use of secrets, and about its first rotation of one.

use tests::{
    process::{Fleet, FleetOptions, Server},
    support::{
        apps::{AppCluster, EDGE, SharedCluster, assert_contains},
        holders::{check_secrets_of_running_services, configure_rotator},
    },
};

use super::until_logs;

#[tokio::test(flavor = "multi_thread")]
async fn secrets_of_25_services_on_one_edge_are_never_unused() {
    check_secrets_of_running_services(25).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn holder_of_most_of_a_store_is_listed_for_exactly_its_versions() {
    let cluster = SharedCluster::join().await;
    let names: Vec<_> = (0..12).map(|number| format!("V{number}")).collect();
    cluster.create_app("shop", &names.iter().map(|name| format!("{name}=x\n")).collect::<String>(), "").await;
    let program = cluster.start_program("shop", &format!("--only {}", names[1..].join(",")), "echo up; exec sleep 600");
    until_logs(&program, "up").await;
    cluster.until_prints("secret usage shop/V1 --holders", "v1  ").await;

    cluster.expect(0, "y", "secret set shop/V1 --wait").await;
    cluster.expect(0, "y", "secret create shop/LATER --wait").await;
    for (name, expected) in [("V0", None), ("V1", Some(1)), ("V2", Some(1)), ("LATER", None)] {
        // The first result may come from the report before the writes.
        let line = format!("secret usage shop/{name} --holders");
        for _ in 0..2 {
            let holders = cluster.json(&line).await;
            assert_eq!(holders["holders"][0]["version"].as_u64(), expected, "{name}: {holders}");
            cluster.until_prints(&format!("--format json {line}"), "\"complete\": true").await;
        }
    }

    let outdated = cluster.json("app show shop").await["outdated"].clone();
    assert_eq!((outdated.as_array().unwrap().len(), &outdated[0]["variable"]), (1, &"V1".into()), "{outdated}");
}

#[tokio::test(flavor = "multi_thread")]
async fn template_that_reads_only_the_previous_value_holds_the_secret_until_its_edge_is_removed() {
    let cluster = AppCluster::start().await;
    cluster.create_app("shop", "KEY=one\n", "").await;
    cluster.expect(0, "two", "secret set shop/KEY --wait").await;
    std::fs::write(cluster.dir.join("template"), r#"{{ previous("KEY") }}"#).unwrap();
    let _render = super::failing::start_render(&cluster, "template = 'template'");

    cluster.until_prints("secret usage shop/KEY --holders", "v2  ").await;
    assert_contains(&cluster.ok("node remove edge-1 --yes").await, &["may look unused", "worker/shop on edge-1"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn crash_of_an_edge_is_named_but_does_not_hide_unused_secrets_forever() {
    let mut cluster = AppCluster::start().await;
    cluster.create_app("shop", "DB=one\n", "").await;
    cluster.fleet.kill(EDGE);
    cluster.fleet.start_node(EDGE).await;

    cluster.until_prints("secret usage shop/DB", "earlier reads were lost").await;
    assert_contains(&cluster.ok("app show shop").await, &["instances on these nodes may be missing: edge-1"]);
    cluster.until_prints("--format json secret list shop --unused-for 1s", "\"DB\"").await;
    assert_contains(
        &cluster.ok("secret list shop --unused-for 1s").await,
        &["lost reads before this period", "edge-1 on 20"],
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn reader_beyond_the_recorded_ones_has_an_unknown_last_read() {
    let options = FleetOptions { direct: true, edge: "reads_every = '200ms'\n".to_owned(), ..Default::default() };
    let cluster = AppCluster::from_fleet(Fleet::start_with(1, 1, options).await).await;
    cluster.create_store("shared", "KEY=one\n").await;

    let socket = cluster.fleet.socket(EDGE);
    for number in 0..33 {
        cluster.ok(&format!("consumer create worker/w{number}")).await;
        cluster.ok(&format!("consumer bind w{number} shared/KEY --wait")).await;
        cluster.ok(&format!("get w{number} KEY --edge {}", socket.display())).await;
    }

    cluster.until_prints("secret usage shared/KEY", "unknown").await;
    let rows = cluster.json("secret usage shared/KEY").await;
    assert!(
        rows.as_array().unwrap().iter().all(|row| row["last_read"].is_string() != (row["last_read_unknown"] == true)),
        "{rows}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn first_rotation_names_its_differences_only_to_a_reader_and_waits_after_a_rollback() {
    let mut cluster = AppCluster::start().await;
    let socket = cluster.fleet.socket(EDGE).display().to_string();
    cluster.fleet.cli.set_environment(&[("CINNABAR_EDGE", &socket)]);
    let file = "URL=postgres://shop:old@db/shop?options=-csearch_path%3Dapp\n";
    cluster.create_app("shop", file, "").await;
    cluster.create_store("unbound", file).await;

    for secret in ["shop/URL", "unbound/URL"] {
        let printed = cluster.ok(&format!("rotator enable {secret} --every 30d")).await;
        assert_contains(&printed, &["replaces the whole value"]);
    }
    let config = configure_rotator(&cluster, &["shop/URL", "unbound/URL"], "postgres://shop:{password}@db/shop");
    let arguments = ["rotator", "run", "--config", config.to_str().unwrap()];
    let _rotator = Server::start("rotator", &arguments, &[], &cluster.dir.join("rotator.out"), None);

    let printed = cluster.ok("secret rotate unbound/URL --wait").await;
    assert!(printed.contains("replaces the whole value") && !printed.contains("differs"), "{printed}");
    let printed = cluster.ok("secret rotate shop/URL --wait").await;
    assert_contains(&printed, &["URL differs in: the option options.", "cinnabar secret rollback shop/URL 1`"]);
    assert!(!printed.contains("search_path"), "{printed}");

    cluster.ok("secret rollback shop/URL 1 --wait").await;
    assert_contains(&cluster.ok("rotator list").await, &["rotation waits for `cinnabar secret rotate`"]);
    cluster.ok("secret rotate shop/URL --wait").await;
    assert!(!cluster.ok("rotator list").await.contains("rollback"));
}

#[tokio::test(flavor = "multi_thread")]
async fn rotation_goes_ahead_but_fails_while_a_built_value_has_the_old_password() {
    let cluster = AppCluster::start().await;
    cluster.create_app("shop", "PW=leaked\nURL=u:${PW}@db\n", "--references expand").await;
    cluster.ok("rotator enable shop/PW --every 30d").await;
    let config = configure_rotator(&cluster, &["shop/PW"], "{password}");
    let arguments = ["rotator", "run", "--config", config.to_str().unwrap()];
    let _rotator = Server::start("rotator", &arguments, &[], &cluster.dir.join("rotator.out"), None);

    assert_contains(
        &cluster.expect(1, "", "secret rotate shop/PW --wait").await,
        &["is done", "shop/URL still contains"],
    );
    assert_eq!(cluster.json("secret show shop/PW").await["version"], 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn plan_that_cannot_work_is_named_at_the_write_and_by_doctor() {
    let cluster = AppCluster::start().await;
    cluster.create_app("shop", "DB=one\nOTHER=one\n", "").await;
    let _render = super::failing::start_render(&cluster, "secret = 'DB'");
    cluster.until_prints("secret usage shop/DB --holders", "render").await;

    let strict = "--stages 50% --soak 1h --strict";
    cluster.ok(&format!("rollout default shop {strict}")).await;
    cluster.until_prints("--format json doctor", "only writes a file or Kubernetes Secret").await;
    assert_contains(
        &cluster.expect(0, "two", "secret set shop/DB").await,
        &["it is strict, but worker/shop on edge-1"],
    );
    assert!(!cluster.expect(0, "two", "secret set shop/OTHER").await.contains("it is strict"));

    cluster.ok("node label edge-1 canary=true").await;
    cluster.ok("rollout default shop --stages canary=true,50% --soak 1h").await;
    cluster.ok("node label edge-1 canary=false").await;
    assert_contains(&cluster.expect(0, "three", "secret set shop/OTHER").await, &["no edge has the label canary=true"]);
    cluster.until_prints("--format json doctor", "no edge has the label canary=true").await;
}
