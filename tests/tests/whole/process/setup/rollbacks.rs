//! Recoveries from a rollback with an export of the lost time, whose sequence numbers the node has used again.

use std::fs;

use super::{
    Fixture,
    backups::{KEY, format_now, is_withdrawn},
};

const RECOVERY: &str = "--from-data ~/one/control --audit ~/lost.jsonl";

impl Fixture {
    /// Starts the control node of the machine `one` without its edge, which would stop the writes after a rollback.
    async fn with_lone_control_node() -> Self {
        let mut fixture = Self::new();
        fixture.set_up(0, "one", "init --advertise 127.0.0.1").await;
        fs::remove_file(fixture.at("one/edge.toml")).unwrap();
        fixture.start_serving().await;
        fixture
    }

    async fn start_serving(&mut self) {
        self.start("one");
        self.until_readiness_contains("one", "[+] serving").await;
    }

    /// Runs `lost`, exports the audit log to `~/lost.jsonl`, and rolls the node back to the time before.
    async fn lose(&mut self, lost: &[&str]) {
        self.save_image().await;
        self.run_all(lost).await;
        self.run(0, "audit export ~/lost.jsonl").await;
        self.roll_back().await;
    }

    async fn save_image(&mut self) {
        self.stop("one");
        self.copy("one/control", "image");
        self.start_serving().await;
    }

    async fn roll_back(&mut self) {
        self.stop("one");
        fs::remove_dir_all(self.at("one/control")).unwrap();
        let _ = fs::remove_dir_all(self.at("one/backups"));
        self.copy("image", "one/control");
        self.start_serving().await;
    }

    async fn create_stores(&self, names: std::ops::Range<u32>) {
        for name in names {
            self.run(0, &format!("store create filler-{name}")).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn export_of_the_lost_time_applies_whichever_history_is_longer() {
    let mut fixture = Fixture::with_lone_control_node().await;
    fixture.run_all(&["app create shop", "role grant ann admin@default", "role grant bob admin@default"]).await;
    fixture.run_all(&["consumer grant create shop ann", "token create leaked --grant reporter"]).await;
    let rolled = fixture.try_run("--format json token create rolled --grant reporter").await.json();
    fixture.roll_keeping_id(rolled["token_id"].as_str().unwrap()).await;
    let token = fixture.create_token("token").await;

    let revocation = format!("consumer token revoke shop {token}");
    let lost = ["role revoke bob --all --yes", "consumer grant revoke shop ann", "token revoke leaked", &revocation];
    fixture.lose(&lost).await;

    let assert_withdrawn = |preview: String| {
        for name in ["bob", "read grant", "leaked", &token] {
            assert!(is_withdrawn(&preview, name), "{name}: {preview}");
        }
        assert_eq!(preview.lines().filter(|line| line.starts_with("withdrawn")).count(), 4, "{preview}");
        assert!(preview.contains("leaves the restored history at audit entry"), "{preview}");
    };
    fixture.create_stores(0..1).await;
    fixture.stop("one");
    assert_withdrawn(fixture.preview_restore(0, RECOVERY).await);

    fixture.start_serving().await;
    fixture.create_stores(1..10).await;
    fixture.save_by_revoking().await;
    fixture.stop("one");
    assert_withdrawn(fixture.preview_restore(0, RECOVERY).await);
    assert_withdrawn(fixture.preview_restore(0, "~/one/backups --audit ~/lost.jsonl").await);
}

#[tokio::test(flavor = "multi_thread")]
async fn export_of_the_lost_time_spares_what_was_granted_after_the_rollback() {
    let mut fixture = Fixture::with_lone_control_node().await;
    fixture.run_all(&["store create shared", "secret create shared/A", "role grant ann admin@default"]).await;
    let again = ["app create shop", "consumer bind shop DB=shared/A", "role grant ann reporter@default"];
    let withdrawals = ["consumer unbind shop DB", "role revoke ann reporter@default", "role revoke ann admin@default"];
    fixture.lose(&[again, withdrawals].concat()).await;
    fixture.run_all(&again).await;
    fixture.stop("one");

    let preview = fixture.preview_restore(0, RECOVERY).await;
    assert!(is_withdrawn(&preview, "admin in"), "{preview}");
    assert!(!is_withdrawn(&preview, "reporter in") && !is_withdrawn(&preview, "DB"), "{preview}");
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_time_may_span_several_exports() {
    let mut fixture = Fixture::with_lone_control_node().await;
    fixture.run_all(&["app create shop", "store create shared", "role grant ann admin@default"]).await;
    fixture.save_image().await;
    fixture.run(0, "app delete shop --yes").await;
    fixture.create_stores(0..4).await;
    fixture.run(0, "audit export ~/first.jsonl").await;
    let since = format_now();
    fixture.run_all(&["app delete shop --undo --yes", "role revoke ann admin@default"]).await;
    fixture.run(0, &format!("audit export ~/second.jsonl --since {since}")).await;
    fixture.roll_back().await;
    fixture.create_stores(0..1).await;
    fixture.stop("one");

    let exports = "--from-data ~/one/control --audit ~/second.jsonl --audit ~/first.jsonl";
    let preview = fixture.preview_restore(0, exports).await;
    assert!(is_withdrawn(&preview, "ann") && !is_withdrawn(&preview, "shop"), "{preview}");
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_undeletion_and_scope_edit_change_only_what_they_had() {
    let mut fixture = Fixture::with_lone_control_node().await;
    fixture.run_all(&["app create shop", "store create shared", "role grant ann reporter@default"]).await;
    fixture.run(0, "secret create shared/A --scope workers,containers").await;
    let older = fixture.create_token("older").await;
    let edit = "secret edit shared/A --remove-scope";
    fixture.lose(&["app delete shop --yes", "app delete shop --undo --yes", &format!("{edit} containers")]).await;

    fixture.create_token("newer").await;
    fixture.run_all(&["consumer bind shop DB=shared/A", "consumer grant create shop ann"]).await;
    fixture.run_all(&["app allow shop --variable PATH", &format!("{edit} workers")]).await;
    fixture.stop("one");

    let preview = fixture.preview_restore(0, RECOVERY).await;
    let withdrawn: Vec<_> = preview.lines().filter(|line| line.starts_with("withdrawn")).collect();
    assert!(withdrawn.len() == 1 && withdrawn[0].contains(&older), "{preview}");
    assert!(preview.contains("shared/A in default keeps only the scopes") && !preview.contains("PATH"), "{preview}");
}

#[tokio::test(flavor = "multi_thread")]
async fn undeletion_on_one_lost_history_cancels_no_withdrawal_of_another() {
    let mut fixture = Fixture::with_lone_control_node().await;
    fixture.run_all(&["app create shop", "app create blog"]).await;
    fixture.save_image().await;
    fixture.create_stores(0..6).await;
    fixture.run_all(&["app delete blog --yes", "app delete blog --undo --yes", "audit export ~/first.jsonl"]).await;
    fixture.roll_back().await;
    fs::remove_dir_all(fixture.at("image")).unwrap();

    // This revocation is newer than the undeletion, but has a lower sequence number.
    let token = fixture.create_token("token").await;
    fixture.lose(&[&format!("consumer token revoke shop {token}")]).await;
    fixture.create_stores(0..1).await;
    fixture.stop("one");

    let preview = fixture.preview_restore(0, &format!("{RECOVERY} --audit ~/first.jsonl")).await;
    assert!(is_withdrawn(&preview, &token), "{preview}");
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_abort_spares_another_rollout_with_the_same_id() {
    let mut fixture = Fixture::with_cluster().await;
    fs::write(fixture.at("three.env"), "A=one\nB=one\nC=one\n").unwrap();
    fixture.run_all(&["app create shop --from ~/three.env", "node label one-edge canary=true"]).await;
    let begin = |name| format!("secret set shop/{name} --stages canary=true --soak 1h");
    fixture.run(0, &begin("C")).await;
    fixture.stop("one");
    fs::remove_file(fixture.at("one/edge.toml")).unwrap();

    fixture.lose(&[&begin("A"), "rollout abort shop/A --reason bad", "rollout abort shop/C --reason bad"]).await;
    fixture.run(0, &begin("B")).await;
    fixture.stop("one");

    let preview = fixture.preview_restore(0, RECOVERY).await;
    assert!(
        preview.contains("B in default is in a rollout") && !preview.contains("C in default is in a rollout"),
        "{preview}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn edge_that_only_the_export_revokes_is_not_trusted_again() {
    let mut fixture = Fixture::with_cluster().await;
    fixture.run(0, "app create shop --from ~/.env").await;
    fixture.save_image().await;
    fixture.join("two", "edge", "").await;
    fixture.run(0, "secret set shop/DB --wait").await;
    fixture.stop("two");

    // The edge that will hold the lost history misses the revocation.
    fixture.stop("one");
    fs::rename(fixture.at("one/edge.toml"), fixture.at("edge.toml")).unwrap();
    fixture.start_serving().await;
    fixture.run_all(&["node revoke two --yes", "audit export ~/lost.jsonl"]).await;
    fixture.roll_back().await;
    fixture.run(0, "store create later").await;
    fs::rename(fixture.at("edge.toml"), fixture.at("one/edge.toml")).unwrap();
    fixture.start("one");
    fixture.until_readiness_contains("one", "an edge's copy is saved").await;
    fixture.stop("one");

    let is_trusted =
        |preview: String| preview.lines().any(|line| line.starts_with("trusted") && line.contains(" two "));
    assert!(is_trusted(fixture.preview_restore(0, "--from-data ~/one/control").await));
    assert!(!is_trusted(fixture.preview_restore(0, RECOVERY).await));
}

#[tokio::test(flavor = "multi_thread")]
async fn single_backup_says_that_it_cannot_place_the_divergence() {
    let mut fixture = Fixture::with_lone_control_node().await;
    fixture.run(0, "role grant bob admin@default").await;
    let stores: Vec<_> = (0..8).map(|name| format!("store create lost-{name}")).collect();
    let lost: Vec<_> = stores.iter().map(String::as_str).chain(["role revoke bob --all --yes"]).collect();
    fixture.lose(&lost).await;
    fixture.create_stores(0..2).await;
    fixture.run(0, "backup save ~/own.cbsnap").await;

    let preview = fixture.preview_restore(0, "~/own.cbsnap --audit ~/lost.jsonl").await;
    assert!(is_withdrawn(&preview, "bob") && preview.contains("are not reapplied"), "{preview}");
}

#[tokio::test(flavor = "multi_thread")]
async fn shorter_export_is_applied_or_reported_when_the_audit_log_is_missing() {
    let mut fixture = Fixture::with_lone_control_node().await;
    fixture.run(0, "role grant bob admin@default").await;
    fixture.lose(&["role revoke bob --all --yes"]).await;
    fixture.create_stores(0..10).await;
    fixture.run_all(&["audit export ~/own.jsonl", "store create last", "backup save ~/own.cbsnap"]).await;
    fixture.stop("one");

    let preview = fixture.preview_restore(0, "~/own.cbsnap --audit ~/lost.jsonl").await;
    assert!(!is_withdrawn(&preview, "bob") && preview.contains("repeat its revocations"), "{preview}");
    let preview = fixture.preview_restore(0, "--from-data ~/one/control --audit ~/own.jsonl").await;
    assert!(!preview.contains("an export"), "{preview}");

    fs::remove_dir_all(fixture.at("one/control/audit")).unwrap();
    fs::write(fixture.at("one/control/audit"), "").unwrap();
    let preview = fixture.preview_restore(0, RECOVERY).await;
    assert!(is_withdrawn(&preview, "bob") && preview.contains("cannot read the node's audit log"), "{preview}");
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_names_the_tokens_of_members_who_are_still_super_administrators() {
    let mut fixture = Fixture::with_lone_control_node().await;
    for member in ["ann", "bob"] {
        fixture.run(0, &format!("role grant {member} super-administrator")).await;
        fixture.run(0, &format!("token create --member {member}")).await;
    }
    fixture.run_all(&["role grant bob reporter", "backup save ~/own.cbsnap"]).await;
    fixture.run_all(&["role revoke bob super-administrator", "audit export ~/later.jsonl"]).await;
    fixture.stop("one");
    fs::remove_dir_all(fixture.at("one/control")).unwrap();

    let restore = format!("backup restore ~/own.cbsnap --audit ~/later.jsonl --config ~/one/control.toml {KEY}");
    let output = fixture.run(0, &restore).await;
    let (_, valid) = output.split_once("are also valid: ").unwrap();
    assert!(valid.contains("ann (") && !valid.contains("bob (") && !valid.contains("recovery ("), "{output}");
}
