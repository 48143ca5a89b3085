//! Runs the examples of the guides on writing and reading from a program, and gRPC's standard tools.

use std::{
    fs,
    io::Write,
    path::{Path, PathBuf},
    process::{Child, Stdio},
};

use runtime::tls::PeerCertificate;
use tests::{
    clients::{Programs, Wrangler, installed},
    process::{Fleet, FleetOptions, Role, Run, until},
    support::api::text,
};
use types::CONTROL_SERVER_NAME;

/// The number of writes that each writer has before it when a fault begins.
const BURST: usize = 12;

struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

async fn run_script(programs: &Programs, code: i32, script: &str) -> Run {
    let run = programs.shell(&Wrangler::Old.call(), b"value\n", script).await;
    assert_eq!(run.code, code, "{script}: {run:?}");
    run
}

/// Sets up the example project. The leader is listed first, because clients default to the first address as the server
/// name.
async fn prepare_project(fleet: &Fleet) -> Programs {
    let leader = fleet.leader().await;
    let mut nodes = fleet.names(Role::Control);
    nodes.sort_by_key(|name| *name != leader);
    let programs = Programs::new(&fleet.dir().join("src/example"), &fleet.credentials().0).with(&[
        ("CONTROL", &nodes.iter().map(|name| fleet.address(name).to_string()).collect::<Vec<_>>().join(",")),
        ("SOCKET", fleet.socket("edge-1").to_str().unwrap()),
        ("CA_FILE", "ca.pem"),
        ("TOKEN_FILE", "token"),
        ("ROOT", concat!(env!("CARGO_MANIFEST_DIR"), "/..")),
        ("CLIENTS", installed("node-grpc").parent().unwrap().to_str().unwrap()),
        ("PYTHONPATH", installed("python-grpc").to_str().unwrap()),
    ]);

    let created =
        fleet.cli.ok(&["--format", "json", "token", "create", "writer", "--grant", "admin@shop"]).await.json();
    fs::write(programs.home().join("token"), text(&created, "token")).unwrap();

    let script = r#"cp -r "$ROOT"/{proto,docs/examples/*} . && ln -s "$CLIENTS/node-grpc/node_modules" .
        python3 -m grpc_tools.protoc -I proto --python_out=. --grpc_python_out=. proto/cinnabar/v1/*.proto"#;
    run_script(&programs, 0, script).await;
    programs
}

/// The writer and the reader of one language, with an app of their own.
struct Pair {
    app: &'static str,
    home: PathBuf,
    write_command: String,
    writer: Running,
    _reader: Running,
    sent: usize,
}

impl Pair {
    /// In `command`, `*` stands for `write` or `read`.
    async fn start(fleet: &Fleet, programs: &Programs, app: &'static str, command: &str) -> Self {
        let home = programs.home().to_owned();
        let token_file = home.join(format!("{app}.token"));
        fleet.cli.ok(&["app", "create", app]).await;
        fleet.cli.ok(&["consumer", "token", "create", app, "--out", token_file.to_str().unwrap()]).await;

        let spawn = |script: String| {
            Running(programs.command(Path::new("sh")).args(["-c", &script]).stdin(Stdio::piped()).spawn().unwrap())
        };
        let write_command = format!("{} {app}", command.replace('*', "write"));
        let writer = spawn(format!("exec {write_command} >{app}.written 2>>{app}.errors"));
        let read_command = command.replace('*', "read");
        let reader =
            spawn(format!(r#"TOKEN_FILE={app}.token exec {read_command} "$SOCKET" >{app}.read 2>>{app}.errors"#));
        Self { app, home, write_command, writer, _reader: reader, sent: 0 }
    }

    fn read_log(&self, extension: &str) -> String {
        fs::read_to_string(self.home.join(self.app).with_extension(extension)).unwrap_or_default()
    }

    fn send_burst(&mut self) {
        for _ in 0..BURST {
            self.sent += 1;
            writeln!(self.writer.0.stdin.as_ref().unwrap(), "user-{0} password-{0}", self.sent).unwrap();
        }
    }

    async fn wait_for_last_write(&self) {
        // Each write has its own time limit, because a burst of large ones keeps an unoptimised cluster busy for long.
        for count in 1..=self.sent {
            until(&format!("write {count} of {}", self.app), async || {
                (self.read_log("written").lines().count() >= count).then_some(()).ok_or_else(|| self.read_log("errors"))
            })
            .await;
        }

        until(&format!("{} to read its last write", self.app), async || {
            let is_read = self.read_log("read").ends_with(&format!("password-{}\n", self.sent));
            is_read.then_some(()).ok_or_else(|| self.read_log("errors"))
        })
        .await;
        assert_eq!(self.read_log("written").lines().count(), self.sent, "{}", self.app);
    }

    fn check_logs(&self) {
        for (version, line) in (1..).zip(self.read_log("written").lines()) {
            assert!(line.starts_with(&format!("version {version} is live")), "{}: write {version}: {line}", self.app);
        }

        let mut last = 1;
        for line in self.read_log("read").lines() {
            let number = (last..=self.sent).find(|number| line == format!("user-{number} password-{number}"));
            last = number.unwrap_or_else(|| panic!("{}: the reader held {line:?} after write {last}", self.app));
        }
    }
}

async fn write_during(pairs: &mut [Pair], fault: impl Future<Output = ()>) {
    pairs.iter_mut().for_each(Pair::send_burst);
    fault.await;
    for pair in pairs {
        pair.wait_for_last_write().await;
    }
}

async fn run_through_faults(fleet: &mut Fleet, programs: &Programs, commands: &[(&'static str, &str)]) {
    let mut pairs = Vec::new();
    for (app, command) in commands {
        pairs.push(Pair::start(fleet, programs, app, command).await);
    }
    write_during(&mut pairs, async {}).await;

    for _ in 0..2 {
        // Finding the leader takes long enough for the first writes to be under way.
        let mut leader = String::new();
        write_during(&mut pairs, async {
            leader = fleet.leader().await;
            fleet.kill(&leader);
        })
        .await;
        fleet.start_node(&leader).await;
    }

    for node in [fleet.names(Role::Control), fleet.names(Role::Edge)].concat() {
        write_during(&mut pairs, async {
            fleet.stop(&node).await;
            fleet.start_node(&node).await;
        })
        .await;
    }

    for pair in &pairs {
        pair.check_logs();
        let empty = run_script(programs, 1, &format!("echo user | {}", pair.write_command)).await;
        assert!(empty.stderr.contains("empty"), "{empty:?}");

        fleet.cli.ok(&["rollout", "default", pair.app, "--stages", "100%", "--soak", "100ms"]).await;
        let staged = run_script(programs, 0, &format!("echo staged pair | {}", pair.write_command)).await;
        assert!(staged.stdout.contains("is staged on 1 of 1 edges"), "{staged:?}");
    }

    // The readers report what they use, so the rollouts finish.
    for pair in &pairs {
        let secret = format!("{}/DB_PASSWORD", pair.app);
        until("the promotion", async || {
            let shown = fleet.cli.ok(&["--format", "json", "secret", "show", &secret]).await.json();
            (shown["version"] == pair.sent + 1).then_some(()).ok_or_else(|| shown.to_string())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn examples_keep_pairs_together_through_kills_and_restarts() {
    let mut fleet = Fleet::start(3, 1).await;
    let programs = prepare_project(&fleet).await;
    let rust = tests::process::profile_dir().join("examples/*");
    let commands = [("python", "python3 *.py"), ("node", "node *.mjs"), ("rust", rust.to_str().unwrap())];
    run_through_faults(&mut fleet, &programs, &commands).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn examples_retry_a_large_write_and_exit_beside_a_frozen_node() {
    let mut fleet = Fleet::start(3, 1).await;
    fleet.cli.ok(&["account", "quota", "set", "--secrets", "1000", "--value-bytes", "65536"]).await;
    let programs = prepare_project(&fleet).await;
    let script = r#"sed 's/put=put,/put=put + [{"name": f"P{n}", "value": bytes(65536)} for n in range(63)],/' write.py >large-write.py
        sed 's/}, put,/}, put: put.concat([...Array(63).keys()].map((n) => ({ name: "P" + n, value: Buffer.alloc(65536) }))),/' \
            write.mjs >large-write.mjs
        grep -q 65536 large-write.py && grep -q 65536 large-write.mjs && cp read.py large-read.py && cp read.mjs large-read.mjs"#;
    run_script(&programs, 0, script).await;

    let mut pairs = [
        Pair::start(&fleet, &programs, "python", "python3 large-*.py").await,
        Pair::start(&fleet, &programs, "node", "node large-*.mjs").await,
    ];
    write_during(&mut pairs, async {}).await;

    // The writers take the nodes in turn, so one write of each meets this node.
    let leader = fleet.leader().await;
    fleet.freeze(&fleet.names(Role::Control).into_iter().find(|name| *name != leader).unwrap());
    write_during(&mut pairs, async {}).await;
    pairs.iter().for_each(Pair::check_logs);

    run_script(
        &programs,
        0,
        "echo a b | timeout 30 python3 write.py python && echo a b | timeout 30 node write.mjs node",
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn standard_grpc_services_and_error_details_work() {
    let edge = format!("\n[certificates]\nnames = ['{}.', 'edge.example']\n", CONTROL_SERVER_NAME.to_uppercase());
    let mut fleet = Fleet::start_with(1, 2, FleetOptions { edge, ..Default::default() }).await;
    fleet.operator().until_live(fleet.operator().create_bound("KEY", b"1").await).await;
    fleet.kill("edge-2");

    // An edge's certificate never gets the control nodes' server name.
    let names = PeerCertificate::read_pem(&fleet.data("edge-1").join("identity/node.pem"))
        .unwrap()
        .names
        .join(" ")
        .to_lowercase();
    assert!(names.contains("edge.example") && !names.contains(CONTROL_SERVER_NAME), "{names}");

    let programs = prepare_project(&fleet).await.with(&[("EDGE", &fleet.address("edge-1").to_string())]);
    let run = programs.python("grpc", include_str!("grpc_standards.py")).await;
    assert_eq!(run.code, 0, "{run:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_go_example_and_grpcurl_work() {
    let mut fleet = Fleet::start(3, 1).await;
    let programs = prepare_project(&fleet).await;

    let script = r#"export GOROOT=$(echo "$CLIENTS"/go/files/usr/lib/go-*)
        export GOPATH=${PWD%/src/*}:$CLIENTS/go/files/usr/share/gocode
        export PATH=$GOROOT/bin:$CLIENTS/go/bin:$CLIENTS/ecosystem/files/bin:$PATH
        export GO111MODULE=off CGO_ENABLED=0 GOCACHE=$CLIENTS/cache/go
        python3 -m grpc_tools.protoc -I proto --go_out=. --go-grpc_out=. proto/cinnabar/v1/*.proto
        for file in write.go read.go; do
            gofmt $file | diff $file -
            go build $file
            go vet $file
        done
        export TOKEN=$(cat token)
        for what in describe grpc.health.v1.Health/Check; do
            grpcurl -cacert ca.pem -expand-headers -H 'authorization: Bearer ${TOKEN}' "${CONTROL%%,*}" $what
        done"#;
    let run = run_script(&programs, 0, script).await;
    assert!(run.stdout.contains("rpc Write") && run.stdout.contains("\"SERVING\""), "{run:?}");

    // Debian's gRPC for Go is from before retries were on by default.
    run_through_faults(&mut fleet, &programs.with(&[("GRPC_GO_RETRY", "on")]), &[("go", "./*")]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_grpc_write_that_dev_suggests_works() {
    let mut dev = tests::support::dev::Dev::new();
    dev.serve_with(&["--voters", "3"]).await;
    let log = dev.log();
    let (_, hint) = log.split_once("the value is in Base64:\n").unwrap();
    let (command, _) = hint.split_once("\n\n").unwrap();

    let script = format!("PATH={}/files/bin\n{command}", installed("ecosystem").display());
    dev.cli().ok(&["context", "exec", "--", "/bin/sh", "-c", &script]).await;

    until("the edge to serve the value", async || {
        let value = dev.cli().ok(&["get", "worker/web", "GREETING", "--raw"]).await.stdout;
        if value == "hello" { Ok(()) } else { Err(value) }
    })
    .await;
}
