//! Measures how much time secrets cost a worker, and how quickly changes reach it, at two edges.
//! `scripts/bench-workers` runs it.
#![allow(
    clippy::expect_used,
    clippy::unwrap_used,
    clippy::print_stdout,
    reason = "a bench: it prints what it measured, and fails where it stands"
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
/// The two workers get so many requests in turn, so that both meet the same load on the machine.
const TURN: usize = 50;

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

/// Adds a version of a worker, and returns its id. The worker finds `text` in its `env`, so another text makes another
/// version.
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

fn shown(times: &mut [Duration]) -> String {
    times.sort_unstable();
    let at = |percent: usize| times[(times.len() - 1) * percent / 100].as_secs_f64() * 1000.0;
    format!("{:.2} ms | {:.2} ms | {:.2} ms", at(50), at(99), at(100))
}

impl Bench {
    /// Measures the time of each request, while no other is sent.
    async fn one_at_a_time(&self, requests: usize) {
        let workers = ["plain", "reader"];
        let mut visitors = join_all(workers.map(async |name| self.edges[0].visitor(&host(name)).await)).await;
        let mut times = [const { Vec::new() }; 2];
        for turn in 0..=requests / TURN {
            for (visitor, times) in visitors.iter_mut().zip(&mut times) {
                for _ in 0..TURN {
                    let begin = self.clock.monotonic();
                    visitor.ask("/", &[], "").await;
                    // The first turn only warms up, and is not counted.
                    times.extend((turn > 0).then(|| self.clock.monotonic() - begin));
                }
            }
        }
        for (name, times) in workers.iter().zip(&mut times) {
            println!("| {name}, one request at a time | {} |", shown(times));
        }
    }

    /// Measures how many requests are answered in a second, when many are sent at once.
    async fn many_at_once(&self, requests: usize, callers: usize) {
        for name in ["plain", "reader", "plain", "reader"] {
            let visitors = join_all((0..callers).map(async |_| self.edges[0].visitor(&host(name)).await)).await;
            let begin = self.clock.monotonic();
            let asked = visitors.into_iter().map(async |mut visitor| {
                let mut times = Vec::new();
                for _ in 0..requests.div_ceil(callers) {
                    let begin = self.clock.monotonic();
                    visitor.ask("/", &[], "").await;
                    times.push(self.clock.monotonic() - begin);
                }
                times
            });
            let mut times = join_all(asked).await.concat();
            let rate = times.len() as f64 / (self.clock.monotonic() - begin).as_secs_f64();
            println!("| {name}, {callers} at once: {rate:.0}/s | {} |", shown(&mut times));
        }
    }

    /// Returns the time until every edge has given the right answer. It is called when a change was just acknowledged.
    async fn until_everywhere(&self, name: &str, right: impl Fn(&tests::process::Visited) -> bool) -> Duration {
        let begin = self.clock.monotonic();
        let waits = self.edges.iter().map(async |edge| {
            let mut visitor = edge.visitor(&host(name)).await;
            while !right(&visitor.ask("/", &[], "").await) {}
        });
        join_all(waits).await;
        self.clock.monotonic() - begin
    }

    async fn changes(&self, changes: usize, versions: &[String; 2]) {
        let mut values = Vec::new();
        let mut deployments = Vec::new();
        for number in 0..changes {
            let value = format!("value-{number}");
            self.operator.set("API_KEY", value.as_bytes()).await;
            values.push(self.until_everywhere("reader", |response| response.body == value).await);
            let version = &versions[(number + 1) % 2];
            deploy(&self.operator, "reader", version).await;
            deployments.push(self.until_everywhere("reader", |response| response.version == *version).await);
        }
        println!("| from an acknowledged new value to its first answer, at the later edge | {} |", shown(&mut values));
        println!(
            "| from an acknowledged rollback to its first answer, at the later edge | {} |",
            shown(&mut deployments)
        );
    }
}

/// Gives one version a tenth of the requests, and counts those that it gets.
async fn shares(bench: &Bench, versions: &[String; 2], requests: usize) {
    let share = |version: &String, basis_points| v1::WorkerShare { version_id: version.clone(), basis_points };
    let shares = vec![share(&versions[0], 1_000), share(&versions[1], 9_000)];
    let deploy = v1::DeployWorkerRequest { worker: worker("reader"), shares, ..Default::default() };
    bench.operator.client.deploy_worker(deploy).await.expect("a deployment");
    let is_first = |response: &tests::process::Visited| response.version == versions[0];
    bench.until_everywhere("reader", is_first).await;
    bench.until_everywhere("reader", |response| !is_first(response)).await;
    let mut visitor = bench.edges[0].visitor(&host("reader")).await;
    let mut count = 0;
    for _ in 0..requests {
        count += usize::from(is_first(&visitor.ask("/", &[], "").await));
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
        edges.last().expect("a runner").until_says(&host("reader"), "/", "first").await;
    }
    let bench = Bench { clock: Arc::new(RealClock::new()), operator, edges };
    println!("| what | p50 | p99 | at most |\n|---|---|---|---|");
    bench.one_at_a_time(requests).await;
    bench.many_at_once(requests, callers).await;
    bench.changes(changes, &versions).await;
    shares(&bench, &versions, 2 * requests).await;
}
