//! Many services on one edge, whose secrets must never look unused.

use std::{fs, os::unix::fs::PermissionsExt, path::PathBuf, time::Duration};

use serde_json::Value;
use tempfile::TempDir;

use super::{
    apps::{AppCluster, EDGE, assert_contains},
    clocks::DAY,
};
use crate::process::{Fleet, FleetOptions, Server, WallClock, until_within};

const VARIABLES: usize = 100;
/// Each poll lists all secrets, with a debug build.
const TIMEOUT: Duration = Duration::from_secs(300);

/// Writes the configuration of a rotator that gives each of these secrets a random password in `template`.
pub fn configure_rotator(cluster: &AppCluster, secrets: &[&str], template: &str) -> PathBuf {
    let (ca, token) = cluster.fleet.credentials();
    let token_file = cluster.dir.join("rotator.token");
    fs::write(cluster.dir.join("rotator-ca.pem"), ca).unwrap();
    fs::write(&token_file, token).unwrap();
    fs::set_permissions(token_file, fs::Permissions::from_mode(0o600)).unwrap();

    let mut text =
        format!("control = {:?}\naccount = {:?}\ncheck_every = '200ms'\n", cluster.fleet.endpoints(), cluster.account);
    for (store, name) in secrets.iter().filter_map(|secret| secret.split_once('/')) {
        text += &format!(
            "[[rotate]]\nstore = {store:?}\nprefix = {store:?}\ncommand = []\nvalues = {{ {name} = {template:?} }}\n"
        );
    }
    let file = cluster.dir.join("rotator.toml");
    fs::write(&file, text).unwrap();
    file
}

pub async fn check_secrets_of_running_services(count: usize) {
    let dir = TempDir::new().unwrap();
    let clock = WallClock::new(dir.path(), "all");
    let mut cluster = start_cluster(&clock).await;
    cluster.ok(&format!("account quota set --stores 1000 --secrets {}", 2 * count * VARIABLES)).await;
    cluster.create_store("idle", "KEY=one\n").await;

    let _services = start_services(&cluster, count).await;
    until_within(TIMEOUT, "all reads to be recorded", async || {
        let listed = cluster.json("secret list").await;
        let unread = listed.as_array().unwrap().iter().filter(|row| row["last_read"].is_null()).count();
        if unread == 1 { Ok(()) } else { Err(format!("{unread} are unread")) }
    })
    .await;
    rotate_idle_secret(&cluster).await;

    // Only the holders now show that the services' secrets are in use.
    clock.set_ahead(3 * DAY);
    until_only_idle_is_unused(&cluster).await;
    let holders = cluster.json(&format!("secret usage s{}/V7 --holders", count - 1)).await;
    assert_eq!((&holders["holders"][0]["certain"], &holders["complete"]), (&true.into(), &true.into()), "{holders}");

    cluster.fleet.kill("control-1");
    cluster.fleet.start_node("control-1").await;
    until_only_idle_is_unused(&cluster).await;

    // A control node that has not heard from the edge knows nothing.
    cluster.fleet.server(EDGE).terminate();
    cluster.fleet.server(EDGE).until_exit().await;
    cluster.fleet.kill("control-1");
    cluster.fleet.start_node("control-1").await;
    let run = cluster.pipe("", "--format json secret list --unused-for 1d").await;
    assert_eq!(run.json(), Value::Array(Vec::new()), "{run:?}");
    assert_contains(&run.stderr, &["unknown whether they are in use", "edge-1: no report", "idle/KEY"]);

    cluster.fleet.start_node(EDGE).await;
    until_only_idle_is_unused(&cluster).await;
}

async fn start_cluster(clock: &WallClock) -> AppCluster {
    let variables = clock.environment();
    let environment = variables.each_ref().map(|(name, value)| (*name, value.as_str()));
    let options = FleetOptions { direct: true, edge: "reads_every = '2s'\n".to_owned(), ..Default::default() };

    let mut fleet = Fleet::bootstrapped(options, &environment).await;
    fleet.cli.set_environment(&environment);
    fleet.operator().create_defaults().await;
    fleet.add_all(&[], &[EDGE.to_owned()]).await;
    AppCluster::from_fleet(fleet).await
}

async fn start_services(cluster: &AppCluster, count: usize) -> Vec<Server> {
    let file: String = (0..VARIABLES).map(|number| format!("V{number}=value\n")).collect();
    let mut services = Vec::new();
    for number in 0..count {
        let app = format!("s{number}");
        cluster.create_app(&app, &file, "").await;
        services.push(cluster.start_program(&app, "", "exec sleep 3600"));
    }
    services
}

/// Without a recipe, the old value is retired only if every node reports that nobody holds it.
async fn rotate_idle_secret(cluster: &AppCluster) {
    let config = configure_rotator(cluster, &["idle/KEY"], "{password}");
    cluster.ok("rotator enable idle/KEY --every 30d --overlap 1s").await;
    cluster.ok("secret rotate idle/KEY").await;

    until_within(TIMEOUT, "the old value to be retired", async || {
        cluster.ok(&format!("rotator run --once --config {}", config.display())).await;
        let listed = cluster.ok("rotator list").await;
        if listed.contains("original-value") { Err(listed) } else { Ok(()) }
    })
    .await;
}

/// Fails at once if a service's secret is listed.
async fn until_only_idle_is_unused(cluster: &AppCluster) {
    until_within(TIMEOUT, "the idle secret to be listed", async || {
        let run = cluster.pipe("", "--format json secret list --unused-for 1d").await;
        if run.code != 0 {
            return Err(run.stderr);
        }

        let listed = run.json();
        let stores: Vec<_> = listed.as_array().unwrap().iter().map(|row| &row["store"]).collect();
        assert!(stores.iter().all(|store| *store == "idle"), "{listed}");
        if stores.is_empty() || run.stderr.contains("unknown") { Err(run.stderr) } else { Ok(()) }
    })
    .await;
}
