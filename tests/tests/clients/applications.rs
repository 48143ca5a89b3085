//! Secret delivery to unmodified applications, which must keep working through node failures.

use std::{
    fs,
    process::{Command, Stdio},
};

use runtime::config::UnitRule;
use tests::{
    process::{CONSUMER, Cluster, STORE, until},
    support::{
        applications::{Service, cinnabar},
        manual::find_block,
    },
};

/// Queries an edge's socket with curl, as a developer would. Returns the status and the body.
fn curl(cluster: &Cluster, path: &str, extra_args: &[&str]) -> (String, Vec<u8>) {
    let socket = cluster.edge_config(1).listen.unix.path;
    let mut command = Command::new("curl");
    command
        .args(["--silent", "--show-error", "--write-out", "\n%{http_code}", "--unix-socket"])
        .arg(socket)
        .args(extra_args);
    let output = command.arg(format!("http://edge{path}")).output().unwrap();
    assert!(output.status.success(), "{output:?}");

    let last_newline = output.stdout.iter().rposition(|byte| *byte == b'\n').unwrap();
    (String::from_utf8_lossy(&output.stdout[last_newline + 1..]).into_owned(), output.stdout[..last_newline].to_vec())
}

#[tokio::test(flavor = "multi_thread")]
async fn service_under_exec_survives_edge_outages() {
    let mut cluster = Cluster::start(1).await;
    let operator = cluster.operator();
    operator.create_defaults().await;
    operator.until_live(operator.create_bound("API_KEY", b"one").await).await;

    let socket = cluster.edge_config(1).listen.unix.path;
    let mut edge = cluster.take_edge(1);
    edge.terminate();
    edge.until_exit().await;

    let dir = tempfile::tempdir().unwrap();
    // The service records its value at each start, and exits with a distinctive code on SIGTERM.
    let script = "trap 'exit 9' TERM; printf '%s ' \"$API_KEY\" >> seen; while :; do sleep 0.1; done";
    let mut command = cinnabar(&["exec", &format!("worker/{CONSUMER}"), "--edge"]);
    command.arg(socket).args(["-a", cluster.account(), "--timeout", "60s"]);
    command.args(["--only", "API_KEY", "--on-change", "restart", "--spread", "0s", "--", "sh", "-c", script]);
    let log = fs::File::create(dir.path().join("log")).unwrap();
    let mut service = Service(command.current_dir(dir.path()).stdin(Stdio::null()).stderr(log).spawn().unwrap());

    let seen = || fs::read_to_string(dir.path().join("seen")).unwrap_or_default();
    let has_seen = |expected: &str| {
        let expected = expected.to_owned();
        let seen = seen();
        async move { if seen == expected { Ok(()) } else { Err(format!("it has seen {seen:?}")) } }
    };
    let has_logged = |part: &'static str| {
        let log = fs::read_to_string(dir.path().join("log")).unwrap_or_default();
        async move { if log.contains(part) { Ok(()) } else { Err(log) } }
    };

    until("the service to wait for its edge", || has_logged("waiting for the edge")).await;
    assert_eq!(seen(), "", "there is no edge yet");
    cluster.start_edge(1).await;
    until("the service to start once its edge is there", || has_seen("one ")).await;

    for _ in 0..2 {
        cluster.take_edge(1).kill();
        cluster.start_edge(1).await;
    }
    cluster.take_control().kill();
    assert_eq!(curl(&cluster, "/v1/secrets/API_KEY", &[]), ("200".to_owned(), b"one".to_vec()));
    assert!(service.0.try_wait().unwrap().is_none() && seen() == "one ", "the service is unaffected: {:?}", seen());

    cluster.start_control().await;
    // Use the canary value, so logs and memory are scanned for it when the cluster stops.
    let value = cluster.canary().value().to_owned();
    let both = format!("one {value} ");
    operator.set("API_KEY", value.as_bytes()).await;
    until("the service to get the new value", || has_seen(&both)).await;

    // When a secret that `--only` names is unbound, the service must not be restarted without it.
    let cli = cluster.cli().await;
    cli.ok(&["consumer", "unbind", &format!("worker/{CONSUMER}"), "API_KEY"]).await;
    until("the service to keep the unbound value", || has_logged("cannot read API_KEY")).await;
    assert_eq!(seen(), both);

    rustix::process::kill_process(rustix::process::Pid::from_child(&service.0), rustix::process::Signal::TERM).unwrap();
    assert_eq!(
        service.0.wait().unwrap().code(),
        Some(9),
        "the signal reaches the service, and its exit code comes back"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn curl_lookup_returns_value_or_error_status() {
    let cluster = Cluster::start(1).await;
    let operator = cluster.operator();
    operator.create_defaults().await;
    // Use the canary value, so logs and memory are scanned for it when the cluster stops.
    let value = cluster.canary().value().as_bytes().to_vec();
    operator.until_live(operator.create_bound("API_KEY", &value).await).await;

    for extra_args in [&[][..], &["--http2-prior-knowledge"]] {
        assert_eq!(
            curl(&cluster, "/v1/secrets/API_KEY", extra_args),
            ("200".to_owned(), value.clone()),
            "{extra_args:?}"
        );
    }
    let (code, names) = curl(&cluster, &format!("/v1/consumers/worker/{CONSUMER}/secrets"), &[]);
    assert!(code == "200" && String::from_utf8_lossy(&names).contains("\"name\":\"API_KEY\""), "{names:?}");

    let cli = cluster.cli().await;
    cli.ok(&["secret", "delete", &format!("{STORE}/API_KEY"), "--force", "--yes", "--wait"]).await;
    for (path, status, kind) in [
        (format!("/v1/consumers/worker/{CONSUMER}/secrets/API_KEY"), "404", "absent"),
        (format!("/v1/consumers/worker/{CONSUMER}/secrets/OTHER"), "403", "not_bound"),
        ("/v1/secrets/OTHER".to_owned(), "403", "not_bound"),
        ("/v1/secret/API_KEY".to_owned(), "404", "not_found"),
        ("/v1/secrets/API_KEY?max-age=1s".to_owned(), "400", "invalid_argument"),
    ] {
        let (code, body) = curl(&cluster, &path, &[]);
        let error: serde_json::Value = serde_json::from_slice(&body).unwrap();
        assert_eq!((code.as_str(), error["error"]["kind"].as_str()), (status, Some(kind)), "{path}: {error}");
    }
    assert_eq!(curl(&cluster, "/v1/secrets/API_KEY", &["--request", "POST"]).0, "405");
}

#[tokio::test(flavor = "multi_thread")]
async fn example_in_service_access_guide_works() {
    let cluster = Cluster::start(1).await;
    let operator = cluster.operator();
    operator.create_defaults().await;
    operator.until_live(operator.create_bound("DB", b"hunter2").await).await;

    let socket = cluster.edge_config(1).listen.unix.path.display().to_string();
    let page = fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/guides/service-access.md")).unwrap();
    let script = find_block(&page, "sh").replace("/run/cinnabar/edge.sock", &socket) + "echo \"$DB\"";
    let output = Command::new("sh").args(["-c", &script]).output().unwrap();
    assert_eq!(output.stdout, b"hunter2\n", "{output:?}");
}

/// Emulates systemd's `LoadCredential=`: binds to an address that names the unit and credential, connects to the edge,
/// and reads to EOF. Accepts at most 1 MiB.
const LOAD_CREDENTIAL: &str = r#"
import socket, sys
at, unit, credential = sys.argv[1:]
edge = socket.socket(socket.AF_UNIX)
edge.bind(f"\0{id(edge):x}/unit/{unit}/{credential}")
edge.connect(at)
edge.shutdown(socket.SHUT_WR)
value = edge.makefile("rb").read()
print("too large" if len(value) > 1 << 20 else value.decode())
"#;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root: an edge gives credentials only to root, as which systemd runs"]
async fn edge_serves_credentials_to_systemd_units() {
    let mut cluster = Cluster::start(1).await;
    let operator = cluster.operator();
    operator.create_defaults().await;
    let value = cluster.canary().value().to_owned();
    operator.until_live(operator.create_bound("DB", value.as_bytes()).await).await;

    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("socket");
    let unit = UnitRule {
        created: None,
        name: "shop@.service".to_owned(),
        account: cluster.account().parse().unwrap(),
        consumer: format!("worker/{CONSUMER}").parse().unwrap(),
    };

    cluster.take_edge(1).kill();
    cluster.configure_edge(1, |config| config.listen.credentials.path.clone_from(&socket));
    cluster.start_edge(1).await;
    assert!(!socket.exists(), "there is no rule yet");

    cluster.configure_edge(1, |config| config.unit.push(unit));
    cluster.edge(1).reload();
    until("the first rule to bring the socket", async || fs::metadata(&socket).map_err(|error| error.to_string()))
        .await;

    let load = |unit: &str, credential: &str| {
        let output = Command::new("python3")
            .args(["-c", LOAD_CREDENTIAL])
            .arg(&socket)
            .args([unit, credential])
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    };

    assert_eq!(load("shop@1.service", "DB"), value);
    for (unit, credential) in [("shop@1.service", "NOPE"), ("other.service", "DB"), ("shop@1.service", "not-a-binding")]
    {
        assert_eq!(load(unit, credential), "too large", "{unit} {credential}: systemd must fail the start");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn usage_report_identifies_unused_secrets() {
    let mut cluster = Cluster::start(1).await;
    let operator = cluster.operator();
    operator.create_defaults().await;
    operator.until_live(operator.create_bound("DB", b"hunter2").await).await;
    operator.until_live(operator.create_bound("IDLE", b"hunter3").await).await;

    cluster.take_edge(1).kill();
    cluster.configure_edge(1, |config| config.control.reads_every = "100ms".parse().unwrap());
    cluster.start_edge(1).await;
    assert_eq!(curl(&cluster, "/v1/secrets/DB", &[]).0, "200");

    let cli = cluster.cli().await;
    let path = format!("{STORE}/DB");
    until("the read to be known", async || {
        let rows = cli.ok(&["--format", "json", "secret", "usage", &path]).await.json();
        if rows[0]["last_read"].is_string() && rows[0]["edges"][0] == "edge-1" { Ok(()) } else { Err(rows.to_string()) }
    })
    .await;

    let idle = cli.ok(&["--format", "json", "secret", "list", STORE, "--unused-for", "0s"]).await.json();
    assert_eq!(idle.as_array().unwrap().iter().map(|row| row["name"].as_str().unwrap()).collect::<Vec<_>>(), ["IDLE"]);
    let early = cli.expect(5, &["secret", "list", STORE, "--unused-for", "90d"]).await;
    assert!(early.stderr.contains("has recorded reads only since"), "{early:?}");

    let consumer = format!("worker/{CONSUMER}");
    assert!(cli.ok(&["consumer", "unbind", &consumer, "DB"]).await.stderr.contains("last read on"));
}
