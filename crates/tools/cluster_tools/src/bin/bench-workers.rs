//! Measures the latency that secrets add to a Worker, and how quickly changes reach it on two edges.
//! `scripts/bench/workers` runs it.
#![allow(
    clippy::expect_used,
    clippy::unwrap_used,
    clippy::print_stdout,
    reason = "a benchmark prints its results, and aborts on the first failure"
)]

use std::{path::PathBuf, sync::Arc, time::Duration};

use clap::Parser;
use futures::future::join_all;
use runtime::RealClock;
use seams::Clock;
use tests::process::{Fleet, Operator, Runner};
use wire::v1;

const PLAIN: &str = "export default { fetch: () => new Response('ok') };";
const READER: &str = "export default { async fetch(request, env) { return new Response(await env.API_KEY.get()); } };";
/// The number of consecutive requests to one Worker. The benchmark alternates between a Worker that reads a secret and
/// one that does not, so that both see the same machine load.
const REQUESTS_PER_TURN: usize = 50;

/// Measures workers that read secrets.
#[derive(Parser)]
struct Arguments {
    /// The program that runs scripts
    #[arg(long)]
    workerd: PathBuf,
    /// Requests to each worker, one at a time
    #[arg(long, default_value_t = 5_000)]
    requests: usize,
    /// Callers at once in the second measurement
    #[arg(long, default_value_t = 64)]
    callers: usize,
    /// Changes of the value, and of the version
    #[arg(long, default_value_t = 50)]
    changes: usize,
}

struct Bench {
    clock: Arc<RealClock>,
    operator: Operator,
    edges: Vec<Runner>,
}

fn worker(name: &str) -> Option<v1::WorkerRef> {
    Some(v1::WorkerRef { account: Fleet::ACCOUNT.into(), name: name.into() })
}

/// Uploads a Worker version, and returns its id. `text` is bound in the Worker's `env`, so a different text creates a
/// different version.
async fn upload(operator: &Operator, name: &str, script: &str, text: &str) -> String {
    let module = v1::WorkerModule {
        name: "index.js".into(),
        kind: "esm".into(),
        content: script.to_owned().into(),
        ..Default::default()
    };

    let binding = |name: &str, target| v1::WorkerBinding { name: name.into(), target: Some(target) };
    let script = v1::WorkerScript {
        main_module: module.name.clone(),
        modules: vec![module],
        compatibility_date: "2025-09-01".into(),
        bindings: vec![
            binding("API_KEY", v1::worker_binding::Target::Secret(operator.secret("API_KEY"))),
            binding("TEXT", v1::worker_binding::Target::Text(text.into())),
        ],
        ..Default::default()
    };

    let upload = v1::UploadWorkerRequest { worker: worker(name), script: Some(script), ..Default::default() };
    operator.client.upload_worker(upload).await.expect("a version").version.expect("a version").id
}

async fn deploy(operator: &Operator, name: &str, version: &str) {
    let shares = vec![v1::WorkerShare { version_id: version.into(), basis_points: 10_000 }];
    operator
        .client
        .deploy_worker(v1::DeployWorkerRequest { worker: worker(name), shares, ..Default::default() })
        .await
        .expect("a deployment");
}

fn host(name: &str) -> String {
    format!("{name}.localhost")
}

fn format_percentiles(times: &mut [Duration]) -> String {
    times.sort_unstable();
    let at = |percent: usize| times[(times.len() - 1) * percent / 100].as_secs_f64() * 1000.0;
    format!("{:.2} ms | {:.2} ms | {:.2} ms", at(50), at(99), at(100))
}

impl Bench {
    /// Measures the latency of sequential requests.
    async fn measure_latency(&self, requests: usize) {
        let workers = ["plain", "reader"];
        let mut visitors = join_all(workers.map(async |name| self.edges[0].connect(&host(name)).await)).await;

        let mut times = [const { Vec::new() }; 2];
        for turn in 0..=requests / REQUESTS_PER_TURN {
            for (visitor, times) in visitors.iter_mut().zip(&mut times) {
                for _ in 0..REQUESTS_PER_TURN {
                    let begin = self.clock.monotonic();
                    visitor.request("/", &[], "").await;
                    // The first turn only warms up, and is not counted.
                    if turn > 0 {
                        times.push(self.clock.monotonic() - begin);
                    }
                }
            }
        }

        for (name, times) in workers.iter().zip(&mut times) {
            println!("| {name}, one request at a time | {} |", format_percentiles(times));
        }
    }

    /// Measures throughput with concurrent callers.
    async fn measure_throughput(&self, requests: usize, callers: usize) {
        for name in ["plain", "reader", "plain", "reader"] {
            let visitors = join_all((0..callers).map(async |_| self.edges[0].connect(&host(name)).await)).await;
            let begin = self.clock.monotonic();
            let runs = visitors.into_iter().map(async |mut visitor| {
                let mut times = Vec::new();
                for _ in 0..requests.div_ceil(callers) {
                    let begin = self.clock.monotonic();
                    visitor.request("/", &[], "").await;
                    times.push(self.clock.monotonic() - begin);
                }
                times
            });
            let mut times = join_all(runs).await.concat();

            let rate = times.len() as f64 / (self.clock.monotonic() - begin).as_secs_f64();
            println!("| {name}, {callers} at once: {rate:.0}/s | {} |", format_percentiles(&mut times));
        }
    }

    /// Returns the time until every edge has sent the expected response. Call it right after a change is acknowledged.
    async fn wait_for_all_edges(
        &self,
        name: &str,
        is_expected: impl Fn(&tests::process::WorkerResponse) -> bool,
    ) -> Duration {
        let begin = self.clock.monotonic();
        let waits = self.edges.iter().map(async |edge| {
            let mut visitor = edge.connect(&host(name)).await;
            while !is_expected(&visitor.request("/", &[], "").await) {}
        });
        join_all(waits).await;
        self.clock.monotonic() - begin
    }

    async fn measure_propagation(&self, changes: usize, versions: &[String; 2]) {
        let mut values = Vec::new();
        let mut deployments = Vec::new();
        for number in 0..changes {
            let value = format!("value-{number}");
            self.operator.set("API_KEY", value.as_bytes()).await;
            values.push(self.wait_for_all_edges("reader", |response| response.body == value).await);

            let version = &versions[(number + 1) % 2];
            deploy(&self.operator, "reader", version).await;
            deployments.push(self.wait_for_all_edges("reader", |response| response.version == *version).await);
        }

        println!(
            "| from an acknowledged new value to its first answer, at the later edge | {} |",
            format_percentiles(&mut values)
        );
        println!(
            "| from an acknowledged rollback to its first answer, at the later edge | {} |",
            format_percentiles(&mut deployments)
        );
    }
}

/// Routes 10% of the traffic to one version, and counts the requests that it serves.
async fn measure_traffic_split(bench: &Bench, versions: &[String; 2], requests: usize) {
    let share = |version: &String, basis_points| v1::WorkerShare { version_id: version.clone(), basis_points };
    let shares = vec![share(&versions[0], 1_000), share(&versions[1], 9_000)];
    let deploy = v1::DeployWorkerRequest { worker: worker("reader"), shares, ..Default::default() };
    bench.operator.client.deploy_worker(deploy).await.expect("a deployment");

    let is_first = |response: &tests::process::WorkerResponse| response.version == versions[0];
    bench.wait_for_all_edges("reader", is_first).await;
    bench.wait_for_all_edges("reader", |response| !is_first(response)).await;

    let mut visitor = bench.edges[0].connect(&host("reader")).await;
    let mut count = 0;
    for _ in 0..requests {
        count += usize::from(is_first(&visitor.request("/", &[], "").await));
    }
    println!("\nThe version with 10 % answered {count} of {requests} requests.");
}

#[tokio::main]
async fn main() {
    let Arguments { workerd, requests, callers, changes } = Arguments::parse();
    let fleet = Fleet::start(1, 2).await;
    let operator = fleet.operator();
    operator.try_create("API_KEY", b"first").await.expect("a secret");

    let plain = upload(&operator, "plain", PLAIN, "").await;
    deploy(&operator, "plain", &plain).await;
    let versions = [upload(&operator, "reader", READER, "one").await, upload(&operator, "reader", READER, "two").await];
    // Deploy each version once, so that every later change between them is a rollback.
    for version in versions.iter().rev() {
        deploy(&operator, "reader", version).await;
    }

    let mut edges = Vec::new();
    for edge in ["edge-1", "edge-2"] {
        edges.push(Runner::start(&fleet, edge, &workerd, "").await);
        edges.last().expect("a runner").until_responds(&host("reader"), "/", "first").await;
    }

    let bench = Bench { clock: Arc::new(RealClock::new()), operator, edges };
    println!("| what | p50 | p99 | at most |\n|---|---|---|---|");
    bench.measure_latency(requests).await;
    bench.measure_throughput(requests, callers).await;
    bench.measure_propagation(changes, &versions).await;
    measure_traffic_split(&bench, &versions, 2 * requests).await;
}
