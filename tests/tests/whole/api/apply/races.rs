//! Changes that others make between a plan and its steps, and a run that is killed.

use serde_json::Value;
use tests::{
    process::{FleetOptions, Server, until},
    support::fleet::contexts,
};

use super::{Fixture, file};

const START: &str = r#"
[members.ana]
[members.bob]
[stores.db]
rollout.stages = ["10%"]
rotations = [{ secrets = ["A"], every = "30d" }]
[stores.empty]
[consumers.old]
[apps.shop]
project = "shop"
bindings.DB = "db/A"
[rules."github/shop"]
consumer = "shop"
claims.repository_id = 7
"#;

#[tokio::test(flavor = "multi_thread")]
async fn step_does_not_overwrite_a_change_made_since_the_plan() {
    let fixture = Fixture::start().await;
    let secrets = ["A", "B", "C"].map(|name| format!("\n-a acme secret create db/{name}")).concat();
    fixture.operate(&format!("-a acme store create db{secrets}")).await;

    // Each case has a text in the file, our replacement for it, and the replacement that somebody else applies first.
    for (text, ours, theirs) in [
        ("db/A", "db/B", "db/C"),
        ("bindings.DB = \"db/A\"", "", "bindings.DB = \"db/C\""),
        ("bindings.DB = \"db/A\"", "bindings.DB = \"db/B\"", ""),
        ("10%", "20%", "30%"),
        ("rollout.stages = [\"10%\"]", "rollout.stages = [\"20%\"]", ""),
        ("\"30d\"", "\"40d\"", "\"50d\""),
        ("\"30d\"", "\"30d\", window = \"01:00-02:00\"", "\"30d\", window = \"03:00-04:00\""),
        ("project = \"shop\"", "project = \"ours\"", "project = \"theirs\""),
        ("_id = 7", "_id = 8", "_id = 9"),
        ("[stores.empty]", "[stores.empty]\nscopes = [\"workers\", \"dex\"]", "[stores.empty]\nscopes = []"),
        ("[consumers.old]", "", "[consumers.old]\nreaders = [\"ana\"]"),
        ("[members.bob]", "", "[members.bob]\nroles = \"admin\""),
    ] {
        fixture.apply(0, "--prune", &file(START)).await;
        let plan = fixture.plan(&file(&START.replace(text, ours))).await;
        fixture.apply(0, "--prune", &file(&START.replace(text, theirs))).await;
        let expected = fixture.export().await;

        let error = plan.steps[0].run(&fixture.client).await.expect_err(ours);
        assert_eq!(error.error.reason, "effects_not_expected", "{text} -> {ours}");
        assert_eq!(fixture.export().await, expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn step_does_not_take_over_secrets_written_since_the_plan() {
    let fixture = Fixture::start().await;
    fixture.apply(0, "", &file("[stores.old]")).await;
    let plan = fixture.plan(&file("[apps.new]")).await;
    fixture.operate("-a acme secret create old/A\n-a acme store create new\n-a acme secret create new/A").await;

    let mut reasons = Vec::new();
    for step in &plan.steps {
        reasons.push(step.run(&fixture.client).await.unwrap_err().error.reason.clone());
    }
    assert_eq!(reasons, ["app_name_in_use", "store_not_empty"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn change_to_something_else_does_not_disturb_a_plan() {
    let fixture = Fixture::start().await;
    fixture.apply(0, "", &file("[members.ana]\n[apps.shop]")).await;
    let wanted = file("[members.ana]\n[apps.shop]\nproject = \"shop\"\nroles.ana = \"admin\"");
    let plan = fixture.plan(&wanted).await;

    fixture.operate("-a acme secret create shop/DB\n-a acme role grant ana reporter@acme").await;
    for step in &plan.steps {
        step.run(&fixture.client).await.unwrap();
    }
    assert!(fixture.apply(0, "--dry-run", &wanted).await.stdout.contains("0 to add, 0 to change"));
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_run_is_completed_by_the_next() {
    // The rate limit makes a run slow enough to be killed on the way.
    let control = "[rates]\nwrites_per_second = 10\nwrites_burst = 1\n".to_owned();
    let fixture = Fixture::start_with(0, FleetOptions { control, ..FleetOptions::default() }).await;
    let wanted = file(&String::from_iter((0..50).map(|index| format!("[consumers.reader-{index}]\n"))));
    let path = fixture.fleet.dir().join("access.toml");
    std::fs::write(&path, &wanted).unwrap();

    let config = contexts(&fixture.fleet);
    let environment = [("CINNABAR_CONFIG", config.to_str().unwrap())];
    let log = fixture.fleet.dir().join("apply.log");
    let run = Server::start("apply", &["apply", "-f", path.to_str().unwrap()], &environment, &log, None);
    until("the first step", async || {
        let listed: Value = fixture.operate("--format json -a acme consumer list").await.parse().unwrap();
        listed.get(0).map(drop).ok_or_else(|| run.log())
    })
    .await;
    run.kill();

    fixture.apply(0, "", &wanted).await;
    fixture.apply(0, "--prune --dry-run --exit-code", &wanted).await;
}
