//! `init`, `join` and `app` with `--dir`. `scripts/system/try-systemd` runs them under systemd.

mod backups;
mod recovery;
mod recovery_key;
mod rollbacks;

use std::{collections::BTreeMap, fs, net::SocketAddr, os::unix::fs::PermissionsExt, path::PathBuf, process::Command};

use tests::process::{Cli, Ports, Run, Server, http, until};

/// Machines as directories. In a command, `~` stands for their parent and `$USER` for the current user.
struct Fixture {
    servers: BTreeMap<String, Server>,
    addresses: BTreeMap<String, SocketAddr>,
    ports: Ports,
    cli: Cli,
    user: String,
    root: tempfile::TempDir,
}

impl Fixture {
    fn new() -> Self {
        let root = tempfile::tempdir().unwrap();
        fs::write(root.path().join(".env"), "DB=one\n").unwrap();
        let user = String::from_utf8(Command::new("id").arg("-un").output().unwrap().stdout).unwrap().trim().to_owned();
        let cli = Cli::new(root.path(), &root.path().join("contexts.toml"));
        Self { servers: BTreeMap::new(), addresses: BTreeMap::new(), ports: Ports::default(), cli, user, root }
    }

    async fn with_cluster() -> Self {
        let mut fixture = Self::new();
        fixture.set_up(0, "one", "init --advertise 127.0.0.1").await;
        fixture.start("one");
        fixture
    }

    fn at(&self, name: &str) -> PathBuf {
        self.root.path().join(name)
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.at(name)).unwrap()
    }

    async fn try_run(&self, line: &str) -> Run {
        let line = line.replace('~', self.root.path().to_str().unwrap()).replace("$USER", &self.user);
        self.cli.pipe(b"two", &line.split_whitespace().collect::<Vec<_>>()).await
    }

    /// Returns stdout and stderr.
    async fn run(&self, code: i32, line: &str) -> String {
        let run = self.try_run(line).await;
        assert_eq!(run.code, code, "{line}: {run:?}");
        run.stdout + &run.stderr
    }

    async fn set_up(&mut self, code: i32, machine: &str, line: &str) -> String {
        let port =
            self.addresses.entry(machine.to_owned()).or_insert_with(|| self.ports.claim_consecutive(6).unwrap()).port();
        let name = if line.contains("--name") { String::new() } else { format!("--name {machine}") };
        let key = if line.starts_with("init") { "--recovery-key-file ~/recovery.key" } else { "" };
        self.run(code, &format!("{line} --dir ~/{machine} --port {port} {name} {key}")).await
    }

    async fn join(&mut self, machine: &str, role: &str, options: &str) {
        self.run(0, &format!("node token create {role} --out ~/{machine}.token")).await;
        self.set_up(0, machine, &format!("join ~/{machine}.token {options}")).await;
        self.start(machine);
    }

    fn start(&mut self, machine: &str) {
        self.stop(machine);
        for (role, command) in [("control", "control"), ("edge", "edge"), ("relay", "edge")] {
            let name = format!("{machine}.{role}");
            let config = self.at(&format!("{machine}/{role}.toml"));
            if config.exists() {
                let server = Server::start(
                    &name,
                    &["server", command, "--config", config.to_str().unwrap()],
                    &[],
                    &self.at(&name),
                    None,
                );
                self.servers.insert(name, server);
            }
        }
    }

    fn stop(&mut self, machine: &str) {
        self.servers.retain(|name, _| !name.starts_with(&format!("{machine}.")));
    }

    async fn until_readiness_contains(&self, machine: &str, text: &str) {
        let health = SocketAddr::new(self.addresses[machine].ip(), self.addresses[machine].port() + 1);
        until(text, async || match http(health, "/readyz") {
            Ok((_, page)) if page.contains(text) => Ok(()),
            other => Err(format!("{other:?}")),
        })
        .await;
    }

    async fn until_reads(&self, machine: &str, value: &str) {
        let line = format!("exec shop --edge ~/{machine}/edge.sock -- printenv DB");
        until(value, async || {
            let run = self.try_run(&line).await;
            if run.stdout.trim() == value { Ok(()) } else { Err(format!("{run:?}")) }
        })
        .await;
    }
}

/// Adapts a command from the production guide to run in a [`Fixture`].
fn localise_command(command: &str) -> String {
    let words = command.split(' ').map(|word| match word {
        "tpm" => "file,path=~/keeper.key".to_owned(),
        _ if word.ends_with(".example") => "127.0.0.1".to_owned(),
        _ if word.contains('.') => format!("~/{word}"),
        _ => word.to_owned(),
    });
    words.collect::<Vec<_>>().join(" ").replace("--user shop", "--user $USER --dir ~/web")
}

#[tokio::test(flavor = "multi_thread")]
async fn production_guide_builds_ha_cluster_within_13_commands() {
    let page = include_str!("../../../../docs/getting-started/production-cluster.md")
        .split("## Production checklist")
        .next()
        .unwrap();
    let commands: Vec<_> = page.lines().filter_map(|line| line.strip_prefix("$ ")).collect();
    assert!(commands.len() <= 13, "{commands:#?}");

    let mut fixture = Fixture::new();
    let mut machines = ["one", "two", "three", "web"].into_iter();
    for command in commands.iter().filter_map(|line| Some(line.split_once("cinnabar ")?.1)) {
        let line = localise_command(command);

        if line.starts_with("init") || line.starts_with("join") {
            let machine = machines.next().unwrap();
            fixture.set_up(0, machine, &line).await;
            fixture.start(machine);
            if line.contains("control.token") {
                fixture.until_readiness_contains(machine, "[+] voter").await;
            }
        } else if line.starts_with("exec") {
            assert_eq!(
                fixture.run(0, &line.replace("-- npm start", "--edge ~/web/edge.sock -- printenv DB")).await,
                "one\n"
            );
        } else {
            fixture.run(0, &line).await;
        }
    }

    let inherited = fixture.read("three/control.toml");
    assert!(["three/backups", "[dashboard]"].iter().all(|text| inherited.contains(text)), "{inherited}");

    // The cluster survives the loss of its first node.
    fixture.stop("one");
    fs::remove_dir_all(fixture.at("one")).unwrap();
    fixture.run(0, "secret set shop/DB").await;
    fixture.until_reads("web", "two").await;
    fixture.run(0, "dashboard").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn edges_and_relays_discover_replacement_control_node() {
    let mut fixture = Fixture::with_cluster().await;
    fixture.run(0, "app create shop --from ~/.env").await;
    fixture.join("web", "edge", "").await;
    fixture.join("relay", "relay", "--listen 127.0.0.1").await;
    fixture.join("far", "edge", &format!("--relay {}", fixture.addresses["relay"])).await;
    fixture.join("two", "control", "").await;
    fixture.until_readiness_contains("two", "[+] voter").await;

    for machine in ["web", "far"] {
        fixture.run(0, &format!("app allow shop --user $USER --dir ~/{machine}")).await;
    }
    fixture.run(0, "secret create shop/OTHER --wait").await;
    fixture.run(0, "cluster status").await;

    fixture.run(0, "cluster remove one --yes").await;
    fixture.stop("one");
    fixture.run(0, "secret set shop/DB").await;
    fixture.until_reads("web", "two").await;
    fixture.until_reads("far", "two").await;
    assert!(!fixture.at("far/edge/identity/peers.discovered").exists(), "an edge behind a relay stays there");
    fixture.run(0, "node leave --config ~/web/edge.toml").await;

    // The edited configuration is kept, and still names only the first node.
    fixture.stop("web");
    fs::remove_dir_all(fixture.at("web/edge")).unwrap();
    fs::remove_file(fixture.at("web.token")).unwrap();
    fixture.join("web", "edge", "").await;
    fixture.until_reads("web", "two").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn repeated_join_asks_whether_the_node_is_still_a_member() {
    let mut fixture = Fixture::with_cluster().await;
    fixture.join("web", "edge", "").await;
    fixture.stop("web");
    fixture.set_up(0, "web", "join ~/web.token").await;

    fixture.run(0, "node remove web --yes").await;
    fixture.run(0, "node token create edge --out ~/new.token").await;
    for token in ["web", "new"] {
        assert!(fixture.set_up(2, "web", &format!("join ~/{token}.token")).await.contains("was removed"));
    }

    fixture.stop("one");
    fixture.set_up(6, "web", "--timeout 1s join ~/new.token").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn joining_control_node_is_promoted_once_it_is_reachable() {
    let mut fixture = Fixture::with_cluster().await;
    let wrong = fixture.ports.claim().unwrap().to_string();
    fixture.join("two", "control", &format!("--advertise {wrong}")).await;
    fixture.until_readiness_contains("two", "check listen.advertise").await;
    assert!(fixture.run(0, "cluster status").await.contains("learner"));

    fs::write(
        fixture.at("two/control.toml"),
        fixture.read("two/control.toml").replace(&wrong, &fixture.addresses["two"].to_string()),
    )
    .unwrap();
    fixture.start("two");
    fixture.until_readiness_contains("two", "[+] voter").await;

    fixture.run(0, "cluster remove two --yes").await;
    fixture.stop("two");
    // Delete the node's logs, so that it forgets its membership and tries to join again.
    for lost in ["raft", "audit"] {
        fs::remove_dir_all(fixture.at(&format!("two/control/{lost}"))).unwrap();
    }
    fixture.start("two");
    fixture.until_readiness_contains("two", "removed from the cluster, or").await;
    assert!(!fixture.run(0, "cluster status").await.contains("two"));
}

#[tokio::test(flavor = "multi_thread")]
async fn init_can_resume_after_any_keeper_call_fails() {
    for call in 1.. {
        let mut fixture = Fixture::new();
        fs::write(
            fixture.at("keeper"),
            format!(
                "#!/bin/sh\necho >>\"$0.calls\"\n[ $(wc -l <\"$0.calls\") != {call} ] || kill -KILL $PPID\ncase $1 in \
             wrap) base64;; *) base64 -d; esac\n"
            ),
        )
        .unwrap();
        fs::set_permissions(fixture.at("keeper"), fs::Permissions::from_mode(0o755)).unwrap();
        let port = fixture.ports.claim_consecutive(6).unwrap();
        let line = format!(
            "init --advertise {port} --dir ~/one --keeper command,path=~/keeper --recovery-key-file ~/recovery.key"
        );
        if fixture.try_run(&line).await.code == 0 {
            assert!(call > 5, "{call}");
            break;
        }

        fixture.run(0, &line).await;
        fixture.start("one");
        fixture.run(0, "app create shop --from ~/.env --user $USER").await;
        fixture.run(0, "token recover --recovery-key-file ~/recovery.key").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn init_and_join_never_overwrite_existing_state() {
    let mut fixture = Fixture::new();
    let init = "init --advertise 127.0.0.1";
    assert!(fixture.set_up(0, "one", &format!("{init} --dry-run")).await.contains("[backups]"));
    assert!(!fixture.at("one").exists() && !fixture.at("contexts.toml").exists());

    for wrong in ["0.0.0.0", "192.0.2.1", "https://x/", "127.0.0.1 --keeper vault"] {
        fixture.set_up(2, "one", &format!("init --advertise {wrong}")).await;
    }

    fs::create_dir_all(fixture.at("one")).unwrap();
    fs::write(fixture.at("one/edge.toml"), "# mine").unwrap();
    fixture.set_up(2, "one", init).await;
    assert_eq!(fixture.read("one/edge.toml"), "# mine");
    fs::remove_file(fixture.at("one/edge.toml")).unwrap();

    assert!(fixture.set_up(0, "one", init).await.contains("Without a keeper"));
    fs::write(fixture.at("one/control.toml"), fixture.read("one/control.toml") + "[voters]\nheartbeat = '500ms'\n")
        .unwrap();
    let files = ["one/control.toml", "one/edge.toml", "recovery.key", "contexts.toml"];
    let before = files.map(|file| fixture.read(file));

    fixture.start("one");
    fixture.set_up(0, "one", init).await;
    assert!(fixture.set_up(2, "one", &format!("{init} --keeper tpm")).await.contains("`keeper`"));
    fixture.set_up(2, "other", init).await;
    assert_eq!(files.map(|file| fixture.read(file)), before);

    fixture.run(0, "node token create control --out ~/token").await;
    assert!(fixture.set_up(0, "two", "join ~/token --dry-run").await.contains("heartbeat = \"500ms\""));
    assert!(!fixture.at("two").exists());

    assert!(fixture.set_up(1, "two", "join ~/token --name one").await.contains("--name"));
    for _ in 0..2 {
        fixture.set_up(0, "two", "join ~/token").await;
    }

    // Mimic a lost join response by deleting the certificate. The same node may retry with the used token, but no other
    // node may.
    fs::remove_file(fixture.at("two/control/identity/node.pem")).unwrap();
    fixture.set_up(0, "two", "join ~/token").await;
    fixture.set_up(1, "three", "join ~/token").await;
    assert!(!fixture.at("three/control.toml").exists());

    fixture.stop("one");
    fs::remove_dir_all(fixture.at("one/control")).unwrap();
    assert!(fixture.set_up(2, "one", init).await.contains("existing cluster"));
}

#[tokio::test(flavor = "multi_thread")]
async fn app_create_validates_first_and_never_overwrites() {
    let fixture = Fixture::with_cluster().await;
    let create = "app create shop --from ~/.env --user $USER";
    let config = fixture.read("one/edge.toml").replace('\n', "\r\n") + "# mine";
    // The edge may still be starting, and must not read half a file.
    fs::write(fixture.at("one/edge.new"), &config).unwrap();
    fs::rename(fixture.at("one/edge.new"), fixture.at("one/edge.toml")).unwrap();

    fixture.run(0, &format!("{create} --dry-run")).await;
    fixture.run(2, &format!("{create} --user no-such-user")).await;
    fixture.run(2, "app create shop --from ~/missing.env").await;
    fixture.run(3, "store show shop").await;
    assert_eq!(fixture.read("one/edge.toml"), config);

    fixture.run(0, create).await;
    assert_eq!(fixture.run(0, "exec shop -- printenv DB").await, "one\n");
    let allowed = fixture.read("one/edge.toml");
    assert!(allowed.starts_with(&config) && allowed.contains(&format!("user = \"{}\"\r\n", fixture.user)), "{allowed}");

    fs::write(fixture.at(".env"), "DB=stale\nNEW=new\n").unwrap();
    fixture.run(5, create).await;
    fs::write(fixture.at(".env"), "DB=one\nNEW=new\n").unwrap();
    fixture.run(0, create).await;
    assert_eq!(fixture.run(0, "exec shop -- printenv DB NEW").await, "one\nnew\n");
    assert_eq!(fixture.read("one/edge.toml"), allowed);

    assert!(fixture.run(5, "app create container/shop").await.contains("scope"));
    fixture.run(0, "store create billing").await;
    fixture.run(0, "secret create billing/KEY").await;
    assert!(fixture.run(2, "app create billing").await.contains("--yes"));

    fixture.run(0, "app create container/2fa-api --from ~/.env --user $USER").await;
    assert_eq!(fixture.run(0, "exec container/2fa-api -- printenv NEW").await, "new\n");
    fixture.run(3, "app allow shpo --user $USER").await;

    fixture.run(0, "key domain create pay").await;
    fixture.run(0, "account edit --domain pay").await;
    assert!(fixture.run(1, "app create cards --from ~/.env --user $USER").await.contains("key domain pay"));
}

#[tokio::test]
async fn revoking_a_node_names_the_other_one_on_its_machine() {
    let fixture = Fixture::with_cluster().await;
    let output = fixture.run(0, "node revoke one-edge --yes").await;
    assert!(output.contains("one seems to run on the same machine"), "{output}");
}

#[tokio::test]
async fn only_a_real_change_names_the_changed_context() {
    let fixture = Fixture::with_cluster().await;
    fixture.run(0, "app create shop").await;
    let contexts = fixture.read("contexts.toml");
    let own = &contexts[contexts.find("[contexts.default]").unwrap()..];
    fs::write(fixture.at("contexts.toml"), contexts.clone() + &own.replace("contexts.default", "contexts.other"))
        .unwrap();

    assert!(!fixture.run(0, "secret import shop ~/.env --update --dry-run").await.contains("changed in context"));
    assert!(fixture.run(0, "secret import shop ~/.env --update").await.contains("changed in context default"));
}

#[tokio::test]
async fn app_deny_removes_the_rule_that_app_allow_added() {
    let fixture = Fixture::with_cluster().await;
    let original = fixture.read("one/edge.toml");
    fixture.run(0, "app create shop --from ~/.env --user $USER").await;
    fixture.until_reads("one", "one").await;
    assert!(fixture.run(0, "app delete shop --yes").await.contains("[[peer]] user"));

    fixture.run(0, "app deny shop --dir ~/one").await;
    assert_eq!(fixture.read("one/edge.toml").trim_end(), original.trim_end());
    fixture.run(0, "app create shop --from ~/.env").await;
    fixture.run(4, "exec shop --edge ~/one/edge.sock -- true").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn wiped_control_node_rejoins_a_restored_cluster() {
    let mut fixture = Fixture::with_cluster().await;
    fixture.join("two", "control", "--keeper file,path=~/key").await;
    fixture.until_readiness_contains("two", "[+] voter").await;

    fixture.run(0, "backup save ~/backup").await;
    fixture.servers.clear();
    fixture.restore_on_hold("~/backup").await;
    fixture.take_over("--keep one-edge --confirm-access").await;

    fixture.run(0, "node token create control --out ~/token").await;
    assert!(fixture.set_up(2, "two", "join ~/token").await.contains("before a restore"));

    fs::remove_dir_all(fixture.at("two/control")).unwrap();
    fixture.set_up(0, "two", "join ~/token").await;
    assert!(fixture.at("two/control/identity/keys.locked").exists());

    fs::copy(fixture.at("recovery.key"), fixture.at("one/recovery.key")).unwrap();
    until("the finding", async || {
        let report = fixture.try_run("doctor --all").await.stdout;
        if report.contains("recovery.key") { Ok(()) } else { Err(report) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn addresses_printed_during_setup_serve_remote_readers() {
    let mut fixture = Fixture::new();
    let first = fixture.set_up(0, "one", "init --advertise 127.0.0.4").await;
    fixture.start("one");
    fixture.run(0, "app create shop --from ~/.env").await;

    fixture.run(0, "node token create edge --out ~/web.token").await;
    let second = fixture.set_up(0, "web", "join ~/web.token --advertise 127.0.0.3").await;
    fixture.start("web");

    fs::write(
        fixture.at("token"),
        fixture.try_run("--format json consumer token create shop --wait").await.json()["token"].as_str().unwrap(),
    )
    .unwrap();

    for output in [first, second] {
        let url = output.lines().find_map(|line| line.strip_prefix("lookups")).unwrap();
        assert_eq!(
            fixture.run(0, &format!("-q exec shop --edge {url} --token-file ~/token -- printenv DB")).await,
            "one\n"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn removed_edge_joins_again_only_without_its_data() {
    let mut fixture = Fixture::with_cluster().await;
    fixture.join("web", "edge", "").await;
    fixture.run(0, "app create shop --user $USER --dir ~/web").await;
    fixture.run(0, "node remove web --yes").await;
    until("the flag", async || fs::metadata(fixture.at("web/edge/revoked")).map_err(|error| error.to_string())).await;

    fixture.run(0, "node token create edge --out ~/token").await;
    assert!(fixture.set_up(2, "web", "join ~/token").await.contains("was removed"));

    fixture.stop("web");
    fs::remove_dir_all(fixture.at("web/edge")).unwrap();
    fixture.set_up(0, "web", "join ~/token").await;
    fixture.start("web");
    fixture.run(0, "secret create shop/DB").await;
    fixture.until_reads("web", "two").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn allow_and_deny_say_what_they_did_while_the_edge_is_down() {
    let mut fixture = Fixture::with_cluster().await;
    fixture.run(0, "app create shop --user $USER").await;
    fixture.stop("one");

    assert!(fixture.run(6, "--timeout 1s app deny shop").await.contains("the rules are saved"));
    assert!(fixture.run(6, "--timeout 1s app allow shop --user $USER").await.contains("no rule was changed"));
    assert!(!fixture.read("one/edge.toml").contains("worker/shop"));
}
