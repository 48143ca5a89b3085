//! Compares token-authenticated writes and reads over HTTPS with Vault's. `wrk` sends all requests, using HTTP/1.1 with
//! keep-alive.
//!
//! Vault uses KV version 2. It is measured with and without an audit device, which its hardening guide asks for. Reads
//! go to its active node, or to one edge. Each run includes its TLS handshakes, so short runs understate the rates of
//! 64 callers.
//!
//! **Failure**: a failed run of Vault is repeated up to three times. Any other failed request stops the comparison.

use std::{net::SocketAddr, path::Path, time::Duration};

use bench::coarse_cpu_time;
use indicatif::ProgressBar;
use launcher::Ports;
use serde::Deserialize;
use wire::v1;

use crate::{
    cinnabar::Cinnabar,
    footprint::wait_until_idle,
    plan::{OTHER_CINNABAR, Plan, key, pluralise},
    process::command,
    report::{RatioBasis, Row, Section},
    vault::{MOUNT, Vault},
};

const CALLERS: [u32; 2] = [1, 64];
/// The numbers of bindings of the consumers that read through Vault's API.
const BINDINGS: [u32; 2] = [1, 300];
const VAULT: &str = "Vault";
const AUDITED_VAULT: &str = "Vault, audited";
const VAULT_ATTEMPTS: u32 = 4;

/// Makes `wrk` end its output with a line of JSON.
const SUMMARY: &str = r#"
done = function(summary, latency)
  local errors = summary.errors
  io.write(string.format('{"requests":%d,"us":%d,"p50":%d,"p99":%d,"errors":%d}', summary.requests, summary.duration,
    latency:percentile(50), latency:percentile(99), errors.status + errors.connect + errors.read + errors.write))
end
"#;

#[derive(Deserialize)]
struct Summary {
    requests: u64,
    us: f64,
    p50: f64,
    p99: f64,
    errors: u64,
}

/// The requests that `wrk` sends for one row of the report.
struct Load {
    system: String,
    promise: &'static str,
    pids: Vec<u32>,
    address: SocketAddr,
    path: String,
    header: String,
    /// Lua that builds each request. Without it, every request is a `GET` of the URL.
    script: String,
}

impl Load {
    fn read(system: &str, promise: &'static str, pids: &[u32], address: SocketAddr, path: &str, header: &str) -> Self {
        let system = system.to_owned();
        let path = path.to_owned();
        let header = header.to_owned();
        Self { system, promise, pids: pids.to_vec(), address, path, header, script: String::new() }
    }

    /// Turns each request into a write to the next key, whose number is appended to the URL. `VALUE` in `body` is the
    /// placeholder for the value.
    fn write(self, plan: &Plan, method: &str, body: &str) -> Self {
        let body = body.replace("VALUE", "%s%012d");
        let fill = plan.value_bytes.saturating_sub(12);
        let script = format!(
            "n, fill = os.time() % 1000 * 1000000, string.rep('0', {fill})\nrequest = function() n = n + 1; \
             return wrk.format('{method}', wrk.path .. n % {}, nil, string.format('{body}', fill, n)) end",
            plan.keys
        );
        Self { script, ..self }
    }

    /// Reads the first `keys` keys below `directory` in turn. The requests are built in advance, to keep `wrk` fast.
    fn in_turn(self, directory: &str, keys: u32) -> Self {
        let paths: Vec<_> = (0..keys).map(|number| format!("'{directory}{}'", key(number))).collect();
        let script = format!(
            "n, all = 0, {{}}\ninit = function() for i, path in ipairs({{{}}}) do all[i] = wrk.format(nil, path) end end\n\
             request = function() n = n % #all + 1; return all[n] end",
            paths.join(",")
        );
        Self { script, ..self }
    }

    /// Measures Vault, and repeats a failed run against the current leader. With its recommended Raft timing, Vault can
    /// lose its leader when the load saturates all cores.
    async fn measure_vault(
        &self,
        plan: &Plan,
        callers: u32,
        vault: &mut Vault,
        progress: &impl Fn(&str),
    ) -> Result<Row, String> {
        for _ in 1..VAULT_ATTEMPTS {
            match self.measure(plan, callers, vault.find_active().await).await {
                Err(output) => progress(&format!("repeating a run in which Vault failed requests:\n{output}")),
                row => return row,
            }
        }
        self.measure(plan, callers, vault.find_active().await).await
    }

    /// Runs `wrk` once. If any request fails, returns the output of `wrk` as the error.
    async fn measure(&self, plan: &Plan, callers: u32, address: SocketAddr) -> Result<Row, String> {
        let dir = plan.dir();
        let script = dir.path().join("load.lua");
        let (name, token) = self.header.split_once(": ").expect("a header");
        std::fs::write(&script, format!("wrk.headers['{name}'] = '{token}'\n{}{SUMMARY}", self.script))
            .expect("a file");

        let mut wrk = tokio::process::Command::from(command(&plan.programs.join("wrk")));
        // Run for at least two seconds, because on a busy machine Vault can need a whole second for 64 TLS handshakes.
        let seconds = plan.duration.max(Duration::from_secs(2)).as_secs();
        wrk.args(["-t1", &format!("-c{callers}"), &format!("-d{seconds}s"), "-H", "Content-Type: application/json"]);

        wait_until_idle(Duration::from_millis(200), &self.pids).await;
        let before = coarse_cpu_time(&self.pids);
        let output = wrk
            .arg("-s")
            .arg(script)
            .arg(format!("https://{address}{}", self.path))
            .kill_on_drop(true)
            .output()
            .await
            .expect("wrk starts");
        let spent = coarse_cpu_time(&self.pids).saturating_sub(before);

        let text = String::from_utf8_lossy(&output.stdout);
        let summary = serde_json::from_str::<Summary>(text.lines().last().unwrap_or_default()).ok();
        let summary = summary.filter(|summary| summary.errors == 0 && summary.requests > 0);
        let summary = summary.ok_or_else(|| format!("{text}{}", String::from_utf8_lossy(&output.stderr)))?;

        Ok(Row {
            case: pluralise(callers, "caller"),
            system: self.system.clone(),
            promise: self.promise.to_owned(),
            count: summary.requests,
            per_second: Some(summary.requests as f64 * 1e6 / summary.us),
            p50_us: Some(summary.p50),
            p99_us: Some(summary.p99),
            server_cpu_us: Some(spent.as_secs_f64() * 1e6 / summary.requests as f64),
            ..Row::default()
        })
    }
}

pub(crate) async fn measure(plan: &Plan, program: &Path, progress: &impl Fn(&str)) -> [Section; 2] {
    progress("https: starting Vault");
    let dir = plan.dir();
    let value = "0".repeat(plan.value_bytes as usize);
    let mut vault = Vault::start(program, dir.path(), &value).await;

    let kv = format!("/v1/{MOUNT}/data/bench/");
    let header = format!("X-Vault-Token: {}", vault.token);
    let first_key_path = kv.clone() + &key(0);
    let key_prefix = key(0).replace('0', "");
    let in_vault =
        |system, promise, path: &str| Load::read(system, promise, &vault.pids(), vault.address, path, &header);

    let systems = [
        (VAULT, "token and policy checked, encrypted; no audit device"),
        (AUDITED_VAULT, "the same, with a file audit device"),
    ];
    let mut reads: Vec<_> =
        systems.iter().map(|(system, promise)| in_vault(system, promise, &first_key_path)).collect();
    let write = |(system, promise)| {
        in_vault(system, promise, &(kv.clone() + &key_prefix)).write(plan, "POST", r#"{"data":{"value":"VALUE"}}"#)
    };
    let mut writes = Vec::from(systems.map(write));

    let mut clusters = Vec::new();
    for (system, program) in plan.builds() {
        let cinnabar = Cinnabar::start_empty(plan, program, plan.keys + BINDINGS[1]).await;
        cinnabar.records.fill(plan.keys, &ProgressBar::hidden()).await.expect("secrets");

        let leader =
            cinnabar.fleet.address(&cinnabar.fleet.leader_first().await.expect("a leader")[0]).expect("an address");
        let path =
            format!("/client/v4/accounts/{}/secrets_store/stores/bench/secrets/{key_prefix}", cinnabar.fleet.account());
        let header = format!("Authorization: Bearer {}", cinnabar.fleet.token().expect("a token"));
        let load = Load::read(
            system,
            "token and role checked, encrypted, audited",
            &cinnabar.voters().await,
            leader,
            &path,
            &header,
        );
        writes.push(load.write(plan, "PATCH", r#"{"value":"VALUE"}"#));
        clusters.push((system, cinnabar));
    }
    let writes = measure_rounds(plan, &writes, &mut vault, &|text| progress(&format!("https writes, {text}"))).await;

    // Start the edges after the writes are measured, because real edges do not share the control nodes' cores.
    let mut ports = Ports::default();
    for (system, cinnabar) in &mut clusters {
        let token = cinnabar.records.bind(1, 1, &ProgressBar::hidden()).await.expect("a binding");
        let vault_tokens = add_imported_secrets(cinnabar, &value).await;

        // Skip the Vault API for the `--beside` build, because released builds do not have it.
        let vault_api = (*system != OTHER_CINNABAR).then(|| ports.claim().expect("a port"));
        let address = cinnabar.fleet.add_tls_edge("edge-1", vault_api).await.expect("an edge");
        let pids = cinnabar.fleet.pids(&["edge-1".to_owned()]).expect("the edge runs");

        let promise = "token and binding checked, decrypted, counted";
        let path = format!("/v1/secrets/{}", key(0));
        let header = format!("Authorization: Bearer {}", *token);
        reads.push(Load::read(system, promise, &pids, address, &path, &header));
        if let Some(address) = vault_api {
            for (bindings, token) in BINDINGS.into_iter().zip(vault_tokens) {
                let system = format!("cinnabar, Vault API, {}", pluralise(bindings, "binding"));
                let header = format!("X-Vault-Token: {token}");
                reads.push(
                    Load::read(&system, promise, &pids, address, &first_key_path, &header).in_turn(&kv, bindings),
                );
            }
        }
    }
    let reads = measure_rounds(plan, &reads, &mut vault, &|text| progress(&format!("https reads, {text}"))).await;

    let note = format!(
        "Three nodes, fsync on. `wrk` writes {} keys in turn at the leader, through KV version 2 or REST.",
        plan.keys
    );
    let writes = Section::from_rounds("Writes over HTTPS", &note, RatioBasis::Rate, VAULT, &writes);
    let reads = Section::from_rounds(
        "Reads over HTTPS",
        "`wrk` reads one key, or each bound key in turn, at Vault's active node or at an edge.",
        RatioBasis::Rate,
        VAULT,
        &reads,
    );
    [writes, reads].map(|section| section.with_ratios_to(AUDITED_VAULT))
}

/// Creates secrets as an import from Vault would, and a consumer for each of [`BINDINGS`]. Returns their tokens.
async fn add_imported_secrets(cinnabar: &Cinnabar, value: &str) -> Vec<String> {
    let client = cinnabar.leader(1).await;
    let account = cinnabar.fleet.account().to_owned();
    let name = format!("{MOUNT}--bench");
    let store = v1::StoreRef { account: account.clone(), store: name.clone() };
    client.create_store(v1::CreateStoreRequest { account, name, ..Default::default() }).await.expect("a store");

    let value = serde_json::json!({ "value": value }).to_string();
    let new_secret = |number| v1::SecretPut { name: key(number), value: value.clone().into(), ..Default::default() };
    let put = (0..BINDINGS[1]).map(new_secret).collect();
    let request = v1::WriteSecretsRequest { store: Some(store.clone()), put, ..Default::default() };
    client.write_secrets(request).await.expect("secrets");

    let mut tokens = Vec::new();
    for bindings in BINDINGS {
        let template = cinnabar.records.request(0).consumer.expect("a consumer");
        let consumer = Some(v1::ConsumerRef { name: format!("vault-{bindings}"), ..template });
        let request = v1::CreateConsumerRequest { consumer: consumer.clone(), ..Default::default() };
        client.create_consumer(request).await.expect("a consumer");

        for number in 0..bindings {
            let v1::StoreRef { account, store } = store.clone();
            let target = Some(v1::bind_request::Target::Secret(v1::SecretRef { account, store, secret: key(number) }));
            let request =
                v1::BindRequest { consumer: consumer.clone(), name: key(number), target, ..Default::default() };
            client.bind(request).await.expect("a binding");
        }

        let request = v1::CreateConsumerTokenRequest { consumer, ..Default::default() };
        tokens.push(client.create_consumer_token(request).await.expect("a token").token);
    }
    tokens
}

async fn measure_rounds(plan: &Plan, loads: &[Load], vault: &mut Vault, progress: &impl Fn(&str)) -> Vec<Vec<Row>> {
    let mut rounds = Vec::new();
    for round in 1..=plan.rounds {
        progress(&format!("round {round}"));
        let mut rows = Vec::new();
        for load in loads {
            if load.system == AUDITED_VAULT {
                vault.set_audit(true).await;
            }

            for callers in CALLERS {
                let row = match load.system.as_str() {
                    VAULT | AUDITED_VAULT => load.measure_vault(plan, callers, vault, progress).await,
                    _ => load.measure(plan, callers, load.address).await,
                };
                rows.push(row.unwrap_or_else(|output| panic!("{}: {output}", load.system)));
            }

            if load.system == AUDITED_VAULT {
                vault.set_audit(false).await;
            }
        }
        rounds.push(rows);
    }
    rounds
}
