//! A cluster with one edge and a dashboard, in which tests create apps and run programs as them.

use std::{
    borrow::Borrow,
    fs,
    os::unix::fs::PermissionsExt,
    path::PathBuf,
    sync::{Arc, Weak},
};

use tokio::sync::Mutex;

use crate::{
    canary::random_alphanumeric,
    clients::Pages,
    process::{Cli, Fleet, FleetOptions, Run, Server, until},
};

pub const EDGE: &str = "edge-1";

pub struct AppCluster<F = Fleet> {
    pub fleet: F,
    /// The id of the account in which commands run.
    pub account: String,
    /// The directory for this test's files.
    pub dir: PathBuf,
}

/// An account in a cluster that other tests use at the same time. The last of them stops it and searches for leaks.
pub type SharedCluster = AppCluster<Arc<Fleet>>;

/// A member of an account, with a command line of their own.
pub struct Person {
    cli: Cli,
    pub config: PathBuf,
    pub token: String,
}

impl Person {
    pub fn with_environment(mut self, environment: &[(&str, &str)]) -> Self {
        self.cli.set_environment(environment);
        self
    }

    /// See [`AppCluster::expect`].
    pub async fn expect(&self, code: i32, stdin: &str, line: &str) -> String {
        let run = self.cli.pipe(stdin.as_bytes(), &Vec::from_iter(line.split_whitespace())).await;
        assert_eq!(run.code, code, "{line}: {run:?}");
        run.stdout + &run.stderr
    }

    pub async fn ok(&self, line: &str) -> String {
        self.expect(0, "", line).await
    }

    pub async fn run(&self, line: &str) -> Run {
        self.cli.try_run(&Vec::from_iter(line.split_whitespace())).await
    }
}

/// Without proxies, the cluster has no task on the runtime of the test that started it.
fn make_options() -> FleetOptions {
    FleetOptions { dashboard: true, direct: true, ..Default::default() }
}

async fn start_fleet() -> Fleet {
    Fleet::start_with(1, 1, make_options()).await
}

impl AppCluster {
    pub async fn start() -> Self {
        Self::from_fleet(start_fleet().await).await
    }

    /// Starts a cluster whose nodes support no higher feature level.
    pub async fn start_at_level(level: u32, edges: usize) -> Self {
        let mut fleet = Fleet::bootstrapped(make_options(), &[("CINNABAR_LEVEL_MAX", &level.to_string())]).await;
        fleet.add_all(&[], &Vec::from_iter((1..=edges).map(|number| format!("edge-{number}")))).await;
        fleet.operator().create_defaults().await;
        Self::from_fleet(fleet).await
    }

    pub async fn from_fleet(fleet: Fleet) -> Self {
        Self::use_account(fleet, Fleet::ACCOUNT).await
    }

    pub async fn sign_in(&self) -> Pages {
        self.sign_in_with(&self.fleet.credentials().1).await
    }
}

impl SharedCluster {
    pub async fn join() -> Self {
        static RUNNING: Mutex<Weak<Fleet>> = Mutex::const_new(Weak::new());

        let mut running = RUNNING.lock().await;
        let fleet = match running.upgrade() {
            Some(fleet) => fleet,
            None => Arc::new(start_fleet().await),
        };
        *running = Arc::downgrade(&fleet);
        drop(running);

        let request =
            wire::v1::CreateAccountRequest { name: format!("a{}", random_alphanumeric(12)), ..Default::default() };
        let created = fleet.operator().client.create_account(request).await.unwrap();
        Self::use_account(fleet, &created.account.unwrap().id).await
    }

    /// Signs in with a new token. A token has few sessions, so those of other tests would end this one.
    pub async fn sign_in(&self) -> Pages {
        let created =
            self.json(&format!("token create t{} --grant super-administrator", random_alphanumeric(12))).await;
        self.sign_in_with(created["token"].as_str().unwrap()).await
    }
}

impl<F: Borrow<Fleet>> AppCluster<F> {
    async fn use_account(fleet: F, account: &str) -> Self {
        let dir = fleet.borrow().dir().join(account);
        fs::create_dir(&dir).unwrap();

        let cluster = Self { fleet, account: account.to_owned(), dir };
        cluster.ok("account quota set --stores 100 --secrets 1000").await;
        cluster
    }

    /// Runs a command, whose words are separated by spaces.
    pub async fn pipe(&self, stdin: &str, line: &str) -> Run {
        let mut words = vec!["--account", &self.account];
        words.extend(line.split_whitespace());
        self.fleet.borrow().cli.pipe(stdin.as_bytes(), &words).await
    }

    /// Runs a command that must exit with `code`, and returns its stdout and stderr.
    pub async fn expect(&self, code: i32, stdin: &str, line: &str) -> String {
        let run = self.pipe(stdin, line).await;
        assert_eq!(run.code, code, "{line}: {run:?}");
        run.stdout + &run.stderr
    }

    pub async fn ok(&self, line: &str) -> String {
        self.expect(0, "", line).await
    }

    pub async fn json(&self, line: &str) -> serde_json::Value {
        let run = self.pipe("", &format!("--format json {line}")).await;
        assert_eq!(run.code, 0, "{line}: {run:?}");
        run.json()
    }

    /// Creates environments, which the edge holds.
    pub async fn add_environments(&self, names: &[&str]) {
        for name in names {
            self.ok(&format!("environment set {name} --add-edge {EDGE}")).await;
        }
    }

    /// Creates an app from the lines of a `.env` file, and a token for it. Returns what `app create` has printed.
    pub async fn create_app(&self, name: &str, file: &str, options: &str) -> String {
        let printed = self.expect(0, file, &format!("app create {name} --from - {options}")).await;
        self.create_token(name).await;
        printed
    }

    /// Creates a store from the lines of a `.env` file.
    pub async fn create_store(&self, name: &str, file: &str) {
        self.ok(&format!("store create {name}")).await;
        self.expect(0, file, &format!("secret import {name} - --wait")).await;
    }

    pub async fn create_token(&self, consumer: &str) {
        let created = self.json(&format!("consumer token create {consumer} --wait")).await;
        let file = self.token_file(consumer);
        fs::write(&file, created["token"].as_str().unwrap()).unwrap();
        fs::set_permissions(file, fs::Permissions::from_mode(0o600)).unwrap();
    }

    /// Creates a member, whose token may use read grants. A role is for the account, or is written as `ROLE/STORE`.
    pub async fn add_person(&self, name: &str, roles: &[&str]) -> Person {
        for role in roles {
            let (role, store) = role.split_at(role.find('/').unwrap_or(role.len()));
            self.ok(&format!("role grant {name} {role}@{}{store}", self.account)).await;
        }
        let created = self.json(&format!("token create --member {name} --use-read-grants")).await;
        self.connect(name, created["token"].as_str().unwrap()).await
    }

    /// Sets up a command line for this account. With an empty token, it has yet to log in.
    pub async fn connect(&self, name: &str, token: &str) -> Person {
        let fleet = self.fleet.borrow();
        let ca = self.dir.join("ca.pem");
        fs::write(&ca, fleet.credentials().0).unwrap();
        let config = self.dir.join(format!("{name}.toml"));
        let person = Person { cli: Cli::new(&self.dir, &config), config, token: token.to_owned() };

        let address = fleet.address("control-1");
        let add = format!("-a {} context add {name} --control {address} --ca {}", self.account, ca.display());
        person.expect(0, token, &(add + if token.is_empty() { " --no-token" } else { "" })).await;
        person
    }

    pub fn token_file(&self, consumer: &str) -> PathBuf {
        self.dir.join(format!("{consumer}.app-token"))
    }

    /// Returns the options with which a command reads as `consumer`.
    pub fn as_reader(&self, consumer: &str) -> String {
        format!(
            "--edge {} --token-file {}",
            self.fleet.borrow().socket(EDGE).display(),
            self.token_file(consumer).display()
        )
    }

    /// Runs `printenv NAME...` under `exec`.
    pub async fn print_variables(&self, app: &str, options: &str, names: &str) -> Run {
        self.pipe("", &format!("exec {app} {} {options} -- /usr/bin/printenv {names}", self.as_reader(app))).await
    }

    /// Starts `exec` with a shell script. Its output is the server's log.
    pub fn start_program(&self, app: &str, options: &str, script: &str) -> Server {
        let line = format!("exec {app} {} {options} -- /bin/sh -c", self.as_reader(app));
        let words: Vec<_> = line.split_whitespace().chain([script]).collect();
        Server::start(app, &words, &[("PATH", "/usr/bin:/bin")], &self.dir.join(format!("{app}.out")), None)
    }

    /// Repeats a command until its output contains `text`.
    pub async fn until_prints(&self, line: &str, text: &str) {
        until(text, async || {
            let run = self.pipe("", line).await;
            if run.stdout.contains(text) || run.stderr.contains(text) { Ok(()) } else { Err(format!("{run:?}")) }
        })
        .await;
    }

    pub async fn sign_in_with(&self, token: &str) -> Pages {
        let address = self.fleet.borrow().dashboard("control-1");
        Pages::sign_in(address, &format!("http://{address}"), token).await
    }
}

#[track_caller]
pub fn assert_contains(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part:?} is missing from:\n{text}");
    }
}
