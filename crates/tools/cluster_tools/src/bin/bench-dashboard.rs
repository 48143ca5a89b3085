//! Measures the dashboard's pages in a large cluster, for `scripts/bench/dashboard`. The nodes are registered, but do
//! not run.
#![allow(
    clippy::expect_used,
    clippy::print_stdout,
    reason = "a benchmark prints its results, and aborts on the first failure"
)]

use clap::Parser;
use dev_cluster::prepare::{Admission, Ports as ChosenPorts, prepare};
use runtime::{RealClock, config::DashboardConfig};
use seams::Clock;
use tests::{
    clients::Pages,
    process::{Cluster, Operator, Ports, STORE},
};
use wire::v1;

/// The number of secrets in one request, when the store is filled.
const BATCH: usize = 500;
/// The dashboard shows this many secrets on a page.
const ROWS: usize = 50;

/// Measures how long the dashboard's pages take, and how large they are.
#[derive(Parser)]
struct Arguments {
    /// The number of secrets in the store.
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u32).range(1..))]
    secrets: u32,
    /// The number of registered edges.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u16).range(1..=5000))]
    nodes: u16,
    /// Each page is asked for this many times.
    #[arg(long, default_value_t = 51, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
}

fn name_secret(number: usize) -> String {
    format!("SERVICE_{number:07}_API_KEY")
}

async fn fill(operator: &Operator, count: usize) {
    for start in (0..count).step_by(BATCH) {
        let comment = "The key with which this service calls its payment provider";
        let new_secret = |number| v1::SecretPut {
            name: name_secret(number),
            value: vec![b'v'; 64],
            must_not_exist: true,
            comment: Some(comment.into()),
            ..Default::default()
        };

        operator.try_write((start..count.min(start + BATCH)).map(new_secret)).await.expect("secrets");
    }
}

/// Times a page from connecting to its last byte, and prints the result as a table row.
async fn measure(pages: &Pages, rounds: u16, what: &str, path: &str, expected: &str) {
    let clock = RealClock::new();
    let mut times = Vec::new();
    let mut bytes = 0;
    for _ in 0..rounds {
        let begin = clock.monotonic();
        let response = pages.get(path).await;
        times.push((clock.monotonic() - begin).as_secs_f64() * 1000.0);
        assert!(response.status == 200 && response.text().contains(expected), "{what}: {}", response.text());
        bytes = response.body.len();
    }

    times.sort_by(f64::total_cmp);
    println!("| {what} | {:.1} ms | {:.1} ms | {bytes} |", times[times.len() / 2], times[times.len() - 1]);
}

#[tokio::main]
async fn main() {
    let Arguments { secrets, nodes, rounds } = Arguments::parse();
    let mut cluster = Cluster::prepare(0);
    let mut ports = Ports::default();
    prepare(&cluster.data(), nodes, ChosenPorts::EachStart, Admission::Registered)
        .expect("keys and certificates for the edges");

    let address = ports.claim().expect("a free port");
    cluster.configure_control(|config| config.dashboard = Some(DashboardConfig::plain(address)));
    cluster.start_control().await;

    let operator = cluster.operator();
    let count = secrets as usize;
    operator.create_defaults().await;
    let quota = v1::SetQuotaRequest {
        account: cluster.account().into(),
        secrets_max: Some(secrets.into()),
        ..Default::default()
    };
    operator.client.set_quota(quota).await.expect("a quota");
    fill(&operator, count).await;

    let pages = Pages::sign_in(address, &format!("http://{address}"), &cluster.operator_token()).await;
    let store = format!("/accounts/{}/stores/{STORE}", cluster.account());
    let middle = name_secret(count / 2);

    println!(
        "{secrets} secrets, {nodes} registered edges, {rounds} rounds\n\n| page | median | slowest | bytes |\n\
         |---|---|---|---|"
    );
    for (what, path, expected) in [
        ("secrets by name, first page", store.clone(), name_secret(0)),
        ("secrets by name, last page", format!("{store}?page={}", count.div_ceil(ROWS)), name_secret(count - 1)),
        ("search for one name", format!("{store}?search={:07}", count / 2), middle.clone()),
        ("search that finds all", format!("{store}?search=payment"), name_secret(0)),
        ("one secret", format!("{store}/secrets/{middle}"), middle),
        ("fleet", "/fleet".to_owned(), "edge-".to_owned()),
    ] {
        measure(&pages, rounds, what, &path, &expected).await;
    }
}
