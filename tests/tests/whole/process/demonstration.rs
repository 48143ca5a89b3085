//! `cinnabar dev --voters 3`, which `scripts/run` starts.

use std::{fs, net::TcpStream, path::Path};

use runtime::DataLock;
use rustix::process::{Pid, Signal, kill_process};
use tests::{process::until, support::dev::Dev};

/// Waits until `dev` prints `text`, and returns the next word.
async fn until_printed(dev: &Dev, text: &str) -> String {
    until(text, async || {
        let log = dev.log();
        let (_, rest) = log.split_once(text).ok_or(log.as_str())?;
        Ok(rest.split_whitespace().next().unwrap_or_default().to_owned())
    })
    .await
}

/// Connects to every port in the nodes' configurations. After a node has exited, the kernel gives a port with such a
/// connection to no other test for a minute, but lets the node listen there again.
fn reserve_ports(dev: &Dev) -> Vec<TcpStream> {
    dev.list_addresses().into_iter().filter_map(|address| TcpStream::connect(address).ok()).collect()
}

#[tokio::test]
async fn three_voters_survive_the_demonstration_and_exit_with_dev() {
    let mut dev = Dev::new();
    dev.serve_with(&["--voters", "3"]).await;
    let cli = dev.cli();

    let log = dev.log();
    let (_, failover) = log.split_once("✓ killed the leader").unwrap();
    let (failover, outage) = failover.split_once("✓ killed the whole control plane").unwrap();
    assert!(failover.contains("wrote GREETING v2") && outage.contains("read it at edge-1, edge-2"), "{log}");
    assert_ne!(until_printed(&dev, "the leader, ").await, until_printed(&dev, "v2 over gRPC").await);

    let second = cli.expect(1, &["dev", "--once", "--data", &dev.path("data")]).await;
    assert!(second.stderr.contains("running in this directory already"), "{second:?}");

    let connections = reserve_ports(&dev);
    assert!(connections.len() >= 10, "each of the five nodes has two ports");

    // All voters are back, so the context and the dashboard work without the first one.
    let pid = until_printed(&dev, "control-1 pid ").await;
    kill_process(Pid::from_raw(pid.parse().unwrap()).unwrap(), Signal::KILL).unwrap();
    until_printed(&dev, "control-1 down").await;
    cli.ok(&["secret", "set", "default/GREETING", "--generate", "32", "--wait"]).await;
    cli.ok(&["dashboard"]).await;

    dev.kill();
    for voter in ["data/control-2", "data/control-3"] {
        let lock = async || DataLock::acquire(Path::new(&dev.path(voter))).map_err(|error| error.to_string());
        until("the voter to exit", lock).await;
    }

    // The directory remembers its voters, even in another place.
    fs::rename(dev.path("data"), dev.path("moved")).unwrap();
    let again = cli.ok(&["dev", "--once", "--data", &dev.path("moved")]).await.stdout;
    assert!(again.contains("wrote GREETING v5") && again.contains("restarted 3 voters"), "{again}");
}

#[tokio::test]
async fn directory_with_one_voter_keeps_it_and_its_data() {
    let mut dev = Dev::new();
    dev.once().await;
    dev.serve_with(&["--voters", "3"]).await;

    let log = dev.log();
    assert!(log.contains("1 voter, 2 edges") && log.contains("wrote GREETING v2") && !log.contains("killed"), "{log}");
    assert!(log.contains(&format!("`--data {}`", dev.path("data-3"))), "{log}");
}

#[tokio::test]
async fn dev_starts_again_without_its_example_and_a_revoked_voter() {
    let mut dev = Dev::new();
    dev.serve_with(&["--voters", "3"]).await;
    let cli = dev.cli();
    cli.ok(&["secret", "delete", "default/GREETING", "--yes", "--force"]).await;
    cli.ok(&["cluster", "remove", "control-3", "--yes"]).await;
    cli.ok(&["node", "revoke", "control-3", "--yes"]).await;
    assert!(dev.stop().await.success());

    let restart = ["dev", "--once", "--data", &dev.path("data")];
    let run = cli.ok(&restart).await;
    assert!(run.stdout.contains("read it at edge-1, edge-2") && run.stderr.contains("too few voters"), "{run:?}");

    fs::write(dev.path("data/keys/operator.token"), "cbo_revoked").unwrap();
    assert!(cli.expect(1, &restart).await.stderr.contains("keys/operator.token"));
}

#[tokio::test]
async fn suggested_commands_create_and_read_an_app_at_each_start() {
    let mut dev = Dev::new();
    for _ in 0..2 {
        dev.serve().await;
        until_printed(&dev, "The same over REST").await;
        let log = dev.log();
        let (_, hint) = log.rsplit_once("Your turn").unwrap();

        let mut printed = Vec::new();
        for line in hint.lines().skip(1).take(3) {
            let (input, command) = line.split_once("cinnabar ").unwrap();
            let input = input.trim().trim_start_matches("echo ").trim_end_matches(" |");
            let run = dev.cli().pipe(input.as_bytes(), &Vec::from_iter(command.split(' '))).await;
            assert_eq!(run.code, 0, "{line}: {run:?}");
            printed.push(run.stdout.trim().to_owned());
        }
        assert_eq!(printed[1..], ["s3cret"; 2]);
        dev.stop().await;
    }
}
