//! A Cinnabar cluster of three voters and an optional edge, each in its own process, and the clients for the edge.

use std::{path::Path, sync::Arc};

use bench::{Fleet, Records};
use bytes::Bytes;
use client::{Client, Config, Frames, Replies, Requests};
use http_body_util::{BodyExt, Empty};
use hyper::{Request, client::conn::http1, header::HOST};
use hyper_util::rt::TokioIo;
use indicatif::ProgressBar;
use launcher::Namespaces;
use tokio::net::UnixStream;
use wire::v1;

use crate::{
    plan::{Plan, key},
    process::TIMEOUT,
};

/// All lookups go to this edge.
const EDGE: &str = "edge-1";

pub(crate) struct Cinnabar {
    pub(crate) fleet: Fleet,
    pub(crate) records: Records,
}

impl Cinnabar {
    /// Starts three voters, and creates this many secrets.
    pub(crate) async fn start(plan: &Plan, program: &Path, secrets: u32) -> Self {
        let cinnabar = Self::start_empty(plan, program, secrets).await;
        cinnabar.records.fill(secrets, &ProgressBar::hidden()).await.expect("secrets");
        cinnabar
    }

    /// Starts three voters, and creates an empty store in an account with a quota of `secrets` secrets.
    pub(crate) async fn start_empty(plan: &Plan, program: &Path, secrets: u32) -> Self {
        Self::start_empty_on(Arc::default(), plan, program, secrets).await
    }

    pub(crate) async fn start_empty_on(namespaces: Arc<Namespaces>, plan: &Plan, program: &Path, secrets: u32) -> Self {
        let fleet = Fleet::start_on(namespaces, program, &plan.data, 3).await.expect("three voters");
        let operator = fleet.client(&fleet.leader_first().await.expect("a leader"), 1).expect("a client");
        let records =
            Records::begin(operator, fleet.account().to_owned(), secrets, plan.value_bytes).await.expect("a store");
        Self { fleet, records: records.without_comments() }
    }

    /// Creates an operator client for the leader.
    pub(crate) async fn leader(&self, connections: u32) -> Client {
        let names = self.fleet.leader_first().await.expect("a leader");
        self.fleet.client(&names[..1], connections as usize).expect("a client")
    }

    /// Returns the process ids of the voters, with the leader's first.
    pub(crate) async fn voters(&self) -> Vec<u32> {
        self.fleet.pids(&self.fleet.leader_first().await.expect("a leader")).expect("the voters run")
    }

    /// Binds the first `keys` secrets, and starts an edge that has them. Returns its process id.
    pub(crate) async fn add_edge(&mut self, keys: u32) -> u32 {
        self.records.bind(keys, 1, &ProgressBar::hidden()).await.expect("bindings");
        self.fleet.grow_edges(1, &ProgressBar::hidden()).await.expect("an edge");
        self.records.wait_live(self.records.set(0).await.expect("a write")).await.expect("a receipt");
        self.fleet.pids(&[EDGE.to_owned()]).expect("the edge runs")[0]
    }

    /// Creates a gRPC reader for the edge's socket.
    pub(crate) fn reader(&self, connections: u32) -> Reader {
        let client =
            Client::new(Config::unix(self.fleet.socket(EDGE)).connections(connections as usize)).expect("a client");
        Reader { client, records: self.records.clone() }
    }
}

/// A gRPC client for lookups at the edge. Clones share the connections.
#[derive(Clone)]
pub(crate) struct Reader {
    client: Client,
    records: Records,
}

impl Reader {
    /// Looks up one key and returns the length of its value.
    pub(crate) async fn get(&self, number: u32) -> usize {
        self.client.get(self.records.request(number)).await.expect("a lookup").value.len()
    }
}

/// One caller's HTTP/1.1 connection to the edge's socket. The client is hyper, which most Rust programs build on.
pub(crate) struct PlainHttp {
    sender: http1::SendRequest<Empty<Bytes>>,
    /// The path of a lookup, up to the name of the binding.
    prefix: String,
}

impl PlainHttp {
    pub(crate) async fn open(cinnabar: &Cinnabar) -> Self {
        let stream = UnixStream::connect(cinnabar.fleet.socket(EDGE)).await.expect("a connection");
        let (sender, connection) = http1::handshake(TokioIo::new(stream)).await.expect("a connection in HTTP");
        tokio::spawn(connection);

        let v1::ConsumerRef { name, .. } = cinnabar.records.request(0).consumer.unwrap_or_default();
        Self { sender, prefix: format!("/v1/consumers/worker/{name}/secrets/") }
    }

    /// Looks up one key and returns the length of its value.
    pub(crate) async fn get(&mut self, number: u32) -> usize {
        let request = Request::get(format!("{}{}", self.prefix, key(number)))
            .header(HOST, "edge")
            .body(Empty::new())
            .expect("a request");

        self.sender.ready().await.expect("the connection is open");
        let response = self.sender.send_request(request).await.expect("a response");
        assert!(response.status().is_success(), "a lookup returned {}", response.status());
        response.into_body().collect().await.expect("a value").to_bytes().len()
    }
}

/// One caller's framed connection to the edge's socket.
pub(crate) struct Framed {
    records: Records,
    frames: Frames,
}

impl Framed {
    pub(crate) async fn open(cinnabar: &Cinnabar) -> Self {
        let frames = Frames::open(&cinnabar.fleet.socket(EDGE), None, TIMEOUT).await.expect("a connection in frames");
        Self { records: cinnabar.records.clone(), frames }
    }

    /// Looks up one key and returns the length of its value.
    pub(crate) async fn get(&mut self, number: u32) -> usize {
        self.frames.get(self.records.request(number)).await.expect("a lookup").value.len()
    }

    /// Sends all lookups without waiting between them. Returns the total length of the values.
    pub(crate) async fn get_all(&mut self, numbers: Vec<u32>) -> usize {
        let requests = numbers.into_iter().map(|number| self.records.request(number)).collect();
        let outcomes = self.frames.get_each(requests).await.expect("a response");
        outcomes.into_iter().map(|outcome| outcome.expect("a value").value.len()).sum()
    }
}

/// One caller's gRPC stream with several lookups in flight.
pub(crate) struct Pipelined {
    records: Records,
    requests: Requests,
    replies: Replies,
    tag: u64,
}

impl Pipelined {
    pub(crate) async fn open(reader: &Reader, depth: u32) -> Self {
        let (requests, replies) = reader.client.stream(depth as usize).await.expect("a stream");
        Self { records: reader.records.clone(), requests, replies, tag: 0 }
    }

    /// Sends all lookups without waiting between them. Returns the total length of the values.
    pub(crate) async fn get_all(&mut self, numbers: Vec<u32>) -> usize {
        let count = numbers.len();
        for number in numbers {
            self.tag += 1;
            self.requests.send(self.tag, self.records.request(number)).await.expect("the stream takes requests");
        }

        let mut bytes = 0;
        for _ in 0..count {
            let (_, outcome) = self.replies.next().await.expect("a response").expect("the stream stays open");
            bytes += outcome.expect("a value").value.len();
        }
        bytes
    }
}
