//! Runs the examples of `docs/guides/write-from-a-program.md`, and gRPC's standard tools.

use std::{
    fs,
    io::Write,
    path::Path,
    process::{Child, Stdio},
};

use runtime::tls::PeerCertificate;
use tests::{
    clients::{Programs, Wrangler, installed},
    process::{Fleet, FleetOptions, Role, Run, until},
    support::api::text,
};
use types::CONTROL_SERVER_NAME;
use wire::v1;

const WRITES: u64 = 50;

struct Writer(Child);

impl Drop for Writer {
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
    let programs = Programs::new(&fleet.dir().join("src/writer"), &fleet.credentials().0).with(&[
        ("CONTROL", &nodes.iter().map(|name| fleet.address(name).to_string()).collect::<Vec<_>>().join(",")),
        ("CA_FILE", "ca.pem"),
        ("TOKEN_FILE", "token"),
        ("ROOT", concat!(env!("CARGO_MANIFEST_DIR"), "/..")),
        ("CLIENTS", installed("node-grpc").parent().unwrap().to_str().unwrap()),
        ("PYTHONPATH", installed("python-grpc").to_str().unwrap()),
    ]);

    let created =
        fleet.cli.ok(&["--format", "json", "token", "create", "writer", "--grant", "admin@shop/default"]).await.json();
    fs::write(programs.home().join("token"), text(&created, "token")).unwrap();

    let script = r#"cp -r "$ROOT"/{proto,docs/examples/write.*} . && ln -s "$CLIENTS/node-grpc/node_modules" .
        python3 -m grpc_tools.protoc -I proto --python_out=. --grpc_python_out=. proto/cinnabar/v1/*.proto"#;
    run_script(&programs, 0, script).await;
    programs
}

async fn write_through_failover(fleet: &mut Fleet, programs: &Programs, commands: &[&str]) {
    let operator = fleet.operator();
    let leader = fleet.leader().await;
    let read_log = |index: usize| fs::read_to_string(programs.home().join(format!("{index}.log"))).unwrap_or_default();
    let wait_for_version = async |index: usize, version: u64| {
        let request = v1::ShowSecretRequest { secret: Some(operator.secret(&format!("KEY{index}"))) };
        until("a write", async || match operator.client.show_secret(request.clone()).await {
            Ok(secret) if secret.current_version >= version => Ok(secret),
            _ => Err(read_log(index)),
        })
        .await
        .current_version
    };

    let start = |(index, command)| {
        let script = format!("exec {command} default KEY{index} >{index}.log 2>&1");
        Writer(programs.command(Path::new("sh")).args(["-c", &script]).stdin(Stdio::piped()).spawn().unwrap())
    };
    let mut writers: Vec<_> = commands.iter().enumerate().map(start).collect();
    let send = |number: u64| {
        for writer in &writers {
            writeln!(writer.0.stdin.as_ref().unwrap(), "value {number}").unwrap();
        }
    };

    send(1);
    for index in 0..commands.len() {
        wait_for_version(index, 1).await;
    }

    // Kill the leader while writes are in flight.
    for number in 2..WRITES {
        send(number);
    }
    wait_for_version(0, 3).await;
    fleet.kill(&leader);
    send(WRITES);

    // Each write must have created exactly one version.
    for (index, (writer, command)) in writers.iter_mut().zip(commands).enumerate() {
        drop(writer.0.stdin.take());
        let status =
            until("the writer to exit", async || writer.0.try_wait().unwrap().ok_or_else(|| read_log(index))).await;
        assert!(
            status.success() && read_log(index).contains(&format!("version {WRITES} is live on 1 edges")),
            "{command}: {}",
            read_log(index)
        );

        assert_eq!(wait_for_version(index, WRITES).await, WRITES);
        let name = format!("KEY{index}");
        let found = fleet.reader("edge-1").get_at(&name, operator.bind(&name, &name).await).await.unwrap();
        assert_eq!(found.value, format!("value {WRITES}").as_bytes());

        // A second run updates the secret, and an error names its reason.
        let again = run_script(programs, 0, &format!("{command} default {name}")).await;
        assert!(again.stdout.contains(&format!("version {} is live", WRITES + 1)), "{again:?}");
        let empty = run_script(programs, 1, &format!("echo | {command} default {name}")).await;
        assert!(empty.stderr.to_lowercase().contains("empty"), "{empty:?}");
    }

    // With a default rollout plan, the examples must report that the new version is not live yet.
    fleet.cli.ok(&["rollout", "default", "default", "--stages", "50%,100%", "--soak", "1h"]).await;
    for (index, command) in commands.iter().enumerate() {
        let staged = run_script(programs, 1, &format!("printf 'one\\ntwo\\n' | {command} default STAGED{index}")).await;
        assert!(staged.stderr.contains("version 2 is being rolled out"), "{staged:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn examples_write_exactly_once_through_failover() {
    let mut fleet = Fleet::start(3, 1).await;
    let programs = prepare_project(&fleet).await;
    let rust = std::env::current_exe().unwrap().with_file_name("../examples/write");
    write_through_failover(&mut fleet, &programs, &["python3 write.py", "node write.mjs", rust.to_str().unwrap()])
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn standard_grpc_services_and_error_details_work() {
    let edge = format!("\n[certificates]\nnames = ['{}.', 'edge.example']\n", CONTROL_SERVER_NAME.to_uppercase());
    let fleet = Fleet::start_with(1, 1, FleetOptions { edge, ..Default::default() }).await;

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
        gofmt write.go | diff write.go -
        go build write.go
        go vet write.go
        export TOKEN=$(cat token)
        for what in describe grpc.health.v1.Health/Check; do
            grpcurl -cacert ca.pem -expand-headers -H 'authorization: Bearer ${TOKEN}' "${CONTROL%%,*}" $what
        done"#;
    let run = run_script(&programs, 0, script).await;
    assert!(run.stdout.contains("rpc SetValue") && run.stdout.contains("\"SERVING\""), "{run:?}");

    write_through_failover(&mut fleet, &programs, &["./write"]).await;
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
