//! Backup directories with the defaults of `init`, and restores from them.

use std::{fs, path::Path, process::Command};

use runtime::RealClock;
use tests::process::until;

use super::Fixture;

const KEY: &str = "--recovery-key-file ~/recovery.key";
const CONFIG: &str = "--config ~/one/control.toml";

pub(super) fn format_now() -> String {
    runtime::date_in_millis(RealClock::wall_millis())
}

/// Returns the generation and the log index at which a backup or a log file ends.
fn read_progress(file: &Path) -> Option<(types::Generation, types::LogIndex)> {
    let reader = backup::BackupReader::open(fs::File::open(file).ok()?).ok()?;
    Some((reader.header().position.generation, reader.header().applied))
}

impl Fixture {
    pub(super) async fn until_runs(&self, code: i32, line: &str, text: &str) {
        until(line, async || {
            let run = self.try_run(line).await;
            let is_expected = run.code == code && (run.stdout.contains(text) || run.stderr.contains(text));
            if is_expected { Ok(()) } else { Err(format!("{run:?}")) }
        })
        .await;
    }

    pub(super) async fn run_all(&self, lines: &[&str]) {
        for line in lines {
            self.run(0, line).await;
        }
    }

    /// Creates a token of `shop` in `~/NAME`, and returns its id.
    pub(super) async fn create_token(&self, name: &str) -> String {
        let created = self.try_run(&format!("--format json consumer token create shop --out ~/{name}")).await.json();
        created["token_id"].as_str().unwrap().to_owned()
    }

    /// Rolls an operator token as Cloudflare's API does.
    async fn roll_keeping_id(&self, token_id: &str) {
        let contexts: toml::Table = self.read("contexts.toml").parse().unwrap();
        let context = &contexts["contexts"][contexts["current"].as_str().unwrap()];
        let tls = client::Tls { ca_pem: context["ca"].as_str().unwrap().to_owned(), ..Default::default() };
        let token = client::Token::new(context["token"].as_str().unwrap().to_owned()).unwrap();
        let client = client::Client::new(client::Config::tls([self.addresses["one"].to_string()], tls).token(token));

        let request = wire::v1::RollTokenRequest { token_id: token_id.into(), keep_id: true, ..Default::default() };
        client.unwrap().roll_token(request).await.unwrap();
    }

    pub(super) async fn until_token_reads(&self, machine: &str, token: &str, value: Option<&str>) {
        let line = format!("get shop DB --edge ~/{machine}/edge.sock --token-file ~/{token}");
        self.until_runs(if value.is_some() { 0 } else { 4 }, &line, value.unwrap_or("revoked")).await;
    }

    fn list_backups(&self, dir: &str) -> Vec<String> {
        let entries = fs::read_dir(self.at(dir)).into_iter().flatten();
        let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
        names.filter(|name| name.starts_with("cinnabar-")).collect()
    }

    /// Waits until `dir` has a backup of this generation, and every change up to now.
    pub(super) async fn until_saved(&self, dir: &str) {
        self.until_runs(0, "backup save ~/probe --force", "").await;
        let present = read_progress(&self.at("probe")).unwrap();
        let find_newest = |dir: &str, extension: &str| {
            let files = fs::read_dir(self.at(dir)).into_iter().flatten().map(|entry| entry.unwrap().path());
            let files = files.filter(|file| file.extension().is_some_and(|own| own == extension));
            files.filter_map(|file| read_progress(&file)).max().filter(|(generation, _)| *generation == present.0)
        };

        until("a backup and its log", async || {
            let backup = find_newest(dir, "cbsnap").ok_or("there is no backup")?;
            let end = find_newest(&format!("{dir}/log"), "cblog").max(Some(backup));
            if end >= Some(present) { Ok(()) } else { Err(format!("{end:?} is before {present:?}")) }
        })
        .await;
    }

    /// Returns the option `--at` with the present time, which the backups of `one` cover.
    async fn mark_time(&self) -> String {
        self.until_saved("one/backups").await;
        format!("--at {}", format_now())
    }

    pub(super) fn copy(&self, from: &str, to: &str) {
        assert!(Command::new("cp").arg("-a").args([self.at(from), self.at(to)]).status().unwrap().success());
    }

    /// Stops the machine `one`, and moves its control node's data to `~/control.old`.
    fn lose_control_node(&mut self) {
        self.stop("one");
        let _ = fs::remove_dir_all(self.at("control.old"));
        let _ = fs::rename(self.at("one/control"), self.at("control.old"));
    }

    /// Runs `backup restore` in place of the control node of `one`.
    async fn run_restore(&mut self, code: i32, arguments: &str) -> String {
        self.lose_control_node();
        self.run(code, &format!("backup restore {arguments} {CONFIG} {KEY}")).await
    }

    pub(super) async fn restore_on_hold(&mut self, arguments: &str) {
        self.run_restore(0, arguments).await;
        self.start("one");
    }

    /// Takes over as soon as the edges have reported, and returns the plan.
    pub(super) async fn take_over(&self, options: &str) -> String {
        let former_ca = self.read("one/control/identity/ca.pem");
        let plan = until("the take-over", async || {
            let run = self.try_run(&format!("cluster take-over {CONFIG} {KEY} --yes {options}")).await;
            if run.code == 0 { Ok(run.stdout) } else { Err(format!("{run:?}")) }
        })
        .await;
        self.until_readiness_contains("one", "[+] serving").await;

        // The node drops the exposed CA as soon as its edges can do without it.
        until("the new CA", async || {
            let bundle = self.read("one/control/identity/ca.pem");
            let has_new = bundle.split("BEGIN").any(|part| !former_ca.contains(part.trim_end_matches(['-', '\n'])));
            if has_new { Ok(()) } else { Err(bundle) }
        })
        .await;
        self.run(0, "context ca default --ca ~/one/control/identity/ca.pem").await;
        plan
    }

    /// Restores the machine `one` from its own backup directory, once that is current. Returns the plan.
    async fn restore_own_backups(&mut self, options: &str) -> String {
        self.until_saved("one/backups").await;
        self.restore_on_hold(&format!("~/one/backups {options}")).await;
        self.take_over("--keep one-edge --confirm-access").await
    }

    async fn assert_audit_log_is_whole(&self) {
        self.run(0, "audit export ~/audit.jsonl --force").await;
        assert!(self.run(0, "audit verify ~/audit.jsonl").await.contains(", from 1 to"));
        assert!(self.read("audit.jsonl").contains("revoke-consumer-token"));
    }

    async fn assert_scopes(&self, show: &str, scopes: &[&str]) {
        let shown = self.try_run(&format!("--format json {show}")).await.json();
        assert_eq!(shown["scopes"], serde_json::json!(scopes), "{show}");
    }
}

/// Asserts that the plan has a line with this label for each name.
#[track_caller]
pub(super) fn assert_lists(plan: &str, label: &str, names: &[&str]) {
    for name in names {
        assert!(plan.lines().any(|line| line.starts_with(label) && line.contains(name)), "{label} {name}: {plan}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_guide_reaches_service_within_five_commands() {
    let guide = include_str!("../../../../../docs/operations/restore.md");
    let commands: Vec<_> = guide.lines().filter_map(|line| line.trim().strip_prefix("$ ")).collect();
    let last = commands.iter().position(|line| line.contains("cluster take-over") && !line.contains("--dry-run"));
    let commands = &commands[..=last.expect("the guide takes over")];
    assert!(commands.len() <= 5, "{commands:#?}");

    let mut fixture = Fixture::with_cluster().await;
    fixture.join("web", "edge", "").await;
    fixture.run(0, "app create shop --from ~/.env --user $USER --dir ~/web").await;
    fixture.until_saved("one/backups").await;
    fixture.lose_control_node();
    fs::remove_file(fixture.at("one/edge.toml")).unwrap();

    for command in commands {
        if command.contains("systemctl") {
            fixture.start("one");
        }
        let Some((_, line)) = command.split_once("cinnabar ").filter(|_| !command.starts_with("chown")) else {
            continue;
        };
        let line = line.replace("/etc/cinnabar", "~/one").replace(" backups", " ~/one/backups");
        let line = line.replace("recovery.key", "~/recovery.key");
        let asks = line.contains("take-over") && !line.contains("--yes");
        fixture.until_runs(0, &if asks { line + " --yes" } else { line }, "").await;
    }
    fixture.until_runs(0, "secret set shop/DB", "").await;
    fixture.until_reads("web", "two").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_followers_directory_restores_the_cluster() {
    let mut fixture = Fixture::with_cluster().await;
    fixture.run(0, "app create shop --from ~/.env").await;
    fixture.create_token("kept").await;
    let leaked = fixture.create_token("leaked").await;
    for machine in ["two", "three"] {
        fixture.join(machine, "control", "").await;
        fixture.until_readiness_contains(machine, "[+] voter").await;
    }
    fixture.join("relay", "relay", "--listen 127.0.0.1").await;
    fixture.join("far", "edge", &format!("--relay {}", fixture.addresses["relay"])).await;
    fixture.join("off", "edge", "").await;
    fixture.until_token_reads("off", "leaked", Some("one")).await;
    fixture.stop("off");

    fixture.run(0, &format!("consumer token revoke shop {leaked}")).await;
    fixture.until_saved("three/backups").await;
    ["three", "two", "one"].into_iter().for_each(|machine| fixture.stop(machine));
    fixture.copy("three/backups", "backups");
    fs::remove_dir_all(fixture.at("one/backups")).unwrap();
    fixture.run(0, &format!("backup verify ~/backups {KEY}")).await;

    fixture.restore_on_hold("~/backups").await;
    fixture.take_over("--keep one-edge --confirm-access").await;
    fixture.run(0, "secret set shop/DB").await;
    fixture.start("off");
    for machine in ["one", "far", "off"] {
        fixture.until_token_reads(machine, "kept", Some("two")).await;
        fixture.until_token_reads(machine, "leaked", None).await;
    }
    fixture.assert_audit_log_is_whole().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_from_a_late_nodes_data_has_the_whole_audit_log() {
    let mut fixture = Fixture::with_cluster().await;
    fixture.run(0, "app create shop --from ~/.env").await;
    let leaked = fixture.create_token("leaked").await;
    fixture.run(0, &format!("consumer token revoke shop {leaked}")).await;
    fixture.restore_own_backups("").await;

    // A node that joins now gets the state, but no earlier audit entries.
    fixture.join("two", "control", "").await;
    fixture.until_readiness_contains("two", "[+] voter").await;
    fixture.until_saved("two/backups").await;
    fixture.stop("two");
    fixture.stop("one");
    fs::remove_dir_all(fixture.at("one/backups")).unwrap();

    fixture.copy("one/control", "two/control/control");
    assert!(fixture.run_restore(2, "--from-data ~/two/control").await.contains("contains another data directory"));
    fs::remove_dir_all(fixture.at("two/control/control")).unwrap();

    assert!(fixture.run_restore(0, "--from-data ~/two/control").await.contains("the audit log begins at entry"));
    let _ = fs::remove_dir_all(fixture.at("one/backups"));
    fixture.copy("two/backups", "one/backups");
    fixture.restore_on_hold("--from-data ~/two/control").await;
    fixture.take_over("--keep one-edge --confirm-access").await;
    fixture.assert_audit_log_is_whole().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_to_an_earlier_time_keeps_revocations() {
    let mut fixture = Fixture::with_cluster().await;
    fixture.run(0, "app create shop --from ~/.env").await;
    fixture.create_token("kept").await;
    let leaked = fixture.create_token("leaked").await;
    fixture.run_all(&["role grant ann admin@default", "secret create shop/HIDDEN"]).await;
    let yesterday = fixture.mark_time().await;

    fixture.run(0, "secret set shop/DB").await;
    fixture.join("new", "edge", "").await;
    fixture.until_token_reads("new", "kept", Some("two")).await;
    fixture.run(0, "role revoke ann admin@default").await;
    fixture.run(0, "secret edit shop/HIDDEN --scope none").await;
    fixture.run(0, "secret delete shop/HIDDEN --yes --force").await;
    fixture.run(0, "secret delete shop/DB --yes --force").await;
    fixture.run(0, &format!("consumer token revoke shop {leaked}")).await;

    // In the second round, the directory also has the first restore's files.
    for round in 1..=2 {
        let plan = fixture.restore_own_backups(&yesterday).await;
        assert_lists(&plan, "withdrawn", &[&leaked, "ann", "HIDDEN"]);
        if round == 1 {
            assert_lists(&plan, "withdrawn", &["node new"]);
            fixture
                .until_runs(6, "get shop DB --edge ~/new/edge.sock --token-file ~/kept --timeout 2s", "revoked")
                .await;
        }
        fixture.until_token_reads("one", "kept", Some("one")).await;
        fixture.until_token_reads("one", "leaked", None).await;
        fixture.assert_scopes("secret show shop/HIDDEN", &[]).await;
        fixture.assert_audit_log_is_whole().await;

        fixture.run(0, "secret set shop/DB").await;
        fixture.until_token_reads("one", "kept", Some("two")).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_withdraws_exactly_the_scopes_and_names_that_were_lost() {
    let mut fixture = Fixture::with_cluster().await;
    let before = [
        "store create narrowed",
        "store create closed",
        "store edit narrowed --scope workers,containers --yes",
        "secret create narrowed/PINNED",
        "secret create narrowed/WIDE --scope workers,containers,ai_gateway",
        "app create shop",
        "app allow shop --variable PATH --variable LD_PRELOAD",
    ];
    let after = [
        "secret edit narrowed/PINNED --scope workers,containers",
        "secret edit narrowed/WIDE --scope store",
        "store edit narrowed --scope workers --yes",
        "store edit closed --scope none --yes",
        "app deny shop --variable PATH --variable LD_PRELOAD",
        "app allow shop --variable PATH",
    ];
    fixture.run_all(&before).await;
    let first = fixture.mark_time().await;
    fixture.run_all(&after).await;
    fixture.restore_own_backups(&first).await;

    fixture.assert_scopes("store show narrowed", &["workers"]).await;
    fixture.assert_scopes("store show closed", &[]).await;
    fixture.assert_scopes("secret show narrowed/PINNED", &["containers", "workers"]).await;
    fixture.assert_scopes("secret show narrowed/WIDE", &["workers"]).await;
    let app = fixture.run(0, "app show shop").await;
    assert!(app.contains("PATH") && !app.contains("LD_PRELOAD"), "{app}");
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_to_an_earlier_time_keeps_only_access_that_both_times_have() {
    let mut fixture = Fixture::with_cluster().await;
    let grants = [
        "store edit shared --scope workers,containers --yes",
        "consumer bind shop --store shared",
        "app allow shop --variable PATH",
    ];
    let setup = [
        "store create shared",
        "store create moved",
        "secret create moved/A",
        "secret create moved/B --scope workers",
        "app create shop",
        "consumer bind shop DB=moved/A",
    ];
    let withdrawals = [
        "consumer bind shop DB=moved/B --replace",
        "store edit moved --scope containers --yes",
        "store edit shared --scope workers --yes",
        "consumer unbind shop --store shared",
        "app deny shop --variable PATH",
    ];
    fixture.run_all(&[&setup[..], &grants].concat()).await;
    let first = fixture.mark_time().await;
    fixture.run_all(&[&withdrawals[..], &grants].concat()).await;

    assert_lists(&fixture.restore_own_backups(&first).await, "withdrawn", &["scopes workers of moved", "binding DB"]);
    fixture.assert_scopes("store show moved", &[]).await;
    fixture.assert_scopes("store show shared", &["containers", "workers"]).await;
    let bindings = fixture.run(0, "consumer bindings").await;
    assert!(bindings.contains("shared") && !bindings.contains("DB"), "{bindings}");
    assert!(fixture.run(0, "app show shop").await.contains("PATH"));
}

#[tokio::test(flavor = "multi_thread")]
async fn second_restore_to_a_later_time_keeps_the_withdrawals_of_both_histories() {
    let mut fixture = Fixture::with_cluster().await;
    fixture.run_all(&["app create shop", "store create closed", "secret create closed/PINNED"]).await;
    let first = fixture.mark_time().await;
    fixture.run_all(&["secret edit closed/PINNED --scope workers", "consumer bind shop DB=closed/PINNED"]).await;
    let second = fixture.mark_time().await;
    fixture.run(0, "consumer unbind shop DB").await;

    fixture.restore_own_backups(&first).await;
    fixture.run(0, "store edit closed --scope none --yes").await;
    fixture.restore_own_backups(&second).await;

    fixture.assert_scopes("secret show closed/PINNED", &[]).await;
    assert!(!fixture.run(0, "consumer bindings").await.contains("DB"));
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_withdraws_a_rolled_token_only_if_it_goes_back_before_the_roll() {
    let mut fixture = Fixture::with_cluster().await;
    fixture.run(0, "app create shop --from ~/.env").await;
    let old = fixture.create_token("old").await;
    let created = fixture.try_run("--format json token create pipeline --grant reporter").await.json();
    let before = fixture.mark_time().await;

    fixture.roll_keeping_id(created["token_id"].as_str().unwrap()).await;
    fixture.run(0, &format!("consumer token roll shop {old} --grace 1h --out ~/new")).await;

    let plan = fixture.restore_own_backups("").await;
    assert!(!plan.contains("withdrawn"), "{plan}");
    assert_lists(&fixture.restore_own_backups(&before).await, "withdrawn", &[&old, "pipeline"]);
}

/// The directories of release 0.4.0 have audit files, but no log.
#[tokio::test(flavor = "multi_thread")]
async fn directory_without_a_log_revives_nothing_in_silence() {
    let mut fixture = Fixture::with_cluster().await;
    fs::write(fixture.at("keys"), oidc::LocalIssuer::es256("one").unwrap().keys_json()).unwrap();
    let setup = [
        "app create shop --from ~/.env",
        "app allow shop --variable PATH",
        "consumer bind shop OTHER=shop/DB",
        "consumer create spare",
        "role grant ann admin@default",
        "consumer grant create shop ann",
        "token create pipeline --grant reporter",
        "issuer create idp --url https://idp.example --keys ~/keys",
        "issuer rule create idp/job --claim sub=x --consumer shop",
    ];
    fixture.run_all(&setup).await;
    let leaked = fixture.create_token("leaked").await;
    let rolled = fixture.create_token("rolled").await;
    fs::create_dir(fixture.at("backups")).unwrap();
    fixture.run(0, "backup save ~/backups/first.cbsnap").await;

    let revocation = format!("consumer token revoke shop {leaked}");
    fixture.run_all(&[&revocation, "token revoke pipeline", "node revoke one-edge --yes"]).await;
    let roll = format!("consumer token roll shop {rolled} --out ~/new");
    let others = [
        (roll.as_str(), "roll-consumer-token"),
        ("app deny shop --variable PATH", "change-app"),
        ("consumer unbind shop OTHER", "unbind"),
        ("consumer delete spare --yes", "delete-consumer"),
        ("consumer grant revoke shop ann", "revoke-read-grant"),
        ("role revoke ann admin@default", "revoke-role"),
        ("issuer rule delete idp/job", "delete-rule"),
        ("issuer delete idp --yes", "delete-issuer"),
        ("secret edit shop/DB --scope none", "-secret"),
        ("store edit shop --scope none --yes", "edit-store"),
    ];
    fixture.run_all(&others.map(|(line, _)| line)).await;

    // The first backup in an empty directory comes with the whole audit log.
    fixture.stop("one");
    fs::remove_file(fixture.at("one/edge.toml")).unwrap();
    fs::remove_dir_all(fixture.at("one/backups")).unwrap();
    fixture.start("one");
    fixture.until_saved("one/backups").await;
    fixture.copy("one/backups/audit", "backups");

    fixture.restore_on_hold("~/backups").await;
    let plan = fixture.take_over("").await;
    assert_lists(&plan, "withdrawn", &[&leaked, "pipeline", "one-edge"]);
    assert_lists(&plan, "to check", &others.map(|(_, action)| action));
    assert_lists(&plan, "operator access", &["suspended"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn fork_stops_a_restore_until_one_history_is_moved_away() {
    let mut fixture = Fixture::with_cluster().await;
    fixture.run(0, "app create shop --from ~/.env").await;
    let tokens = [fixture.create_token("a").await, fixture.create_token("b").await];
    fs::create_dir(fixture.at("all")).unwrap();
    fixture.run(0, "backup save ~/all/common.cbsnap").await;
    fixture.stop("one");
    fs::remove_file(fixture.at("one/edge.toml")).unwrap();
    fixture.copy("one/control", "image");

    for token in &tokens {
        fs::remove_dir_all(fixture.at("one/control")).unwrap();
        fixture.copy("image", "one/control");
        fixture.start("one");
        fixture.run(0, &format!("consumer token revoke shop {token}")).await;
        fixture.run(0, &format!("backup save ~/all/{token}.cbsnap")).await;
        fixture.stop("one");
    }
    fs::write(fixture.at("all/cinnabar-21000101T000000Z-9.9.cbsnap"), "planted").unwrap();

    assert!(fixture.run_restore(1, "~/all").await.contains("the history has forked"));
    fs::remove_file(fixture.at(&format!("all/{}.cbsnap", tokens[1]))).unwrap();
    assert_lists(&fixture.run_restore(0, "~/all").await, "to check", &["9.9.cbsnap is not used"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn newer_backup_from_a_revoked_node_stops_a_restore() {
    let mut fixture = Fixture::with_cluster().await;
    fixture.run(0, "app create shop --from ~/.env").await;
    fixture.stop("one");
    fs::remove_file(fixture.at("one/edge.toml")).unwrap();
    fixture.copy("one/control", "stolen");
    fixture.start("one");
    fixture.join("two", "control", "").await;
    fixture.until_readiness_contains("two", "[+] voter").await;
    fixture.run(0, "cluster remove one --yes").await;
    fixture.stop("one");
    fixture.run(0, "node revoke one --yes").await;
    fs::create_dir(fixture.at("all")).unwrap();
    fixture.run(0, "backup save ~/all/genuine.cbsnap").await;
    fixture.stop("two");

    fs::remove_dir_all(fixture.at("one/control")).unwrap();
    fixture.copy("stolen", "one/control");
    fixture.start("one");
    let [one, two] = ["one", "two"].map(|name| fixture.addresses[name].to_string());
    fs::write(fixture.at("contexts.toml"), fixture.read("contexts.toml").replace(&two, &one)).unwrap();
    fixture.run(0, "context ca default --ca ~/stolen/identity/ca.pem").await;
    for number in 0..20 {
        fixture.run(0, &format!("store create s{number}")).await;
    }
    fixture.run(0, "backup save ~/all/forged.cbsnap").await;

    assert!(fixture.run_restore(1, "~/all").await.contains("signed by a revoked node"));
    fs::remove_file(fixture.at("all/forged.cbsnap")).unwrap();
    fixture.run_restore(0, "~/all").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn voters_share_a_directory_and_spare_another_clusters_files() {
    let mut other = Fixture::with_cluster().await;
    other.until_runs(0, &format!("backup verify ~/one/backups {KEY}"), "").await;
    other.stop("one");
    let foreign = other.list_backups("one/backups");

    let mut fixture = Fixture::with_cluster().await;
    fixture.join("two", "control", "").await;
    fixture.until_readiness_contains("two", "[+] voter").await;
    fs::rename(other.at("one/backups"), fixture.at("shared")).unwrap();
    for machine in ["one", "two"] {
        let path = format!("{machine}/control.toml");
        let config = fixture.read(&path).replace(&format!("{machine}/backups"), "shared");
        fs::write(fixture.at(&path), config.replace("[backups]", "[backups]\nevery = \"1s\"\nkeep = 1")).unwrap();
        fixture.start(machine);
    }

    for number in 0..4 {
        fixture.run(0, &format!("store create s{number}")).await;
        let earlier = fixture.list_backups("shared");
        until("another backup", async || {
            let names = fixture.list_backups("shared");
            if names.iter().any(|name| !earlier.contains(name)) { Ok(()) } else { Err(format!("{names:?}")) }
        })
        .await;
    }
    ["one", "two"].into_iter().for_each(|machine| fixture.stop(machine));
    let kept = fixture.list_backups("shared");
    assert!(foreign.iter().all(|name| kept.contains(name)) && kept.len() <= foreign.len() + 3, "{kept:?}");
    fixture.run(0, &format!("backup verify ~/shared {KEY}")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn repeated_restore_from_an_old_copy_keeps_what_an_edge_has_withdrawn() {
    let mut fixture = Fixture::with_cluster().await;
    fixture.run(0, "app create shop --from ~/.env").await;
    fixture.create_token("kept").await;
    let leaked = fixture.create_token("leaked").await;
    fixture.join("gone", "edge", "").await;
    fixture.stop("gone");
    fixture.run(0, "backup save ~/old.cbsnap").await;

    fixture.run_all(&["node revoke gone --yes", &format!("consumer token revoke shop {leaked}")]).await;
    fixture.until_token_reads("one", "leaked", None).await;

    for round in 1..=2 {
        fixture.restore_on_hold("~/old.cbsnap").await;
        let plan = fixture.take_over("--keep one-edge --confirm-access").await;
        assert_lists(&plan, "withdrawn", &["node gone", &leaked]);
        assert_lists(&plan, "LOST", &["operator tokens, roles"]);

        fixture.run(0, &format!("secret create shop/ROUND_{round} --wait")).await;
        fixture.until_token_reads("one", "kept", Some("one")).await;
        fixture.until_token_reads("one", "leaked", None).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn values_of_a_time_before_the_restore_can_be_recovered() {
    let mut fixture = Fixture::with_cluster().await;
    fixture.run(0, "app create shop --from ~/.env").await;
    fixture.create_token("kept").await;
    let before = fixture.mark_time().await;
    fixture.run(0, "secret set shop/DB").await;
    fixture.until_saved("one/backups").await;

    fixture.stop("one");
    fs::rename(fixture.at("one/backups"), fixture.at("copy")).unwrap();
    fixture.restore_on_hold("~/copy").await;
    fixture.take_over("--keep one-edge --confirm-access").await;
    fixture.until_token_reads("one", "kept", Some("two")).await;

    fixture.until_saved("one/backups").await;
    fixture.copy("copy", "one/backups/old");
    assert!(fixture.try_run(&format!("backup recover --all {before} --yes")).await.stderr.contains("--recovery-key"));
    fixture.run(0, &format!("backup recover --all {before} --yes {KEY}")).await;
    fixture.until_token_reads("one", "kept", Some("one")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn operator_who_was_revoked_just_after_the_backup_is_suspended() {
    let mut fixture = Fixture::with_cluster().await;
    fixture.run_all(&["app create shop --from ~/.env", "token create leaver --grant admin@default"]).await;
    fixture.create_token("kept").await;
    fixture.run_all(&["backup save ~/last", "token revoke leaver", "secret set shop/DB"]).await;
    fixture.until_token_reads("one", "kept", Some("two")).await;

    fixture.restore_on_hold("~/last").await;
    assert_lists(&fixture.take_over("--keep one-edge").await, "operator access", &["suspended"]);

    // Another restore is no confirmation.
    fixture.restore_on_hold("--from-data ~/control.old").await;
    assert_lists(&fixture.take_over("--keep one-edge").await, "operator access", &["suspended"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn revoking_the_newest_edge_keeps_what_the_others_have() {
    let mut fixture = Fixture::with_cluster().await;
    fixture.run(0, "app create shop --from ~/.env").await;
    fixture.create_token("kept").await;
    for edge in ["ahead", "behind"] {
        fixture.join(edge, "edge", "").await;
    }
    fixture.run_all(&["backup save ~/last", "secret set shop/DB"]).await;
    fixture.until_token_reads("behind", "kept", Some("two")).await;
    fixture.stop("behind");
    fixture.create_token("planted").await;
    fixture.until_token_reads("ahead", "planted", Some("two")).await;

    fs::remove_file(fixture.at("one/edge.toml")).unwrap();
    fixture.restore_on_hold("~/last").await;
    fixture.start("behind");
    fixture.until_runs(0, &format!("cluster take-over {CONFIG} --dry-run"), "new token").await;
    let plan = fixture.take_over("--revoke ahead --confirm-access").await;
    assert_lists(&plan, "continued", &["behind"]);
    assert_lists(&plan, "gained", &["shop/DB"]);
    assert!(!plan.contains("new token"), "{plan}");
}

#[tokio::test(flavor = "multi_thread")]
async fn going_back_keeps_the_moves_and_lost_scopes_of_deleted_stores() {
    let mut fixture = Fixture::with_cluster().await;
    fixture
        .run_all(&[
            "environment set staging --add-edge one-edge",
            "environment set prod",
            "store create moved --environment staging",
            "store create narrowed --environment staging",
            "store edit narrowed --scope workers,containers",
            "secret create moved/KEY",
            "secret create narrowed/KEY",
            "app create shop --from ~/.env --environment staging",
            "secret set shop/DB --stages 50% --soak 1h",
        ])
        .await;
    let earlier = fixture.mark_time().await;
    fixture
        .run_all(&[
            "rollout abort shop/DB",
            "store move shop --environment prod --yes",
            "store move moved --environment prod --yes",
            "store edit narrowed --scope workers",
            "store delete moved --force --yes",
            "store delete narrowed --force --yes",
        ])
        .await;

    let plan = fixture.restore_own_backups(&earlier).await;
    assert_lists(
        &plan,
        "withdrawn",
        &["access to the store moved", "access to the store shop", "scopes containers of narrowed"],
    );
    fixture.assert_scopes("store show narrowed", &["workers"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn renamed_consumer_causes_no_conflict_and_no_denial() {
    let mut fixture = Fixture::with_cluster().await;
    fixture
        .run_all(&["app create web --from ~/.env", "consumer create worker/old", "consumer bind old DB=web/DB"])
        .await;
    fixture.run(0, "consumer token create old --out ~/kept").await;
    fixture.join("off", "edge", "").await;
    fixture.until_runs(0, "get old DB --edge ~/off/edge.sock --token-file ~/kept", "one").await;
    fixture.run(0, "backup save ~/last").await;
    fixture.stop("off");
    fixture.run_all(&["app create old --yes", "app rename old shop", "app create old --yes"]).await;
    fixture.until_token_reads("one", "kept", Some("one")).await;

    fixture.restore_on_hold("~/last").await;
    let plan = fixture.take_over("--keep one-edge --confirm-access").await;
    assert!(!plan.contains("withdrawn"), "{plan}");
    fixture.start("off");
    fixture.until_runs(0, "secret set web/DB --wait", "").await;
    fixture.until_token_reads("off", "kept", Some("two")).await;
}
