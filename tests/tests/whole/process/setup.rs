//! `init`, `join` and `app` with `--dir`. `scripts/try-systemd` runs them under systemd.

use std::{collections::BTreeMap, fs, net::SocketAddr, os::unix::fs::PermissionsExt, path::PathBuf, process::Command};

use tests::process::{Cli, Ports, Run, Server, http, until};

/// Machines as directories. In a command, `~` stands for their parent and `$USER` for the current user.
struct Site {
    servers: BTreeMap<String, Server>,
    addresses: BTreeMap<String, SocketAddr>,
    ports: Ports,
    cli: Cli,
    user: String,
    root: tempfile::TempDir,
}

impl Site {
    fn new() -> Self {
        let root = tempfile::tempdir().unwrap();
        fs::write(root.path().join(".env"), "DB=one\n").unwrap();
        let user = String::from_utf8(Command::new("id").arg("-un").output().unwrap().stdout).unwrap().trim().to_owned();
        let cli = Cli::new(root.path(), &root.path().join("contexts.toml"));
        Self { servers: BTreeMap::new(), addresses: BTreeMap::new(), ports: Ports::default(), cli, user, root }
    }

    async fn with_cluster() -> Self {
        let mut site = Self::new();
        site.set_up(0, "one", "init --advertise 127.0.0.1").await;
        site.start("one");
        site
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
        self.run(code, &format!("{line} --dir ~/{machine} --port {port} {name}")).await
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
                let server =
                    Server::start(&name, &[command, "--config", config.to_str().unwrap()], &[], &self.at(&name), None);
                self.servers.insert(name, server);
            }
        }
    }

    fn stop(&mut self, machine: &str) {
        self.servers.retain(|name, _| !name.starts_with(&format!("{machine}.")));
    }

    async fn until_health_says(&self, machine: &str, text: &str) {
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
            Some(self.try_run(&line).await)
                .filter(|run| run.stdout.trim() != value)
                .map_or(Ok(()), |run| Err(format!("{run:?}")))
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn production_guide_takes_at_most_13_commands_and_survives_the_loss_of_the_first_node() {
    let page = include_str!("../../../../docs/getting-started/production-cluster.md")
        .split("## Production checklist")
        .next()
        .unwrap();
    let commands: Vec<_> = page.lines().filter_map(|line| line.strip_prefix("$ ")).collect();
    assert!(commands.len() <= 13, "{commands:#?}");
    let mut site = Site::new();
    let mut machines = ["one", "two", "three", "web"].into_iter();
    for command in commands.iter().filter_map(|line| Some(line.split_once("cinnabar ")?.1)) {
        let localise = |word: &str| match word {
            "tpm" => "file,path=~/keeper.key".to_owned(),
            _ if word.ends_with(".example") => "127.0.0.1".to_owned(),
            _ if word.contains('.') => format!("~/{word}"),
            _ => word.to_owned(),
        };
        let line = command
            .split(' ')
            .map(localise)
            .collect::<Vec<_>>()
            .join(" ")
            .replace("--user shop", "--user $USER --dir ~/web");
        if line.starts_with("init") || line.starts_with("join") {
            let machine = machines.next().unwrap();
            site.set_up(0, machine, &line).await;
            site.start(machine);
            if line.contains("control.token") {
                site.until_health_says(machine, "[+] voter").await;
            }
        } else if line.starts_with("exec") {
            assert_eq!(
                site.run(0, &line.replace("-- npm start", "--edge ~/web/edge.sock -- printenv DB")).await,
                "one\n"
            );
        } else {
            site.run(0, &line).await;
        }
    }
    let inherited = site.read("three/control.toml");
    assert!(
        ["every = \"1h\"", "keep = 168", "three/backups", "[dashboard]"].iter().all(|text| inherited.contains(text)),
        "{inherited}"
    );
    site.stop("one");
    fs::remove_dir_all(site.at("one")).unwrap();
    site.run(0, "secret set shop/DB").await;
    site.until_reads("web", "two").await;
    site.run(0, "dashboard").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn edges_and_relays_follow_a_control_node_that_replaces_the_only_one_they_were_given() {
    let mut site = Site::with_cluster().await;
    site.run(0, "app create shop --from ~/.env").await;
    site.join("web", "edge", "").await;
    site.join("relay", "relay", "--listen 127.0.0.1").await;
    site.join("far", "edge", &format!("--relay {}", site.addresses["relay"])).await;
    site.join("two", "control", "").await;
    site.until_health_says("two", "[+] voter").await;
    for machine in ["web", "far"] {
        site.run(0, &format!("app allow shop --user $USER --dir ~/{machine}")).await;
    }
    site.run(0, "secret create shop/OTHER --wait").await;
    site.run(0, "cluster status").await;
    site.run(0, "cluster remove one --yes").await;
    site.stop("one");
    site.run(0, "secret set shop/DB").await;
    site.until_reads("web", "two").await;
    site.until_reads("far", "two").await;
    assert!(!site.at("far/edge/identity/peers.discovered").exists(), "an edge behind a relay stays there");
    site.run(0, "node leave --config ~/web/edge.toml").await;

    // The edited configuration is kept, and still names only the first node.
    site.stop("web");
    fs::remove_dir_all(site.at("web/edge")).unwrap();
    fs::remove_file(site.at("web.token")).unwrap();
    site.join("web", "edge", "").await;
    site.until_reads("web", "two").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn control_node_votes_once_its_address_is_corrected_and_not_again_after_its_removal() {
    let mut site = Site::with_cluster().await;
    let wrong = site.ports.claim().unwrap().to_string();
    site.join("two", "control", &format!("--advertise {wrong}")).await;
    site.until_health_says("two", "check listen.advertise").await;
    assert!(site.run(0, "cluster members").await.contains("learner"));
    fs::write(
        site.at("two/control.toml"),
        site.read("two/control.toml").replace(&wrong, &site.addresses["two"].to_string()),
    )
    .unwrap();
    site.start("two");
    site.until_health_says("two", "[+] voter").await;
    site.run(0, "cluster remove two --yes").await;
    site.stop("two");
    // Without its log, the node cannot know that it was a member.
    for lost in ["raft", "audit"] {
        fs::remove_dir_all(site.at(&format!("two/control/{lost}"))).unwrap();
    }
    site.start("two");
    site.until_health_says("two", "removed from the cluster, or").await;
    assert!(!site.run(0, "cluster members").await.contains("two"));
}

#[tokio::test(flavor = "multi_thread")]
async fn init_continues_after_a_failure_at_every_keeper_call() {
    for call in 1.. {
        let mut site = Site::new();
        fs::write(
            site.at("keeper"),
            format!(
                "#!/bin/sh\necho >>\"$0.calls\"\n[ $(wc -l <\"$0.calls\") != {call} ] || kill -KILL $PPID\ncase $1 in \
             wrap) base64;; *) base64 -d; esac\n"
            ),
        )
        .unwrap();
        fs::set_permissions(site.at("keeper"), fs::Permissions::from_mode(0o755)).unwrap();
        let port = site.ports.claim_consecutive(6).unwrap();
        let line = format!("init --advertise {port} --dir ~/one --keeper command,path=~/keeper");
        if site.try_run(&line).await.code == 0 {
            assert!(call > 5, "{call}");
            break;
        }
        site.run(0, &line).await;
        site.start("one");
        site.run(0, "app create shop --from ~/.env --user $USER").await;
        site.run(0, "token recover --recovery-key-file ~/one/recovery.key").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn init_and_join_replace_no_cluster_and_no_edited_file() {
    let mut site = Site::new();
    let init = "init --advertise 127.0.0.1";
    assert!(site.set_up(0, "one", &format!("{init} --dry-run")).await.contains("[snapshots]"));
    assert!(!site.at("one").exists() && !site.at("contexts.toml").exists());
    for wrong in ["0.0.0.0", "192.0.2.1", "https://x/", "127.0.0.1 --keeper vault"] {
        site.set_up(2, "one", &format!("init --advertise {wrong}")).await;
    }
    fs::create_dir_all(site.at("one")).unwrap();
    fs::write(site.at("one/edge.toml"), "# mine").unwrap();
    site.set_up(2, "one", init).await;
    assert_eq!(site.read("one/edge.toml"), "# mine");
    fs::remove_file(site.at("one/edge.toml")).unwrap();

    assert!(site.set_up(0, "one", init).await.contains("Without a keeper"));
    fs::write(site.at("one/control.toml"), site.read("one/control.toml") + "[voters]\nheartbeat = '500ms'\n").unwrap();
    let files = ["one/control.toml", "one/edge.toml", "one/recovery.key", "contexts.toml"];
    let before = files.map(|file| site.read(file));
    site.start("one");
    site.set_up(0, "one", init).await;
    assert!(site.set_up(2, "one", &format!("{init} --keeper tpm")).await.contains("`keeper`"));
    site.set_up(2, "other", init).await;
    assert_eq!(files.map(|file| site.read(file)), before);

    site.run(0, "node token create control --out ~/token").await;
    assert!(site.set_up(0, "two", "join ~/token --dry-run").await.contains("heartbeat = \"500ms\""));
    assert!(!site.at("two").exists());
    assert!(site.set_up(1, "two", "join ~/token --name one").await.contains("--name"));
    for _ in 0..2 {
        site.set_up(0, "two", "join ~/token").await;
    }
    // The response was lost, after the token's only use.
    fs::remove_file(site.at("two/control/identity/node.pem")).unwrap();
    site.set_up(0, "two", "join ~/token").await;
    site.set_up(1, "three", "join ~/token").await;
    assert!(!site.at("three/control.toml").exists());

    site.stop("one");
    fs::remove_dir_all(site.at("one/control")).unwrap();
    assert!(site.set_up(2, "one", init).await.contains("existing cluster"));
}

#[tokio::test(flavor = "multi_thread")]
async fn app_create_checks_first_and_changes_nothing_that_exists() {
    let site = Site::with_cluster().await;
    let create = "app create shop --from ~/.env --user $USER";
    let config = site.read("one/edge.toml").replace('\n', "\r\n") + "# mine";
    fs::write(site.at("one/edge.toml"), &config).unwrap();
    site.run(0, &format!("{create} --dry-run")).await;
    site.run(2, &format!("{create} --user no-such-user")).await;
    site.run(2, "app create shop --from ~/missing.env").await;
    site.run(3, "store show shop").await;
    assert_eq!(site.read("one/edge.toml"), config);

    site.run(0, create).await;
    assert_eq!(site.run(0, "exec shop -- printenv DB").await, "one\n");
    let allowed = site.read("one/edge.toml");
    assert!(allowed.starts_with(&config) && allowed.contains(&format!("user = \"{}\"\r\n", site.user)), "{allowed}");
    fs::write(site.at(".env"), "DB=stale\nNEW=new\n").unwrap();
    site.run(0, create).await;
    assert_eq!(site.run(0, "exec shop -- printenv DB NEW").await, "one\nnew\n");
    assert_eq!(site.read("one/edge.toml"), allowed);

    assert!(site.run(5, "app create container/shop").await.contains("scope"));
    site.run(0, "store create billing").await;
    site.run(0, "secret create billing/KEY").await;
    assert!(site.run(2, "app create billing").await.contains("--yes"));
    site.run(0, "app create container/2fa-api --from ~/.env --user $USER").await;
    assert_eq!(site.run(0, "exec container/2fa-api -- printenv NEW").await, "new\n");
    site.run(3, "app allow shpo --user $USER").await;
    site.run(0, "key domain create pay").await;
    site.run(0, "account edit --domain pay").await;
    assert!(site.run(1, "app create cards --from ~/.env --user $USER").await.contains("key domain pay"));
}

#[tokio::test(flavor = "multi_thread")]
async fn join_rejects_a_control_node_from_before_a_restore_and_keeps_its_keeper_when_it_rejoins() {
    let mut site = Site::with_cluster().await;
    site.join("two", "control", "--keeper file,path=~/key").await;
    site.until_health_says("two", "[+] voter").await;
    site.run(0, "snapshot save ~/backup").await;
    site.servers.clear();
    fs::remove_dir_all(site.at("one/control")).unwrap();
    site.run(0, "snapshot restore ~/backup --config ~/one/control.toml --recovery-key-file ~/one/recovery.key").await;
    site.start("one");
    site.run(0, "node token create control --out ~/token").await;
    assert!(site.set_up(2, "two", "join ~/token").await.contains("before a restore"));
    fs::remove_dir_all(site.at("two/control")).unwrap();
    site.set_up(0, "two", "join ~/token").await;
    assert!(site.at("two/control/identity/keys.locked").exists());
    until("the finding", async || {
        Some(site.try_run("doctor --all").await.stdout)
            .filter(|text| !text.contains("recovery.key"))
            .map_or(Ok(()), Err)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn new_cluster_serves_remote_readers_at_the_printed_addresses() {
    let mut site = Site::new();
    let first = site.set_up(0, "one", "init --advertise 127.0.0.4").await;
    site.start("one");
    site.run(0, "app create shop --from ~/.env").await;
    site.run(0, "node token create edge --out ~/web.token").await;
    let second = site.set_up(0, "web", "join ~/web.token --advertise 127.0.0.3").await;
    site.start("web");
    fs::write(
        site.at("token"),
        site.try_run("--format json consumer token create shop --wait").await.json()["token"].as_str().unwrap(),
    )
    .unwrap();
    for output in [first, second] {
        let url = output.lines().find_map(|line| line.strip_prefix("lookups")).unwrap();
        assert_eq!(
            site.run(0, &format!("-q exec shop --edge {url} --token-file ~/token -- printenv DB")).await,
            "one\n"
        );
    }
}
