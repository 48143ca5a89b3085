//! Properties of random files. Each file is applied on top of the one before it, so the plans also change and remove.

use std::fmt::Write;

use proptest::{
    prelude::*,
    sample::{select, subsequence},
    strategy::ValueTree,
    test_runner::TestRunner,
};

use super::{Fixture, file};

const MEMBERS: [&str; 3] = ["ana", "bob@example.com", "cluster:ana"];
const CONSUMERS: [&str; 4] = ["apps.\"shop\"", "apps.\"container/shop\"", "apps.\"web\"", "consumers.\"job\""];
const ALL_ENVIRONMENTS: &str = "environment = \"*\"\n";

/// Chooses one of several ways to set a key, or leaves it out.
fn any_line(ways: &[&str]) -> impl Strategy<Value = String> + use<> {
    select(Vec::from_iter(ways.iter().map(|way| format!("{way}\n")).chain([String::new()])))
}

fn any_roles(members: Vec<&'static str>) -> impl Strategy<Value = String> {
    let lines = members.into_iter().map(|member| {
        subsequence(vec!["admin", "deployer", "reporter"], 0..3)
            .prop_map(move |roles| format!("roles.{member:?} = {roles:?}\n"))
    });
    Vec::from_iter(lines).prop_map(|lines| lines.concat())
}

fn any_store(name: &'static str, members: Vec<&'static str>) -> impl Strategy<Value = String> {
    let scopes = select(vec!["[\"workers\", \"containers\"]", "[\"workers\", \"containers\", \"dex\"]"]);
    let rollout = any_line(&["rollout.stages = [\"10%\"]", "rollout = { stages = [\"5%\", \"50%\"], strict = true }"]);
    (scopes, any_roles(members), rollout).prop_map(move |(scopes, roles, rollout)| {
        format!("[stores.{name}]\n{ALL_ENVIRONMENTS}scopes = {scopes}\n{roles}{rollout}")
    })
}

fn any_consumer(table: &'static str, members: Vec<&'static str>) -> impl Strategy<Value = String> {
    let mut lines = vec![
        any_line(&["stores = [\"db\"]"]),
        any_line(&["bindings.DB = \"db/A\"", "bindings.DB = \"db/B\"", "bindings.DB = \"db\""]),
    ];
    if table.starts_with("apps") {
        let projects: &[_] =
            if table.contains("shop") { &["project = \"one\""] } else { &["project = \"one\"", "project = \"two\""] };
        lines.push(any_line(projects));
        lines.push(any_line(&["allow = [\"NODE_OPTIONS\"]", "allow = [\"TMPDIR\"]"]));
    }

    // The store `shop` has a table of its own, which must agree with those of its apps.
    let environment = select(match table {
        _ if table.contains("shop") => vec![ALL_ENVIRONMENTS],
        _ if table.starts_with("apps") => vec![ALL_ENVIRONMENTS, "environment = \"prod\"\n"],
        _ => vec![""],
    });
    let count = members.len();
    (lines, environment, subsequence(members, 0..=count)).prop_map(move |(lines, environment, readers)| {
        format!("[{table}]\n{environment}{}readers = {readers:?}\n", lines.concat())
    })
}

/// A rule may lead to any listed member or consumer, and so moves between them from one file to the next.
fn any_rules(members: &[&str], consumers: &[&str]) -> impl Strategy<Value = String> + use<> {
    let logins = members.iter().map(|member| format!("member = {member:?}"));
    let lookups = consumers.iter().map(|table| format!("consumer = {}", table.split_once('.').unwrap().1));
    let targets = Vec::from_iter(logins.chain(lookups).map(Some).chain([None]));

    proptest::collection::vec((select(targets), 1..3), 2).prop_map(|rules| {
        let mut text = String::new();
        for (index, (target, repository)) in rules.into_iter().enumerate() {
            let Some(target) = target else { continue };
            writeln!(text, "[rules.\"github/rule-{index}\"]\n{target}\nclaims.repository_id = {repository}").unwrap();
        }
        text
    })
}

fn any_file() -> impl Strategy<Value = String> {
    (subsequence(&MEMBERS[..], 0..=3), subsequence(&CONSUMERS[..], 0..=3)).prop_flat_map(|(members, consumers)| {
        // The cluster's member always has a role, because one without any access is not owned.
        let member_tables = members.iter().map(|&member| {
            select(vec!["reporter", "admin"]).prop_map(move |role| format!("[members.{member:?}]\nroles = {role:?}\n"))
        });
        let rotation = any_line(&[
            "rotations = [{ secrets = [\"A\", \"B\"], every = \"30d\" }]",
            "rotations = [{ secrets = [\"A\", \"B\"], every = \"7d\", window = \"Mon 01:00-02:00\" }]",
        ]);

        let parts = vec![
            Vec::from_iter(member_tables).prop_map(|tables| tables.concat()).boxed(),
            any_store("db", members.clone()).boxed(),
            rotation.boxed(),
            prop_oneof![any_store("shop", members.clone()), Just(String::new())].boxed(),
            Vec::from_iter(consumers.iter().map(|table| any_consumer(table, members.clone())))
                .prop_map(|tables| tables.concat())
                .boxed(),
            any_rules(&members, &consumers).boxed(),
        ];
        parts.prop_map(|parts| file(&parts.concat()))
    })
}

fn generate_files(count: usize) -> Vec<String> {
    let mut runner = TestRunner::deterministic();
    (0..count).map(|_| any_file().new_tree(&mut runner).unwrap().current()).collect()
}

/// Starts a cluster that has the secrets which the files bind and rotate.
async fn start_with_secrets() -> Fixture {
    let fixture = Fixture::start().await;
    fixture.operate("-a acme store create db\n-a acme secret create db/A\n-a acme secret create db/B").await;
    fixture.operate("-a acme environment set prod").await;
    fixture
}

/// Runs at most `limit` steps of a file's plan.
async fn run_steps(fixture: &Fixture, file: &str, limit: usize) {
    let plan = fixture.plan(file).await;
    plan.record_existing(&fixture.client).await.unwrap();
    for step in plan.steps.iter().take(limit) {
        step.run(&fixture.client).await.unwrap_or_else(|error| panic!("{}: {error}\n{file}", step.describe()));
    }
    plan.record_created(&fixture.client).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn second_run_changes_nothing() {
    check_second_runs(4).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_second_run_of_many_files_changes_nothing() {
    check_second_runs(15).await;
}

async fn check_second_runs(files: usize) {
    let fixture = start_with_secrets().await;
    for file in generate_files(files) {
        fixture.apply(0, "", &file).await;
        assert_eq!(fixture.apply(0, "--format json", &file).await.json()["steps"], serde_json::json!([]), "{file}");

        // An app cannot be pruned while a rule leads to it.
        for rule in ["github/rule-0", "github/rule-1"] {
            fixture.fleet.cli.try_run(&["issuer", "rule", "delete", rule]).await;
        }
        fixture.apply(0, "--prune", &file).await;
        fixture.apply(0, "--prune --dry-run --exit-code", &file).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn export_changes_nothing_and_recreates_the_account() {
    check_exports(4).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_export_recreates_the_account_after_many_files() {
    check_exports(15).await;
}

async fn check_exports(files: usize) {
    let fixture = start_with_secrets().await;
    let bare = file("[stores.db]");

    for file in generate_files(files) {
        // Without pruning, the account becomes a mixture that no single file describes.
        fixture.apply(0, "", &file).await;
        let exported = fixture.export().await;
        fixture.apply(0, "--prune --dry-run --exit-code", &exported).await;

        run_steps(&fixture, &bare, usize::MAX).await;
        run_steps(&fixture, &exported, usize::MAX).await;
        assert_eq!(fixture.export().await, exported);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn run_that_stops_at_any_step_converges_and_has_added_before_removing() {
    check_stopped_runs(2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_stopped_runs_of_several_files_converge() {
    check_stopped_runs(3).await;
}

async fn check_stopped_runs(files: usize) {
    let fixture = start_with_secrets().await;
    for [start, goal] in generate_files(files).array_windows() {
        run_steps(&fixture, start, usize::MAX).await;
        let steps = Vec::from_iter(fixture.plan(goal).await.steps.iter().map(access_file::Step::describe));
        assert!(steps.len() > 5 && steps.is_sorted_by_key(|step| step.starts_with("remove")), "{steps:#?}");

        run_steps(&fixture, goal, usize::MAX).await;
        let expected = fixture.export().await;

        for stop in 1..steps.len() {
            run_steps(&fixture, start, usize::MAX).await;
            run_steps(&fixture, goal, stop).await;
            run_steps(&fixture, goal, usize::MAX).await;
            assert_eq!(fixture.export().await, expected, "after {}", steps[stop - 1]);
        }
    }
}
