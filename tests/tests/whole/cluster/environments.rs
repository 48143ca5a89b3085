//! Environments in a whole cluster. The disk and the keys of a staging edge must open no value of production.

use std::collections::BTreeSet;

use tests::{
    process::{Fleet, Tier, until},
    support::{
        apps::{AppCluster, assert_contains},
        domains::run,
        fleet::{text, until_diagnosed},
        restores::restore_node,
    },
};
use wire::v1;

use super::{
    domains::{Thief, write},
    revocation::state,
};

async fn pipe(fleet: &Fleet, code: i32, stdin: &str, line: &str) -> String {
    let run = fleet.cli.pipe(stdin.as_bytes(), &Vec::from_iter(line.split_whitespace())).await;
    assert_eq!(run.code, code, "{line}: {run:?}");
    run.stdout + &run.stderr
}

async fn get(fleet: &Fleet, code: i32, edge: &str, app: &str) -> String {
    pipe(fleet, code, "", &format!("-q get {app} KEY --edge {}", text(&fleet.socket(edge)))).await
}

/// Returns the stolen values whose names start with `prod`.
fn keep_production(opened: BTreeSet<String>) -> Vec<String> {
    opened.into_iter().filter(|value| value.starts_with("prod")).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn staging_edge_opens_no_production_value_that_it_never_held() {
    let mut fleet = Fleet::start(1, 0).await;
    for name in ["staging", "prod"] {
        run(&fleet, &format!("environment set {name}")).await;
    }
    // Production's values pass through a staging edge, which is also a relay.
    fleet
        .add_to_tree_with("staging-1", Tier::RelayingEdge, &[], &["-a", Fleet::ACCOUNT, "--environment", "staging"])
        .await;
    fleet
        .add_to_tree_with("prod-1", Tier::Edge, &["staging-1"], &["-a", Fleet::ACCOUNT, "--environment", "prod"])
        .await;
    fleet.add_to_tree_with("both", Tier::Edge, &[], &["-a", Fleet::ACCOUNT, "--environment", "staging,prod"]).await;
    let thieves = [Thief::rob(&fleet, "staging-1").await, Thief::rob(&fleet, "both").await];

    pipe(&fleet, 0, "KEY=staging-1\nFLAG=promoted", "app create shop-staging --environment staging --from -").await;
    pipe(&fleet, 0, "KEY=prod-1", "app create shop-prod --environment prod --from -").await;
    pipe(&fleet, 0, "KEY=before-the-move", "app create mover --environment staging --from -").await;
    run(&fleet, "app promote shop-staging shop-prod FLAG --yes --wait").await;
    assert_eq!(get(&fleet, 0, "prod-1", "shop-prod").await.trim(), "prod-1");
    assert_contains(
        &get(&fleet, 4, "staging-1", "shop-prod").await,
        &["cinnabar environment set prod --add-edge staging-1"],
    );
    let mut history = vec![state(&fleet).await];

    // The backup is older than the move and the removal, which only the edges' replicas have.
    let backup = text(&fleet.dir().join("before.cbsnap"));
    run(&fleet, &format!("backup save {backup}")).await;
    run(&fleet, "store move mover --environment prod --yes").await;
    write(&fleet, "set", "mover/KEY", "prod after the move").await;
    history.push(state(&fleet).await);

    run(&fleet, "environment set prod --remove-edge both --yes").await;
    assert_contains(&pipe(&fleet, 0, "", "node exposure both").await, &["shop-prod", "mover"]);
    write(&fleet, "set", "shop-prod/KEY", "prod after the removal").await;
    get(&fleet, 4, "both", "shop-prod").await;
    assert_eq!(get(&fleet, 0, "both", "shop-staging").await.trim(), "staging-1");
    history.push(state(&fleet).await);

    run(&fleet, "key rotate kek --reseal").await;
    write(&fleet, "set", "shop-prod/KEY", "prod after the rotation").await;
    history.push(state(&fleet).await);

    restore_node(&mut fleet, "control-1", &[&backup]).await;
    write(&fleet, "set", "shop-prod/KEY", "prod after the restore").await;
    write(&fleet, "set", "mover/KEY", "prod after the restored move").await;
    assert_eq!(get(&fleet, 0, "prod-1", "mover").await.trim(), "prod after the restored move");
    history.push(state(&fleet).await);

    let [of_staging, of_both] = thieves.map(|thief| thief.open_all(&history));
    assert!(["staging-1", "promoted", "before-the-move"].iter().all(|value| of_staging.contains(*value)));
    assert_eq!(keep_production(of_staging), [""; 0]);
    assert_eq!(keep_production(of_both), ["prod after the move", "prod-1"]);
}

/// Goes back to a backup from before several moves and renames. The restore learns of them from a later backup.
#[tokio::test(flavor = "multi_thread")]
async fn restore_to_an_earlier_time_keeps_boundaries() {
    let mut fleet = Fleet::start(1, 0).await;
    let run_all = async |fleet: &Fleet, lines: &str| {
        for line in lines.lines() {
            pipe(fleet, 0, "KEY=saved", line).await;
        }
    };
    for edge in ["web", "box", "test"] {
        fleet.add_edge(edge).await;
    }
    let before = "account quota set --stores 20
        environment set staging --add-edge test
        environment set other --add-edge web
        app create promoted --environment staging --from -
        store create shared --environment staging
        consumer bind promoted --store shared
        app create demoted --environment other --project shop --from -
        app create emptied --environment other --from -
        secret delete emptied/KEY --force --yes
        app create back --environment other --from -
        app create live --environment staging --from -
        app create next --environment staging --from -
        app create bill --environment staging --from -";
    run_all(&fleet, before).await;
    let directory = fleet.dir().join("saved");
    std::fs::create_dir(&directory).unwrap();
    let [first, second] = ["1.cbsnap", "2.cbsnap"].map(|name| text(&directory.join(name)));
    run(&fleet, &format!("backup save {first}")).await;
    let at = runtime::date_in_millis(runtime::RealClock::wall_millis());

    let after = "environment set prod --add-edge web,box
        consumer unbind promoted shared
        store move promoted --environment prod --yes
        store move shared --environment prod --yes
        consumer bind promoted --store shared
        secret set demoted/KEY --generate 20
        secret destroy demoted/KEY --exact 1 --yes
        store move demoted --environment staging --yes
        secret destroy emptied/KEY --yes
        store move emptied --environment staging --yes
        secret set back/KEY --generate 20
        secret destroy back/KEY --exact 1 --yes
        store move back --environment staging --yes
        store move back --environment other --yes
        app rename live retired
        app delete retired --yes
        app rename next live
        app rename bill billing
        app create bill --environment staging --yes
        app delete bill --yes
        node revoke box --yes";
    run_all(&fleet, after).await;
    fleet.kill("box");
    fleet.lose_disk("box");
    fleet.add_edge("box").await;
    run(&fleet, &format!("backup save {second}")).await;

    let plan = restore_node(&mut fleet, "control-1", &[&text(&directory), "--at", &at]).await.json();
    assert_contains(
        &plan["withdrawn"].to_string(),
        &["node box", "the store promoted", "the store shared", "the store demoted", "the store emptied"],
    );

    // A store that has moved reaches neither its former edges nor its later ones.
    write(&fleet, "set", "live/KEY", "after the restore").await;
    write(&fleet, "create", "back/LATER", "after the restore").await;
    for edge in ["test", "web"] {
        for app in ["promoted", "demoted"] {
            get(&fleet, 4, edge, app).await;
        }
    }
    for (edge, app) in [("test", "bill"), ("test", "next"), ("web", "back")] {
        assert_eq!(get(&fleet, 0, edge, app).await.trim(), "saved");
    }

    // The store has lost nothing while it waited.
    run(&fleet, "store move demoted --environment other --yes").await;
    until("the edge to get the store", async || {
        let run = fleet.cli.try_run(&["get", "demoted", "KEY", "--edge", &text(&fleet.socket("web"))]).await;
        if run.stdout.contains("saved") { Ok(()) } else { Err(format!("{run:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn label_becomes_a_boundary_only_after_its_readers_are_named() {
    let mut cluster = AppCluster::start_at_level(11, 2).await;
    for (app, label) in [("shop-prod", "prod"), ("shop-dev", "dev")] {
        cluster
            .expect(0, "KEY=value", &format!("app create {app} --project shop --environment {label} --from -"))
            .await;
    }
    // 0.4.0 rejects this too, so a voter that accepted it would diverge.
    let consumer = v1::ConsumerRef {
        account: cluster.account.clone(),
        kind: v1::ConsumerKind::Worker.into(),
        name: "worker-secrets".into(),
    };
    let object = v1::NewSecret { name: "KEY".into(), value: "{}".into(), json_object: true, ..Default::default() };
    let request =
        v1::CreateAppWithValuesRequest { consumer: Some(consumer), secrets: vec![object], ..Default::default() };
    let rejected = cluster.fleet.operator().client.create_app_with_values(request).await.unwrap_err();
    assert_eq!(rejected.error.reason, "secret_not_markable");

    cluster.fleet.set_environment(&[]);
    for node in ["control-1", "edge-1", "edge-2"] {
        cluster.fleet.kill(node);
        cluster.fleet.start_node(node).await;
    }
    cluster.until_prints("cluster level raise --yes", "12").await;

    let fleet = &cluster.fleet;
    get(fleet, 0, "edge-2", "shop-prod").await;
    cluster.until_prints("doctor", "prod in account").await;
    cluster.expect(3, "", "app create other --environment new-label").await;

    cluster.until_prints("environment set prod --add-edge edge-1 --dry-run", "worker/shop-prod on edge-2").await;
    assert_contains(&cluster.expect(2, "", "environment set prod --add-edge edge-1").await, &["on edge-2", "--yes"]);
    get(fleet, 0, "edge-2", "shop-prod").await;

    cluster.ok("environment set prod --add-edge edge-1 --yes").await;
    cluster
        .until_prints(&format!("get shop-prod KEY --edge {}", text(&fleet.socket("edge-2"))), "not in the environment")
        .await;
    get(fleet, 0, "edge-1", "shop-prod").await;
    get(fleet, 0, "edge-2", "shop-dev").await;

    cluster.ok("environment set prod --add-edge edge-2").await;
    cluster.until_prints(&format!("get shop-prod KEY --edge {}", text(&fleet.socket("edge-2"))), "value").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn edge_with_every_environment_can_be_revoked_at_the_limit() {
    let mut fleet = Fleet::start(1, 1).await;
    fleet.add_edge("edge-2").await;
    let client = fleet.operator().client;
    let set = |number: usize| v1::SetEnvironmentRequest {
        account: Fleet::ACCOUNT.into(),
        name: format!("e{number}"),
        add_edges: vec!["edge-1".into(), "edge-2".into()],
        ..Default::default()
    };
    for number in 1..64 {
        client.set_environment(set(number)).await.unwrap();
    }
    assert_eq!(client.set_environment(set(64)).await.unwrap_err().error.reason, "too_many_domains");
    pipe(&fleet, 0, "KEY=held", "app create shop --environment e63 --from -").await;

    let thief = Thief::rob(&fleet, "edge-2").await;
    let mut history = vec![state(&fleet).await];
    run(&fleet, "node revoke edge-2 --yes").await;
    write(&fleet, "set", "shop/KEY", "prod after the revocation").await;
    history.push(state(&fleet).await);

    assert_eq!(get(&fleet, 0, "edge-1", "shop").await.trim(), "prod after the revocation");
    let opened = thief.open_all(&history);
    assert!(opened.contains("held") && keep_production(opened).is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn own_secrets_follow_their_worker() {
    let fleet = Fleet::start(1, 1).await;
    let client = fleet.operator().client;
    let upload = async |name: &str, value: Option<&str>| {
        let module = v1::WorkerModule {
            name: "index.js".into(),
            kind: "esm".into(),
            content: "export default {}".into(),
            ..Default::default()
        };
        let own = |value: &str| v1::worker_binding::Target::OwnValue(v1::WorkerValue { value: value.into() });
        let bindings =
            Vec::from_iter(value.map(|value| v1::WorkerBinding { name: "KEY".into(), target: Some(own(value)) }));
        let script = v1::WorkerScript {
            main_module: module.name.clone(),
            modules: vec![module],
            bindings,
            ..Default::default()
        };
        let worker = Some(v1::WorkerRef { account: Fleet::ACCOUNT.into(), name: name.into() });
        let request = v1::UploadWorkerRequest {
            worker,
            script: Some(script),
            deploy: true,
            keep_own_secrets: true,
            ..Default::default()
        };
        client.upload_worker(request).await.map_err(|error| error.error.reason)
    };
    upload("old", Some("from before")).await.unwrap();
    run(&fleet, "environment set prod").await;
    let thief = Thief::rob(&fleet, "edge-1").await;

    assert_eq!(upload("new", Some("prod of new")).await.unwrap_err(), "worker_needs_environment");
    for worker in ["old", "new"] {
        run(&fleet, &format!("app create {worker} --environment prod")).await;
    }
    upload("new", Some("prod of new")).await.unwrap();

    until_diagnosed(&fleet, &[("worker_secret_misplaced", "")]).await;
    upload("old", None).await.unwrap();
    assert_contains(&pipe(&fleet, 0, "", "secret list worker-secrets-prod").await, &["old--KEY", "new--KEY"]);

    // Without its app, the Worker stays where its secrets are.
    run(&fleet, "app delete old --yes").await;
    upload("old", Some("prod of old")).await.unwrap();
    let opened = thief.open_all(&[state(&fleet).await]);
    assert!(opened.contains("from before") && keep_production(opened).is_empty());
}
