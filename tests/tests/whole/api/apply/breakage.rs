//! A run that would break an app fails before any change.

use std::collections::BTreeMap;

use proptest::{
    prelude::*,
    sample::{select, subsequence},
    strategy::ValueTree,
    test_runner::TestRunner,
};
use tests::process::FleetOptions;

use super::{Fixture, assert_has, file, file_owning};

impl Fixture {
    /// Checks that the file fails with and without `--dry-run`, and changes nothing.
    async fn assert_stops(&self, file: &str, expected: &str) {
        let before = self.export().await;
        for options in ["--prune --dry-run", "--prune"] {
            assert_has(&self.apply(5, options, file).await.stderr, &[expected]);
        }
        assert_eq!(self.export().await, before);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn conflict_or_lost_variable_stops_the_run() {
    let fixture = Fixture::start().await;
    let stores = "[stores.a]\n[stores.b]\n";
    let with_app = |keys: &str| file(&format!("{stores}[apps.shop]\n{keys}"));
    fixture.apply(0, "", &with_app("stores = [\"a\"]")).await;
    fixture.operate("-a acme secret create a/DSN\n-a acme secret create b/DSN").await;

    fixture.assert_stops(&with_app("stores = [\"a\", \"b\"]"), "shop gets a conflict for DSN: a/DSN and b/DSN").await;
    let with_new_app = with_app("stores = [\"a\"]\n[apps.new]\nstores = [\"a\", \"b\"]");
    fixture.assert_stops(&with_new_app, "new gets a conflict for DSN").await;
    let relabelled = with_app("project = \"web\"\nstores = [\"a\", \"b\"]");
    fixture.assert_stops(&relabelled, "shop gets a conflict for DSN").await;
    fixture.assert_stops(&with_app("needs = [\"DSN\"]"), "stdin:6: shop loses DSN (was a/DSN)").await;
    let renamed = with_app("stores = [\"c\"]\nneeds = [\"DSN\"]").replace("stores.a", "stores.c");
    fixture.assert_stops(&renamed, "shop loses DSN").await;

    for (keys, change) in
        [("", "shop loses DSN (was a/DSN)"), ("stores = [\"b\"]", "shop gets DSN from b/DSN (was a/DSN)")]
    {
        let plan = fixture.apply(0, "--prune --dry-run", &with_app(keys)).await.stdout;
        assert_has(&plan, &[&format!("Variables:\n  {change}\n")]);
    }
    fixture.apply(0, "--prune", &with_app("stores = [\"a\", \"b\"]\nbindings.DSN = \"b/DSN\"")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn app_is_pruned_only_if_unused_and_can_be_restored() {
    let fixture = Fixture::start_with(1, FleetOptions::default()).await;
    let apps = "[stores.shared]\n[apps.shop]\n[apps.old]\nproject = \"shop\"\nstores = [\"shared\"]";
    fixture.apply(0, "", &file(apps)).await;
    let secrets =
        "-a acme secret create shop/DB\n-a acme secret create shared/DB\n-a acme consumer token create shop --wait";
    fixture.operate(secrets).await;
    let before = fixture.export().await;

    fixture
        .assert_stops(&file(&apps.replace("apps.shop", "apps.renamed")), "app shop has secrets, and it has a token")
        .await;

    // This fails until the edge has reported its readers.
    let without_old = file("[stores.shared]\n[apps.shop]");
    tests::process::until("the prune", async || {
        let run = fixture.fleet.cli.pipe(without_old.as_bytes(), &["apply", "-f", "-", "--prune"]).await;
        if run.code == 0 { Ok(()) } else { Err(run.stderr) }
    })
    .await;
    assert!(!fixture.export().await.contains("old"));

    fixture.operate("-a acme app delete old --undo").await;
    assert_eq!(fixture.export().await, before);
}

#[tokio::test(flavor = "multi_thread")]
async fn plain_consumer_in_use_is_not_pruned() {
    let fixture = Fixture::start().await;
    fixture.apply(0, "", &file("[stores.shared]\n[consumers.job]\nstores = [\"shared\"]")).await;
    fixture.operate("-a acme secret create shared/DB\n-a acme consumer token create job").await;

    fixture.assert_stops(&file("[stores.shared]"), "delete it with `cinnabar consumer delete job`").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn empty_store_in_a_domain_that_the_edge_lacks_stops_the_run() {
    let fixture = Fixture::start_with(1, FleetOptions::default()).await;
    fixture.operate("key domain create eu").await;
    let unbound = "[stores.far]\ndomain = \"eu\"\n[apps.shop]";
    fixture.apply(0, "", &file(unbound)).await;
    fixture.operate("-a acme secret create shop/DB").await;

    let bound = file(&format!("{unbound}\nstores = [\"far\"]"));
    fixture.assert_stops(&bound, "shop cannot read far, because its edge lacks that environment or key domain").await;
}

/// The first team's pattern also matches the second team's names.
const TEAMS: [&str; 2] = ["shop", "shop-admin"];
const APPS: [&str; 2] = ["one", "two"];
/// Each team has both stores, with these secrets.
const STORES: [(&str, [&str; 2]); 2] = [("x", ["DSN", "X"]), ("y", ["DSN", "Y"])];

#[derive(Clone, Debug)]
struct TeamFile {
    text: String,
    /// The variables in `needs`, for each listed app.
    needs: BTreeMap<String, Vec<&'static str>>,
}

fn any_file(team: &'static str) -> impl Strategy<Value = TeamFile> {
    let stores = Vec::from_iter(TEAMS.iter().flat_map(|team| STORES.map(|(store, _)| format!("{team}-{store}"))));
    let bindings = vec!["", "", "bindings.DSN = \"shop-x/DSN\"\n", "bindings.DSN = \"shop-admin-y/DSN\"\n"];
    let app = (subsequence(stores, 0..=2), select(bindings), subsequence(vec!["DSN", "X", "Y"], 0..=2));
    let apps = proptest::collection::vec(proptest::option::weighted(0.85, app), APPS.len());
    let scopes = proptest::collection::vec(proptest::bool::weighted(0.9), STORES.len());

    let members = [0.05, 0.7, 0.3].map(proptest::bool::weighted);

    (apps, scopes, members).prop_map(move |(apps, scopes, [takes_member, has_guest, admits_guest])| {
        let mut tables = vec![format!("[members.{team}-ops]\n")];
        if takes_member && team == "shop" {
            tables.push("[members.shop-admin-ops]\n".to_owned());
        }
        if has_guest {
            tables.push(format!("[members.{team}-guest]\n"));
        }
        let other = TEAMS[usize::from(team == TEAMS[0])];
        let guest = if admits_guest { format!("roles.{other}-guest = \"reporter\"\n") } else { String::new() };
        tables.push(format!("[stores.{team}-open]\n{guest}"));

        for ((store, _), for_workers) in STORES.iter().zip(scopes) {
            let scope = if for_workers { "workers" } else { "containers" };
            tables.push(format!("[stores.{team}-{store}]\nscopes = [{scope:?}]\nroles.{team}-ops = \"admin\"\n"));
        }

        let mut needs = BTreeMap::new();
        for (name, app) in APPS.iter().zip(apps) {
            let Some((stores, binding, needed)) = app else { continue };
            tables.push(format!("[apps.{team}-{name}]\nstores = {stores:?}\n{binding}needs = {needed:?}\n"));
            needs.insert(format!("{team}-{name}"), needed);
        }
        TeamFile { text: file_owning(&format!("{team}-*"), &tables.concat()), needs }
    })
}

impl Fixture {
    /// Lists the variables of each app that `exec` would start.
    async fn list_starting_apps(&self) -> BTreeMap<String, Option<Vec<String>>> {
        let mut apps = BTreeMap::new();
        for app in TEAMS.iter().flat_map(|team| APPS.map(|name| format!("{team}-{name}"))) {
            let run = self.fleet.cli.try_run(&["--format", "json", "-a", "acme", "app", "show", &app]).await;
            if run.code == 3 {
                continue;
            }

            let variables = run.json()["variables"].as_array().unwrap().clone();
            let starts = variables.iter().all(|variable| variable["status"] == "passed");
            let names = variables.iter().map(|variable| variable["name"].as_str().unwrap().to_owned());
            apps.insert(app, starts.then(|| names.collect()));
        }
        apps
    }

    async fn export_team(&self, team: &str) -> String {
        let patterns = ["one", "two", "x", "y", "open", "ops", "guest"].map(|name| format!("{team}-{name}"));
        self.operate(&format!("-a acme apply --export {}", patterns.join(" "))).await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn green_run_keeps_apps_working_and_other_files_unchanged() {
    apply_random_files(16).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_green_runs_keep_apps_working_through_every_kind_of_stop() {
    assert_has(
        &apply_random_files(80).await,
        &[
            "gets a conflict",
            "remove it from `needs`",
            "does not list that consumer",
            "it has a token",
            "these files list",
        ],
    );
}

/// Two teams take turns. Returns the errors of the runs that stopped.
async fn apply_random_files(rounds: usize) -> String {
    let fixture = Fixture::start().await;
    for team in TEAMS {
        let tables = format!("[members.{team}-ops]\n[stores.{team}-x]\n[stores.{team}-y]");
        fixture.apply(0, "", &file_owning(&format!("{team}-*"), &tables)).await;
        for (store, secret) in STORES.iter().flat_map(|(store, secrets)| secrets.map(|secret| (store, secret))) {
            fixture.operate(&format!("-a acme secret create {team}-{store}/{secret}")).await;
        }
    }

    let mut runner = TestRunner::deterministic();
    let mut needs = BTreeMap::new();
    let mut before = BTreeMap::<String, Option<Vec<String>>>::new();
    let mut stops = String::new();
    let mut green_runs = 0;

    for round in 0..rounds {
        let [team, other] = [TEAMS[round % 2], TEAMS[1 - round % 2]];
        let wanted = any_file(team).new_tree(&mut runner).unwrap().current();
        let exports = [fixture.export_team(team).await, fixture.export_team(other).await];

        let run = fixture.fleet.cli.pipe(wanted.text.as_bytes(), &["apply", "-f", "-", "--prune"]).await;
        assert_eq!(fixture.export_team(other).await, exports[1], "{}", wanted.text);
        if run.code != 0 {
            assert_eq!(fixture.export_team(team).await, exports[0], "{}\n{run:?}", wanted.text);
            stops += &run.stderr;
            continue;
        }

        green_runs += 1;
        needs.extend(wanted.needs);
        let after = fixture.list_starting_apps().await;
        for (app, had) in &before {
            let Some(had) = had else { continue };
            let Some(has) = after.get(app) else {
                assert!(had.is_empty() || app.ends_with("two"), "{app} was in use:\n{}", wanted.text);
                continue;
            };

            let has = has.as_ref().unwrap_or_else(|| panic!("{app} does not start:\n{}", wanted.text));
            for name in needs[app].iter().map(|name| (*name).to_owned()) {
                assert!(has.contains(&name) || !had.contains(&name), "{app} lost {name}:\n{}", wanted.text);
            }
        }

        for app in after.keys().filter(|app| app.ends_with("one") && !before.contains_key(*app)) {
            fixture.operate(&format!("-a acme consumer token create {app}")).await;
        }
        before = after;
    }

    assert!(green_runs >= rounds * 3 / 16, "only {green_runs} runs passed:\n{stops}");
    stops
}
