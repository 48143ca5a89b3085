//! Opens `cluster.tar.gz`: three voters with Raft snapshots, an edge with a replica snapshot, a backup directory, and a
//! relay if the release had relays. The log of `control-3` is behind.

use std::{collections::BTreeMap, fs, net::SocketAddr, path::PathBuf};

use cli_core::{Contexts, EdgeContext};
use tempfile::TempDir;
use tests::process::{Cli, Ports, Server, WallClock, until};

use super::{
    Release,
    cluster::{launch, read_level, return_to_release, take_over, until_ready},
    is_oldest, last_release, releases,
    responses::parse_responses,
};

const VOTERS: [&str; 3] = ["control-1", "control-2", "control-3"];
const RELAY: &str = "relay-1";
const EDGE: &str = "edge-1";

struct Listeners {
    grpc: SocketAddr,
    health: SocketAddr,
}

struct Cluster {
    cli: Cli,
    clock: WallClock,
    nodes: BTreeMap<&'static str, Listeners>,
    dir: TempDir,
    _ports: Ports,
}

impl Cluster {
    /// Unpacks the data, and gives every node new ports.
    fn unpack(release: &Release) -> Self {
        let dir = tempfile::tempdir().unwrap();
        release.unpack("cluster.tar.gz", dir.path());
        let (clock, cli) = return_to_release(dir.path(), "answers.txt");

        let mut ports = Ports::default();
        let relay_address = ports.claim().unwrap();
        let mut claim = |name| (name, Listeners { grpc: ports.claim().unwrap(), health: ports.claim().unwrap() });
        let nodes = VOTERS.into_iter().chain([RELAY, EDGE]).map(&mut claim).collect();

        let cluster = Self { cli, clock, nodes, dir, _ports: ports };
        cluster.configure(relay_address);
        cluster
    }

    fn configure(&self, relay_address: SocketAddr) {
        let moved = VOTERS.map(|voter| format!("{voter} = '{}'", self.nodes[voter].grpc)).join(", ");
        for voter in VOTERS {
            self.write_config(voter, &format!("[voters]\nmoved = {{ {moved} }}\n"));
        }

        let first_voter = self.nodes[VOTERS[0]].grpc;
        let endpoints = format!("endpoints = ['{first_voter}']");
        let follow = |name: &str, upstream: &str| {
            let socket = self.path(&format!("{name}.sock"));
            format!("unix = {{ path = {socket:?} }}\n[control]\n{upstream}\nreconnect_max = '500ms'\n")
        };
        self.write_config(
            RELAY,
            &format!("{}[relay]\nlisten = '{relay_address}'\nonly = true\n", follow(RELAY, &endpoints)),
        );

        let upstream = if self.has_relay() { format!("relays = ['{relay_address}']") } else { endpoints };
        let account = fs::read_to_string(self.path("account")).unwrap().trim().to_owned();
        let uid = rustix::process::getuid().as_raw();
        let peer = format!("[[peer]]\nuid = {uid}\naccount = '{account}'\nconsumers = ['*']\n");
        self.write_config(EDGE, &(follow(EDGE, &upstream) + &peer));

        let file = self.path("contexts.toml");
        let mut contexts = Contexts::load(&file).unwrap();
        let context = contexts.contexts.get_mut("default").unwrap();
        context.control = first_voter.to_string();
        context.members.clear();
        context.account = Some(account);
        context.edges = vec![EdgeContext { name: EDGE.into(), socket: self.path("edge-1.sock") }];
        contexts.save(&file).unwrap();
    }

    /// `rest` continues the section `[listen]`.
    fn write_config(&self, name: &str, rest: &str) {
        let Listeners { grpc, health } = &self.nodes[name];
        let data = self.path(name);
        let text = format!(
            "[node]\nname = '{name}'\ndata_dir = {data:?}\n[listen]\ngrpc = '{grpc}'\nhealth = '{health}'\n{rest}"
        );
        fs::write(self.path(&format!("{name}.toml")), text).unwrap();
    }

    fn has_relay(&self) -> bool {
        self.path(RELAY).exists()
    }

    async fn start(&self, role: &str, names: &[&str]) -> Vec<Server> {
        let environment = self.clock.environment();
        let start = |name: &&str| launch(self.dir.path(), name, role, &[], &environment, self.nodes[name].health);

        let mut servers: Vec<_> = names.iter().map(start).collect();
        for server in &mut servers {
            until_ready(server).await;
        }
        servers
    }

    async fn until_responses_match(&self) {
        for response in parse_responses(&fs::read_to_string(self.path("answers.txt")).unwrap()) {
            until("the recorded response", async || response.check(&self.cli).await).await;
        }
    }

    async fn read_value(&self) -> String {
        self.cli.ok(&["get", "worker/shop", "DB", "--raw"]).await.stdout
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }
}

fn is_in_core_tier(release: &Release) -> bool {
    is_oldest(release) || release.dir == last_release().dir
}

#[tokio::test]
async fn larger_cluster_of_the_first_and_last_release_opens_whole() {
    for release in releases().filter(is_in_core_tier) {
        open_write_and_restore(&release).await;
    }
}

#[tokio::test]
async fn heavy_larger_cluster_of_the_other_releases_opens_whole() {
    for release in releases().filter(|release| !is_in_core_tier(release)) {
        open_write_and_restore(&release).await;
    }
}

async fn open_write_and_restore(release: &Release) {
    let cluster = Cluster::unpack(release);

    // Without a control node, the edge can only serve what it has on disk.
    let _edge = cluster.start("edge", &[EDGE]).await;
    assert_eq!(cluster.read_value().await, "three");

    let voters = cluster.start("control", &VOTERS).await;
    let _relay = cluster.start("edge", if cluster.has_relay() { &[RELAY] } else { &[] }).await;
    cluster.until_responses_match().await;
    let level = release.find_level_after_upgrade();
    until("the cluster to raise itself", async || {
        let found = read_level(&cluster.cli).await;
        if found == level { Ok(()) } else { Err(found.to_string()) }
    })
    .await;

    let written = cluster.cli.pipe(b"four", &["secret", "set", "web/DB", "--wait"]).await;
    assert_eq!(written.code, 0, "{written:?}");
    assert_eq!(cluster.read_value().await, "four");
    cluster.cli.ok(&["secret", "undelete", "web/DELETED"]).await;

    for voter in voters {
        assert!(!voter.log().contains("has lost data") && !voter.log().contains("different state"), "{}", voter.log());
        voter.kill();
    }

    fs::remove_dir_all(cluster.path(VOTERS[0])).unwrap();
    let [backups, config, key] =
        ["backups", "control-1.toml", "recovery.key"].map(|name| cluster.path(name).display().to_string());
    cluster.cli.ok(&["backup", "restore", &backups, "--config", &config, "--recovery-key-file", &key]).await;
    let health = cluster.nodes[VOTERS[0]].health;
    let mut restored = launch(cluster.dir.path(), VOTERS[0], "control", &[], &cluster.clock.environment(), health);

    // The backups lack the last changes. Below level 12, a take-over cannot suspend what may have been revoked since.
    let needs_confirmation = level.get() < 12;
    until("the plan with the edge's value", async || {
        let run = cluster.cli.try_run(&["cluster", "take-over", "--config", &config, "--dry-run"]).await;
        let is_blocked = run.code != 0 && run.stderr.contains("--confirm-access");
        if run.stdout.contains("changed secret web/DB") && is_blocked == needs_confirmation {
            Ok(())
        } else {
            Err(format!("{run:?}"))
        }
    })
    .await;
    take_over(&cluster.cli, &["--config", &config, "--recovery-key-file", &key]).await;
    until_ready(&mut restored).await;
    assert_eq!(read_level(&cluster.cli).await, level);

    let written = cluster.cli.pipe(b"five", &["secret", "set", "web/DB", "--wait"]).await;
    assert_eq!(written.code, 0, "{written:?}");
    assert_eq!(cluster.read_value().await, "five");
    assert_eq!(cluster.cli.ok(&["get", "worker/shop", "DB", "--previous", "--raw"]).await.stdout, "four");
}
