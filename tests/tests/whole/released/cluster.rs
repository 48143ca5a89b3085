//! Runs the current build as a control node and an edge, on the data directories that a release wrote.

use std::{
    array, fs,
    net::SocketAddr,
    path::{Path, PathBuf},
};

use cli_core::{Contexts, EdgeContext};
use state::FEATURE_LEVEL_MAX;
use tempfile::TempDir;
use tests::process::{Cli, Ports, Server, WallClock, until};
use types::FeatureLevel;

use super::Release;

/// The fake clock starts this many seconds after the old release wrote its data, so that the nodes never see time go
/// backwards.
const UPGRADED_AFTER_SECONDS: i64 = 60;
/// The name of the keeper in a release's data, and of its key file.
pub(super) const RELEASED_KEEPER: &str = "keeper";

/// The addresses of the two nodes. Their ports stay claimed while this value lives.
struct Addresses {
    control: SocketAddr,
    control_health: SocketAddr,
    edge: SocketAddr,
    edge_health: SocketAddr,
    _ports: Ports,
}

/// The data directories of a release, with configuration files for this machine.
///
/// All processes see the time at which the release stored the data. Otherwise the data would change with its age: a
/// deleted secret is destroyed after a year.
pub(super) struct Cluster {
    /// The first operator's CLI, with the context that the release wrote.
    pub(super) cli: Cli,
    addresses: Addresses,
    clock: WallClock,
    dir: TempDir,
}

impl Cluster {
    /// Unpacks the data without starting any node.
    pub(super) fn unpack(release: &Release) -> Self {
        let dir = tempfile::tempdir().unwrap();
        release.unpack("data.tar.gz", dir.path());

        let (clock, cli) = return_to_release(dir.path(), "state.cbsnap");

        let mut ports = Ports::default();
        let [control, control_health, edge, edge_health] = array::from_fn(|_| ports.claim().unwrap());
        let addresses = Addresses { control, control_health, edge, edge_health, _ports: ports };

        let cluster = Self { cli, addresses, clock, dir };
        cluster.configure();
        if cluster.has_released_keeper() {
            cluster.configure_keeper(RELEASED_KEEPER);
        }
        cluster
    }

    /// Writes the configuration files, and points the operator's context to the new addresses.
    fn configure(&self) {
        let Addresses { control, control_health, edge, edge_health, .. } = &self.addresses;
        let control_data = self.path("control");
        let edge_data = self.path("edge");
        let socket = self.socket();
        let account = fs::read_to_string(self.path("account")).unwrap().trim().to_owned();
        let uid = rustix::process::getuid().as_raw();

        let control_config = format!(
            "[node]\nname = \"control-1\"\ndata_dir = {control_data:?}\n\
             [listen]\ngrpc = \"{control}\"\nhealth = \"{control_health}\"\n"
        );
        let edge_config = format!(
            "[node]\nname = \"edge-1\"\ndata_dir = {edge_data:?}\n\
             [control]\nendpoints = [\"{control}\"]\nreconnect_max = \"500ms\"\n\
             [listen]\ngrpc = \"{edge}\"\nhealth = \"{edge_health}\"\nunix = {{ path = {socket:?} }}\n\
             [[peer]]\nuid = {uid}\naccount = \"{account}\"\nconsumers = [\"*\"]\n"
        );
        fs::write(self.path("control.toml"), control_config).unwrap();
        fs::write(self.path("edge.toml"), edge_config).unwrap();

        let file = self.path("contexts.toml");
        let mut contexts = Contexts::load(&file).unwrap();
        let context = contexts.contexts.get_mut("default").unwrap();
        context.control = control.to_string();
        context.members.clear();
        context.account = Some(account);
        context.edges = vec![EdgeContext { name: "edge-1".into(), socket }];
        contexts.save(&file).unwrap();
    }

    pub(super) fn has_released_keeper(&self) -> bool {
        self.path(RELEASED_KEEPER).exists()
    }

    /// Creates a key file with this name, and configures it as the only keeper of both nodes.
    pub(super) fn set_keeper(&self, name: &str) {
        runtime::write_secret_file(&self.path(name), name.repeat(32).as_bytes()).unwrap();
        self.configure_keeper(name);
    }

    fn configure_keeper(&self, name: &str) {
        let key = self.path(name);
        for file in ["control.toml", "edge.toml"].map(|file| self.path(file)) {
            let text = fs::read_to_string(&file).unwrap();
            let rest = text.split("[[keeper]]").next().unwrap();
            fs::write(file, format!("{rest}[[keeper]]\nname = {name:?}\nkind = 'file'\npath = {key:?}\n")).unwrap();
        }
    }

    pub(super) async fn start_control(&self) -> Server {
        self.start("control", &[], self.addresses.control_health).await
    }

    pub(super) async fn start_control_below_minimum(&self) -> Server {
        let mut environment = self.clock.environment().to_vec();
        environment.push((runtime::LEVEL_MAX_VARIABLE, "10".to_owned()));
        let mut server =
            launch(self.dir.path(), "control", "control", &[], &environment, self.addresses.control_health);
        until_ready(&mut server).await;
        server
    }

    pub(super) async fn start_control_by_recovery_key(&self) -> Server {
        self.start(
            "control",
            &["--recovery-key-file", &self.path_string("recovery.key")],
            self.addresses.control_health,
        )
        .await
    }

    pub(super) async fn start_edge(&self) -> Server {
        self.start("edge", &[], self.addresses.edge_health).await
    }

    async fn start(&self, role: &str, options: &[&str], health: SocketAddr) -> Server {
        let mut server = launch(self.dir.path(), role, role, options, &self.clock.environment(), health);
        until_ready(&mut server).await;
        server
    }

    pub(super) async fn read_level(&self) -> FeatureLevel {
        read_level(&self.cli).await
    }

    /// Raises the feature level, and waits until the edge has the result.
    pub(super) async fn raise_to_highest_level(&self) {
        self.cli.ok(&["cluster", "level", "raise", "--yes"]).await;
        assert_eq!(self.read_level().await, FEATURE_LEVEL_MAX);

        // Wait for the edge with a no-op edit, whose receipt is the newest position.
        self.cli.ok(&["secret", "edit", "web/DB", "--comment", "orders", "--wait"]).await;
    }

    pub(super) async fn save_backup(&self, name: &str) {
        self.cli.ok(&["backup", "save", &self.path_string(name)]).await;
    }

    /// Replaces the control node's data with a backup, and discards the edge's later values. The node must be down.
    pub(super) async fn restore_backup(&self, name: &str) -> Server {
        fs::remove_dir_all(self.path("control")).unwrap();
        let backup = self.path_string(name);
        let config = self.path_string("control.toml");
        let key = self.path_string("recovery.key");
        self.cli.ok(&["backup", "restore", &backup, "--config", &config, "--recovery-key-file", &key]).await;

        let environment = self.clock.environment();
        let mut server =
            launch(self.dir.path(), "control", "control", &[], &environment, self.addresses.control_health);
        take_over(&self.cli, &["--config", &config, "--recovery-key-file", &key, "--history", "backup"]).await;
        until_ready(&mut server).await;
        server
    }

    pub(super) fn socket(&self) -> PathBuf {
        self.path("edge.sock")
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(super) fn path_string(&self, name: &str) -> String {
        self.path(name).display().to_string()
    }
}

/// Returns a clock that shows the time at which the release wrote `last_file`, and the operator's CLI on that clock.
pub(super) fn return_to_release(dir: &Path, last_file: &str) -> (WallClock, Cli) {
    let clock = WallClock::new(dir, "released");
    let stored = fs::metadata(dir.join(last_file)).unwrap().modified().unwrap();
    clock.set_ahead(UPGRADED_AFTER_SECONDS - i64::try_from(stored.elapsed().unwrap().as_secs()).unwrap());

    let mut cli = Cli::new(dir, &dir.join("contexts.toml"));
    cli.set_environment(&as_str_pairs(&clock.environment()));
    (clock, cli)
}

/// Starts the server whose configuration is `dir/NAME.toml`.
pub(super) fn launch(
    dir: &Path,
    name: &str,
    role: &str,
    options: &[&str],
    environment: &[(&str, String)],
    health: SocketAddr,
) -> Server {
    let config = dir.join(format!("{name}.toml"));
    let arguments = [&["server", role, "--config", config.to_str().unwrap()], options].concat();
    Server::start(name, &arguments, &as_str_pairs(environment), &dir.join(format!("{name}.log")), Some(health))
}

pub(super) async fn until_ready(server: &mut Server) {
    let name = server.name().to_owned();
    until(&format!("{name} to be ready with the old data"), async || {
        match (server.health("/readyz"), server.exited()) {
            (_, Some(status)) => panic!("{name} does not open the old data: {status}\n{}", server.log()),
            (Ok((200, _)), None) => Ok(()),
            (other, None) => Err(format!("{other:?}")),
        }
    })
    .await;
}

/// Takes over with operator access confirmed, as soon as the edge has reported.
pub(super) async fn take_over(cli: &Cli, options: &[&str]) {
    until("the take-over", async || {
        let run = cli.try_run(&[&["cluster", "take-over", "--confirm-access", "--yes"], options].concat()).await;
        if run.code == 0 { Ok(()) } else { Err(format!("{run:?}")) }
    })
    .await;
}

pub(super) async fn read_level(cli: &Cli) -> FeatureLevel {
    let shown = cli.ok(&["cluster", "level", "--format", "json"]).await.json();
    FeatureLevel::new(shown["in_force"].as_u64().unwrap().try_into().unwrap())
}

fn as_str_pairs<'a>(environment: &'a [(&'a str, String)]) -> Vec<(&'a str, &'a str)> {
    environment.iter().map(|(name, value)| (*name, value.as_str())).collect()
}
