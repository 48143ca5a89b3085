//! Recoveries from a rollback with an export of the lost time, whose sequence numbers the node has used again.

use std::fs;

use super::{
    Fixture,
    backups::{KEY, is_withdrawn},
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
        self.stop("one");
        self.copy("one/control", "image");
        self.start_serving().await;
        self.run_all(lost).await;
        self.run(0, "audit export ~/lost.jsonl").await;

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
