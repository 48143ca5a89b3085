//! Rollouts in a cluster of whole processes. The canary `edge-1` reaches the control plane only through a relay.

use std::fs;

use tests::{
    process::{Fleet, Server, Tier, until},
    support::{
        fleet::text,
        restores::{restore_on_hold, take_over},
        rollouts::{roll_out, start, until_read, until_rollout},
    },
};
use wire::v1::{self, RolloutState};

/// Waits for a value on the canary. Inspection reads do not count towards rollout health.
async fn until_inspected(fleet: &Fleet, value: &str) {
    let config = client::Config::unix(fleet.socket("edge-1")).reader(client::ReaderKind::Inspection, "");
    let reader = tests::process::Reader::new(client::Client::new(config).unwrap(), Fleet::ACCOUNT);
    until(value, async || {
        reader.get("DB").await.ok().filter(|found| found.value == value.as_bytes()).ok_or_else(String::new)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rollouts_stay_aborted_or_paused_after_restore() {
    check_rollouts_after_restore(&["--confirm-access"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rollouts_stay_aborted_or_paused_when_later_values_are_discarded() {
    check_rollouts_after_restore(&["--confirm-access", "--history", "backup"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rollout_is_paused_by_a_restore_that_finds_no_gap() {
    let mut fleet = start(1).await;
    roll_out(&fleet, "new", "canary=true,100%", "1h").await;
    let backup = text(&fleet.dir().join("saved.cbsnap"));
    fleet.cli.ok(&["backup", "save", &backup]).await;
    fleet.cli.ok(&["rollout", "pause", "default/DB"]).await;

    restore_on_hold(&mut fleet, "control-1", &[&backup]).await;
    let plan = take_over(&mut fleet, "control-1", &["--confirm-access"]).await.json();
    assert!(plan["to_check"].to_string().contains("is paused"), "{plan}");
    let operator = fleet.operator();
    let request = v1::ShowRolloutRequest { secret: Some(operator.secret("DB")), id: None };
    assert_eq!(operator.client.show_rollout(request).await.unwrap().state(), RolloutState::Paused);
}

/// The restore learns of the abort from the edge's replica, and pauses every other rollout.
async fn check_rollouts_after_restore(options: &[&str]) {
    let mut fleet = Fleet::start(1, 1).await;
    let backup = text(&fleet.dir().join("saved.cbsnap"));
    for name in ["DB", "API"] {
        fleet.operator().create_bound(name, b"old").await;
        let run = fleet
            .cli
            .pipe(b"wrong", &["secret", "set", &format!("default/{name}"), "--stages", "50%", "--soak", "1h"])
            .await;
        assert_eq!(run.code, 0, "{run:?}");
    }

    fleet.cli.ok(&["backup", "save", &backup]).await;
    fleet.cli.ok(&["rollout", "abort", "default/DB"]).await;
    fleet.cli.ok(&["rollout", "pause", "default/API"]).await;
    fleet.operator().until_live(fleet.operator().create_bound("LATER", b"value").await).await;

    restore_on_hold(&mut fleet, "control-1", &[&backup]).await;
    take_over(&mut fleet, "control-1", options).await;
    let operator = fleet.operator();
    let position = operator.create_bound("AFTER", b"value").await;
    assert_eq!(fleet.reader("edge-1").get_at("DB", position).await.unwrap().value, b"old");

    let running = fleet.cli.ok(&["rollout", "list"]).await.stdout;
    assert!(running.lines().all(|line| !line.contains("DB") || line.contains("aborted")), "{running}");
    let other = operator
        .client
        .show_rollout(v1::ShowRolloutRequest { secret: Some(operator.secret("API")), id: None })
        .await
        .unwrap();
    assert_eq!(other.state(), RolloutState::Paused);
}

#[tokio::test(flavor = "multi_thread")]
async fn render_resumes_health_reporting_after_edge_restart() {
    let mut fleet = start(1).await;
    // The second stage adds no edge, but the canary must report its health once more.
    roll_out(&fleet, "new", "canary=true,100%", "100ms").await;
    fleet.cli.ok(&["rollout", "pause", "default/DB"]).await;

    let [plan, file] = ["render.toml", "db"].map(|name| fleet.dir().join(name));
    let socket = fleet.socket("edge-1");
    fs::write(&plan, format!("consumer = 'worker/web'\nedge = {socket:?}\n[[file]]\npath = {file:?}\nsecret = 'DB'\n"))
        .unwrap();
    let _render =
        Server::start("render", &["render", &text(&plan), "--watch"], &[], &fleet.logs().join("render.log"), None);
    until("the file to hold the candidate", async || match fs::read_to_string(&file) {
        Ok(content) if content == "new" => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;

    fleet.kill("edge-1");
    fleet.start_node("edge-1").await;
    fleet.cli.ok(&["rollout", "resume", "default/DB"]).await;
    until_rollout(&fleet, RolloutState::Promoted, 2, "").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn watched_candidate_is_evidence_only_once_its_use_is_reported() {
    let fleet = start(1).await;
    let client = fleet.reader("edge-1").client;
    let consumer = Some(fleet.operator().web());
    let mut watch = client.watch_all(v1::WatchAllRequest { consumer: consumer.clone(), ..Default::default() });
    watch.next().await.unwrap();

    roll_out(&fleet, "new", "canary=true", "100ms").await;
    while watch.next().await.unwrap().by_name["DB"].value != b"new" {}

    // The next update is the idle one, many soak times later.
    let candidate = watch.next().await.unwrap().by_name["DB"].clone();
    assert_eq!(candidate.fallback_version, 1);
    let shown = v1::ShowSecretRequest { secret: Some(fleet.operator().secret("DB")) };
    assert_eq!(fleet.operator().client.show_secret(shown).await.unwrap().current_version, 1);

    let report = v1::ReportUseRequest { consumer, tags: vec![candidate.tag], following: true, ..Default::default() };
    until("the promotion", async || {
        client.report_use(report.clone()).await.unwrap();
        let is_promoted = watch.next().await.unwrap().by_name["DB"].fallback_version == 0;
        is_promoted.then_some(()).ok_or_else(String::new)
    })
    .await;
    until_rollout(&fleet, RolloutState::Promoted, 1, "").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rollout_waits_for_leftover_child_processes() {
    let fleet = start(1).await;
    roll_out(&fleet, "wrong", "canary=true", "2s").await;
    until_inspected(&fleet, "wrong").await;

    let socket = text(&fleet.socket("edge-1"));
    let gate = text(&fleet.dir().join("gate"));
    let script =
        r#"[ "$DB" != old ] || exit 0; trap '' TERM; (until [ -e "$0" ]; do sleep 0.1; done; echo lingered) & exit 3"#;
    let command =
        ["exec", "worker/web", "--edge", &socket, "--on-change", "restart", "--", "/bin/sh", "-c", script, &gate];
    let open_gate = async {
        until_rollout(&fleet, RolloutState::Waiting, 1, "is not running with the new value").await;
        fs::write(&gate, "").unwrap();
    };

    assert_eq!(tokio::join!(fleet.cli.ok(&command), open_gate).0.stdout, "lingered\n");
    until_rollout(&fleet, RolloutState::Failed, 1, "exited with code 3").await;
}

/// The command fails with the rollout's candidate. The secret was unbound meanwhile, so the old value is unavailable.
#[tokio::test(flavor = "multi_thread")]
async fn exec_exits_when_no_fallback_value_exists() {
    let fleet = start(1).await;
    roll_out(&fleet, "wrong", "canary=true", "1h").await;
    until_read(&fleet, "edge-1", "wrong").await;

    let socket = text(&fleet.socket("edge-1"));
    let running = fleet.dir().join("running");
    let script = r#": >"$0"; while [ -e "$0" ]; do sleep 0.1; done; exit 3"#;
    let file = text(&running);
    let command =
        ["exec", "worker/web", "--edge", &socket, "--on-change", "restart", "--", "/bin/sh", "-c", script, &file];
    let unbind = async {
        until("the command to run", async || {
            running.exists().then_some(()).ok_or_else(|| "it has not started".to_owned())
        })
        .await;
        fleet.cli.ok(&["consumer", "unbind", "worker/web", "DB", "--wait"]).await;
        fs::remove_file(&running).unwrap();
    };

    tokio::join!(fleet.cli.expect(3, &command), unbind);
}

#[tokio::test(flavor = "multi_thread")]
async fn rollout_tolerates_the_allowed_number_of_unresponsive_edges() {
    let mut fleet = start(1).await;
    fleet.add_to_tree("edge-2", Tier::Edge, &[]).await;
    until_read(&fleet, "edge-2", "old").await;
    fleet.kill("edge-2");

    let import =
        "secret import default - --update --stages canary=true --soak 500ms --silent-edges 1 --wait --timeout 3s";
    let import: Vec<_> = import.split(' ').collect();
    let (run, ()) = tokio::join!(fleet.cli.pipe(b"DB=new\nOTHER=new\n", &import), until_read(&fleet, "edge-1", "new"));

    assert!(run.code == 0 && run.stderr.contains("promoted"), "{run:?}");
}

/// The command fails with the old value too, so the candidate is not to blame and the rollout waits.
#[tokio::test(flavor = "multi_thread")]
async fn unrelated_outage_does_not_fail_the_rollout() {
    let fleet = start(1).await;
    let [socket, plan, file, outage, runs] =
        [fleet.socket("edge-1"), "render.toml".into(), "db".into(), "outage".into(), "runs".into()]
            .map(|path| text(&fleet.dir().join(path)));

    roll_out(&fleet, "new", "canary=true", "2s").await;
    until_inspected(&fleet, "new").await;
    let exec =
        ["exec", "worker/web", "--edge", &socket, "--on-change", "restart", "--", "/bin/sh", "-c", "echo $DB; exit 3"];
    assert_eq!(fleet.cli.expect(3, &exec).await.stdout, "new\nold\n");
    until_rollout(&fleet, RolloutState::Waiting, 1, "has exited").await;

    // The outage ends after the command has failed with the old value.
    let check = format!(
        "read V <{file}; echo $V >>{runs}; [ -e {outage} ] || exit 0; [ $V = new ] || /bin/rm {outage}; exit 1"
    );
    let target = format!("path = {file:?}\nsecret = 'DB'\non_change = ['/bin/sh', '-c', '{check}']");
    fs::write(&outage, "").unwrap();
    fs::write(&plan, format!("consumer = 'worker/web'\nedge = {socket:?}\n[[file]]\n{target}")).unwrap();

    let _render = Server::start("render", &["render", &plan, "--watch"], &[], &fleet.logs().join("render.log"), None);
    until_rollout(&fleet, RolloutState::Promoted, 1, "").await;
    assert!(fs::read_to_string(runs).unwrap().ends_with("new\nold\nold\nnew\n"));
}

#[tokio::test(flavor = "multi_thread")]
async fn cancelling_a_rollout_makes_its_candidate_unreadable() {
    let fleet = start(1).await;
    let run = async |stdin: &str, command: &str| {
        let run = fleet.cli.pipe(stdin.as_bytes(), &command.split(' ').collect::<Vec<_>>()).await;
        run.stdout + &run.stderr
    };
    let expect = async |stdin, command, text| {
        let printed = run(stdin, command).await;
        assert!(printed.contains(text), "{command}: {printed}");
    };

    fleet.operator().create_bound("OTHER", b"old").await;
    expect("DB=new\nOTHER=new", "secret import default - --update --stages canary=true --soak 500ms", "rollout show")
        .await;
    expect("", "secret list default", "pending,rollout-running").await;
    expect("", "rollout show default/DB", "OTHER (no known reader)").await;

    expect("third", "secret set default/OTHER --wait", "also ends the rollout of default/DB").await;
    expect("", "secret list default", "active,rollout-dropped").await;
    until("the finding", async || {
        let report = run("", "doctor --all").await;
        if report.contains("rollout_dropped") { Ok(()) } else { Err(report) }
    })
    .await;

    fleet.cli.expect(3, &["get", "worker/web", "DB", "--exact", "2", "--edge", &text(&fleet.socket("edge-1"))]).await;
    let exposed = fleet.cli.ok(&["--format", "json", "node", "exposure", "edge-1"]).await.json();
    assert!(exposed.to_string().contains(r#""versions":[1,2]"#), "{exposed}");

    fleet.cli.ok(&["key", "reseal"]).await;
    tokio::join!(fleet.cli.ok(&["rollout", "retry", "default/DB", "--wait"]), until_read(&fleet, "edge-1", "new"));
}

#[tokio::test(flavor = "multi_thread")]
async fn supervisor_runs_candidate_again_after_rollout_retry() {
    let fleet = start(1).await;
    let socket = text(&fleet.socket("edge-1"));
    let fixed = text(&fleet.dir().join("fixed"));
    let script = r#"[ $DB = old ] || [ -e "$0" ] || exit 1; exec /bin/sleep 600"#;
    let exec = [
        "exec",
        "worker/web",
        "--edge",
        &socket,
        "--on-change",
        "restart",
        "--spread",
        "0s",
        "--",
        "/bin/sh",
        "-c",
        script,
        &fixed,
    ];
    let _service = Server::start("service", &exec, &[], &fleet.logs().join("service.log"), None);

    roll_out(&fleet, "new", "canary=true", "2s").await;
    until_rollout(&fleet, RolloutState::Failed, 1, "").await;

    fs::write(&fixed, "").unwrap();
    fleet.cli.ok(&["rollout", "retry", "default/DB", "--wait"]).await;
}
