//! Recovery of a control node that was rolled back, and has then written another history.

use std::fs;

use tests::process::until;

use super::{Fixture, backups::assert_lists};

/// Only the edge sees the revocation of the token `lost`, and only the control node that of `later`. Returns the id
/// of `lost`.
async fn fork_history(fixture: &mut Fixture) -> String {
    fixture.run(0, "app create shop --from ~/.env").await;
    fixture.create_token("kept").await;
    let lost = fixture.create_token("lost").await;
    let later = fixture.create_token("later").await;
    fixture.join("two", "edge", "").await;
    ["one", "two"].into_iter().for_each(|machine| fixture.stop(machine));
    fixture.copy("one/control", "image");

    fixture.start("one");
    fixture.run_all(&["secret set shop/DB", &format!("consumer token revoke shop {lost}")]).await;
    fixture.create_token("added").await;
    fixture.until_token_reads("one", "added", Some("two")).await;
    fixture.until_token_reads("one", "lost", None).await;
    fixture.stop("one");

    // The edge would stop the writes after the rollback.
    fs::rename(fixture.at("one/edge.toml"), fixture.at("edge.toml")).unwrap();
    fs::remove_dir_all(fixture.at("one/control")).unwrap();
    fixture.copy("image", "one/control");
    fixture.start("one");
    fixture
        .run_all(&[
            &format!("consumer token revoke shop {later}"),
            "secret create shop/OTHER",
            "secret create shop/MORE",
        ])
        .await;

    fs::rename(fixture.at("edge.toml"), fixture.at("one/edge.toml")).unwrap();
    fixture.start("one");
    fixture.until_readiness_contains("one", "has lost changes").await;
    lost
}

async fn take_over_with(history: &str) -> (Fixture, String) {
    let mut fixture = Fixture::with_cluster().await;
    let lost = fork_history(&mut fixture).await;

    fixture.restore_on_hold("--from-data ~/control.old").await;
    fixture.until_runs(5, "cluster take-over --config ~/one/control.toml --keep one-edge --dry-run", "--history").await;
    let plan = fixture.take_over(&format!("--keep one-edge --revoke two --history {history}")).await;
    assert_lists(&plan, "withdrawn", &[&lost, "node two"]);
    assert_lists(&plan, "operator access", &["suspended"]);

    fixture.run(0, "cluster take-over --config ~/one/control.toml --confirm-access").await;
    fixture.run(0, "secret create shop/AFTER --wait").await;
    fixture.until_token_reads("one", "lost", None).await;
    fixture.until_token_reads("one", "later", None).await;
    (fixture, plan)
}

#[tokio::test(flavor = "multi_thread")]
async fn control_nodes_history_keeps_the_revocations_of_both() {
    let (fixture, _) = take_over_with("backup").await;
    fixture.until_token_reads("one", "kept", Some("one")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn edges_history_keeps_its_own_tokens_and_the_revocations_of_both() {
    let (fixture, plan) = take_over_with("one-edge").await;
    fixture.until_token_reads("one", "kept", Some("two")).await;
    assert_lists(&plan, "LOST", &["shop/OTHER"]);
    fixture.until_token_reads("one", "added", Some("two")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn edges_on_two_histories_keep_the_withdrawals_of_both() {
    let mut fixture = Fixture::with_cluster().await;
    fixture.run_all(&["app create shop --from ~/.env", "store create shared"]).await;
    fixture.run_all(&["secret create shared/KEY", "consumer bind shop KEY=shared/KEY"]).await;
    fixture.create_token("kept").await;
    let first = fixture.create_token("first").await;
    for edge in ["long", "short"] {
        fixture.join(edge, "edge", "").await;
        fixture.until_token_reads(edge, "first", Some("one")).await;
    }
    fixture.run(0, "backup save ~/common").await;
    ["short", "one"].into_iter().for_each(|machine| fixture.stop(machine));
    fs::remove_file(fixture.at("one/edge.toml")).unwrap();
    fixture.copy("one/control", "image");

    // Each history has its own edge, and gives the same id to another one.
    fixture.start("one");
    fixture.join("early", "edge", "").await;
    fixture
        .run_all(&[&format!("consumer token revoke shop {first}"), "secret create shop/A", "secret set shop/DB"])
        .await;
    fixture.until_token_reads("long", "kept", Some("two")).await;
    ["long", "early", "one"].into_iter().for_each(|machine| fixture.stop(machine));

    fs::remove_dir_all(fixture.at("one/control")).unwrap();
    fixture.copy("image", "one/control");
    ["one", "short"].into_iter().for_each(|machine| fixture.start(machine));
    fixture.join("late", "edge", "").await;
    fixture.run(0, "consumer unbind shop KEY").await;
    let read_key = |edge| format!("get shop KEY --edge ~/{edge}/edge.sock --token-file ~/kept");
    for edge in ["short", "late"] {
        fixture.until_runs(4, &read_key(edge), "no binding").await;
    }

    fixture.stop("late");
    fixture.restore_on_hold("~/common").await;
    fixture.start("long");
    fixture.until_runs(5, "cluster take-over --config ~/one/control.toml --dry-run", "--history").await;
    let plan = fixture.take_over("--history long --confirm-access").await;
    assert_lists(&plan, "withdrawn", &[&first, "binding KEY", "node early", "node late"]);
    fixture.until_token_reads("short", "kept", Some("two")).await;
    fixture.until_token_reads("short", "first", None).await;
    fixture.until_runs(4, &read_key("long"), "no binding").await;

    // The registry has the key of `early` for its id, and no longer trusts the CA of its certificate.
    until("the former CA to be dropped", async || {
        let bundle = fixture.read("one/control/identity/ca.pem");
        if bundle.matches("BEGIN").count() == 1 { Ok(()) } else { Err(bundle) }
    })
    .await;
    fixture.start("late");
    fixture.until_runs(6, &(read_key("late") + " --timeout 2s"), "revoked").await;
}
