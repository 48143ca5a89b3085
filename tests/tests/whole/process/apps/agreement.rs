//! For random stores, bindings and names, every view of an app shows the same variables from the same sources. Each
//! value is its own secret's path, so a program's environment reveals its sources.

use std::collections::{BTreeMap, BTreeSet};

use proptest::{collection, prelude::*, sample, strategy::ValueTree, test_runner::TestRunner};
use tests::{clients::Pages, support::apps::AppCluster};

const CASES: usize = 12;
/// Two spellings of one variable, a digit in front, and risky names of each class.
const NAMES: [&str; 8] = ["DB", "KEY", "A-B", "A_B", "2FA", "ENV", "NODE_OPTIONS", "LD_LIBRARY_PATH"];
const BINDING_NAMES: [&str; 4] = ["DB", "A_B", "ENV", "EXTRA"];

/// Variable names, each with the path of the secret that supplies it.
type Sources = BTreeMap<String, String>;

#[derive(Debug)]
struct Case {
    /// The names in the app's own store, and then in each of the two shared stores.
    stores: Vec<Vec<&'static str>>,
    /// Single bindings, each with the index of a store and of a secret in it.
    bindings: BTreeMap<&'static str, (usize, sample::Index)>,
}

fn any_case() -> impl Strategy<Value = Case> {
    let stores = collection::vec(sample::subsequence(&NAMES[..], 1..=4), 3);
    let bindings =
        collection::btree_map(sample::select(&BINDING_NAMES[..]), (0..3_usize, any::<sample::Index>()), 0..=2);
    (stores, bindings).prop_map(|(stores, bindings)| Case { stores, bindings })
}

async fn set_up(cluster: &AppCluster, app: &str, case: &Case) {
    let stores = [app.to_owned(), format!("{app}one"), format!("{app}two")];
    let make_file = |index: usize| -> String {
        case.stores[index].iter().map(|name| format!("{name}=from:{}/{name}\n", stores[index])).collect()
    };

    cluster.expect(0, &make_file(0), &format!("app create {app} --from -")).await;
    for index in [1, 2] {
        cluster.create_store(&stores[index], &make_file(index)).await;
        cluster.ok(&format!("consumer bind {app} --store {}", stores[index])).await;
    }
    for (name, (store, secret)) in &case.bindings {
        cluster
            .ok(&format!("consumer bind {app} {name}={}/{}", stores[*store], secret.get(&case.stores[*store])))
            .await;
    }

    // This waits for the edge.
    cluster.create_token(app).await;
}

/// Returns the passed variables, and the names that conflict.
async fn read_show(cluster: &AppCluster, app: &str) -> (Sources, BTreeSet<String>) {
    let shown = cluster.json(&format!("app show {app}")).await;
    let mut passed = Sources::new();
    let mut conflicts = BTreeSet::new();

    for variable in shown["variables"].as_array().unwrap() {
        let name = variable["name"].as_str().unwrap().to_owned();
        let source = &variable["sources"][0];
        if variable["status"] == "passed" {
            passed
                .insert(name, format!("{}/{}", source["store"].as_str().unwrap(), source["secret"].as_str().unwrap()));
        } else if variable["status"] == "conflict" {
            conflicts.insert(name);
        }
    }
    (passed, conflicts)
}

/// The list counts variables without resolving each of them.
async fn check_list(cluster: &AppCluster, app: &str, passed: usize) {
    let shown = cluster.json(&format!("app show {app}")).await["variables"].as_array().unwrap().len();
    let listed = cluster.json("app list").await;
    let row = listed.as_array().unwrap().iter().find(|row| row["store"] == app).unwrap();
    assert_eq!([&row["passed"], &row["not_passed"]], [passed, shown - passed], "{row}");
}

async fn read_page(cluster: &AppCluster, pages: &Pages, app: &str) -> (Sources, BTreeSet<String>) {
    let page = pages.get(&format!("/accounts/{}/apps/worker/{app}", cluster.account)).await.text();
    let mut passed = Sources::new();
    let mut conflicts = BTreeSet::new();

    for row in page.split("data-variable=\"").skip(1).map(|rest| rest.split("</tr>").next().unwrap()) {
        let name = row.split('"').next().unwrap().to_owned();
        if row.contains(">Conflict<") {
            conflicts.insert(name);
        } else if !row.contains(">Withheld<") {
            let source = row.split_once("data-source=\"").unwrap().1.split('"').next().unwrap();
            passed.insert(name, source.to_owned());
        }
    }
    (passed, conflicts)
}

fn parse_environment(text: &str) -> Sources {
    let pairs = text.lines().filter_map(|line| line.split_once("=from:"));
    pairs.map(|(name, path)| (name.to_owned(), path.to_owned())).collect()
}

async fn check_readers(cluster: &AppCluster, app: &str, expected: &Sources) {
    let reader = cluster.as_reader(app);
    assert_eq!(&parse_environment(&cluster.print_variables(app, "", "").await.stdout), expected, "exec {app}");

    let exported = cluster.json(&format!("app export {app} {reader}")).await;
    let exported = exported.as_object().unwrap().iter();
    let lines: String = exported.map(|(name, value)| format!("{name}={}\n", value.as_str().unwrap())).collect();
    assert_eq!(&parse_environment(&lines), expected, "app export {app}");

    for (name, path) in expected.iter().filter(|(name, _)| name.as_str() != "2FA") {
        let found = cluster.pipe("", &format!("get {app} {name} --raw {reader}")).await;
        assert_eq!(found.stdout, format!("from:{path}"), "get {app} {name}: {found:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn show_exec_export_get_and_dashboard_agree_on_names_and_sources() {
    // From level 12 on, no write can create the conflicts.
    let cluster = AppCluster::start_at_level(11, 1).await;
    let pages = cluster.sign_in().await;
    let mut runner = TestRunner::deterministic();
    let mut conflicts_seen = 0;

    for number in 0..CASES {
        let case = any_case().new_tree(&mut runner).unwrap().current();
        let app = format!("app{number}");
        set_up(&cluster, &app, &case).await;

        let shown = read_show(&cluster, &app).await;
        assert_eq!(read_page(&cluster, &pages, &app).await, shown, "{case:?}");
        let (mut passed, conflicts) = shown;
        check_list(&cluster, &app, passed.len()).await;

        // Two spellings in the app's own store stop both `exec` and `export`, until a single binding decides.
        for name in conflicts {
            let code = if ["A-B", "A_B"].iter().all(|spelling| case.stores[0].contains(spelling)) { 5 } else { 0 };
            let run = cluster.print_variables(&app, "", "").await;
            assert!(run.code == code && !parse_environment(&run.stdout).contains_key(&name), "{case:?}");
            cluster.expect(code, "", &format!("app export {app} {}", cluster.as_reader(&app))).await;

            let path = format!("{app}/{}", case.stores[0][0]);
            cluster.ok(&format!("consumer bind {app} {name}={path} --wait")).await;
            passed.insert(name, path);
            conflicts_seen += 1;
        }

        assert_eq!(read_show(&cluster, &app).await, (passed.clone(), BTreeSet::new()), "{case:?}");
        check_list(&cluster, &app, passed.len()).await;
        check_readers(&cluster, &app, &passed).await;
    }
    assert!(conflicts_seen > 0, "no case had a conflict");
}
