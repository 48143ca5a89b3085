//! Runs `scripts/bench/nodes lookup`, which measures lookups at one edge, through its UNIX socket and inside it.
//!
//! Through the socket, it measures single lookups over gRPC, plain HTTP and the framed protocol, as well as pipelined
//! streams and batch calls. Over HTTP, it also compares authentication by pod token and by consumer token. Inside the
//! edge, one thread calls the lookup path without any transport, to time the whole path and each of its stages.
//!
//! gRPC callers share up to `--connections` connections. Over plain HTTP and frames, each caller has its own. The times
//! of a pipelined stream include queueing. For `GetMany`, throughput is per lookup, and latency per call.

use std::{collections::BTreeMap, path::Path, sync::Arc, time::Duration};

use anyhow::{Context, Result, anyhow, ensure};
use bytes::Bytes;
use client::{Client, Frames};
use dev_cluster::cluster::{self, Watchers};
use http_body_util::{BodyExt, Empty};
use hyper::{
    Request,
    client::conn::http1,
    header::{AUTHORIZATION, HOST, HeaderValue},
};
use hyper_util::rt::TokioIo;
use lookup::{Authenticator, Caller, LocalUserRule, Lookup, LookupStage, PeerPattern, ProvenPeer};
use runtime::RealClock;
use seams::Clock;
use tokio::net::UnixStream;
use wire::{
    parse::{ConsumerTarget, FreshnessTarget, LookupTarget},
    v1,
};

use crate::{
    environment::{Environment, Span, Tally},
    grammar::BenchLookup,
    records::Records,
    report::{Latencies, Measurement, Report},
    watch::Watches,
};

/// The number of in-process lookups per round.
const DIRECT_LOOKUPS: u32 = 100_000;

pub(crate) async fn run(environment: &Environment, arguments: &BenchLookup) -> Result<Report> {
    ensure!(
        arguments.secrets <= 1000 * arguments.consumers,
        "a consumer can have at most 1,000 bindings: raise `--consumers`"
    );

    let mut report = begin_report(environment, arguments)?;

    // Start a cluster and fill it.
    let cluster = environment.cluster(1, Watchers::default()).await?;
    let bar = environment.bar("creating records", u64::from(arguments.secrets) * u64::from(arguments.versions + 1));
    let mut records = Records::populate(&cluster, arguments.secrets, arguments.value_bytes, &bar).await?;
    for _ in 1..arguments.versions {
        records.rewrite(arguments.secrets, &bar).await?;
    }
    let token = records.bind(arguments.secrets, arguments.consumers, &bar).await?;
    let pod_token = records.admit_pod(environment.clock.wall()).await?;
    let tokens = [("a consumer's token", token.as_str()), ("a pod's token", pod_token.as_str())];
    records.wait_live(cluster.position()?).await?;
    bar.finish_and_clear();

    let (_, socket) = cluster.sockets()?.into_iter().next().context("there is no edge")?;
    let edge = cluster.edges.first().and_then(Option::as_ref).context("the edge is down")?;
    let updater = if arguments.changes > 0 {
        let records = records.clone();
        let secrets = arguments.secrets;
        let changes = arguments.changes;
        Some(tokio::spawn(async move { records.change_steadily(secrets, changes).await }))
    } else {
        None
    };

    let mut measured = Vec::new();
    let bar = environment.bar(
        "looking up",
        u64::from(environment.rounds) * ((TRANSPORTS.len() + tokens.len()) * arguments.callers.len() + 1) as u64,
    );
    for _ in 0..environment.rounds {
        let mut rows = Vec::new();

        // Lookups through the socket.
        for &callers in &arguments.callers {
            let connections = callers.min(arguments.connections) as usize;
            let client = environment.callers().client(|| cluster::consumer(&socket, connections))?;
            wait_for_first_response(environment, &client, &records, cluster.position()?).await?;

            let with_tokens = tokens.map(|(kind, token)| Transport::HttpWithToken { kind, token });
            for transport in [&TRANSPORTS[..], &with_tokens[..]].concat() {
                rows.push(
                    measure_transport(environment, arguments, &client, &socket, &records, transport, callers).await?,
                );
                bar.inc(1);
            }
        }

        // Lookups inside the edge, without a transport.
        let direct = DirectLookups::new(
            edge.lookup(),
            &records,
            arguments.secrets,
            token.as_str(),
            pod_token.as_str(),
            cluster.prepared().account,
            environment.clock,
        )?;
        rows.extend(tokio::task::spawn_blocking(move || direct.measure()).await??);
        bar.inc(1);
        measured.push(rows);
    }
    bar.finish_and_clear();

    if let Some(updater) = updater {
        ensure!(!updater.is_finished(), "the secrets were not updated throughout the measurement");
        updater.abort();
    }

    // The watches come last, so that their stores do not enlarge the state for the lookups.
    let mut watches = Watches::open(edge.lookup(), &records, arguments.secrets).await?;
    for rows in &mut measured {
        rows.extend(watches.measure(environment.clock).await?);
    }
    drop(watches);

    report.rounds(&measured);
    report.fact(
        "inside",
        format!(
            "{DIRECT_LOOKUPS} lookups a round on one thread, each secret in turn; each stage's time includes one \
             reading of the clock"
        ),
    );
    environment.tear_down(cluster).await?;
    Ok(report)
}

fn begin_report(environment: &Environment, arguments: &BenchLookup) -> Result<Report> {
    environment.report([
        ("nodes", "1 voter, 1 edge, all in this process".to_owned()),
        (
            "callers",
            "on dedicated threads in this process, over the edge's UNIX socket (no TLS), authenticated by uid"
                .to_owned(),
        ),
        (
            "records",
            format!(
                "{} secrets of {} bytes with {} versions each, bound one by one to {} consumers; {} of them \
                 change each second",
                arguments.secrets, arguments.value_bytes, arguments.versions, arguments.consumers, arguments.changes
            ),
        ),
        ("connections", format!("{}, or as many as there are callers", arguments.connections)),
        ("stream depth", format!("{} lookups in flight for each caller", arguments.depth)),
        ("duration", format!("{:?} per measurement and round, after a warm-up", arguments.duration)),
    ])
}

#[derive(Clone, Copy)]
enum Transport<'a> {
    Unary,
    Http,
    /// HTTP with a token, which the edge checks on every request. All callers act as the first consumer.
    HttpWithToken {
        kind: &'static str,
        token: &'a str,
    },
    Frames,
    Stream,
    Many,
}

const TRANSPORTS: [Transport<'static>; 5] =
    [Transport::Unary, Transport::Http, Transport::Frames, Transport::Stream, Transport::Many];
/// The response timeout of a framed lookup.
const FRAME_TIMEOUT: Duration = Duration::from_secs(30);

/// Opens the connections and waits until the edge has received its first checkpoint. To wait, it sends a lookup with a
/// minimum position, which blocks until the edge knows its replica's age.
async fn wait_for_first_response(
    environment: &Environment,
    client: &Client,
    records: &Records,
    position: types::Position,
) -> Result<()> {
    let client = client.clone();
    let records = records.clone();
    let freshness = v1::Freshness { min_position: Some(position.into()), max_age_ms: None };

    let send_lookup = move |_| {
        let client = client.clone();
        let request = v1::GetRequest { freshness: Some(freshness), ..records.request(0) };
        async move { client.get(request).await.map(drop).context("the first lookup failed") }
    };
    environment.callers().run(64, send_lookup).await.map(drop)
}

/// Runs all callers over one transport for one measurement window.
async fn measure_transport(
    environment: &Environment,
    arguments: &BenchLookup,
    client: &Client,
    socket: &Path,
    records: &Records,
    transport: Transport<'_>,
    callers: u32,
) -> Result<Measurement> {
    let step = if matches!(transport, Transport::HttpWithToken { .. }) { arguments.consumers as usize } else { 1 };
    let requests: Arc<[v1::GetRequest]> =
        (0..arguments.secrets).step_by(step).map(|number| records.request(number)).collect();
    let span = Span::starting(environment.clock.monotonic(), arguments.duration);

    let caller = |number: u32| SocketCaller {
        client: client.clone(),
        socket: socket.into(),
        requests: requests.clone(),
        consumers: arguments.consumers as usize,
        // Spread the callers over the secrets, so that no two request the same one at the same time.
        next: number as usize * requests.len() / callers as usize,
        clock: environment.clock,
        span,
    };

    let depth = arguments.depth as usize;
    let batch = arguments.batch as usize;
    let tallies = match transport {
        Transport::Unary => environment.callers().tally(callers, |number| caller(number).unary()).await?,
        Transport::Http => environment.callers().tally(callers, |number| caller(number).http(None)).await?,
        Transport::HttpWithToken { token, .. } => {
            let bearer = HeaderValue::try_from(format!("Bearer {token}"))?;
            environment.callers().tally(callers, |number| caller(number).http(Some(bearer.clone()))).await?
        }
        Transport::Frames => environment.callers().tally(callers, |number| caller(number).frames()).await?,
        Transport::Stream => environment.callers().tally(callers, |number| caller(number).stream(depth)).await?,
        Transport::Many => environment.callers().tally(callers, |number| caller(number).many(batch)).await?,
    };

    let (what, lookups_per_call) = match transport {
        Transport::Unary => ("a call each".to_owned(), 1),
        Transport::Http => ("plain HTTP, a connection each".to_owned(), 1),
        Transport::HttpWithToken { kind, .. } => (format!("plain HTTP, with {kind}"), 1),
        Transport::Frames => ("in frames, a connection each".to_owned(), 1),
        Transport::Stream => (format!("pipelined stream, depth {depth}"), 1),
        Transport::Many => (format!("a call for {batch}; times of the call"), batch as u64),
    };
    let row = Measurement::from_calls(what, callers, &tallies.latencies, lookups_per_call, span.length());
    Ok(row.with_figure("cpu us", tallies.cpu_us / lookups_per_call as f64))
}

/// A load generator that cycles through a list of lookup requests on the edge's socket.
struct SocketCaller {
    client: Client,
    socket: Arc<Path>,
    requests: Arc<[v1::GetRequest]>,
    /// The number of consumers. `requests[i]` and `requests[i + consumers]` belong to the same consumer.
    consumers: usize,
    next: usize,
    clock: RealClock,
    span: Span,
}

impl SocketCaller {
    fn next_request(&mut self) -> v1::GetRequest {
        self.next = (self.next + 1) % self.requests.len();
        self.requests[self.next].clone()
    }

    async fn unary(mut self) -> Result<Tally> {
        let mut tally = Tally::new(self.span, self.clock)?;
        loop {
            let request = self.next_request();
            let began = self.clock.monotonic();
            self.client.get(request).await.context("a lookup failed")?;
            if !tally.record(began) {
                return Ok(tally);
            }
        }
    }

    async fn http(mut self, bearer: Option<HeaderValue>) -> Result<Tally> {
        let mut tally = Tally::new(self.span, self.clock)?;
        let stream = UnixStream::connect(&self.socket).await?;
        let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
        tokio::spawn(connection);

        loop {
            let request = self.next_request();
            let reader = request.consumer.unwrap_or_default();
            let wanted = request.wanted.unwrap_or_default();
            let path = format!("/v1/consumers/worker/{}/secrets/{}", reader.name, wanted.binding);
            let mut request = Request::get(path).header(HOST, "edge").body(Empty::<Bytes>::new())?;
            if let Some(bearer) = &bearer {
                request.headers_mut().insert(AUTHORIZATION, bearer.clone());
            }

            let began = self.clock.monotonic();
            let response = sender.send_request(request).await?;
            ensure!(response.status().is_success(), "a lookup returned {}", response.status());
            response.into_body().collect().await?;
            if !tally.record(began) {
                return Ok(tally);
            }
        }
    }

    async fn frames(mut self) -> Result<Tally> {
        let mut tally = Tally::new(self.span, self.clock)?;
        let mut frames = Frames::open(&self.socket, None, FRAME_TIMEOUT).await?;

        loop {
            let request = self.next_request();
            let began = self.clock.monotonic();
            frames.get(request).await.context("a framed lookup failed")?;
            if !tally.record(began) {
                return Ok(tally);
            }
        }
    }

    async fn many(mut self, batch: usize) -> Result<Tally> {
        let mut tally = Tally::new(self.span, self.clock)?;
        loop {
            let consumer = self.next_request().consumer;
            let of_consumer = self.requests.iter().skip(self.next % self.consumers).step_by(self.consumers).cycle();
            let wanted = of_consumer
                .skip(self.next / self.consumers)
                .take(batch)
                .filter_map(|request| request.wanted.clone())
                .collect();
            self.next = (self.next + batch) % self.requests.len();
            let request = v1::GetManyRequest { consumer, wanted, freshness: None };

            let began = self.clock.monotonic();
            let outcomes = self.client.get_many(request).await.context("lookups failed")?;
            ensure!(outcomes.len() == batch && outcomes.iter().all(Result::is_ok), "a batch lookup was rejected");
            if !tally.record(began) {
                return Ok(tally);
            }
        }
    }

    /// Keeps `depth` lookups in flight, sending a new request for each response.
    async fn stream(mut self, depth: usize) -> Result<Tally> {
        let mut tally = Tally::new(self.span, self.clock)?;
        let (requests, mut replies) = self.client.stream(depth).await.context("no stream was opened")?;

        // Match responses to requests by tag: large values are read from disk, so responses can arrive out of order.
        let mut sent = BTreeMap::new();
        let mut tag = 0;
        loop {
            while sent.len() < depth {
                sent.insert(tag, self.clock.monotonic());
                requests.send(tag, self.next_request()).await?;
                tag += 1;
            }

            let (response_tag, outcome) = replies.next().await?.context("the stream closed early")?;
            outcome.map_err(|error| anyhow!("a lookup was rejected: {error}"))?;
            let began = sent.remove(&response_tag).context("unexpected response")?;
            if !tally.record(began) {
                return Ok(tally);
            }
        }
    }
}

/// The names of the stages in the report, in the order of [`LookupStage`].
const STAGES: [&str; 4] =
    ["find the prepared lookup", "prepare it, if there is none", "check position and age", "open"];

/// The lookup path without a transport.
struct DirectLookups {
    lookup: Arc<Lookup>,
    /// Each secret with the caller who reads it.
    by_uid: Vec<(Caller, LookupTarget)>,
    /// Lookups of the first consumer's secrets, authenticated by its token. `by_pod_token` uses a pod's token instead.
    by_token: Vec<(Caller, LookupTarget)>,
    by_pod_token: Vec<(Caller, LookupTarget)>,
    clock: RealClock,
}

impl DirectLookups {
    fn new(
        lookup: &Arc<Lookup>,
        records: &Records,
        secrets: u32,
        token: &str,
        pod_token: &str,
        account: types::AccountId,
        clock: RealClock,
    ) -> Result<Self> {
        // Identify the caller as the edge does, by rules like those in its configuration.
        let uid = rustix::process::getuid().as_raw();
        let authenticator = Authenticator::new(vec![LocalUserRule::new(uid, account, PeerPattern::Any)]);
        let connection = ProvenPeer { uid: Some(uid), ..ProvenPeer::default() };
        let with_token = authenticator.verify_caller(&ProvenPeer::default(), Some(token), None)?;
        let as_pod = authenticator.verify_caller(&ProvenPeer::default(), Some(pod_token), None)?;

        let mut by_uid = Vec::new();
        let mut by_token = Vec::new();
        let mut by_pod_token = Vec::new();
        for number in 0..secrets {
            let reader = records.reader(number);
            let wanted = LookupTarget::try_from(records.wanted(number))?;
            if reader == records.reader(0) {
                by_token.push((with_token.clone(), wanted.clone()));
                by_pod_token.push((as_pod.clone(), wanted.clone()));
            }
            by_uid.push((
                authenticator.verify_caller(&connection, None, Some(ConsumerTarget::try_from(reader)?))?,
                wanted,
            ));
        }
        Ok(Self { lookup: lookup.clone(), by_uid, by_token, by_pod_token, clock })
    }

    fn measure(&self) -> Result<Vec<Measurement>> {
        let mut rows = vec![self.measure_clock()?, self.measure_lookups("inside: a lookup, by uid", &self.by_uid)?];
        rows.push(self.measure_lookups("inside: a lookup, by token", &self.by_token)?);
        rows.push(self.measure_lookups("inside: a lookup, by a pod's token", &self.by_pod_token)?);
        rows.extend(self.measure_stages()?);
        Ok(rows)
    }

    /// Measures the cost of reading the clock. Every latency that is measured inside the edge includes one such read.
    fn measure_clock(&self) -> Result<Measurement> {
        let mut latencies = Latencies::new()?;
        for _ in 0..DIRECT_LOOKUPS {
            let began = self.clock.monotonic();
            latencies.record(self.clock.monotonic() - began);
        }
        Ok(Measurement::new("inside: reading the clock", 1, &latencies, None))
    }

    /// Measures the latency of sequential lookups. Throughput comes from a second pass that does not read the clock for
    /// each lookup.
    fn measure_lookups(&self, what: &str, lookups: &[(Caller, LookupTarget)]) -> Result<Measurement> {
        let freshness = FreshnessTarget::default();
        let mut latencies = Latencies::new()?;
        for (caller, wanted) in lookups.iter().cycle().take(DIRECT_LOOKUPS as usize) {
            let began = self.clock.monotonic();
            let found = self.lookup.get(caller, wanted, freshness)?;
            latencies.record(self.clock.monotonic() - began);
            drop(found);
        }

        let began = self.clock.monotonic();
        for (caller, wanted) in lookups.iter().cycle().take(DIRECT_LOOKUPS as usize) {
            self.lookup.get(caller, wanted, freshness)?;
        }
        Ok(Measurement::new(what, 1, &latencies, Some(self.clock.monotonic() - began)))
    }

    fn measure_stages(&self) -> Result<Vec<Measurement>> {
        let mut stage_latencies = STAGES.iter().map(|_| Latencies::new()).collect::<Result<Vec<_>, _>>()?;
        for (caller, wanted) in self.by_uid.iter().cycle().take(DIRECT_LOOKUPS as usize) {
            // The start of the lookup, followed by the end of each stage.
            let mut timestamps = [self.clock.monotonic(); STAGES.len() + 1];
            let mut end_stage = |stage: LookupStage| timestamps[stage as usize + 1] = self.clock.monotonic();
            drop(self.lookup.get_staged(caller, wanted, FreshnessTarget::default(), &mut end_stage)?);
            for (pair, latencies) in timestamps.windows(2).zip(&mut stage_latencies) {
                latencies.record(pair[1].saturating_sub(pair[0]));
            }
        }

        Ok(STAGES
            .iter()
            .zip(&stage_latencies)
            .map(|(name, latencies)| Measurement::new(format!("stage: {name}"), 1, latencies, None))
            .collect())
    }
}
