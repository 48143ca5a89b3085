//! The first five minutes of a new user. `cinnabar dev` proves that it works, and the command line does what its help
//! says.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use runtime::{
    RealClock,
    config::{self, ControlConfig},
    test_pki::TestPki,
    tls::{Leaf, PeerCertificate, Validity, certificates_pem},
};
use seams::Clock;
use tests::{
    process::{Cli, Run, until},
    support::dev::Dev,
};
use types::UnixMillis;

#[tokio::test]
async fn dev_cluster_works_after_its_certificates_expire() {
    let mut dev = Dev::new();
    let first = dev.once().await;
    for words in [
        &["✓ wrote GREETING v1 ", "durable at revision"][..],
        &["✓ live on 2/2 edges"],
        &["✓ web read it at edge-1, edge-2", "age"],
        &["✓ other-app denied", "not bound"],
    ] {
        let is_printed = first.stdout.lines().any(|line| words.iter().all(|word| line.contains(word)));
        assert!(is_printed, "{words:?} is missing: {first:?}");
    }
    assert!(first.stdout.starts_with("cinnabar dev   1 voter, 2 edges, mTLS on"), "{first:?}");
    assert!(!format!("{first:?}").contains("cbo_"), "no token is printed");

    let cluster = dev.cluster();
    let keys = NODES.map(|node| expire_certificate(&dev, node));
    let second = dev.once().await;
    assert!(second.stdout.contains("✓ wrote GREETING v2 "), "{second:?}");
    assert!(second.stdout.contains("✓ live on 2/2 edges"), "{second:?}");
    assert!(!second.stderr.contains("ERROR"), "{second:?}");
    assert_eq!(dev.cluster(), cluster);
    assert!(revision(&second) > revision(&first), "{first:?} {second:?}");

    let certificates = NODES.map(|node| certificate(&dev, node));
    assert!(certificates.iter().all(|certificate| !certificate.is_expired(RealClock::new().wall())));
    assert_eq!(certificates.map(|certificate| certificate.public_key), keys);

    // Mimic an interrupted join, which leaves a node registered but without a certificate.
    fs::remove_file(dev.path("data/tls/edge-1.pem")).unwrap();
    dev.serve().await;
    let link = dev.cli().ok(&["dashboard"]).await.stdout;
    let (page, _) = link.split_once('#').unwrap();
    assert!(page.starts_with("http://127.0.0.1:") && dev.log().contains(page), "{link}{}", dev.log());
    check_basic_commands(&mut dev).await;
}

#[tokio::test]
async fn dev_cluster_supports_joining_and_ca_rotation() {
    let mut dev = Dev::new();
    let cli = dev.cli();
    cli.ok(&["dev", "--prepare", "--edges", "1", "--data", &dev.path("data")]).await;
    dev.serve().await;
    let config: ControlConfig = config::load(Path::new(&dev.path("data/control.toml"))).unwrap();
    assert!(config.register.iter().all(|node| node.name.as_str() != "edge-2"), "edge-2 serves, so it has joined");

    let certificate = PathBuf::from(dev.path("data/tls/edge-2.pem"));
    let before = fs::read(&certificate).unwrap();
    cli.ok(&["cluster", "ca", "rotate", "--yes"]).await;
    until("edge-2 to renew its certificate", async || {
        (fs::read(&certificate).unwrap() != before).then_some(()).ok_or("it has the old one".to_owned())
    })
    .await;

    assert_eq!(dev.stop().await.code(), Some(0));
    assert!(dev.once().await.stdout.contains("✓ live on 2/2 edges"));
}

/// The nodes of `dev`, by the names of their files.
const NODES: [&str; 3] = ["node-1", "edge-1", "edge-2"];

fn certificate(dev: &Dev, node: &str) -> PeerCertificate {
    PeerCertificate::read_pem(Path::new(&dev.path(&format!("data/tls/{node}.pem")))).unwrap()
}

/// Replaces the certificate of a node with an expired one, as after a long sleep. Returns the node's public key.
fn expire_certificate(dev: &Dev, node: &str) -> Vec<u8> {
    let tls = PathBuf::from(dev.path("data/tls"));
    let current = certificate(dev, node);
    let long_ago = UnixMillis::new(1_600_000_000_000);
    let (ca, key) = TestPki::ensure(&tls, dev.cluster().parse().unwrap(), long_ago).unwrap().authority().unwrap();

    let validity = Validity::lease(long_ago, Duration::from_secs(86_400));
    let leaf = Leaf {
        identity: &current.identity,
        role: current.role,
        public_key: &current.public_key,
        names: &current.names,
        validity,
    };
    let expired = enrol::Issuer::open(&ca, &key).unwrap().issue(&leaf).unwrap();
    fs::write(tls.join(format!("{node}.pem")), certificates_pem([expired.as_slice()])).unwrap();

    assert!(certificate(dev, node).is_expired(RealClock::new().wall()));
    current.public_key
}

fn revision(run: &Run) -> u64 {
    let (_, after) = run.stdout.split_once("durable at revision ").unwrap();
    after.split_whitespace().next().unwrap().parse().unwrap()
}

async fn check_basic_commands(dev: &mut Dev) {
    let cli = dev.cli();

    let created = cli.pipe(b"s3cret\n", &["secret", "create", "default/API_KEY", "--scope", "workers", "--wait"]).await;
    assert_eq!(created.code, 0, "{created:?}");
    assert!(created.stderr.contains("live on 2/2 edges"), "{created:?}");
    assert!(!format!("{created:?}").contains("s3cret"), "{created:?}");
    let bound = cli.ok(&["consumer", "bind", "worker/web", "API_KEY=default/API_KEY"]).await;
    assert!(bound.stdout.contains("worker/web reads default/API_KEY as API_KEY"), "{bound:?}");

    let position = cli.ok(&["status", "--format", "json"]).await.json()["position"].as_str().unwrap().to_owned();
    for edge in ["edge-1", "edge-2"] {
        let found = cli.ok(&["get", "worker/web", "API_KEY", "--edge", edge, "--min-position", &position]).await;
        assert_eq!(
            found.stdout, "s3cret\n",
            "the line break that was piped in is stripped, the one of the output is the terminal's"
        );
        assert!(found.stderr.contains("version 1") && found.stderr.contains(edge), "{found:?}");
        assert_eq!(cli.ok(&["get", "worker/web", "API_KEY", "--raw", "--edge", edge]).await.stdout, "s3cret");
        let found = cli.ok(&["--format", "json", "get", "worker/web", "API_KEY", "--edge", edge]).await.json();
        assert_eq!(
            (found["value"].as_str(), found["version"].as_u64(), found["edge"].as_str()),
            (Some("s3cret"), Some(1), Some(edge))
        );
        assert!(found["age_ms"].as_u64().is_some_and(|age| age < 60_000), "{found}");
    }

    check_version_commands(dev, &cli).await;
    check_status_commands(&cli).await;
    check_exit_codes(dev, &cli).await;

    let status = dev.stop().await;
    assert_eq!(status.code(), Some(0));
    let down = cli.expect(6, &["--timeout", "2s", "status"]).await;
    assert!(down.stderr.contains("unavailable"), "{down:?}");
    assert_eq!(cli.expect(6, &["--timeout", "2s", "get", "worker/web", "API_KEY"]).await.stdout, "");
}

async fn read_newest(cli: &Cli, edge: &str) -> String {
    let position = cli.ok(&["status", "--format", "json"]).await.json()["position"].as_str().unwrap().to_owned();
    cli.ok(&["get", "worker/web", "API_KEY", "--raw", "--edge", edge, "--min-position", &position]).await.stdout
}

/// Sets a new value, rolls back, copies, edits and deletes.
async fn check_version_commands(dev: &Dev, cli: &Cli) {
    let file = dev.path("value");
    fs::write(&file, "from a file\n").unwrap();
    let shown = cli.ok(&["--format", "json", "secret", "show", "default/API_KEY"]).await.json();
    let etag = shown["etag"].as_str().unwrap();
    cli.ok(&["secret", "set", "default/API_KEY", "--file", &file, "--cas", etag, "--wait"]).await;
    assert_eq!(read_newest(cli, "edge-1").await, "from a file\n", "byte for byte");
    cli.expect(5, &["secret", "set", "default/API_KEY", "--file", &file, "--cas", etag]).await;

    let rows = cli.ok(&["secret", "versions", "default/API_KEY", "--format", "json"]).await.json();
    let rows: Vec<_> = rows
        .as_array()
        .unwrap()
        .iter()
        .map(|row| (row["version"].as_u64().unwrap(), row["pointers"].to_string()))
        .collect();
    assert_eq!(rows, [(2, r#"["current"]"#.to_owned()), (1, r#"["previous"]"#.to_owned())]);

    let back = cli.ok(&["secret", "rollback", "default/API_KEY", "1", "--format", "json"]).await.json();
    assert_eq!(back["version"], 1);
    assert_eq!(read_newest(cli, "edge-2").await, "s3cret");
    cli.expect(3, &["secret", "rollback", "default/API_KEY", "7"]).await;

    let copy = cli.ok(&["secret", "copy", "default/API_KEY", "default/COPY", "--format", "json"]).await.json();
    assert_eq!(
        (copy["version"].as_u64(), copy["scopes"].to_string()),
        (Some(1), r#"["workers"]"#.to_owned()),
        "{copy}"
    );
    cli.expect(5, &["secret", "copy", "default/API_KEY", "default/COPY"]).await;

    let edited = cli.ok(&["secret", "edit", "default/COPY", "--comment", "two words", "--format", "json"]).await.json();
    assert_eq!((edited["comment"].as_str(), edited["version"].as_u64()), (Some("two words"), Some(1)));
    let id = edited["id"].as_str().unwrap();
    assert_eq!(
        cli.ok(&["secret", "show", id, "--format", "json"]).await.json()["name"],
        "COPY",
        "an id is accepted instead of a name"
    );

    cli.expect(2, &["secret", "delete", "default/COPY"]).await;
    cli.ok(&["secret", "delete", "default/COPY", "--yes"]).await;
    cli.expect(3, &["secret", "show", "default/COPY"]).await;
    let bound = cli.expect(5, &["secret", "delete", "default/API_KEY", "--yes"]).await;
    assert!(bound.stderr.contains("bound"), "{bound:?}");
    assert_eq!(read_newest(cli, "edge-1").await, "s3cret");
}

/// The commands that show the state of the cluster to an operator.
async fn check_status_commands(cli: &Cli) {
    let status = cli.ok(&["status", "--format", "json"]).await.json();
    let edges = status["edges"].as_array().unwrap();
    assert_eq!(edges.len(), 2, "{status}");
    assert!(edges.iter().all(|edge| edge["connected"] == true), "{status}");
    assert!(status["unlocked"] == true && status["node"] == "control-1", "{status}");
    let table = cli.ok(&["status"]).await.stdout;
    assert!(table.contains("edge-1") && table.contains("edge-2"), "{table}");

    let me = cli.ok(&["whoami", "--format", "json"]).await.json();
    assert_eq!(me["roles"].to_string(), r#"["super-administrator"]"#);
    let quota = cli.ok(&["account", "quota", "show", "--format", "json"]).await.json();
    assert_eq!(
        (quota["secrets"].as_u64(), quota["secrets_max"].as_u64(), quota["stores_max"].as_u64()),
        (Some(2), Some(100), Some(10))
    );

    let list = cli.ok(&["secret", "list", "default", "--format", "json"]).await.json();
    assert_eq!(list.as_array().unwrap().len(), 2, "{list}");
    let bindings = cli.ok(&["consumer", "bindings", "worker/web", "--format", "json"]).await.json();
    assert_eq!(bindings.as_array().unwrap().len(), 2, "{bindings}");
}

/// Every kind of rejection has its own exit code, and errors say what to do next.
async fn check_exit_codes(dev: &Dev, cli: &Cli) {
    // Exit code 2 means wrong usage. A secret value among the arguments is wrong usage too.
    for arguments in [
        &["secret", "create", "default/X", "s3cret"][..],
        &["secret", "create", "default/X", "--value", "s3cret"],
        &["secret", "set", "default/API_KEY", "s3cret"],
        &["secret", "create", "nostore"],
        &["secret", "create", "default/EMPTY"],
        &["get", "worker/web", "API_KEY", "--edge", "edge-9"],
        &["--context", "nosuch", "status"],
        &["consumer", "bind", "nokind/web", "API_KEY"],
        &["consumer", "delete", "worker/web"],
    ] {
        let run = cli.expect(2, arguments).await;
        assert!(run.stdout.is_empty() && !run.stderr.is_empty(), "{run:?}");
    }

    let full = cli.expect(5, &["store", "delete", "default"]).await;
    assert!(full.stderr.contains("so nothing was deleted"), "{full:?}");
    let named = cli.pipe(b"v", &["secret", "create", "default/no.dots"]).await;
    assert!(named.code == 2 && named.stderr.contains("cannot use the secret's name"), "{named:?}");

    // Exit code 3 means not found, 4 denied and 5 conflict. The error also includes its kind, and a request id to
    // search the log for.
    let missing = cli.expect(3, &["secret", "show", "default/NOPE"]).await;
    assert!(missing.stderr.contains("[not_found, ") && missing.stderr.contains("request "), "{missing:?}");
    assert_eq!(cli.pipe(b"v", &["secret", "create", "nostore/X"]).await.code, 3);
    let taken = cli.pipe(b"v", &["secret", "create", "default/API_KEY"]).await;
    assert!(taken.code == 5 && taken.stderr.contains("[already_exists, "), "{taken:?}");
    let unbound = cli.expect(4, &["get", "worker/other-app", "API_KEY"]).await;
    assert!(
        unbound.stderr.contains("[not_bound, ") && unbound.stderr.contains("cinnabar consumer bind"),
        "{unbound:?}"
    );

    // Exit code 6 means that the caller may retry, and 7 a timeout.
    let ahead = cli.expect(6, &["get", "worker/web", "API_KEY", "--min-position", "1.999999", "--timeout", "1s"]).await;
    assert!(ahead.stderr.contains("[not_synced, "), "{ahead:?}");

    let context = dev.path("contexts.toml");
    let data = dev.path("data");
    assert!(
        fs::read_to_string(context).unwrap().contains(&format!("{data}/edge-1.sock")),
        "the context names the sockets"
    );
}
