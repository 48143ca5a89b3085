//! Restarts an edge under load while the test holds its sockets, as systemd would.

use std::{net::TcpListener, os::unix::net::UnixListener, path::Path, sync::Mutex, time::Duration};

use bytes::Bytes;
use client::{Client, Frames};
use futures::StreamExt;
use http_body_util::{BodyExt, Empty};
use hyper::{Request, client::conn::http1};
use hyper_util::rt::TokioIo;
use runtime::RealClock;
use seams::Clock;
use tokio::net::UnixStream;
use tokio_stream::wrappers::IntervalStream;
use tokio_util::sync::CancellationToken;

use crate::process::{Cluster, Reader, Server, TIMEOUT, until};

/// Maximum number of concurrent one-shot connections. It stays below the default limit of 1,024 open files.
const WAITING_MAX: usize = 900;
/// Delay between lookups on a persistent connection.
const LOOKUP_INTERVAL: Duration = Duration::from_millis(20);

pub struct HeldSockets {
    pub unix: UnixListener,
    tcp: TcpListener,
}

impl HeldSockets {
    pub fn bind(cluster: &Cluster) -> Self {
        let listen = cluster.edge_config(1).listen;
        Self { unix: UnixListener::bind(listen.unix.path).unwrap(), tcp: TcpListener::bind(listen.grpc).unwrap() }
    }

    pub fn start_edge(&self, cluster: &Cluster) -> Server {
        let sockets = [self.tcp.try_clone().unwrap().into(), self.unix.try_clone().unwrap().into()];
        Server::start_edge_with_sockets(
            "edge-1",
            &crate::process::binary(),
            &cluster.edge_file(1),
            &[],
            sockets,
            &cluster.logs().join("edge-1.log"),
            None,
        )
    }
}

pub type Http = http1::SendRequest<Empty<Bytes>>;

pub async fn connect(socket: &Path) -> Result<Http, String> {
    let stream = UnixStream::connect(socket).await.map_err(|error| error.to_string())?;
    let (sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(|error| error.to_string())?;
    tokio::spawn(connection);
    Ok(sender)
}

pub async fn lookup_over_http(http: &mut Http) -> Result<Vec<u8>, String> {
    let request = Request::get("/v1/secrets/DB").header("host", "edge").body(Empty::new()).unwrap();
    let response = http.send_request(request).await.map_err(|error| format!("{error:?}"))?;
    Ok(response.into_body().collect().await.map_err(|error| format!("{error:?}"))?.to_bytes().to_vec())
}

/// The outcomes of one kind of client.
#[derive(Debug, Default)]
struct Tally {
    succeeded: usize,
    failures: Vec<String>,
    slowest: Duration,
}

async fn record_lookup(tally: &Mutex<Tally>, lookup: impl Future<Output = Result<Vec<u8>, String>>) {
    let clock = RealClock::new();
    let start = clock.monotonic();
    let outcome = tokio::time::timeout(TIMEOUT, lookup).await.unwrap_or_else(|_| Err("no response".to_owned()));

    let mut tally = tally.lock().unwrap();
    tally.slowest = tally.slowest.max(clock.monotonic() - start);
    match outcome {
        Ok(value) if value == b"one" => tally.succeeded += 1,
        Ok(other) => tally.failures.push(String::from_utf8_lossy(&other).into_owned()),
        Err(error) => tally.failures.push(error),
    }
}

async fn repeat(
    stop: &CancellationToken,
    tally: &Mutex<Tally>,
    mut lookup: impl AsyncFnMut() -> Result<Vec<u8>, String>,
) {
    while !stop.is_cancelled() {
        record_lookup(tally, lookup()).await;
        RealClock::new().sleep(LOOKUP_INTERVAL).await;
    }
}

pub async fn restart_under_lookups(restarts: u32, rate: u32) {
    let mut cluster = Cluster::prepare(1);
    cluster.configure_edge(1, |config| config.log.filter = "info".to_owned());
    cluster.start_control().await;
    let held = HeldSockets::bind(&cluster);
    let socket = cluster.edge_config(1).listen.unix.path;
    let mut edge = held.start_edge(&cluster);

    let operator = cluster.operator();
    operator.create_defaults().await;
    let position = operator.create_bound("DB", b"one").await;
    let (_, token) = operator.consumer_token().await;

    let on_socket = Reader::new(Client::new(cluster.socket_client(1, None)).unwrap(), cluster.account());
    let over_tls = Reader::new(Client::new(cluster.edge_client(1, Some(&token), None)).unwrap(), cluster.account());
    until("the edge to have the secret", async || {
        over_tls.get_at("DB", position).await.map_err(|error| format!("{error:?}"))
    })
    .await;

    let kinds = ["HTTP, a connection each", "HTTP, kept alive", "frames", "gRPC", "gRPC over TLS"];
    let stop = CancellationToken::new();
    let tallies = kinds.map(|_| Mutex::new(Tally::default()));

    // Open-loop load: one-shot clients arrive at a fixed rate regardless of latency, and never retry.
    let ticks = IntervalStream::new(tokio::time::interval(Duration::from_secs(1) / rate)).take_until(stop.cancelled());
    let one_shot = ticks.for_each_concurrent(WAITING_MAX, |_| {
        record_lookup(&tallies[0], async { lookup_over_http(&mut connect(&socket).await?).await })
    });

    let mut http = connect(&socket).await.unwrap();
    let keep_alive = repeat(&stop, &tallies[1], async || {
        if http.ready().await.is_err() {
            http = connect(&socket).await?;
        }
        lookup_over_http(&mut http).await
    });

    let mut frames = Frames::open(&socket, None, TIMEOUT).await.unwrap();
    let into_value = |found: Result<wire::v1::Found, client::ClientError>| {
        found.map(|found| found.value).map_err(|error| format!("{error:?}"))
    };
    let framed = repeat(&stop, &tallies[2], async || into_value(frames.get(on_socket.request("DB")).await));
    let grpc = repeat(&stop, &tallies[3], async || into_value(on_socket.get("DB").await));
    let tls = repeat(&stop, &tallies[4], async || into_value(over_tls.get("DB").await));

    let restarting = async {
        for restart in 0..=restarts {
            until("the edge to open its listeners", async || {
                let starts = edge.log().matches("edge started").count();
                (starts > restart as usize).then_some(()).ok_or(format!("{starts} starts"))
            })
            .await;

            let succeeded = || tallies.each_ref().map(|tally| tally.lock().unwrap().succeeded);
            let before = succeeded();
            until("every client to get responses", async || {
                let now = succeeded();
                let all = now.iter().zip(before).all(|(now, before)| *now > before + 20);
                all.then_some(()).ok_or_else(|| format!("{tallies:?}"))
            })
            .await;

            if restart < restarts {
                edge.terminate();
                assert!(edge.until_exit().await.success());
                edge = held.start_edge(&cluster);
            }
        }
        stop.cancel();
    };

    let clock = RealClock::new();
    let start = clock.monotonic();
    Box::pin(async { tokio::join!(restarting, one_shot, keep_alive, framed, grpc, tls) }).await;

    // Report the achieved rate, which may be below the target on a busy machine.
    let elapsed = clock.monotonic() - start;
    let succeeded: usize = tallies.iter().map(|tally| tally.lock().unwrap().succeeded).sum();
    println!(
        "{restarts} restarts in {elapsed:.1?}, under {:.0} lookups a second",
        succeeded as f64 / elapsed.as_secs_f64()
    );
    for (kind, tally) in kinds.iter().zip(tallies) {
        let Tally { succeeded, failures, slowest } = tally.into_inner().unwrap();
        println!("{kind}: {succeeded} answered, {} failed, the slowest after {slowest:.0?}", failures.len());
        assert_eq!(failures, Vec::<String>::new(), "{kind}");
    }
}
