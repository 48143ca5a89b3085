//! Runs `scripts/bench/nodes environments`, which compares an account of many environments with an account of one.
//!
//! Two clusters run side by side with the same apps. Each operation goes to one and then to the other, so a change in
//! the machine's speed affects both. Successive operations go to different apps, and so to every environment in turn.

use std::sync::Arc;

use anyhow::{Context, Result};
use client::Client;
use dev_cluster::cluster::{self, Cluster, Watchers};
use indicatif::ProgressBar;
use lookup::{Authenticator, LocalUserRule, Lookup, PeerPattern, ProvenPeer};
use seams::Clock;
use wire::parse::{ConsumerTarget, FreshnessTarget, LookupTarget};

use crate::{
    environment::Environment,
    grammar::BenchEnvironments,
    records::{Company, Records},
    report::{Latencies, Measurement, Report},
};

const VALUE_BYTES: u32 = 64;

#[derive(Clone, Copy)]
enum Operation {
    Write,
    Check,
    Lookup,
    DirectLookup,
}

const OPERATIONS: [(Operation, &str); 4] = [
    (Operation::Write, "a write"),
    (Operation::Check, "a permission check"),
    (Operation::Lookup, "a lookup over gRPC"),
    (Operation::DirectLookup, "a lookup inside the edge"),
];

pub(crate) async fn run(environment: &Environment, arguments: &BenchEnvironments) -> Result<Report> {
    let BenchEnvironments { apps, environments, operations, protect, .. } = *arguments;
    let mut report = environment.report([
        ("nodes", "two clusters of 1 voter and 1 edge, all in this process; the edge holds every environment".into()),
        ("records", format!("{apps} apps with one secret of {VALUE_BYTES} bytes, divided among the environments")),
        ("caller", format!("one, whose roles name a project; {operations} operations a row and round")),
    ])?;
    let first = Side::start(environment, "first", if protect { environments } else { 1 }, apps).await?;
    let sides = [first, Side::start(environment, "second", environments, apps).await?];
    let mut labels = ["1 environment".to_owned(), format!("{environments} environments")];
    if protect {
        sides[1].company.protect_another_environment().await?;
        labels = ["no protection", "beside a protected environment"].map(str::to_owned);
    }

    let mut rounds = vec![Vec::new(); environment.rounds as usize];
    for rows in &mut rounds {
        for (operation, what) in OPERATIONS {
            let mut latencies = [Latencies::new()?, Latencies::new()?];
            for turn in 0..operations {
                // The side that goes second finds the processor's caches warm, so the sides take turns at that.
                for side in [turn % 2, 1 - turn % 2].map(|side| side as usize) {
                    latencies[side].record(sides[side].time(environment, operation, turn).await?);
                }
            }

            let one = Measurement::new(format!("{what}, {}", labels[0]), 1, &latencies[0], None);
            let many = Measurement::new(format!("{what}, {}", labels[1]), 1, &latencies[1], None);
            let ratio = many.p50_us / one.p50_us;
            rows.extend([one, many.with_figure("ratio", ratio)]);
        }
    }

    report.rounds(&rounds);
    for side in sides {
        environment.tear_down(side.cluster).await?;
    }
    Ok(report)
}

/// One of the two clusters.
struct Side {
    cluster: Cluster,
    company: Company,
    reader: Client,
    lookup: Arc<Lookup>,
    authenticator: Authenticator,
    peer: ProvenPeer,
}

impl Side {
    async fn start(environment: &Environment, name: &str, environments: u32, apps: u32) -> Result<Self> {
        let cluster = environment.cluster_in(name, 1, Watchers::default()).await?;
        let (edge, socket) = cluster.sockets()?.into_iter().next().context("there is no edge")?;

        let records = Records::populate(&cluster, 1, VALUE_BYTES, &ProgressBar::hidden()).await?;
        let bar = environment.bar("creating apps", apps.into());
        let company = Company::create(&records, environments, apps, &edge, &bar).await?;
        records.wait_live(cluster.position()?).await?;

        let uid = rustix::process::getuid().as_raw();
        let rule = LocalUserRule::new(uid, cluster.prepared().account, PeerPattern::Any);
        Ok(Self {
            company,
            reader: cluster::consumer(&socket, 1)?,
            lookup: cluster.edges.first().and_then(Option::as_ref).context("the edge is down")?.lookup().clone(),
            authenticator: Authenticator::new(vec![rule]),
            peer: ProvenPeer { uid: Some(uid), ..ProvenPeer::default() },
            cluster,
        })
    }

    async fn time(&self, environment: &Environment, operation: Operation, turn: u32) -> Result<std::time::Duration> {
        let request = self.company.request(turn);
        let consumer = request.consumer.clone().map(ConsumerTarget::try_from).transpose()?;
        let caller = self.authenticator.verify_caller(&self.peer, None, consumer)?;
        let wanted = LookupTarget::try_from(request.wanted.clone().unwrap_or_default())?;

        let began = environment.clock.monotonic();
        match operation {
            Operation::Write => self.company.write(turn).await?,
            Operation::Check => self.company.check(turn).await?,
            Operation::Lookup => drop(self.reader.get(request).await.context("a lookup failed")?),
            Operation::DirectLookup => drop(self.lookup.get(&caller, &wanted, FreshnessTarget::default())?),
        }
        let took = environment.clock.monotonic() - began;

        // Otherwise this side's edge would be applying the write while the other side is timed.
        if matches!(operation, Operation::Write) {
            self.company.records.wait_live(self.cluster.position()?).await?;
        }
        Ok(took)
    }
}
