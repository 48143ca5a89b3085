//! Backup directories with the defaults of `init`, and restores from them.

use std::{fs, process::Command};

use runtime::RealClock;
use tests::process::until;

use super::Fixture;

pub(super) const KEY: &str = "--recovery-key-file ~/one/recovery.key";

pub(super) fn format_now() -> String {
    runtime::date_in_millis(RealClock::wall_millis())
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
    pub(super) async fn roll_keeping_id(&self, token_id: &str) {
        let contexts: toml::Table = self.read("contexts.toml").parse().unwrap();
        let context = &contexts["contexts"][contexts["current"].as_str().unwrap()];
        let tls = client::Tls { ca_pem: context["ca"].as_str().unwrap().to_owned(), ..Default::default() };
        let token = client::Token::new(context["token"].as_str().unwrap().to_owned()).unwrap();
        let client = client::Client::new(client::Config::tls([self.addresses["one"].to_string()], tls).token(token));

        let request = wire::v1::RollTokenRequest { token_id: token_id.into(), keep_id: true, ..Default::default() };
        client.unwrap().roll_token(request).await.unwrap();
    }

    async fn until_token_reads(&self, machine: &str, token: &str, value: Option<&str>) {
        let line = format!("get shop DB --edge ~/{machine}/edge.sock --token-file ~/{token}");
        self.until_runs(if value.is_some() { 0 } else { 4 }, &line, value.unwrap_or("revoked")).await;
    }

    pub(super) fn list_backups(&self, dir: &str) -> Vec<String> {
        let entries = fs::read_dir(self.at(dir)).into_iter().flatten();
        let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
        names.filter(|name| name.starts_with("cinnabar-")).collect()
    }

    /// Waits until the schedule has saved the present state.
    pub(super) async fn until_saved(&self, dir: &str) {
        let saved = self.try_run("--format json backup save ~/probe --force").await.json();
        let position: types::Position = saved["position"].as_str().unwrap().parse().unwrap();
        until("a backup", async || {
            let names = self.list_backups(dir);
            let parse = |name: &String| name.trim_end_matches(".cbsnap").split('-').nth(2)?.parse().ok();
            if names.iter().any(|name| parse(name) >= Some(position)) { Ok(()) } else { Err(format!("{names:?}")) }
        })
        .await;
    }

    /// Causes an extra backup with a revocation, and waits for it.
    pub(super) async fn save_by_revoking(&self) {
        self.run(0, "token create spare --grant reporter").await;
        self.run(0, "token revoke spare").await;
        self.until_saved("one/backups").await;
    }

    pub(super) fn copy(&self, from: &str, to: &str) {
        assert!(Command::new("cp").arg("-a").args([self.at(from), self.at(to)]).status().unwrap().success());
    }

    /// Restores `~/backups` on the machine `one`, with the commands of the guide's five steps.
    async fn follow_restore_guide(&mut self, options: &str) {
        let guide = include_str!("../../../../../docs/operations/restore.md").split("\n## ").nth(1).unwrap();
        assert!(guide.contains("\n5. ") && !guide.contains("\n6. "));
        self.stop("one");
        fs::remove_dir_all(self.at("one/control")).unwrap();
        fs::remove_file(self.at("contexts.toml")).unwrap();

        for command in guide.lines().filter_map(|line| line.trim().strip_prefix("$ ")) {
            let command = command.replace("/etc/cinnabar", "~/one").replace("/var/lib/cinnabar", "~/one");
            if command.starts_with("systemctl enable") {
                self.start("one");
                self.until_readiness_contains("one", "[+] serving").await;
            }
            let Some(line) = command.strip_prefix("cinnabar ") else { continue };
            let line = line.replace("control-1.example:7400", &self.addresses["one"].to_string());

            if let Some((line, input)) = line.split_once(" < ~/") {
                let line = line.replace('~', self.root.path().to_str().unwrap());
                let run = self.cli.pipe(self.read(input).as_bytes(), &line.split(' ').collect::<Vec<_>>()).await;
                assert_eq!(run.code, 0, "{run:?}");
            } else if line.starts_with("backup restore") {
                let line = line.replace(" backups", " ~/backups").replace("recovery.key", "~/one/recovery.key");
                assert!(self.run(0, &format!("{line} {options}")).await.contains("revocations are known up to"));
            } else {
                self.run(0, &line).await;
            }
        }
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

    pub(super) async fn preview_restore(&self, code: i32, arguments: &str) -> String {
        self.run(code, &format!("backup restore {arguments} --config ~/one/control.toml {KEY} --dry-run")).await
    }
}

pub(super) fn is_withdrawn(preview: &str, name: &str) -> bool {
    preview.lines().any(|line| line.starts_with("withdrawn") && line.contains(name))
}

#[tokio::test(flavor = "multi_thread")]
async fn one_followers_directory_restores_the_cluster_in_five_steps() {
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

    fixture.follow_restore_guide("").await;
    fixture.run(0, "secret set shop/DB").await;
    fixture.start("off");
    for machine in ["one", "far", "off"] {
        fixture.until_token_reads(machine, "kept", Some("two")).await;
        fixture.until_token_reads(machine, "leaked", None).await;
    }
    fixture.assert_audit_log_is_whole().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_to_an_earlier_time_keeps_revocations_and_new_edges() {
    let mut fixture = Fixture::with_cluster().await;
    fixture.run(0, "app create shop --from ~/.env").await;
    fixture.create_token("kept").await;
    let leaked = fixture.create_token("leaked").await;
    fixture.run(0, "role grant ann admin@default").await;
    fixture.run(0, "secret create shop/HIDDEN").await;
    fixture.until_runs(0, "backup save ~/one/backups/yesterday.cbsnap", "").await;
    let yesterday = format!("--at {}", format_now());

    fixture.run(0, "secret set shop/DB").await;
    fixture.join("new", "edge", "").await;
    fixture.until_token_reads("new", "kept", Some("two")).await;
    fixture.run(0, "role revoke ann admin@default").await;
    fixture.run(0, "secret edit shop/HIDDEN --scope none").await;
    fixture.run(0, "secret delete shop/HIDDEN --yes --force").await;
    fixture.run(0, "secret delete shop/DB --yes --force").await;
    fixture.run(0, &format!("consumer token revoke shop {leaked}")).await;
    fixture.until_saved("one/backups").await;
    fixture.stop("one");
    fixture.copy("one/backups", "backups");

    // The later backups alone show the revocations, and so do the audit files.
    fixture.copy("backups", "no-audit");
    fs::remove_dir_all(fixture.at("no-audit/audit")).unwrap();
    fs::create_dir(fixture.at("only-audit")).unwrap();
    ["audit", "yesterday.cbsnap"].iter().for_each(|name| fixture.copy(&format!("backups/{name}"), "only-audit"));
    for dir in ["no-audit", "only-audit"] {
        let preview = fixture.preview_restore(0, &format!("~/{dir} {yesterday}")).await;
        assert!(is_withdrawn(&preview, &leaked) && is_withdrawn(&preview, "ann"), "{dir}: {preview}");
    }

    // The second round restores from the first restore's directory.
    for round in 1..=2 {
        fixture.follow_restore_guide(&yesterday).await;
        fixture.until_token_reads("new", "kept", Some("one")).await;
        fixture.until_token_reads("new", "leaked", None).await;
        assert_eq!(
            fixture.try_run("--format json secret show shop/HIDDEN").await.json()["scopes"],
            serde_json::json!([])
        );
        fixture.assert_audit_log_is_whole().await;

        fixture.run(0, "secret set shop/DB").await;
        fixture.until_token_reads("new", "kept", Some("two")).await;
        fixture.until_runs(0, &format!("backup verify ~/one/backups {KEY}"), &format!("by node {round}0000")).await;
        fixture.stop("one");
        fixture.copy("one/backups/.", "backups");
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
        "app allow shop --variable PATH",
    ];
    let after = [
        "secret edit narrowed/PINNED --scope workers,containers",
        "secret edit narrowed/WIDE --scope store",
        "store edit narrowed --scope workers --yes",
        "store edit closed --scope none --yes",
        "app deny shop --variable PATH",
        "app allow shop --variable PATH",
    ];
    for line in before {
        fixture.run(0, line).await;
    }
    fixture.until_runs(0, "backup save ~/one/backups/first.cbsnap", "").await;
    let first = format!("--at {}", format_now());
    for line in after {
        fixture.run(0, line).await;
    }
    fixture.save_by_revoking().await;
    fixture.stop("one");

    // A later backup alone gives the same result as with the audit files.
    fixture.copy("one/backups", "all");
    for has_audit_files in [false, true] {
        fixture.copy("all", "backups");
        if !has_audit_files {
            fs::remove_dir_all(fixture.at("backups/audit")).unwrap();
        }
        fixture.follow_restore_guide(&first).await;
        fs::remove_dir_all(fixture.at("backups")).unwrap();

        fixture.assert_scopes("store show narrowed", &["workers"]).await;
        fixture.assert_scopes("store show closed", &[]).await;
        fixture.assert_scopes("secret show narrowed/PINNED", &["containers", "workers"]).await;
        fixture.assert_scopes("secret show narrowed/WIDE", &["workers"]).await;
        assert!(fixture.run(0, "app show shop").await.contains("PATH"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn restores_to_two_times_keep_access_that_was_replaced_or_granted_again() {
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
    for line in setup.iter().chain(&grants) {
        fixture.run(0, line).await;
    }
    fixture.until_runs(0, "backup save ~/one/backups/first.cbsnap", "").await;
    let first = format!("--at {}", format_now());
    for line in withdrawals {
        fixture.run(0, line).await;
    }
    fixture.save_by_revoking().await;
    let second = format!("--at {}", format_now());

    // Only the audit files have the grants, because the backup that follows them is left out.
    fixture.copy("one/backups", "backups");
    for line in grants {
        fixture.run(0, line).await;
    }
    fixture.save_by_revoking().await;
    fixture.stop("one");
    fixture.copy("one/backups/audit/.", "backups/audit");
    fs::remove_dir_all(fixture.at("one/backups")).unwrap();

    let preview = fixture.preview_restore(0, &format!("~/backups {first}")).await;
    assert!(preview.contains("store moved in default keeps only the scopes"), "{preview}");
    fixture.follow_restore_guide(&first).await;
    fixture.assert_scopes("store show moved", &[]).await;
    fixture.assert_scopes("store show shared", &["containers", "workers"]).await;
    let bindings = fixture.run(0, "consumer bindings").await;
    assert!(bindings.contains("shared") && !bindings.contains("DB"), "{bindings}");
    assert!(fixture.run(0, "app show shop").await.contains("PATH"));

    // The first restore's own withdrawals concern what the later backup has replaced.
    fixture.save_by_revoking().await;
    fixture.stop("one");
    fixture.copy("one/backups", "backups/restored");
    fixture.follow_restore_guide(&second).await;
    fixture.assert_scopes("store show moved", &["containers"]).await;
    assert!(fixture.run(0, "consumer bindings").await.contains("DB"));
}

#[tokio::test(flavor = "multi_thread")]
async fn second_restore_follows_which_secrets_inherited_after_the_first() {
    let mut fixture = Fixture::with_cluster().await;
    let setup = [
        "store create closed",
        "secret create closed/PINNED_LATER",
        "secret create closed/PINNED_BETWEEN",
        "secret create closed/ALWAYS_PINNED --scope workers",
        "store create widened",
        "secret create widened/OWN --scope workers",
        "store create narrowed",
        "store edit narrowed --scope workers,containers --yes",
        "secret create narrowed/EDITED --scope workers",
        "secret create closed/DELETED --scope workers",
        "secret edit closed/DELETED --scope store",
    ];
    let between = [
        "secret edit closed/PINNED_BETWEEN --scope workers",
        "secret edit widened/OWN --add-scope containers",
        "secret edit narrowed/EDITED --scope store",
        "secret edit closed/DELETED --scope workers",
    ];
    let later = [
        "secret edit closed/PINNED_LATER --add-scope containers",
        "secret edit widened/OWN --scope store",
        "store edit narrowed --scope workers --yes",
        "secret edit closed/DELETED --scope store",
    ];
    let after_restore = [
        "store edit closed --scope none --yes",
        "store edit widened --scope workers,containers --yes",
        "secret edit narrowed/EDITED --add-scope ai_gateway",
        "secret delete closed/DELETED --yes",
    ];

    let mut times = Vec::new();
    for (number, lines) in [&setup[..], &between].into_iter().enumerate() {
        fixture.run_all(lines).await;
        fixture.until_runs(0, &format!("backup save ~/one/backups/{number}.cbsnap"), "").await;
        times.push(format!("--at {}", format_now()));
    }
    for (number, (lines, time)) in [later, after_restore].iter().zip(&times).enumerate() {
        fixture.run_all(lines).await;
        fixture.save_by_revoking().await;
        fixture.stop("one");
        fixture.copy("one/backups", ["backups", "backups/restored"][number]);
        fixture.follow_restore_guide(time).await;
    }

    fixture.assert_scopes("secret show closed/PINNED_LATER", &[]).await;
    fixture.assert_scopes("secret show closed/PINNED_BETWEEN", &[]).await;
    fixture.assert_scopes("secret show closed/DELETED", &[]).await;
    fixture.assert_scopes("secret show closed/ALWAYS_PINNED", &["workers"]).await;
    fixture.assert_scopes("secret show widened/OWN", &["workers"]).await;
    fixture.assert_scopes("secret show narrowed/EDITED", &["workers"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn second_restore_asks_for_the_export_of_the_first() {
    let mut fixture = Fixture::with_cluster().await;
    fixture.run_all(&["app create shop", "store create shared", "secret create shared/A"]).await;
    fs::create_dir(fixture.at("backups")).unwrap();
    fixture.run(0, "backup save ~/backups/first.cbsnap").await;
    let first = format!("--at {}", format_now());
    fixture.run_all(&["consumer bind shop DB=shared/A", "backup save ~/backups/second.cbsnap"]).await;
    let second = format!("--at {}", format_now());
    fixture.run_all(&["consumer unbind shop DB", "audit export ~/later.jsonl"]).await;
    fixture.until_saved("one/backups").await;
    fixture.stop("one");
    fs::remove_dir_all(fixture.at("one/backups")).unwrap();

    let question = "if that had --audit, add the same export";
    assert!(!fixture.preview_restore(0, &format!("~/backups {first}")).await.contains(question));
    fixture.follow_restore_guide(&format!("{first} --audit ~/later.jsonl")).await;
    fixture.save_by_revoking().await;
    fixture.stop("one");
    fixture.copy("one/backups", "backups/restored");

    assert!(fixture.preview_restore(0, &format!("~/backups {second}")).await.contains(question));
    let preview = fixture.preview_restore(0, &format!("~/backups {second} --audit ~/later.jsonl")).await;
    assert!(is_withdrawn(&preview, "DB") && !preview.contains(question), "{preview}");
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_keeps_an_app_that_was_undeleted_after_the_last_backup() {
    let mut fixture = Fixture::with_cluster().await;
    let setup = ["app create shop --from ~/.env", "store create shared", "consumer bind shop --store shared"];
    fixture.run_all(&setup).await;
    fs::create_dir(fixture.at("backups")).unwrap();
    fixture.run(0, "backup save ~/backups/first.cbsnap").await;
    let first = format!("--at {}", format_now());

    let later = [
        "consumer unbind shop --store shared",
        "app delete shop --yes",
        "backup save ~/backups/deleted.cbsnap",
        "app delete shop --undo",
        "audit export ~/later.jsonl",
    ];
    fixture.run_all(&later).await;
    fixture.follow_restore_guide(&format!("{first} --audit ~/later.jsonl")).await;

    assert!(fixture.run(0, "app show shop").await.contains("shop/DB"));
    assert!(!fixture.run(0, "consumer bindings").await.contains("shared"));
}

#[tokio::test(flavor = "multi_thread")]
async fn second_restore_keeps_withdrawals_that_the_first_one_had_undone() {
    let mut fixture = Fixture::with_cluster().await;
    let setup = [
        "app create shop",
        "store create shared",
        "store edit shared --scope workers,containers --yes",
        "secret create shared/A",
        "consumer bind shop DB=shared/A",
    ];
    fixture.run_all(&setup).await;
    fs::create_dir(fixture.at("backups")).unwrap();
    fixture.run(0, "backup save ~/backups/first.cbsnap").await;
    let first = format!("--at {}", format_now());

    // The export shares no sequence number with the history after the restore.
    fixture.run_all(&["secret set shared/A"; 20]).await;
    fixture.run_all(&["consumer unbind shop DB", "backup save ~/unbound.cbsnap"]).await;
    let export = format!("audit export ~/later.jsonl --since {}", format_now());
    fixture.run_all(&["store edit shared --scope workers --yes", &export]).await;
    fixture.until_saved("one/backups").await;
    fixture.stop("one");
    fs::remove_dir_all(fixture.at("one/backups")).unwrap();

    fixture.follow_restore_guide("").await;
    fixture.run(0, "store edit shared --scope workers,containers,ai_gateway --yes").await;
    fixture.run_all(&["app delete shop --yes", "app delete shop --undo"]).await;
    fixture.save_by_revoking().await;
    fixture.stop("one");
    fixture.copy("one/backups", "backups/restored");
    fixture.copy("unbound.cbsnap", "backups");

    let preview = fixture.preview_restore(0, &format!("~/backups {first}")).await;
    assert!(is_withdrawn(&preview, "DB"), "{preview}");
    let preview = fixture.preview_restore(0, &format!("~/backups {first} --audit ~/later.jsonl")).await;
    assert!(preview.contains("store shared in default keeps only the scopes"), "{preview}");
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_withdraws_a_rolled_token_only_if_its_backup_lacks_the_roll() {
    let mut fixture = Fixture::with_cluster().await;
    fixture.run(0, "app create shop --from ~/.env").await;
    let old = fixture.create_token("old").await;
    let created = fixture.try_run("--format json token create pipeline --grant reporter").await.json();
    fixture.until_runs(0, "backup save ~/one/backups/before.cbsnap", "").await;
    let before = format!("--at {}", format_now());

    // Only the second roll advances the position, by which the backup is recognised.
    fixture.roll_keeping_id(created["token_id"].as_str().unwrap()).await;
    fixture.run(0, &format!("consumer token roll shop {old} --grace 1h --out ~/new")).await;
    fixture.until_saved("one/backups").await;
    fixture.stop("one");

    // Without the later backups, only the audit files show the rolls.
    fs::create_dir(fixture.at("only-audit")).unwrap();
    ["audit", "before.cbsnap"].iter().for_each(|name| fixture.copy(&format!("one/backups/{name}"), "only-audit"));

    // Here, the audit files do not lead up to the last backup.
    fixture.copy("only-audit", "gap");
    fixture.start("one");
    fixture.until_runs(0, "store create later", "").await;
    fixture.run(0, "backup save ~/gap/later.cbsnap").await;
    fixture.stop("one");

    for (arguments, expected) in [
        ("~/one/backups".to_owned(), false),
        (format!("~/one/backups {before}"), true),
        ("~/only-audit".to_owned(), true),
        ("~/gap".to_owned(), false),
        (format!("~/gap {before}"), true),
    ] {
        let preview = fixture.preview_restore(0, &arguments).await;
        assert_eq!([&old, "pipeline"].map(|name| is_withdrawn(&preview, name)), [expected; 2], "{preview}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn fork_stops_a_restore_and_both_sides_keep_their_revocations() {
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

    assert!(fixture.preview_restore(1, "~/all").await.contains("the history has forked"));
    let preview = fixture.preview_restore(0, &format!("~/all --history ~/all/{}.cbsnap", tokens[0])).await;
    assert!(
        is_withdrawn(&preview, &tokens[1])
            && !preview.contains("trusted    consumer token")
            && preview.contains("9.9.cbsnap is not used"),
        "{preview}"
    );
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

    assert!(fixture.preview_restore(1, "~/all").await.contains("signed by a revoked node"));
    assert!(!fixture.preview_restore(0, "~/all --history ~/all/genuine.cbsnap").await.contains("forged"));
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
        fs::write(fixture.at(&path), config.replace("\"1h\"", "\"1s\"").replace("keep = 2160", "keep = 1")).unwrap();
        fixture.start(machine);
    }

    for number in 0..4 {
        fixture.run(0, &format!("store create s{number}")).await;
        fixture.until_saved("shared").await;
    }
    ["one", "two"].into_iter().for_each(|machine| fixture.stop(machine));
    let kept = fixture.list_backups("shared");
    assert!(foreign.iter().all(|name| kept.contains(name)) && kept.len() <= foreign.len() + 3, "{kept:?}");
    fixture.run(0, &format!("backup verify ~/shared {KEY}")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn second_restore_repeats_the_withdrawals_that_the_first_one_lacked() {
    let mut fixture = Fixture::with_cluster().await;
    fixture.run(0, "role grant ann admin@default").await;
    fixture.join("gone", "edge", "").await;
    fixture.until_saved("one/backups").await;
    ["gone", "one"].into_iter().for_each(|machine| fixture.stop(machine));
    fixture.copy("one/backups", "backups");

    fixture.start("one");
    fixture.run(0, "role revoke ann admin@default").await;
    fixture.run(0, "node revoke gone --yes").await;
    fixture.until_saved("one/backups").await;
    fixture.follow_restore_guide("").await;
    fixture.until_runs(0, &format!("backup verify ~/one/backups {KEY}"), "by node 10000").await;
    fixture.stop("one");

    let preview = fixture.preview_restore(0, "~/one/backups").await;
    assert!(is_withdrawn(&preview, "ann") && is_withdrawn(&preview, "gone"), "{preview}");
}

#[tokio::test(flavor = "multi_thread")]
async fn second_restore_keeps_what_was_granted_again_after_the_first() {
    let mut fixture = Fixture::with_cluster().await;
    fs::write(fixture.at("keys"), oidc::LocalIssuer::es256("one").unwrap().keys_json()).unwrap();
    fixture.run(0, "app create shop --from ~/.env").await;
    fixture.run(0, "role grant ann reporter@default").await;
    fixture.run(0, "app allow shop --variable LD_PRELOAD").await;
    fixture.run(0, "app allow shop --variable NODE_OPTIONS").await;
    fixture.run(0, "store create shared").await;
    fixture.run(0, "secret create shared/WIDENED").await;
    fixture.run(0, "consumer bind shop --store shared").await;
    fixture.run(0, "issuer create old --url https://old.example --keys ~/keys").await;
    fixture.run(0, "issuer rule create old/removed --claim sub=x --consumer shop").await;
    fs::create_dir(fixture.at("backups")).unwrap();
    fixture.run(0, "backup save ~/backups/first.cbsnap").await;

    let grants = [
        "issuer create idp --url https://idp.example --keys ~/keys",
        "role grant ann admin@default",
        "role grant bob admin@default",
        "consumer grant create shop ann",
        "app allow shop --variable PATH",
        "consumer bind shop --store shared",
        "issuer create old --url https://old.example --keys ~/keys --replace",
    ];
    let withdrawals = [
        "secret edit shop/DB --scope none",
        "store edit shared --scope none --yes",
        "consumer unbind shop --store shared",
        "issuer delete old --yes",
        "issuer delete idp --yes",
        "role revoke ann admin@default",
        "role revoke bob --all --yes",
        "consumer grant revoke shop ann",
        "app deny shop --variable PATH --variable LD_PRELOAD",
    ];
    let harmless = [
        "secret edit shared/WIDENED --add-scope ai_gateway",
        "app deny shop --variable NODE_OPTIONS",
        "app allow shop --variable NODE_OPTIONS",
    ];
    for line in harmless.iter().chain(&grants).chain(&withdrawals) {
        fixture.run(0, line).await;
    }
    fixture.save_by_revoking().await;

    // The first restore loses that history, but its audit files stay in the node's directory.
    fixture.follow_restore_guide("").await;
    for line in grants {
        fixture.run(0, line).await;
    }
    fixture.run(0, "store edit shared --scope workers,containers --yes").await;
    fixture.save_by_revoking().await;
    fixture.stop("one");
    fixture.copy("one/backups/.", "backups");
    fixture.follow_restore_guide("").await;

    fixture.assert_scopes("secret show shop/DB", &[]).await;
    fixture.assert_scopes("store show shared", &["containers", "workers"]).await;
    fixture.assert_scopes("secret show shared/WIDENED", &["containers", "workers"]).await;
    assert!(fixture.run(0, "app show shop").await.contains("NODE_OPTIONS"));
    assert!(fixture.run(0, "consumer bindings").await.contains("shared"));
    let issuers = fixture.run(0, "issuer list").await;
    assert!(issuers.contains("idp.example") && issuers.contains("old.example"), "{issuers}");
    assert!(!fixture.run(0, "issuer rule list").await.contains("removed"));
    assert!(fixture.run(0, "consumer grant list shop").await.contains("ann"));
    let roles = fixture.run(0, "role list").await;
    for name in ["ann", "bob"] {
        assert!(roles.lines().any(|line| line.contains(name) && line.contains("admin@")), "{roles}");
    }
    let app = fixture.run(0, "app show shop").await;
    assert!(app.contains("PATH") && !app.contains("LD_PRELOAD"), "{app}");
}
