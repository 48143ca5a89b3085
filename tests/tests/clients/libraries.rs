//! Runs one list of scenarios with each client library, installed from its package into a temporary directory.
//!
//! Each language has a driver in `tests/libraries`, and an app of its own. A driver reads commands, and answers each
//! with a line that begins with `=`:
//!
//! | command | effect |
//! |---|---|
//! | `load` | Loads the app. Another thread then prints `seen USER PASSWORD` whenever that pair changes. |
//! | `open` | Loads the app, and reads only the user, once. |
//! | `get` | Reads the user again. |
//! | `follow` | Adds a callback, which prints `changed USER PASSWORD`. It fails if the password contains `bad`. |
//! | `start` | Like `follow`, but also calls it at once. It answers `started` or `failed`. |
//! | `leave` | Changes the working directory. |
//! | `write WORD [COUNT SIZE]` | Writes `user-WORD` and `password-WORD`, and `COUNT` binary values. |
//! | `size NAME` | Prints the length of a value. |
//! | `fork` | Starts a child that follows the app too, and begins its lines with `child`. |

use std::{
    cell::Cell,
    fs::{self, File},
    io::Write,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::{Child, Stdio},
    time::Duration,
};

use futures::StreamExt;
use runtime::RealClock;
use seams::Clock;
use tests::{
    clients::{Programs, installed},
    process::{Fleet, Role, build_write, new_value, until, until_within},
    support::{api::text, manual::find_block, restores::restore_from_data},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};
use wire::v1;

const INSTALL: &str = r#"
python3 -m pip install --quiet --no-index --target site "$PACKAGES"/*.whl
echo '{}' >package.json
npm install --offline --no-audit --no-fund --silent "$PACKAGES"/*.tgz
cp "$DRIVERS"/driver.{py,mjs,go} .

export PATH=$GO:$PATH GOCACHE=$GO/../../../cache/go GOPROXY=off GOFLAGS=-trimpath CGO_ENABLED=0
tar xzf "$PACKAGES"/*-go.tar.gz
go mod init driver && go mod edit -replace cinnabar-client=./cinnabar-client -require cinnabar-client@v0.0.0
go build -o go-driver driver.go
"#;

struct Driver {
    app: &'static str,
    home: PathBuf,
    process: Child,
    answers: Cell<usize>,
}

impl Drop for Driver {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl Driver {
    fn read(&self, extension: &str) -> String {
        fs::read_to_string(self.home.join(self.app).with_extension(extension)).unwrap()
    }

    fn send(&self, command: &str) {
        writeln!(self.process.stdin.as_ref().unwrap(), "{command}").unwrap();
    }

    /// Waits for the answer to the oldest open command.
    async fn expect(&self, start: &str) {
        let number = self.answers.replace(self.answers.get() + 1);
        let answer = until(&format!("{} to answer {start}", self.app), async || {
            let printed = self.read("out");
            let answer = printed.lines().filter_map(|line| line.strip_prefix("= ")).nth(number);
            answer.map(str::to_owned).ok_or_else(|| self.read("log"))
        })
        .await;
        assert!(answer.starts_with(start), "{}: expected {start:?}, got {answer:?}\n{}", self.app, self.read("log"));
    }

    async fn until_contains(&self, extension: &str, text: &str) {
        until(&format!("{} to print {text}", self.app), async || {
            self.read(extension).contains(text).then_some(()).ok_or_else(|| self.read("out") + &self.read("log"))
        })
        .await;
    }

    /// Lists the words of the pairs on the lines of this kind.
    fn list(&self, kind: &str) -> Vec<String> {
        let printed = self.read("out");
        let pairs = printed.lines().filter_map(|line| line.strip_prefix(kind)?.trim().split_once(' '));
        let check = |(user, password): (&str, &str)| {
            assert_eq!(user.replace("user", "password"), password, "{} saw half of a write", self.app);
            user.replace("user-", "")
        };
        pairs.map(check).collect()
    }
}

struct Scenario {
    drivers: Vec<Driver>,
    programs: Programs,
    fleet: Fleet,
}

impl Scenario {
    const APPS: [&str; 4] = ["python", "node", "go", "rust"];

    async fn prepare(voters: usize, edges: usize) -> Self {
        let fleet = Fleet::start(voters, edges).await;
        let list = |role, prefix| {
            Vec::from_iter(fleet.names(role).iter().map(|name| format!("{prefix}{}", fleet.address(name)))).join(",")
        };
        let programs = Programs::new(&fleet.dir().join("programs"), &fleet.credentials().0).with(&[
            ("PACKAGES", installed("libraries").to_str().unwrap()),
            ("GO", installed("go-tools").join("files/bin").to_str().unwrap()),
            ("DRIVERS", concat!(env!("CARGO_MANIFEST_DIR"), "/libraries")),
            ("PYTHONPATH", "site"),
            ("CINNABAR_CA_FILE", "ca.pem"),
            ("CINNABAR_CONTROL", &list(Role::Control, "")),
            ("CINNABAR_EDGE", &list(Role::Edge, "https://")),
        ]);
        let installed = programs.bash(INSTALL).await;
        assert_eq!(installed.code, 0, "{installed:?}");

        let mut scenario = Self { drivers: Vec::new(), programs, fleet };
        scenario.run_cli("account quota set --secrets 1000 --value-bytes 65536").await;
        let token = text(&scenario.run_cli("token create writer --grant admin@shop").await, "token");
        scenario.set("CINNABAR_TOKEN", &token);
        for app in Self::APPS {
            scenario.run_cli(&format!("app create {app}")).await;
            scenario.write_elsewhere(app, "first").await;
            scenario.replace_consumer_token(app).await;
        }
        scenario
    }

    fn set(&mut self, variable: &str, value: &str) {
        self.programs = self.programs.clone().without(variable).with(&[(variable, value)]);
    }

    async fn run_cli(&self, line: &str) -> serde_json::Value {
        let run = self.fleet.cli.ok(&Vec::from_iter(format!("--format json {line}").split(' '))).await;
        serde_json::from_str(&run.stdout).unwrap_or_default()
    }

    async fn replace_consumer_token(&self, app: &str) {
        let token = text(&self.run_cli(&format!("consumer token create {app} --wait")).await, "token");
        let file = self.programs.home().join(app).with_extension("token");
        fs::write(file.with_extension("new"), format!("{token}\n")).unwrap();
        fs::rename(file.with_extension("new"), file).unwrap();
    }

    async fn read_all_as(&self, consumer: &str) {
        self.replace_consumer_token(consumer).await;
        let file = |name| self.programs.home().join(name).with_extension("token");
        let token = fs::read(file(consumer)).unwrap();
        Self::APPS.into_iter().for_each(|app| fs::write(file(app), &token).unwrap());
    }

    async fn write_elsewhere(&self, app: &str, word: &str) {
        self.fleet.operator().client.write_secrets(build_pair(app, word)).await.unwrap();
    }

    fn start(&mut self) {
        self.drivers.clear();
        let rust = std::env::var("CINNABAR_RUST_DRIVER").map(PathBuf::from);
        let rust = rust.unwrap_or_else(|_| tests::process::profile_dir().join("examples/driver"));
        let commands = ["python3 driver.py", "node driver.mjs", "./go-driver", rust.to_str().unwrap()];

        for (app, command) in Self::APPS.into_iter().zip(commands) {
            let home = self.programs.home().to_owned();
            // An earlier driver may still write to the old file.
            let create = |extension| {
                let path = home.join(app).with_extension(extension);
                let _ = fs::remove_file(&path);
                File::create(path).unwrap()
            };
            let mut shell = self.programs.command(Path::new("sh"));
            shell
                .args(["-c", &format!("exec {command} {app}")])
                .env("CINNABAR_CONSUMER_TOKEN_FILE", format!("{app}.token"));
            let process = shell.stdin(Stdio::piped()).stdout(create("out")).stderr(create("log")).spawn().unwrap();
            self.drivers.push(Driver { app, home, process, answers: 0.into() });
        }
    }

    async fn start_following(&mut self) {
        self.start();
        self.run("load", "user-first password-first").await;
        self.run("follow", "").await;
    }

    fn send(&self, command: &str) {
        self.drivers.iter().for_each(|driver| driver.send(command));
    }

    async fn expect(&self, start: &str) {
        for driver in &self.drivers {
            driver.expect(start).await;
        }
    }

    async fn run(&self, command: &str, start: &str) {
        self.send(command);
        self.expect(start).await;
    }

    async fn until_all_print(&self, extension: &str, text: &str) {
        for driver in &self.drivers {
            driver.until_contains(extension, text).await;
        }
    }

    async fn until_all_have(&self, word: &str) {
        self.until_all_print("out", &format!("\nseen user-{word} password-{word}\n")).await;
    }

    async fn until_held(&self, secret: &str, count: usize) {
        until(&format!("{count} holders of {secret}"), async || {
            let usage = self.fleet.cli.ok(&["secret", "usage", secret, "--holders"]).await.stdout;
            (usage.lines().filter(|line| line.starts_with("v1")).count() == count).then_some(()).ok_or(usage)
        })
        .await;
    }

    async fn assert_version(&self, version: u64) {
        for app in Self::APPS {
            assert_eq!(self.run_cli(&format!("secret show {app}/DB_PASSWORD")).await["version"], version, "{app}");
        }
    }

    /// Each driver must exit when its input ends, and must not have shown a value or a token.
    async fn finish(mut self) {
        for driver in &mut self.drivers {
            drop(driver.process.stdin.take());
            let status = until_within(Duration::from_secs(8), &format!("{} to exit", driver.app), async || {
                driver.process.try_wait().unwrap().ok_or_else(String::new)
            })
            .await;
            assert!(status.success(), "{}: {}", driver.app, driver.read("log"));

            driver.list("seen");
            driver.list("changed");
            let printed = driver.read("out");
            let answers = printed.lines().filter(|line| line.starts_with("= ") && !line.starts_with("= user-"));
            let shown = String::from_iter(answers) + &driver.read("log");
            assert!(["password-", "cbo_", "cbc_"].iter().all(|secret| !shown.contains(secret)), "{shown}");
        }
    }
}

fn build_pair(app: &str, word: &str) -> v1::WriteSecretsRequest {
    let pair = [("DB_USER", "user"), ("DB_PASSWORD", "password")];
    let put = pair.map(|(name, start)| new_value(name, format!("{start}-{word}").as_bytes()));
    build_write(v1::StoreRef { account: Fleet::ACCOUNT.into(), store: app.into() }, put)
}

#[tokio::test(flavor = "multi_thread")]
async fn libraries_survive_a_dead_leader_and_a_dead_edge() {
    let mut scenario = Scenario::prepare(3, 2).await;
    scenario.start_following().await;

    let leader = scenario.fleet.leader().await;
    (1..=8).for_each(|number| scenario.send(&format!("write {number}")));
    scenario.expect("2").await;
    scenario.fleet.kill(&leader);
    for _ in 2..=8 {
        scenario.expect("2").await;
    }
    scenario.until_all_have("8").await;
    scenario.assert_version(9).await;

    scenario.fleet.kill("edge-1");
    for app in Scenario::APPS {
        scenario.write_elsewhere(app, "9").await;
    }
    scenario.until_all_have("9").await;

    // Without any edge, the values stay, and the process can still exit.
    scenario.fleet.freeze("edge-2");
    scenario.run("size DB_USER", "6").await;
    for driver in &scenario.drivers {
        assert!(driver.list("changed").is_sorted(), "{}: {:?}", driver.app, driver.list("changed"));
    }
    scenario.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn largest_write_passes_a_frozen_voter() {
    let mut scenario = Scenario::prepare(3, 1).await;
    scenario.run_cli("cluster transfer control-2").await;
    scenario.start_following().await;
    scenario.run("write warm", "2").await;

    // Each has a connection to the first node now.
    scenario.fleet.freeze("control-1");
    scenario.run("write large 63 65536", "65").await;
    scenario.until_all_have("large").await;
    scenario.run("size PAD_62", "65536").await;
    scenario.run("write larger 150 65536", "error too_large").await;

    // These meet the frozen node at their start.
    scenario.start();
    scenario.run("write fresh", "2").await;
    scenario.assert_version(4).await;
    scenario.finish().await;
}

/// Forwards a connection until the client has sent a large request, and then only what the client sends.
async fn lose_replies(listener: TcpListener, server: SocketAddr) {
    let mut connections = tokio::task::JoinSet::new();
    while let Ok((client, _)) = listener.accept().await {
        connections.spawn(async move {
            let (mut from_client, mut to_client) = client.into_split();
            let (mut from_server, mut to_server) = TcpStream::connect(server).await.unwrap().into_split();
            let mut start = (&mut from_client).take(10_000);
            tokio::select! {
                _ = tokio::io::copy(&mut start, &mut to_server) => {}
                _ = tokio::io::copy(&mut from_server, &mut to_client) => {}
            }
            let _ = tokio::io::copy(&mut from_client, &mut to_server).await;
            let _ = to_client.shutdown().await;
        });
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn write_with_a_lost_reply_is_applied_once() {
    let mut scenario = Scenario::prepare(1, 1).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let server = scenario.fleet.address("control-1");
    scenario.set("CINNABAR_CONTROL", &format!("{},{server}", listener.local_addr().unwrap()));
    let proxy = tokio::spawn(lose_replies(listener, server));
    scenario.start_following().await;

    scenario.send("write lost 1 20000");
    scenario.until_all_have("lost").await;
    for app in Scenario::APPS {
        scenario.write_elsewhere(app, "later").await;
    }
    proxy.abort();
    scenario.expect("3").await;
    scenario.assert_version(3).await;
    scenario.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn failing_callback_rolls_back_only_a_rollout() {
    let mut scenario = Scenario::prepare(1, 1).await;
    scenario.set("CINNABAR_EDGE", &scenario.fleet.socket("edge-1").display().to_string());
    scenario.start_following().await;

    scenario.run("write bad1", "2").await;
    scenario.until_all_have("bad1").await;
    scenario.until_all_print("log", "a callback").await;
    for app in Scenario::APPS {
        until("the edge to report the failure", async || {
            let usage = scenario.fleet.cli.try_run(&["app", "show", app]).await;
            (usage.stdout.clone() + &usage.stderr).contains("reload").then_some(()).ok_or(usage.stdout)
        })
        .await;
    }

    scenario.run("write fixed", "2").await;
    scenario.until_all_have("fixed").await;
    for app in Scenario::APPS {
        scenario.run_cli(&format!("rollout default {app} --stages 100% --soak 2s")).await;
    }
    scenario.run("write bad2", "error precondition rollout_not_promoted committed=true").await;
    scenario.assert_version(3).await;

    // The second call repeats the write during its rollout.
    scenario.send("write good");
    scenario.until_all_have("good").await;
    for app in Scenario::APPS {
        let repeated = scenario.fleet.operator().client.write_and_wait(build_pair(app, "good")).await.unwrap();
        assert_eq!(
            scenario.run_cli(&format!("secret show {app}/DB_USER")).await["version"],
            repeated.secrets[0].version
        );
    }
    scenario.expect("2").await;
    scenario.assert_version(5).await;

    for driver in &scenario.drivers {
        assert_eq!(driver.list("changed"), ["bad1", "fixed", "bad2", "fixed", "good"], "{}", driver.app);
        assert_eq!(driver.list("seen"), ["first", "bad1", "fixed", "good"], "{}", driver.app);
    }
    scenario.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn failing_start_rolls_back_a_rollout() {
    let mut scenario = Scenario::prepare(1, 1).await;
    for app in Scenario::APPS {
        scenario.run_cli(&format!("rollout default {app} --stages 100% --soak 1h")).await;
    }

    // These have no callback, so they accept the values.
    scenario.start();
    scenario.run("load", "user-first").await;
    for app in Scenario::APPS {
        scenario.write_elsewhere(app, "bad").await;
    }
    scenario.until_all_have("bad").await;

    scenario.start();
    scenario.run("load", "user-bad").await;
    scenario.run("start", "failed").await;
    scenario.until_all_have("first").await;
    scenario.run("start", "started").await;
    scenario.finish().await;
}

/// The drivers are killed, so no library can report the failure.
async fn crash_beside_healthy_processes(mut scenario: Scenario) {
    const SOAK: Duration = Duration::from_secs(15);
    scenario.start();
    scenario.run("load", "user-first").await;
    for app in Scenario::APPS {
        scenario.until_held(&format!("{app}/DB_USER"), 1).await;
    }

    // Only a program that has run for the soak time counts as a service. The pause leaves time for the crashes.
    RealClock::new().sleep(SOAK).await;
    for app in Scenario::APPS {
        scenario.run_cli(&format!("rollout default {app} --stages 100% --soak {}s", SOAK.as_secs())).await;
    }
    for driver in &scenario.drivers {
        scenario.write_elsewhere(driver.app, "fatal").await;
        driver.until_contains("out", "seen user-fatal").await;
        scenario.run_cli(&format!("rollout pause {}/DB_USER", driver.app)).await;
    }

    let _healthy = std::mem::take(&mut scenario.drivers);
    until("all rollouts to fail", async || {
        scenario.start();
        scenario.run("load", "user-").await;
        scenario.drivers.clear();
        let listed = scenario.run_cli("rollout list").await.to_string();
        (listed.matches("exited early").count() >= Scenario::APPS.len()).then_some(()).ok_or(listed)
    })
    .await;

    // A rollout shows an edge's report before the leader has acted on it.
    for app in Scenario::APPS {
        until("the rollback", async || {
            let shown = scenario.run_cli(&format!("rollout show {app}/DB_USER")).await;
            (shown["state"] == "failed").then_some(()).ok_or_else(|| shown.to_string())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn crash_loop_rolls_back_a_rollout_over_tls() {
    crash_beside_healthy_processes(Scenario::prepare(1, 1).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn crash_loop_rolls_back_a_rollout_on_the_socket() {
    let mut scenario = Scenario::prepare(1, 1).await;
    scenario.set("CINNABAR_EDGE", &scenario.fleet.socket("edge-1").display().to_string());
    crash_beside_healthy_processes(scenario).await;
}

async fn forward_after_failures(listener: TcpListener, server: SocketAddr) {
    for _ in 0..3 {
        drop(listener.accept().await.unwrap());
    }
    let mut connections = tokio::task::JoinSet::new();
    while let Ok((mut client, _)) = listener.accept().await {
        let mut server = TcpStream::connect(server).await.unwrap();
        connections.spawn(async move { tokio::io::copy_bidirectional(&mut client, &mut server).await });
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn load_waits_for_an_edge_that_is_down_beside_a_wrong_server() {
    let mut scenario = Scenario::prepare(1, 1).await;
    let control = scenario.fleet.address("control-1");
    let edge = scenario.fleet.address("edge-1");

    for index in 0..Scenario::APPS.len() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        scenario.set("CINNABAR_EDGE", &format!("https://{control},https://{}", listener.local_addr().unwrap()));
        let proxy = tokio::spawn(forward_after_failures(listener, edge));
        scenario.start();
        scenario.drivers[index].send("load");
        scenario.drivers[index].expect("user-first").await;
        proxy.abort();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn program_without_a_callback_holds_a_value_until_it_reads_it_again() {
    let mut scenario = Scenario::prepare(1, 1).await;
    scenario.read_all_as("python").await;
    scenario.start();
    scenario.run("open", "user-first").await;
    scenario.write_elsewhere("python", "second").await;

    // Each new variable ends a poll. So once the second has arrived, the edge has a report about the new pair.
    for name in ["LATER", "LAST"] {
        let store = v1::StoreRef { account: Fleet::ACCOUNT.into(), store: "python".into() };
        scenario.fleet.operator().client.write_secrets(build_write(store, [new_value(name, b"x")])).await.unwrap();
        scenario.until_held(&format!("python/{name}"), 4).await;
    }
    scenario.until_held("python/DB_USER", 4).await;
    // They have never read the password.
    scenario.until_held("python/DB_PASSWORD", 0).await;

    scenario.run("get", "user-second").await;
    scenario.until_held("python/DB_USER", 0).await;
    scenario.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn variable_with_a_second_source_stays_in_a_running_program() {
    let mut scenario = Scenario::prepare(1, 1).await;
    for line in ["store create one", "store create two", "consumer create plain"] {
        scenario.run_cli(line).await;
    }
    scenario.write_elsewhere("one", "first").await;
    scenario.run_cli("consumer bind plain --store one").await;
    scenario.run_cli("consumer bind plain --store two").await;
    scenario.read_all_as("plain").await;
    scenario.start_following().await;

    scenario.write_elsewhere("two", "second").await;
    scenario.until_all_print("log", "DB_USER is not passed").await;
    scenario.run("size DB_USER", "10").await;

    // A later report shows that the edge has handled the one before it.
    let store = v1::StoreRef { account: Fleet::ACCOUNT.into(), store: "one".into() };
    scenario.fleet.operator().client.write_secrets(build_write(store, [new_value("LATER", b"x")])).await.unwrap();
    scenario.until_held("one/LATER", 4).await;
    scenario.until_held("one/DB_USER", 4).await;
    scenario.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn libraries_follow_a_fork_a_new_token_and_a_restore() {
    let mut scenario = Scenario::prepare(1, 1).await;
    scenario.set("CINNABAR_EDGE", &scenario.fleet.socket("edge-1").display().to_string());
    scenario.start();
    scenario.run("load", "user-first").await;

    // A callback does not miss a change from before it was added.
    scenario.run("write early", "2").await;
    scenario.until_all_have("early").await;
    scenario.run("follow", "").await;
    scenario.until_all_print("out", "\nchanged user-early").await;

    scenario.run("fork", "").await;
    for driver in &scenario.drivers {
        // Safe Rust cannot change the environment.
        driver
            .until_contains("out", if driver.app == "rust" { "child token=" } else { "child token=withheld\n" })
            .await;
    }
    scenario.run("leave", "").await;
    scenario.run("write forked", "2").await;
    scenario.until_all_print("out", "child changed user-forked").await;

    for app in Scenario::APPS {
        let token = fs::read(scenario.programs.home().join(app).with_extension("token")).unwrap();
        assert_eq!(scenario.fleet.cli.pipe(&token, &["token", "revoke", "-"]).await.code, 0);
    }
    scenario.until_all_print("log", "cannot follow the secrets").await;
    scenario.run("write revoked", "2").await;
    scenario.run("size DB_USER", "11").await;
    for app in Scenario::APPS {
        scenario.replace_consumer_token(app).await;
    }
    scenario.until_all_have("revoked").await;

    restore_from_data(&mut scenario.fleet, "control-1").await;
    until("the new CA to be used", async || {
        let bundle = fs::read_to_string(scenario.fleet.data("control-1").join("identity/ca.pem")).unwrap();
        fs::write(scenario.programs.home().join("ca.pem"), &bundle).unwrap();
        (!scenario.fleet.credentials().0.contains(bundle.trim())).then_some(()).ok_or(bundle)
    })
    .await;
    scenario.run("write restored", "2").await;
    scenario.until_all_have("restored").await;
    scenario.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_settings_fail_at_once_and_name_their_cause() {
    let mut scenario = Scenario::prepare(1, 1).await;
    let right = scenario.programs.clone();
    let control = scenario.fleet.address("control-1");
    let edge = scenario.fleet.address("edge-1").to_string();
    let revoked = text(&scenario.run_cli("token create revoked --grant admin@shop").await, "token");
    scenario.run_cli("token revoke revoked").await;

    for (variable, value, command, expected) in [
        ("CINNABAR_TOKEN", &*revoked, "write a", "error unauthenticated"),
        ("CINNABAR_TOKEN_FILE", &revoked, "write a", "error invalid_argument  committed=false"),
        ("CINNABAR_CONTROL", "no-port", "write a", "error invalid_argument"),
        ("CINNABAR_CONTROL", &edge, "write a", "error unavailable"),
        ("CINNABAR_CA_FILE", "missing.pem", "load", "error invalid_argument"),
        ("CINNABAR_EDGE", &format!("http://{edge}"), "load", "error invalid_argument"),
        ("CINNABAR_EDGE", &format!("https://{control}"), "load", "error unsupported"),
    ] {
        scenario.programs = right.clone();
        scenario.set(variable, value);
        scenario.start();
        scenario.run(command, expected).await;
        for printed in scenario.drivers.iter().map(|driver| driver.read("out")) {
            assert!(!printed.to_lowercase().contains(&revoked.to_lowercase()), "{variable}: {printed}");
        }
    }

    scenario.programs = right;
    for app in Scenario::APPS {
        fs::write(scenario.programs.home().join(app).with_extension("token"), &revoked).unwrap();
    }
    scenario.start();
    scenario.run("load", "error").await;
    scenario.until_all_print("out", "the token was not sent").await;
    scenario.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn examples_of_the_guides_work() {
    let mut scenario = Scenario::prepare(1, 1).await;
    scenario.run_cli("app create billing").await;
    scenario.replace_consumer_token("billing").await;
    scenario.set("CINNABAR_CONSUMER_TOKEN_FILE", "billing.token");

    let writing = include_str!("../../../docs/guides/write-from-a-program.md");
    let reading = include_str!("../../../docs/guides/read-from-a-program.md");
    let json = include_str!("../../../docs/reference/write-api.md");
    for (page, label) in [
        (writing, "put.py"),
        (writing, "put.mjs"),
        (writing, "conditions"),
        (reading, "show.py"),
        (reading, "show.mjs"),
        (json, "write"),
    ] {
        fs::write(scenario.programs.home().join(label), find_block(page, label)).unwrap();
    }

    let script = r#"python3 put.py && node show.mjs
        python3 conditions && { python3 show.py || echo deleted; }
        node put.mjs && python3 show.py
        printf %s "$CINNABAR_TOKEN" >writer.token
        CINNABAR_TOKEN_FILE=writer.token bash write >reply"#;
    let run = scenario.programs.bash(script).await;
    assert_eq!((run.code, run.stdout.as_str()), (0, "alice\ndeleted\nalice\n"), "{run:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_under_context_exec_work_beside_other_contexts() {
    let mut scenario = Scenario::prepare(1, 1).await;
    scenario.run_cli("rollout default python --stages 100% --soak 100ms").await;
    scenario.run_cli("account create other").await;
    scenario.run_cli("-a other app create only-in-other").await;
    scenario.set("CINNABAR_CONSUMER_TOKEN_FILE", "python.token");
    scenario.set("CINNABAR_TOKEN", &scenario.fleet.credentials().1);
    scenario.set("BINARY", tests::process::binary().to_str().unwrap());
    scenario.set("CINNABAR_EDGE", &scenario.fleet.socket("edge-1").display().to_string());
    scenario.set("EDGE", &scenario.fleet.address("edge-1").to_string());
    let run = scenario.programs.bash(include_str!("libraries.sh")).await;
    assert_eq!(run.code, 0, "{run:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_no_reader_sees_half_of_a_write_in_10000_writes() {
    let mut scenario = Scenario::prepare(1, 1).await;
    scenario.read_all_as("python").await;
    scenario.start_following().await;

    let client = scenario.fleet.operator().client;
    let writes = (0..10_000).map(|number| build_pair("python", &number.to_string()));
    let write = async |request| drop(client.write_secrets(request).await.unwrap());
    futures::stream::iter(writes).for_each_concurrent(4, write).await;

    scenario.write_elsewhere("python", "last").await;
    scenario.until_all_have("last").await;
    for driver in &scenario.drivers {
        assert!(driver.list("changed").len() >= 1000, "{} saw only {}", driver.app, driver.list("changed").len());
    }
    scenario.finish().await;
}
