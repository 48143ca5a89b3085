//! Server startup, configuration and shutdown.

use std::{
    fs,
    path::Path,
    sync::{Arc, Mutex},
};

use client::{Client, Retries};
use tests::process::{Cli, Cluster, Server, binary, build_write, new_value, until};
use tokio::task::JoinSet;
use wire::ErrorKind;

#[tokio::test(flavor = "multi_thread")]
async fn sigterm_drains_control_node_without_losing_writes() {
    let mut cluster = Cluster::start(1).await;
    let operator = cluster.operator();
    operator.create_defaults().await;

    // Each writer counts its acknowledged writes until the first rejection.
    let acknowledged = Arc::new(Mutex::new(Vec::new()));
    let mut writers = JoinSet::new();
    for number in 0..4 {
        let name = format!("COUNTER_{number}");
        operator.create_bound(&name, b"0").await;
        let config = cluster.control_client(Some(&cluster.operator_token()), None).retries(Retries::NONE);
        let client = Client::new(config).unwrap();
        let store = operator.store();
        let acknowledged = acknowledged.clone();
        writers.spawn(async move {
            for count in 1.. {
                let value = format!("{number}-{count}").into_bytes();
                match client.write_secrets(build_write(store.clone(), [new_value(&name, &value)])).await {
                    Ok(reply) => acknowledged.lock().unwrap().push((number, count, reply.secrets[0].version)),
                    Err(error) => return error,
                }
            }
            unreachable!("the loop ends with a rejection")
        });
    }

    let enough = |count| {
        let acknowledged = acknowledged.clone();
        async move || if acknowledged.lock().unwrap().len() > count { Ok(()) } else { Err("fewer".to_owned()) }
    };
    until("writes to be acknowledged", enough(20)).await;

    let mut control = cluster.take_control();
    control.terminate();
    let status = control.until_exit().await;
    assert_eq!(status.code(), Some(0), "{}", control.log());

    while let Some(rejected) = writers.join_next().await {
        let rejected = rejected.unwrap();
        assert!(
            rejected.kind().retryable(),
            "an in-flight write is either acknowledged or retryable: {}",
            rejected.error
        );
    }
    assert!(control.health("/readyz").is_err(), "the health listener is closed");

    cluster.start_control().await;
    let last = operator.set("COUNTER_0", b"last").await.1;
    operator.until_live(last).await;
    let reader = cluster.reader(1);

    let acknowledged = acknowledged.lock().unwrap().clone();
    for number in 0..4_u64 {
        let (_, count, version) = *acknowledged.iter().filter(|(writer, ..)| *writer == number).max().unwrap();
        let mut request = reader.request(&format!("COUNTER_{number}"));
        request.wanted.as_mut().unwrap().which = Some(wire::v1::wanted::Which::Version(version));
        assert_eq!(reader.client.get(request).await.unwrap().value, format!("{number}-{count}").into_bytes());
    }
}

#[tokio::test]
async fn sigterm_stops_edge_despite_open_streams() {
    let mut cluster = Cluster::start(1).await;
    let operator = cluster.operator();
    operator.create_defaults().await;
    operator.until_live(operator.create_bound("API_KEY", b"s3cret").await).await;
    let reader = cluster.reader(1);
    let mut watch = reader.client.watch(reader.request("API_KEY"));
    assert_eq!(watch.next().await.unwrap().unwrap().value, b"s3cret");
    let (_requests, _replies) = reader.client.stream(4).await.unwrap();

    let mut edge = cluster.take_edge(1);
    let socket = cluster.edge_config(1).listen.unix.path;
    assert!(socket.exists());
    edge.terminate();
    until("the edge not to be ready", async || match edge.health("/readyz") {
        Ok((200, body)) => Err(body),
        Ok((503, _)) | Err(_) => Ok(()),
        Ok(other) => Err(format!("{other:?}")),
    })
    .await;

    let status = edge.until_exit().await;
    assert_eq!(status.code(), Some(0), "{}", edge.log());
    assert!(!socket.exists(), "the socket is gone with its server");
    let rejected = reader.get("API_KEY").await.unwrap_err();
    assert_eq!(rejected.kind(), ErrorKind::Unavailable);
}

/// Mistakes in a configuration: the file, a line in it, the wrong line that replaces it, and words that the error must
/// contain.
const INVALID_CONFIGS: &[(&str, &str, &str, &[&str])] = &[
    ("control", "[limits]", "[limits]\nwindow_byte = 1", &["control.toml:", "limits.window_byte: unknown field"]),
    ("control", "[limits]", "[limit]", &["control.toml:", "limit"]),
    ("control", "window_bytes = \"64MiB\"", "window_bytes = \"1MiB\"", &["limits.window_bytes:", "16MiB"]),
    (
        "control",
        "window_bytes = \"64MiB\"",
        "window_bytes = \"lots\"",
        &["control.toml:", "limits.window_bytes:", "lots"],
    ),
    ("control", "lease = \"1m\"", "lease = 60", &["control.toml:", "cluster.lease:"]),
    ("control", "[log]", "[log", &["control.toml:"]),
    ("control", "filter = \"warn\"", "filter = \"==\"", &["log.filter:"]),
    ("edge-1", "mode = \"0600\"", "mode = \"rw\"", &["edge-1.toml:", "listen.unix.mode:"]),
    ("edge-1", "reconnect_min = \"100ms\"", "reconnect_min = \"1h\"", &["control.reconnect_max:"]),
    ("edge-1", "[[peer]]", "[[peers]]", &["edge-1.toml:", "peers"]),
];

#[tokio::test]
async fn config_errors_point_to_the_invalid_line() {
    let mut cluster = Cluster::prepare(1);
    let cli = Cli::new(&cluster.cli_dir(), &cluster.cli_dir().join("contexts.toml"));

    for (file, from, to, expected) in INVALID_CONFIGS {
        let path = cluster.data().join(format!("{file}.toml"));
        let role = if *file == "control" { "control" } else { "edge" };
        let good = fs::read_to_string(&path).unwrap();
        let name = path.display().to_string();
        let check = ["server", "config", "check", &name, "--role", role];
        let fine = cli.ok(&check).await;
        assert!(fine.stdout.contains("is a valid configuration"), "{fine:?}");

        assert!(good.contains(from), "{from} is no longer in {file}.toml");
        fs::write(&path, good.replacen(from, to, 1)).unwrap();
        let rejected = cli.expect(2, &check).await;
        assert!(
            expected.iter().all(|words| rejected.stderr.contains(words)),
            "{to}: {expected:?} is missing in {rejected:?}"
        );
        if expected.len() > 1 && expected[0].ends_with(".toml:") {
            let line = 1
                + good.lines().position(|line| line == from.lines().next().unwrap()).unwrap()
                + to.matches('\n').count();
            assert!(
                rejected.stderr.contains(&format!(".toml:{line}:")),
                "{to}: line {line} is missing in {rejected:?}"
            );
        }

        let server = cli.expect(2, &["server", role, "--config", &name]).await;
        assert_eq!(server.stderr, rejected.stderr, "the server says the same, and has opened nothing");
        fs::write(&path, good).unwrap();
    }

    let other = cli
        .expect(2, &["server", "config", "check", &cluster.edge_file(1).display().to_string(), "--role", "control"])
        .await;
    assert!(other.stderr.contains("edge-1.toml:"), "{other:?}");
    let missing = cli.expect(2, &["server", "config", "check", "/nonexistent.toml", "--role", "edge"]).await;
    assert!(missing.stderr.contains("/nonexistent.toml"), "{missing:?}");

    // The output of `server config show` must be a valid configuration with which the server starts.
    let shown = cli
        .ok(&["server", "config", "show", &cluster.control_file().display().to_string(), "--role", "control"])
        .await
        .stdout;
    fs::write(cluster.control_file(), shown).unwrap();
    cluster.start_control().await;
}

/// Starts a server that must fail to start, and returns its log.
async fn fails_to_start(cluster: &Cluster, role: &str, file: &Path) -> String {
    let log = cluster.logs().join("failed-start.log");
    let _ = fs::remove_file(&log);
    let mut server = Server::start(role, &["server", role, "--config", &file.display().to_string()], &[], &log, None);
    let status = server.until_exit().await;
    assert!(!status.success(), "{}", server.log());
    server.log()
}

/// Covers a newer file format, data that does not belong to this node, and key files that other users can read.
#[tokio::test]
async fn startup_rejects_incompatible_or_insecure_files() {
    let mut cluster = Cluster::start(1).await;
    let operator = cluster.operator();
    operator.create_defaults().await;
    operator.until_live(operator.create_bound("API_KEY", b"s3cret").await).await;
    assert_eq!(cluster.take_control().stop().await.code(), Some(0));
    assert_eq!(cluster.take_edge(1).stop().await.code(), Some(0));

    // The format number follows the magic of 8 bytes. The header has 512 bytes and ends with its checksum.
    let log = cluster.control_config().node.data_dir.join("raft/log");
    let edge_log = cluster.edge_data(1).join("feed/log");
    for (dir, role, file) in [(&log, "control", cluster.control_file()), (&edge_log, "edge", cluster.edge_file(1))] {
        let segment = fs::read_dir(dir)
            .unwrap()
            .map(|entry| entry.unwrap().path())
            .find(|path| path.extension().is_some_and(|e| e == "seg"));
        let segment = segment.unwrap();
        let good = fs::read(&segment).unwrap();

        let mut newer = good.clone();
        newer[8] = 9;
        let checksum = crc32c::crc32c(&newer[..508]).to_le_bytes();
        newer[508..512].copy_from_slice(&checksum);
        fs::write(&segment, newer).unwrap();

        let output = fails_to_start(&cluster, role, &file).await;
        assert!(
            output.contains("has format 9, but this version reads only up to 1")
                && output.contains("run the newer Cinnabar"),
            "{output}"
        );
        fs::write(&segment, good).unwrap();
    }

    let root = cluster.control_config().keys.root;
    set_mode(&root, 0o644);
    let output = fails_to_start(&cluster, "control", &cluster.control_file()).await;
    assert!(output.contains("root.key") && output.contains("chmod 600"), "{output}");
    set_mode(&root, 0o600);

    let other = Cluster::prepare(1);
    let dir = cluster.control_config().node.data_dir;
    other.configure_control(|config| config.node.data_dir = dir);
    let output = fails_to_start(&other, "control", &other.control_file()).await;
    let id = cluster.control_config().node.cluster.unwrap().to_string();
    assert!(output.contains(&id), "the data's cluster is named: {output}");

    // The rejected starts must have changed nothing.
    cluster.start_control().await;
    cluster.start_edge(1).await;
    assert_eq!(cluster.reader(1).get("API_KEY").await.unwrap().value, b"s3cret");
    assert_eq!(operator.set("API_KEY", b"second").await.0, 2);
}

#[tokio::test]
#[ignore = "needs root: it mounts a directory read-only"]
async fn read_only_disk_stops_a_control_node_but_not_an_edge() {
    let mut cluster = Cluster::start(1).await;
    let operator = cluster.operator();
    operator.create_defaults().await;
    operator.until_live(operator.create_bound("KEY", b"value").await).await;
    assert_eq!(cluster.take_control().stop().await.code(), Some(0));
    // The last change is then only in the log.
    cluster.take_edge(1).kill();

    let data = cluster.control_config().node.data_dir;
    let mut control = start_on_read_only_disk(&cluster, "control", &cluster.control_file(), &data);
    let status = until("the control node exits", async || control.exited().ok_or_else(|| control.log())).await;
    let output = control.log();
    let last = output.lines().last().unwrap_or_default();
    assert!(last.contains(&data.display().to_string()) && last.contains("Read-only file system"), "{output}");
    assert_eq!(status.code(), Some(1), "{output}");

    let edge = start_on_read_only_disk(&cluster, "edge", &cluster.edge_file(1), &cluster.edge_data(1));
    let reader = cluster.reader(1);
    let read = async || reader.get("KEY").await.map_err(|error| format!("{error}\n{}", edge.log()));
    assert_eq!(until("the edge serves", read).await.value, b"value");

    // It still enforces revocations.
    cluster.start_control().await;
    cluster.operator().unbind("KEY").await;
    until("the edge denies", async || if read().await.is_err() { Ok(()) } else { Err(edge.log()) }).await;
    assert_eq!(edge.stop().await.code(), Some(0));
    cluster.start_edge(1).await;
}

/// Starts a server in its own mount namespace, where its data directory is mounted read-only.
fn start_on_read_only_disk(cluster: &Cluster, role: &str, file: &Path, data: &Path) -> Server {
    let script = "mount --bind \"$0\" \"$0\" && mount -o remount,bind,ro \"$0\" && exec \"$@\"";
    let enter = ["unshare", "--mount", "/bin/sh", "-c", script, data.to_str().unwrap()].map(str::to_owned);
    let arguments = ["server", role, "--config", file.to_str().unwrap()];
    let log = cluster.logs().join(format!("read-only-{role}.log"));
    Server::start_with_prefix(&enter, &binary(), role, &arguments, &[], &log, None)
}

fn set_mode(path: &Path, mode: u32) {
    use std::os::unix::fs::PermissionsExt;
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
}
