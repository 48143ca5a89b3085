//! An app changes as a whole: by a plan, with an entry in its history, and with a way back.

use std::collections::BTreeMap;

use proptest::{collection, option, prelude::*, sample, strategy::ValueTree, test_runner::TestRunner};
use tests::support::apps::{SharedCluster, assert_contains};
use wire::v1::{self, ChangeAction};

use super::until_logs;

const CASES: usize = 16;
const NAMES: [&str; 6] = ["V_SHARED", "V_PLAIN", "V_A", "V_B", "V_C", "V_D"];

type Environment = BTreeMap<String, String>;

/// For each name: its new value, or `None` to delete it. Values repeat, so that some are unchanged.
fn any_change() -> impl Strategy<Value = BTreeMap<&'static str, Option<String>>> {
    collection::btree_map(sample::select(&NAMES[..]), option::weighted(0.7, "[ab]"), 1..=5)
}

async fn read_environment(cluster: &SharedCluster) -> Environment {
    let printed = cluster.print_variables("shop", "", "").await.stdout;
    let pairs = printed.lines().filter(|line| line.starts_with("V_")).filter_map(|line| line.split_once('='));
    pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

/// Returns the version of each secret in the app's own store.
async fn list_versions(cluster: &SharedCluster) -> BTreeMap<String, u64> {
    let listed = cluster.json("secret list shop").await;
    let to_pair =
        |row: &serde_json::Value| (row["name"].as_str().unwrap().to_owned(), row["version"].as_u64().unwrap());
    listed.as_array().unwrap().iter().map(to_pair).collect()
}

/// Checks that a plan has named exactly the secrets that were added, removed or given another version.
fn check_plan(plan: &v1::ChangePlan, before: &BTreeMap<String, u64>, after: &BTreeMap<String, u64>) {
    for name in NAMES {
        let row = plan.changes.iter().find(|row| row.name == name);
        let expected = match (before.get(name), after.get(name)) {
            (old, new) if old == new => ChangeAction::Unchanged,
            (None, _) => ChangeAction::Added,
            (_, None) => ChangeAction::Removed,
            _ => ChangeAction::Changed,
        };
        assert_eq!(row.map_or(ChangeAction::Unchanged, v1::SecretChange::action), expected, "{name}: {plan:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn any_change_does_what_its_plan_names_and_its_rollback_restores_the_environment() {
    let cluster = SharedCluster::join().await;
    cluster.create_app("shop", "V_PLAIN=a\nV_A=a\nV_B=b\n", "--plain V_PLAIN").await;
    cluster.create_store("shared", "V_SHARED=a\n").await;
    cluster.ok("consumer bind shop --store shared --wait").await;

    let operator = cluster.fleet.operator();
    let account = cluster.account.clone();
    let store = Some(v1::StoreRef { account: account.clone(), store: "shop".into() });
    let consumer = Some(v1::ConsumerRef { account, kind: v1::ConsumerKind::Worker.into(), name: "shop".into() });
    let mut runner = TestRunner::deterministic();

    for number in 0..CASES {
        let change = any_change().new_tree(&mut runner).unwrap().current();
        let environment = read_environment(&cluster).await;
        let before = list_versions(&cluster).await;

        let mut write = v1::WriteSecretsRequest { store: store.clone(), skip_unchanged: true, ..Default::default() };
        for (name, value) in change {
            let plain = name == "V_PLAIN";
            match value {
                Some(value) => {
                    // The condition says that going back to an older value is deliberate.
                    let shown = cluster.pipe("", &format!("--format json secret show shop/{name}")).await;
                    let etag = (shown.code == 0).then(|| shown.json()["etag"].to_string());
                    write.put.push(v1::SecretPut {
                        etag: etag.unwrap_or_default(),
                        name: name.into(),
                        value: value.into(),
                        plain,
                        ..Default::default()
                    });
                }
                None if before.contains_key(name) => {
                    write.delete.push(v1::SecretDeletion { name: name.into(), ..Default::default() });
                }
                None => {}
            }
        }
        if write.put.is_empty() && write.delete.is_empty() {
            continue;
        }

        let planned = operator.client.write_secrets(v1::WriteSecretsRequest { dry_run: true, ..write.clone() }).await;
        let plan = planned.unwrap().plan.unwrap();
        assert_eq!(list_versions(&cluster).await, before, "a dry run has changed something");
        let write = v1::WriteSecretsRequest { base: plan.base.clone(), wait_ms: 20_000, ..write };
        operator.client.write_secrets(write).await.unwrap();
        let after = list_versions(&cluster).await;
        check_plan(&plan, &before, &after);

        // Some changes stay, so that the next one starts from another state.
        if after == before || number % 3 == 2 {
            continue;
        }
        let undo = v1::RollBackAppRequest { consumer: consumer.clone(), dry_run: true, ..Default::default() };
        let plan = operator.client.roll_back_app(undo).await.unwrap().plan.unwrap();
        cluster.ok("app rollback shop --wait").await;
        check_plan(&plan, &after, &list_versions(&cluster).await);
        assert_eq!(read_environment(&cluster).await, environment, "{plan:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn supervised_app_restarts_once_for_five_variables_and_once_for_their_undo() {
    let cluster = SharedCluster::join().await;
    cluster.create_app("shop", "A=1\nB=1\nC=1\nMARK=first\n", "").await;
    let script = "echo \"started $A.$B.$C.$D.$E $MARK\"; exec sleep 600";
    let program = cluster.start_program("shop", "--on-change restart --all-changes --spread 0s", script);
    until_logs(&program, "started 1.1.1.. first").await;

    // The caller wrote MARK, which therefore keeps its version.
    cluster.expect(0, "A=2\nB=2\nD=2\nE=2\nMARK=first\n", "secret import shop - --update --prune --wait").await;
    until_logs(&program, "started 2.2..2.2 first").await;
    cluster.ok("app rollback shop --wait").await;
    tests::process::until("the restart", async || {
        let log = program.log();
        if log.matches("started 1.1.1.. first").count() == 2 { Ok(()) } else { Err(log) }
    })
    .await;

    // Any further restart for the earlier changes would come before this one.
    cluster.expect(0, "last", "secret set shop/MARK --wait").await;
    until_logs(&program, "started 1.1.1.. last").await;
    assert_eq!(program.log().lines().filter(|line| line.starts_with("started ")).count(), 4, "{}", program.log());
}

#[tokio::test(flavor = "multi_thread")]
async fn history_shows_an_admin_who_changed_what_but_no_secret() {
    let cluster = SharedCluster::join().await;
    cluster.create_app("shop", "DB=first-secret\nPORT=80\nOLD=x\n", "--plain PORT").await;
    let ana = cluster.add_person("ana", &["admin/shop"]).await;
    ana.expect(0, "DB=second-secret\nPORT=8080\nNEW=y\n", "secret import shop - --update --prune --plain PORT").await;

    let history = ana.ok("app history shop").await;
    assert_contains(&history, &["ana", "v1 -> v2", "\"80\" -> \"8080\"", "added", "removed"]);
    assert!(!history.contains("-secret"), "{history}");

    // A change whose value has changed since is not reverted in part.
    let change = cluster.json("app history shop").await[0]["change"].as_str().unwrap().to_owned();
    cluster.expect(0, "third-secret", "secret set shop/DB --wait").await;
    assert_contains(&ana.expect(5, "", &format!("app rollback shop {change}")).await, &["DB"]);
    assert_eq!(cluster.print_variables("shop", "", "DB PORT NEW").await.stdout, "third-secret\n8080\ny\n");

    ana.ok("app rollback shop").await;
    ana.ok(&format!("app rollback shop {change} --wait")).await;
    assert_eq!(cluster.print_variables("shop", "", "DB PORT OLD NEW").await.stdout, "first-secret\n80\nx\n");
    assert_contains(&ana.ok("app history shop").await, &[&format!("reverts {change}")]);
}

#[tokio::test(flavor = "multi_thread")]
async fn write_fails_if_the_base_of_its_plan_has_moved() {
    let cluster = SharedCluster::join().await;
    cluster.create_app("shop", "A=1\n", "").await;
    let client = cluster.fleet.operator().client;
    let put = |name: &str| v1::SecretPut { name: name.into(), value: "2".into(), ..Default::default() };
    let store = Some(v1::StoreRef { account: cluster.account.clone(), store: "shop".into() });
    let write = v1::WriteSecretsRequest { store, put: vec![put("A"), put("B")], ..Default::default() };

    for interference in ["secret set shop/A", "secret create shop/B"] {
        let planned = client.write_secrets(v1::WriteSecretsRequest { dry_run: true, ..write.clone() }).await.unwrap();
        cluster.expect(0, "other", interference).await;
        let confirmed = v1::WriteSecretsRequest { base: planned.plan.unwrap().base, ..write.clone() };
        assert_eq!(client.write_secrets(confirmed).await.unwrap_err().error.reason, "plan_outdated");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn importing_an_export_changes_only_what_was_edited() {
    let cluster = SharedCluster::join().await;
    cluster.create_app("shop", "DB=old\napi-key=key\nPORT=80\nGONE=x\nNODE_OPTIONS=--x\n", "--plain PORT").await;
    cluster.create_store("shared", "SENTRY=shared\n").await;
    cluster.ok("consumer bind shop --store shared --wait").await;
    let ana = cluster.add_person("ana", &["admin"]).await;
    cluster.ok("consumer grant create shop ana").await;

    let export = cluster.pipe("", &format!("app export shop {}", cluster.as_reader("shop"))).await.stdout;
    let before = list_versions(&cluster).await;
    ana.expect(0, &export, "secret import shop - --update --prune").await;
    assert_eq!(list_versions(&cluster).await, before);

    // The export predates a rotation and a new variable.
    cluster.expect(0, "DB=rotated\nLATER=y\n", "secret import shop - --update --wait").await;
    let edited: String =
        export.lines().filter(|line| !line.starts_with("GONE=")).map(|line| format!("{line}\n")).collect();
    let rejected = ana.expect(5, &edited, "secret import shop - --update --prune --yes").await;
    assert_contains(&rejected, &["older value of DB"]);

    ana.expect(0, &edited.replace("DB='old'", "DB='rotated'"), "secret import shop - --update --prune --wait").await;
    let names = Vec::from_iter(list_versions(&cluster).await.into_keys());
    assert_eq!(names, ["DB", "LATER", "NODE_OPTIONS", "PORT", "api-key"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn same_bytes_keep_their_version_only_for_a_writer_or_reader_of_the_secret() {
    let cluster = SharedCluster::join().await;
    cluster.create_app("shop", "READ=a\nRIGHT=a\nWRONG=a\n", "").await;
    let reader = cluster.add_person("reader", &["admin"]).await;
    let admin = cluster.add_person("admin", &["admin"]).await;
    cluster.ok("consumer grant create shop reader").await;

    reader.expect(0, "a", "secret set shop/READ").await;
    let guess = async |line: &str, options: &str| {
        let printed = admin.expect(0, line, &format!("secret import shop - --update {options}")).await;
        Vec::from_iter(printed.split_whitespace().filter(|word| word.starts_with("rewrit")).map(str::to_owned))
    };
    for options in ["--dry-run", ""] {
        let right = guess("RIGHT=a\n", options).await;
        assert!(!right.is_empty() && right == guess("WRONG=b\n", options).await, "{right:?}");
    }
    assert_eq!(Vec::from_iter(list_versions(&cluster).await.into_values()), [1, 2, 2]);

    // This admin has written RIGHT now, and stays its writer with a rolled token.
    let tokens = cluster.json("role list admin").await;
    let rolled = cluster.json(&format!("token roll {}", tokens["token_ids"][0].as_str().unwrap())).await;
    admin.expect(0, rolled["token"].as_str().unwrap(), "login").await;
    admin.expect(0, "a", "secret set shop/RIGHT").await;
    assert_eq!(list_versions(&cluster).await["RIGHT"], 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn each_form_of_export_imports_as_the_same_values() {
    let cluster = SharedCluster::join().await;
    cluster.create_app("shop", r#"{"PORT": 3000, "RATE": 1.50, "DEBUG": true, "ODD": "it's $HOME #1"}"#, "").await;
    let reader = cluster.as_reader("shop");

    for form in ["json", "export", "docker"] {
        let export = cluster.pipe("", &format!("app export shop --as {form} {reader}")).await.stdout;
        cluster.create_app(form, &export, &format!("--as {form}")).await;
        let printed = cluster.print_variables(form, "", "PORT RATE DEBUG ODD").await.stdout;
        assert_eq!(printed, "3000\n1.50\ntrue\nit's $HOME #1\n", "{export}");
    }
    let export = cluster.pipe("", &format!("app export shop --as export {reader}")).await.stdout;
    cluster.expect(0, "3001", "secret set shop/PORT").await;
    assert_contains(
        &cluster.expect(5, &export, "secret import shop - --update --as export").await,
        &["older value of PORT"],
    );
    assert_contains(&cluster.ok(&format!("app export shop --as docker {reader}")).await, &["\nRATE=1.50\n"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn secret_is_named_with_a_slash_or_a_space_and_a_typo_gets_a_suggestion() {
    let cluster = SharedCluster::join().await;
    cluster.create_app("shop", "DATABASE_URL=one\n", "").await;
    let reader = cluster.as_reader("shop");

    assert_eq!(cluster.json("secret show shop DATABASE_URL").await["name"], "DATABASE_URL");
    assert_eq!(cluster.pipe("", &format!("get shop/DATABASE_URL --raw {reader}")).await.stdout, "one");
    assert_contains(&cluster.expect(4, "", &format!("get shop DATABSE_URL {reader}")).await, &["DATABASE_URL"]);
    assert_contains(&cluster.expect(3, "", "secret show shop/DATABSE_URL").await, &["DATABASE_URL"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn change_that_destroys_a_secret_permanently_needs_yes() {
    let cluster = SharedCluster::join().await;
    cluster.create_app("shop", "A=1\n", "").await;
    cluster.expect(0, "2", "secret create shop/B").await;
    cluster.ok("account quota set --undelete-window 0s").await;

    for line in ["app rollback shop", "secret import shop - --update --prune"] {
        assert_contains(&cluster.expect(2, "A=1\n", line).await, &["is permanent", "destroys 1 secret", "--yes"]);
    }
    cluster.ok("app rollback shop --yes").await;
    assert_eq!(Vec::from_iter(list_versions(&cluster).await.into_keys()), ["A"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn history_lists_a_restored_secret_but_not_those_of_a_restored_app() {
    let cluster = SharedCluster::join().await;
    cluster.create_app("shop", "A=1\nB=2\nC=3\n", "").await;
    cluster.ok("secret delete shop/A --yes").await;
    cluster.ok("secret undelete shop/A").await;
    let history = cluster.json("app history shop").await;
    assert_eq!(history.as_array().unwrap().len(), 3, "{history}");

    cluster.ok("app delete shop --yes").await;
    cluster.ok("app delete shop --undo").await;
    assert_eq!(cluster.json("app history shop").await, history);
}

#[tokio::test(flavor = "multi_thread")]
async fn reporter_can_preview_an_import() {
    let cluster = SharedCluster::join().await;
    cluster.create_app("shop", "A=1\n", "").await;
    let reporter = cluster.add_person("checker", &["reporter"]).await;
    for (file, option) in [("A=2\n", "--update"), ("B=2\n", "")] {
        let printed = reporter.expect(0, file, &format!("secret import shop - --dry-run {option}")).await;
        assert_contains(&printed, &["checks only the names"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn write_that_ended_a_rollout_is_reverted_to_the_values_before_it() {
    let cluster = SharedCluster::join().await;
    cluster.create_app("shop", "X=1\nY=1\n", "").await;
    cluster.expect(0, "X=2\nY=2\n", "secret import shop - --update --stages 100% --soak 1h").await;
    cluster.expect(0, "3", "secret set shop/X --now").await;

    cluster.ok("app rollback shop --wait").await;
    assert_eq!(cluster.print_variables("shop", "", "X Y").await.stdout, "1\n1\n");
}
