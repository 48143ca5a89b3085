//! `cinnabar context env` gives other programs a working address while a control node is down.

use std::fs;

use tests::process::{Fleet, Role};

/// A CI pipeline knows only one address, and runs wrangler or curl.
#[tokio::test(flavor = "multi_thread")]
async fn context_env_prints_a_reachable_control_node() {
    let mut fleet = Fleet::start(3, 0).await;
    let leader = fleet.leader().await;
    let names = fleet.names(Role::Control);
    let (follower, address) = names.iter().zip(fleet.endpoints()).find(|(name, _)| **name != leader).unwrap();

    let (ca, token) = fleet.credentials();
    let file = fleet.dir().join("ca.pem").display().to_string();
    fs::write(&file, ca).unwrap();
    let add = ["-a", Fleet::ACCOUNT, "context", "add", "ci", "--control", &address, "--ca", &file];
    assert_eq!(fleet.cli.pipe(token.as_bytes(), &add).await.code, 0);

    let base_url = async |fleet: &Fleet| {
        let shown = fleet.cli.ok(&["-c", "ci", "--format", "json", "context", "env"]).await.json();
        shown["CLOUDFLARE_API_BASE_URL"].as_str().unwrap().to_owned()
    };
    assert_eq!(base_url(&fleet).await, format!("https://{address}/client/v4"));

    fleet.kill(follower);
    let others: Vec<_> = fleet.endpoints().into_iter().filter(|other| *other != address).collect();
    let given = base_url(&fleet).await;
    assert!(others.iter().any(|other| given.contains(other)), "{given} is not of {others:?}");
}
