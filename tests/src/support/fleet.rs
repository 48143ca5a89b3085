//! Clients for a fleet, and access to its nodes' configuration, logs and metrics.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use client::{Client, Config, Retries, Tls, Token};
use serde_json::Value;
use types::Position;
use wire::v1;

use crate::process::{Fleet, Readers, Role, Writers, http, until, until_converged};

/// Number of clients that write at the same time.
const WRITERS: usize = 3;
/// Writes that must be acknowledged after a fault.
const WRITES: usize = 10;

/// Formats a path as a command argument.
pub fn text(path: &Path) -> String {
    path.display().to_string()
}

/// The quoted value of a key in a node's configuration file.
pub fn config_value(fleet: &Fleet, node: &str, key: &str) -> String {
    let file = fs::read_to_string(fleet.config(node)).unwrap();
    let value = file.lines().find_map(|line| line.strip_prefix(&format!("{key} = \"")));
    value.and_then(|value| value.strip_suffix('"')).unwrap_or_else(|| panic!("{node} has no {key}")).to_owned()
}

/// The context of the first operator.
pub fn context(fleet: &Fleet) -> cli_core::Context {
    let contexts = cli_core::Contexts::load(&contexts(fleet)).unwrap();
    contexts.contexts.into_values().next().unwrap()
}

pub fn contexts(fleet: &Fleet) -> PathBuf {
    fleet.dir().join("cli/contexts.toml")
}

/// A client that connects directly to one control node and never retries. `token` defaults to the first operator's.
pub fn client_without_retries(fleet: &Fleet, node: &str, token: Option<&str>) -> Client {
    let context = context(fleet);
    let tls = Tls { ca_pem: context.ca.clone(), identity: None, server_name: None };
    let token = Token::new(token.map_or(context.token.clone(), str::to_owned)).unwrap();
    let config = Config::tls([config_value(fleet, node, "grpc")], tls)
        .token(token)
        .retries(Retries::NONE)
        .only_configured_addresses();
    Client::new(config).unwrap()
}

/// All control nodes except `node`.
pub fn other_controls(fleet: &Fleet, node: &str) -> Vec<String> {
    fleet.names(Role::Control).into_iter().filter(|name| name != node).collect()
}

/// The sum of all samples of a metric at a node, or `None` if it has none.
pub fn metric(fleet: &Fleet, node: &str, name: &str) -> Option<f64> {
    let (_, page) = http(config_value(fleet, node, "health").parse().unwrap(), "/metrics").ok()?;
    let samples = page.lines().filter(|line| line.strip_prefix(name).is_some_and(|rest| rest.starts_with(['{', ' '])));
    samples.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).reduce(|sum, sample| sum + sample)
}

/// Everything that a node has logged since its first start.
pub fn log(fleet: &Fleet, node: &str) -> String {
    fs::read_to_string(fleet.logs().join(format!("{node}.log"))).unwrap()
}

/// The control node that an edge follows, if any.
pub async fn upstream_of(fleet: &Fleet, edge: &str) -> Option<String> {
    let nodes = fleet.cli.ok(&["--format", "json", "status"]).await.json()["nodes"].take();
    let row = nodes.as_array().unwrap().iter().find(|row| row["node"] == edge).cloned();
    row.and_then(|row| row["connected_to"].as_str().map(str::to_owned))
}

/// Returns the observation for `node` in a `doctor` finding of this kind. An empty `node` means the whole cluster.
pub fn find_observation<'a>(report: &'a Value, kind: &str, node: &str) -> Option<&'a str> {
    let finding = report["findings"].as_array()?.iter().find(|finding| finding["kind"] == kind)?;
    assert!(finding["causes"] != "" && finding["remedy"] != "", "{finding}");
    finding["cases"].as_array()?.iter().find(|case| case["node"].as_str().unwrap_or("") == node)?["seen"].as_str()
}

pub async fn until_reported(fleet: &Fleet, what: &str, is_wanted: impl Fn(&Value) -> bool) -> Value {
    until(what, async || {
        let run = fleet.cli.try_run(&["--format", "json", "doctor"]).await;
        let report: Value = serde_json::from_str(&run.stdout).map_err(|_| format!("{run:?}"))?;
        assert_eq!(run.code, i32::from(report["safe"] == false), "{run:?}");
        if is_wanted(&report) { Ok(report) } else { Err(run.stdout) }
    })
    .await
}

/// Waits until `doctor` has a finding of each kind that names the node, and returns its report.
pub async fn until_diagnosed(fleet: &Fleet, findings: &[(&str, &str)]) -> Value {
    let has_all = |report: &Value| findings.iter().all(|(kind, node)| find_observation(report, kind, node).is_some());
    until_reported(fleet, &format!("doctor to find {findings:?}"), has_all).await
}

/// Waits until `doctor` reports the cluster as safe and all edges as up to date.
pub async fn until_healthy(fleet: &Fleet) {
    let is_healthy =
        |report: &Value| report["safe"] == true && report["summary"]["edges"] == report["summary"]["edges_up_to_date"];
    until_reported(fleet, "doctor to find no fault", is_healthy).await;
}

/// Waits until `doctor` reports a node as silent.
pub async fn until_silent(fleet: &Fleet, node: &str) {
    match fleet.role(node) {
        Role::Control => drop(until_diagnosed(fleet, &[("control_silent", node), ("no_spare_voter", "")]).await),
        Role::Edge => drop(until_diagnosed(fleet, &[("edge_silent", node)]).await),
    }
}

/// Waits until `doctor` reports every control node as unreachable.
pub async fn until_all_unreachable(fleet: &Fleet) {
    let addresses = fleet.endpoints();
    until_diagnosed(
        fleet,
        &addresses.iter().map(|address| ("control_unreachable", address.as_str())).collect::<Vec<_>>(),
    )
    .await;
}

/// Starts the writers, waits until their secrets reach all edges, and starts a reader on each edge.
pub async fn clients(fleet: &Fleet) -> (Writers, Readers) {
    let writers = Writers::start((0..WRITERS).map(|_| fleet.operator()).collect()).await;
    fleet.operator().until_live(writers.bound()).await;
    (writers, Readers::start(fleet.readers()))
}

/// Waits for writes to resume, and prints how long `fault` interrupted them. `scripts/drill` shows this output.
pub async fn until_writes_resume(writers: &mut Writers, fault: &str) -> Duration {
    writers.until_acknowledged(WRITES).await;
    let pause = writers.take_longest_gap();
    println!("{fault}: no write for {pause:?}");
    pause
}

/// The longest write outages that `docs/reference/failure-modes.md` allows: after a node exits, after the leader stops
/// responding, and after the leader stops receiving.
pub const AFTER_EXIT: Duration = Duration::from_secs(3);
pub const AFTER_SILENCE: Duration = Duration::from_secs(4);
pub const AFTER_ONE_WAY_LOSS: Duration = Duration::from_secs(6);

/// Like [`until_writes_resume`], but also bounds the outage. Only tests in the `failover` group may call this, because
/// they run alone.
pub async fn fail_over(writers: &mut Writers, fault: &str, bound: Duration) {
    let pause = until_writes_resume(writers, fault).await;
    assert!(
        pause <= bound,
        "{fault}: writes paused for {pause:?}, and docs/reference/failure-modes.md allows {bound:?}"
    );
}

/// Checks that every acknowledged write is at every edge exactly once, that no read was rejected, and that all control
/// nodes agree.
pub async fn verify_workload(fleet: &Fleet, writers: Writers, readers: Readers) {
    let written = writers.finish().await;
    assert!(readers.finish().await > 0);

    let operator = fleet.operator();
    let last = operator.set("COUNTER_0", b"the last").await.1;
    operator.until_live(last).await;

    let controls: Vec<_> =
        fleet.names(Role::Control).into_iter().map(|name| (name.clone(), fleet.operator_at(&[&name]))).collect();
    until_converged(&controls, last).await;

    let everywhere: Vec<_> = fleet.readers().into_iter().map(|(_, reader)| reader).collect();
    written.verify(&operator, &everywhere, last, &[(0, b"the last")]).await;
}

/// Waits until an edge serves `value` as `DB` from a recently checkpointed replica.
pub async fn until_served_fresh(fleet: &Fleet, edge: &str, value: &[u8]) {
    until(&format!("{edge} to serve a fresh value"), async || {
        match fleet.reader(edge).get_within("DB", Duration::from_secs(10)).await {
            Ok(found) if found.value == value => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
}

pub async fn until_not_ready(fleet: &mut Fleet, node: &str, expected: &str) {
    until(&format!("{node} to say: {expected}"), async || match fleet.server(node).health("/readyz") {
        Ok((503, page)) if page.contains(expected) => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
}

/// Returns a checksum of each file under `dir`.
pub fn hash_files(dir: &Path) -> BTreeMap<PathBuf, u32> {
    let mut hashes = BTreeMap::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            hashes.extend(hash_files(&path));
        } else {
            let hash = crc32c::crc32c(&fs::read(&path).unwrap());
            hashes.insert(path, hash);
        }
    }
    hashes
}

/// Copies the data directory of a stopped node.
pub fn save_disk_image(fleet: &Fleet, node: &str) {
    let data = fleet.data(node);
    assert!(Command::new("cp").arg("-a").args([&data, &data.with_extension("image")]).status().unwrap().success());
}

/// Kills a node, and replaces its data directory with the copy from [`save_disk_image`].
pub fn restore_disk_image(fleet: &mut Fleet, node: &str) {
    fleet.kill(node);
    fleet.lose_disk(node);
    fs::rename(fleet.data(node).with_extension("image"), fleet.data(node)).unwrap();
}

pub async fn read_term(fleet: &Fleet) -> u64 {
    fleet.cli.ok(&["--format", "json", "cluster", "status"]).await.json()["term"].as_u64().unwrap()
}

pub fn write_import_file(fleet: &Fleet, secrets: usize, value_bytes: usize) -> PathBuf {
    let file = fleet.dir().join("import.env");
    let lines: Vec<_> = (0..secrets).map(|number| format!("IMPORTED_{number}={}\n", "v".repeat(value_bytes))).collect();
    fs::write(&file, lines.concat()).unwrap();
    file
}

/// Waits until `survivor` accepts a write and reports a leader other than `lost`.
pub async fn until_failover(fleet: &Fleet, survivor: &str, lost: &str) {
    let writes = async {
        let operator = fleet.operator_at(&[survivor]);
        operator.set("AFTERWARDS", lost.as_bytes()).await
    };

    let client = client_without_retries(fleet, survivor, None);
    let what = format!("{survivor} to name another leader than {lost}");
    let new_leader = until(&what, async || {
        let members = client
            .cluster_members(v1::ClusterMembersRequest {})
            .await
            .map_err(|error| error.error.to_string())?
            .members;
        let current = members.iter().find(|member| member.leader).map(|member| member.name.clone());
        current.filter(|leader| leader != lost).ok_or_else(|| format!("{members:?}"))
    });

    tokio::join!(writes, new_leader);
}

/// Waits until the audit log has `count` node key replacements, and only the CA is left to rotate.
pub async fn until_replaced(fleet: &Fleet, count: usize) {
    until("the keys to be replaced", async || {
        let done = fleet.cli.try_run(&["audit", "list", "--action", "replace-node-keys", "--outcome", "done"]).await;
        let status = fleet.cli.try_run(&["--format", "json", "key", "status"]).await;
        let is_due = status.code != 0 || ["\"node_keys\"", "\"keks\""].iter().any(|step| status.stdout.contains(step));
        if done.stdout.matches("replace-node-keys").count() == count && !is_due {
            Ok(())
        } else {
            Err(format!("{done:?} {status:?}"))
        }
    })
    .await;
}

/// The position in an edge's reply, or position zero if there is none.
pub fn position_of(found: &wire::v1::Found) -> Position {
    found.position.map(Position::from).unwrap_or_default()
}

/// Number of join tokens that the control plane knows.
pub async fn join_tokens(fleet: &Fleet) -> usize {
    fleet.cli.ok(&["--format", "json", "node", "token", "list"]).await.json().as_array().unwrap().len()
}
