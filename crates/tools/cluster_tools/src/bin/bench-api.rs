//! Benchmarks the API on three voters, for `scripts/bench/api`: create throughput over REST and gRPC, list latency as a
//! store grows, and whether response times leak the existence of an account.
//!
//! Each REST writer has its own connection, and gRPC writers share up to 16. The times for an inaccessible account and
//! a nonexistent one must not differ.
#![allow(
    clippy::expect_used,
    clippy::unwrap_used,
    clippy::print_stdout,
    reason = "a benchmark prints its results, and aborts on the first failure"
)]

use std::{sync::Arc, time::Duration};

use clap::Parser;
use hdrhistogram::Histogram;
use runtime::RealClock;
use seams::Clock;
use serde_json::json;
use tests::{
    clients::Rest,
    process::{Fleet, FleetOptions, Operator, Role, STORE, new_secret},
};
use tokio::task::JoinSet;
use wire::v1;

/// The number of secrets in one request, when the store is filled.
const BATCH: usize = 500;
/// The number of samples for each kind of list.
const LISTS: usize = 50;
/// The number of requests for each inaccessible account.
const DENIED_REQUESTS: usize = 2000;
/// The store whose secrets are listed. It holds nothing else.
const LISTED: &str = "listed";
const VALUE_BYTES: usize = 64;

/// Measures the speed of REST and gRPC.
#[derive(Parser)]
struct Arguments {
    /// Numbers of writers. Each of them waits for a response before its next write.
    #[arg(long, default_value = "1,16,64", value_delimiter = ',')]
    writers: Vec<usize>,
    /// Seconds that each measurement of writes takes.
    #[arg(long, default_value_t = 5)]
    seconds: u64,
    /// Numbers of secrets in the store when lists are measured.
    #[arg(long, default_value = "100,10000", value_delimiter = ',')]
    secrets: Vec<usize>,
}

/// The interface over which a writer creates secrets.
#[derive(Clone)]
enum Interface {
    Rest(Box<Rest>, String),
    Grpc(Operator),
}

impl Interface {
    async fn create(&mut self, name: &str) {
        match self {
            Self::Rest(rest, secrets) => {
                let new = json!([{ "name": name, "value": "v".repeat(VALUE_BYTES), "scopes": ["workers"] }]);
                assert_eq!(rest.request("POST", secrets, &new).await.status, 200);
            }
            Self::Grpc(operator) => {
                operator.try_create(name, &[b'v'; VALUE_BYTES]).await.expect("a secret");
            }
        }
    }
}

struct Bench {
    clock: Arc<RealClock>,
    fleet: Fleet,
    rest: Rest,
}

/// The path of a store's secrets in the REST API.
fn secrets_path(store: &str) -> String {
    format!("/client/v4/accounts/{}/secrets_store/stores/{store}/secrets", Fleet::ACCOUNT)
}

fn listed() -> Option<v1::StoreRef> {
    Some(v1::StoreRef { account: Fleet::ACCOUNT.into(), store: LISTED.into() })
}

impl Bench {
    /// Starts the cluster. All clients connect to the leader, because a follower would add latency by forwarding
    /// writes.
    async fn new() -> Self {
        let control = "\n[rates]\nwrites_per_second = 0\n".to_owned();
        let fleet = Fleet::start_with(3, 0, FleetOptions { control, direct: true, ..Default::default() }).await;
        fleet.cli.ok(&["-a", Fleet::ACCOUNT, "account", "quota", "set", "--secrets", "4000000"]).await;

        let (ca, token) = fleet.credentials();
        let rest = Rest::new(fleet.address(&fleet.leader().await), &ca, &token);
        Self { clock: Arc::new(RealClock::new()), fleet, rest }
    }

    async fn operator(&self, connections: usize) -> Operator {
        self.fleet.operator_with_connections(&[&self.fleet.leader().await], connections)
    }

    async fn measure_writes(&self, what: &str, writers: usize, interface: &Interface, seconds: u64) {
        let mut tasks = JoinSet::new();
        let deadline = self.clock.monotonic() + Duration::from_secs(seconds);
        for number in 0..writers {
            let mut interface = interface.clone();
            let clock = self.clock.clone();
            let what = what.to_owned();
            tasks.spawn(async move {
                let mut times = Vec::new();
                for count in 0_u64.. {
                    let begin = clock.monotonic();
                    if begin >= deadline {
                        break;
                    }
                    interface.create(&format!("{what}_{writers}_{number}_{count}")).await;
                    times.push(clock.monotonic() - begin);
                }
                times
            });
        }

        let times: Vec<Duration> = tasks.join_all().await.into_iter().flatten().collect();
        let rate = times.len() as u64 / seconds;
        println!("| create over {what} | {writers} | {rate} | {} |", format_percentiles(&times));
    }

    async fn fill(&self, operator: &Operator, from: usize, to: usize) {
        for start in (from..to).step_by(BATCH) {
            let numbers = start..to.min(start + BATCH);
            let put = numbers.map(|number| new_secret(&format!("LISTED_{number:07}"), &[b'v'; VALUE_BYTES])).collect();
            let request = v1::WriteSecretsRequest { store: listed(), put, ..Default::default() };
            operator.client.write_secrets(request).await.expect("secrets");
        }
    }

    async fn measure_lists(&self, operator: &Operator, count: usize) {
        let mut rest = self.rest.clone();
        let last = count.div_ceil(100);
        let queries = [
            ("first page", "per_page=100".to_owned()),
            ("last page", format!("per_page=100&page={last}")),
            ("by time of change", "per_page=100&order=modified&direction=desc".to_owned()),
            ("search for one name", format!("search=LISTED_{:07}", count / 2)),
        ];

        for (what, query) in queries {
            let mut times = Vec::new();
            for _ in 0..LISTS {
                let begin = self.clock.monotonic();
                let response = rest.get(&format!("{}?{query}", secrets_path(LISTED))).await;
                times.push(self.clock.monotonic() - begin);
                assert!(response.result().as_array().is_some_and(|found| !found.is_empty()), "{what}");
            }
            println!("| {what} over REST | {count} | {} |", format_percentiles(&times));
        }

        let mut times = Vec::new();
        for _ in 0..LISTS {
            let page = Some(v1::Page { size: 100, ..Default::default() });
            let begin = self.clock.monotonic();
            let listed =
                operator.client.list_secrets(v1::ListSecretsRequest { store: listed(), page, filter: None }).await;
            times.push(self.clock.monotonic() - begin);
            assert_eq!(listed.expect("a list").secrets.len(), count.min(100));
        }
        println!("| first page over gRPC | {count} | {} |", format_percentiles(&times));
    }

    /// Compares the latency of requests for someone else's account and for a nonexistent one. The responses are
    /// identical, so the latencies must be too. The requests alternate, so that both kinds see the same machine load.
    async fn measure_denials(&self, operator: &Operator) {
        let others = v1::CreateAccountRequest { name: "others".into(), ..Default::default() };
        let others = operator.client.create_account(others).await.expect("an account").account.expect("it is shown").id;

        let grants =
            vec![v1::TokenGrant { role: "admin".into(), account: Fleet::ACCOUNT.into(), ..Default::default() }];
        let token = v1::CreateTokenRequest { name: "curious".into(), grants, ..Default::default() };
        let mut rest = self.rest.token(&operator.client.create_token(token).await.expect("a token").token);

        let mut cases = [("account of others", others, Vec::new()), ("account of nobody", "e".repeat(32), Vec::new())];
        for _ in 0..DENIED_REQUESTS {
            for (what, account, times) in &mut cases {
                let path = format!("/client/v4/accounts/{account}/secrets_store/stores");
                let begin = self.clock.monotonic();
                let response = rest.get(&path).await;
                times.push(self.clock.monotonic() - begin);
                assert_eq!(response.status, 403, "{what}");
            }
            cases.reverse();
        }

        cases.sort_by_key(|(what, ..)| *what);
        for (what, _, times) in &cases {
            println!("| {what} | {} |", format_percentiles(times));
        }
    }
}

/// Returns the median and the 99th percentile as cells of a table.
fn format_percentiles(times: &[Duration]) -> String {
    let mut histogram = Histogram::<u64>::new(3).expect("a histogram");
    for time in times {
        histogram.record(u64::try_from(time.as_micros()).expect("a short time")).expect("it fits");
    }

    let ms = |quantile: f64| histogram.value_at_quantile(quantile) as f64 / 1000.0;
    format!("{:.2} ms | {:.2} ms", ms(0.5), ms(0.99))
}

#[tokio::main]
async fn main() {
    let Arguments { writers, seconds, secrets } = Arguments::parse();
    let bench = Bench::new().await;

    println!("| what | writers | per second | p50 | p99 |\n|---|---|---|---|---|");
    for writers in writers {
        let grpc = Interface::Grpc(bench.operator(writers.min(16)).await);
        let rest = Interface::Rest(Box::new(bench.rest.clone()), secrets_path(STORE));
        bench.measure_writes("gRPC", writers, &grpc, seconds).await;
        bench.measure_writes("REST", writers, &rest, seconds).await;
    }

    println!("\n| what | secrets | p50 | p99 |\n|---|---|---|---|");
    let operator = bench.operator(1).await;
    let store = v1::CreateStoreRequest { account: Fleet::ACCOUNT.into(), name: LISTED.into(), ..Default::default() };
    operator.client.create_store(store).await.expect("a store");

    let mut filled = 0;
    for count in secrets {
        bench.fill(&operator, filled, count).await;
        filled = count;
        bench.measure_lists(&operator, count).await;
    }

    println!("\n| what is not seen | p50 | p99 |\n|---|---|---|");
    bench.measure_denials(&operator).await;

    let nodes = bench.fleet.names(Role::Control).len();
    println!(
        "\n{nodes} voters on this machine, each a process of its own; values of {VALUE_BYTES} bytes; clients at \
         the leader"
    );
}
