//! Light followers simulate many edges in this process. Each has its own identity and TLS connection, and sends the
//! same acknowledgements and reports as a full edge. It does not verify signatures, store records or write to disk.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use edge::{FeedDial, Upstreams};
use enrol::Layout;
use feed::Reporter;
use futures::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use runtime::{
    OsEntropy, RealClock,
    config::{HostPort, TlsFiles},
    tls::{ClientTls, Expect, NodeSigner},
};
use seams::{Clock, Dial};
use state::{BatchStatement, FEATURE_LEVEL_MAX, Signed};
use tokio::task::JoinSet;
use types::{ClusterId, Hash, NodeId, Position};
use wire::{
    internal::{
        Hello, ReadsReport, SubscribeUp, reads_client::ReadsClient, subscribe_down::Message,
        subscribe_up::Message as Up,
    },
    v1,
};

use super::setup::Run;
use crate::{fleet::Fleet, records::Records};

/// The number of edges that join concurrently. With more, most joins would race for the same node id and have to retry.
const CONCURRENT_JOINS: usize = 2;
const REDIAL_DELAY: Duration = Duration::from_millis(250);
/// How long all followers may take to reach a position.
const TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A follower's position, and the chain hash at that position.
#[derive(Clone, Copy)]
pub(super) struct ChainHead {
    position: Position,
    chain_hash: Hash,
}

pub(super) struct Identity {
    cluster: ClusterId,
    node: NodeId,
    files: TlsFiles,
}

impl Identity {
    /// Sends an empty read report. Like a real edge, it opens a new connection for the call.
    pub(super) async fn report_readers(&self, upstream: SocketAddr) -> Result<()> {
        let mut client = ReadsClient::new(self.load_tls()?.for_node_calls().channel(&upstream.to_string().parse()?));
        client.report(ReadsReport::default()).await.map(drop).context("a read report failed")
    }

    fn load_tls(&self) -> Result<ClientTls> {
        Ok(ClientTls::load(&self.files, Expect::Host { cluster: Some(self.cluster) })?)
    }
}

/// Edges that have joined a cluster.
#[derive(Default)]
pub(super) struct Identities(Vec<Identity>);

impl Identities {
    /// Lets edges join until there are `count` of them.
    pub(super) async fn grow(&mut self, run: &Run<'_>, fleet: &Fleet, count: usize) -> Result<()> {
        let numbers = self.0.len()..count;
        let bar = &run.environment.bar("joining", numbers.len() as u64);
        let join_endpoint = &fleet.open_join_endpoint(v1::NodeRole::Edge, numbers.len() as u32).await?;

        let joins = stream::iter(numbers).map(|number| async move {
            let name = format!("light-{}", number + 1);
            let path = |file: &str| fleet.data(&name).join(file);
            let layout = Layout {
                tls: TlsFiles { cert: path("node.pem"), key: path("node.key"), ca: path("ca.pem") },
                envelope_key: path("envelope.key"),
                signing_key: None,
                signers: path("signers"),
                peers: path("peers"),
            };

            let joined = join_endpoint.enrol_edge(&layout, &name.parse()?, &[]).await?;
            bar.inc(1);
            anyhow::Ok(Identity { cluster: joined.cluster, node: joined.node, files: layout.tls })
        });

        self.0.extend(joins.buffered(CONCURRENT_JOINS).try_collect::<Vec<_>>().await?);
        Ok(())
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Identity> {
        self.0.iter()
    }
}

#[derive(Clone, Copy)]
pub(super) enum Upstream {
    Control(SocketAddr),
    Relay(SocketAddr),
}

/// A group of simulated edges. Their replication streams close on drop.
pub(super) struct Followers {
    clock: RealClock,
    heads: Vec<Arc<Mutex<Option<ChainHead>>>>,
    log: Arc<StreamLog>,
    running: JoinSet<()>,
}

#[derive(Default)]
struct StreamLog {
    dialled: AtomicU64,
    last_error: Mutex<String>,
}

impl Followers {
    pub(super) fn new(clock: RealClock) -> Self {
        Self { clock, heads: Vec::new(), log: Arc::default(), running: JoinSet::new() }
    }

    /// Starts a follower that claims to have replicated up to `head`.
    pub(super) fn add(&mut self, identity: &Identity, upstream: Upstream, head: Option<ChainHead>) -> Result<()> {
        let &Identity { cluster, node, ref files } = identity;
        let list = |address: SocketAddr| address.to_string().parse::<HostPort>().map(|address| vec![address]);
        let upstreams = match upstream {
            Upstream::Control(address) => Upstreams::new(Vec::new(), list(address)?),
            Upstream::Relay(address) => Upstreams::new(list(address)?, Vec::new()),
        };

        let tls = identity.load_tls()?;
        let signer = NodeSigner::load(files)?;
        let reporter = Reporter::new(cluster, node, FEATURE_LEVEL_MAX, Arc::new(self.clock), Arc::new(OsEntropy));
        let mut follower = Follower {
            cluster,
            node,
            dial: FeedDial::new(upstreams, tls.clone(), tls),
            reporter: reporter.signing(Arc::new(move |bytes| signer.sign(bytes))),
            head: Arc::new(Mutex::new(head)),
        };
        self.heads.push(follower.head.clone());

        let log = self.log.clone();
        let clock = self.clock;
        self.running.spawn(async move {
            loop {
                log.dialled.fetch_add(1, Ordering::Relaxed);
                let Err(error) = follower.follow().await;
                *log.last_error.lock() = format!("{error:#}");
                clock.sleep(REDIAL_DELAY).await;
            }
        });
        Ok(())
    }

    pub(super) fn count(&self) -> u32 {
        self.heads.len() as u32
    }

    pub(super) fn first_head(&self) -> Option<ChainHead> {
        *self.heads.first()?.lock()
    }

    /// Waits until every follower has received `position`.
    pub(super) async fn wait_for(&self, position: Position) -> Result<()> {
        let deadline = self.clock.monotonic() + TIMEOUT;
        for head in &self.heads {
            while head.lock().is_none_or(|head| head.position < position) {
                ensure!(
                    self.clock.monotonic() < deadline,
                    "a light follower did not reach {position}: {}",
                    self.log.last_error.lock()
                );
                self.clock.sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    /// Waits until the control plane reports that every follower has `position`.
    pub(super) async fn wait_for_receipt(&self, records: &Records, position: Position) -> Result<()> {
        let deadline = self.clock.monotonic() + TIMEOUT;
        // Retry, because the control plane does not count an edge until its first report has arrived.
        while records.wait_live(position).await? < self.count() {
            ensure!(
                self.clock.monotonic() < deadline,
                "not all {} light followers are known to the control plane",
                self.count()
            );
            self.clock.sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Returns how many streams were dialled so far.
    pub(super) fn streams(&self) -> u64 {
        self.log.dialled.load(Ordering::Relaxed)
    }

    /// Fails if a follower has reconnected, because the handshake would distort the measurement. `streams` is an
    /// earlier result of [`Followers::streams`].
    pub(super) fn check_no_redials(&self, streams: u64) -> Result<()> {
        ensure!(self.streams() == streams, "a stream closed during the measurement: {}", self.log.last_error.lock());
        Ok(())
    }
}

struct Follower {
    cluster: ClusterId,
    node: NodeId,
    dial: FeedDial,
    reporter: Reporter,
    head: Arc<Mutex<Option<ChainHead>>>,
}

impl Follower {
    /// Follows one stream until it closes.
    async fn follow(&mut self) -> Result<std::convert::Infallible> {
        let mut link = self.dial.dial(0).await?;
        let hello = self.build_hello();
        link.sender.send(SubscribeUp { message: Some(Up::Hello(hello)) }).await?;

        let mut snapshot_signature = Bytes::new();
        loop {
            let down = link.receiver.recv().await?;
            self.reporter.observe(&down);
            match down.message {
                Some(Message::Batch(batch)) if !batch.seal_encoded.is_empty() => {
                    self.accept_signature(&batch.seal_encoded)?
                }
                Some(Message::SnapshotBegin(begin)) => snapshot_signature = begin.seal_encoded,
                Some(Message::SnapshotEnd(_)) => self.accept_signature(&snapshot_signature)?,
                Some(Message::Checkpoint(_)) => self.report_head(),
                Some(Message::Refused(rejected)) => bail!("rejected: {}", rejected.message),
                _ => {}
            }

            while let Some(message) = self.reporter.take_message() {
                link.sender.send(SubscribeUp { message: Some(message) }).await?;
            }
        }
    }

    fn build_hello(&mut self) -> Hello {
        let head = *self.head.lock();
        let mut hello = Hello {
            cluster: Bytes::copy_from_slice(self.cluster.as_bytes()),
            node: self.node.get(),
            position: head.map(|head| head.position.into()),
            chain_hash: head.map(|head| Bytes::copy_from_slice(head.chain_hash.as_bytes())).unwrap_or_default(),
            feature_level: FEATURE_LEVEL_MAX.get(),
            software: env!("CARGO_PKG_VERSION").into(),
            queues: true,
            ..Hello::default()
        };

        self.reporter.begin(&mut hello);
        hello
    }

    fn accept_signature(&mut self, encoded: &[u8]) -> Result<()> {
        let BatchStatement { position, chain_hash, .. } =
            Signed::decode(encoded).context("cannot read a batch signature")?.statement;
        *self.head.lock() = Some(ChainHead { position, chain_hash });
        self.report_head();
        Ok(())
    }

    fn report_head(&mut self) {
        let head = *self.head.lock();
        if let Some(ChainHead { position, chain_hash }) = head {
            self.reporter.show(position, chain_hash);
        }
    }
}
