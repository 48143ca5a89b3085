//! Light followers: many edges in this process, as their upstream sees them. Each has its own identity and its own TLS
//! connection, and acknowledges or reports as a whole edge does. But it believes every seal, keeps no record, and
//! writes nothing to a disk.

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

use super::stage::Run;
use crate::{fleet::Fleet, records::Records};

/// This many join at the same time. More would mostly take each other's numbers, and have to try again.
const JOINS_AT_ONCE: usize = 2;
/// A follower dials again after this pause.
const REDIAL: Duration = Duration::from_millis(250);
/// All followers must reach a position within this time. They are asked after each pause.
const TIMEOUT: Duration = Duration::from_secs(120);
const PAUSE: Duration = Duration::from_millis(10);

/// A position, and the hash of the chain there.
type Held = (Position, Hash);

pub(super) struct Identity {
    cluster: ClusterId,
    node: NodeId,
    files: TlsFiles,
}

impl Identity {
    /// Makes the call with which an edge reports its readers, on a new connection as an edge does. The report names no
    /// reader.
    pub(super) async fn report_readers(&self, upstream: SocketAddr) -> Result<()> {
        let mut client = ReadsClient::new(self.load_tls()?.channel(&upstream.to_string().parse()?));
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
        let entrance = &fleet.open_entrance(v1::NodeRole::Edge, numbers.len() as u32).await?;
        let joins = stream::iter(numbers).map(|number| async move {
            let name = format!("light-{}", number + 1);
            let at = |file: &str| fleet.data(&name).join(file);
            let layout = Layout {
                tls: TlsFiles { cert: at("node.pem"), key: at("node.key"), ca: at("ca.pem") },
                envelope_key: at("envelope.key"),
                signing_key: None,
                signers: at("signers"),
                peers: at("peers"),
            };
            let joined = entrance.enrol_edge(&layout, &name.parse()?, &[]).await?;
            bar.inc(1);
            anyhow::Ok(Identity { cluster: joined.cluster, node: joined.node, files: layout.tls })
        });
        self.0.extend(joins.buffered(JOINS_AT_ONCE).try_collect::<Vec<_>>().await?);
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

/// Dropping them closes their streams.
pub(super) struct Followers {
    clock: RealClock,
    held: Vec<Arc<Mutex<Option<Held>>>>,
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
        Self { clock, held: Vec::new(), log: Arc::default(), running: JoinSet::new() }
    }

    /// Starts a follower that claims to hold `held` already.
    pub(super) fn add(&mut self, identity: &Identity, upstream: Upstream, held: Option<Held>) -> Result<()> {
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
            held: Arc::new(Mutex::new(held)),
        };
        self.held.push(follower.held.clone());
        let log = self.log.clone();
        let clock = self.clock;
        self.running.spawn(async move {
            loop {
                log.dialled.fetch_add(1, Ordering::Relaxed);
                let Err(error) = follower.follow().await;
                *log.last_error.lock() = format!("{error:#}");
                clock.sleep(REDIAL).await;
            }
        });
        Ok(())
    }

    pub(super) fn count(&self) -> u32 {
        self.held.len() as u32
    }

    pub(super) fn first_position(&self) -> Option<Held> {
        *self.held.first()?.lock()
    }

    /// Waits until every follower has received `position`.
    pub(super) async fn wait_for(&self, position: Position) -> Result<()> {
        let deadline = self.clock.monotonic() + TIMEOUT;
        for held in &self.held {
            while held.lock().is_none_or(|(held, _)| held < position) {
                ensure!(
                    self.clock.monotonic() < deadline,
                    "a light follower did not reach {position}: {}",
                    self.log.last_error.lock()
                );
                self.clock.sleep(PAUSE).await;
            }
        }
        Ok(())
    }

    /// Waits for a receipt that counts every follower.
    pub(super) async fn wait_for_receipt(&self, records: &Records, position: Position) -> Result<()> {
        let deadline = self.clock.monotonic() + TIMEOUT;
        // A receipt leaves out edges whose first report is still on its way.
        while records.wait_live(position).await? < self.count() {
            ensure!(
                self.clock.monotonic() < deadline,
                "not all {} light followers are known to the control plane",
                self.count()
            );
            self.clock.sleep(PAUSE).await;
        }
        Ok(())
    }

    /// Returns how many streams were dialled so far.
    pub(super) fn streams(&self) -> u64 {
        self.log.dialled.load(Ordering::Relaxed)
    }

    /// Fails if a stream was dialled since [`Followers::streams`] returned `streams`. Handshakes would spoil a
    /// measurement.
    pub(super) fn check_unbroken(&self, streams: u64) -> Result<()> {
        ensure!(self.streams() == streams, "a stream closed during the measurement: {}", self.log.last_error.lock());
        Ok(())
    }
}

struct Follower {
    cluster: ClusterId,
    node: NodeId,
    dial: FeedDial,
    reporter: Reporter,
    held: Arc<Mutex<Option<Held>>>,
}

impl Follower {
    /// Follows one stream until it ends.
    async fn follow(&mut self) -> Result<std::convert::Infallible> {
        let mut link = self.dial.dial(0).await?;
        let hello = self.make_hello();
        link.sender.send(SubscribeUp { message: Some(Up::Hello(hello)) }).await?;
        let mut snapshot_seal = Bytes::new();
        loop {
            let down = link.receiver.recv().await?;
            self.reporter.observe(&down);
            match down.message {
                Some(Message::Batch(batch)) if !batch.seal_encoded.is_empty() => {
                    self.accept_seal(&batch.seal_encoded)?
                }
                Some(Message::SnapshotBegin(begin)) => snapshot_seal = begin.seal_encoded,
                Some(Message::SnapshotEnd(_)) => self.accept_seal(&snapshot_seal)?,
                Some(Message::Checkpoint(_)) => self.show_held(),
                Some(Message::Refused(rejected)) => bail!("rejected: {}", rejected.message),
                _ => {}
            }
            while let Some(message) = self.reporter.take_message() {
                link.sender.send(SubscribeUp { message: Some(message) }).await?;
            }
        }
    }

    fn make_hello(&mut self) -> Hello {
        let held = *self.held.lock();
        let mut hello = Hello {
            cluster: Bytes::copy_from_slice(self.cluster.as_bytes()),
            node: self.node.get(),
            position: held.map(|(position, _)| position.into()),
            chain_hash: held.map(|(_, hash)| Bytes::copy_from_slice(hash.as_bytes())).unwrap_or_default(),
            feature_level: FEATURE_LEVEL_MAX.get(),
            software: env!("CARGO_PKG_VERSION").into(),
            queues: true,
            ..Hello::default()
        };
        self.reporter.begin(&mut hello);
        hello
    }

    fn accept_seal(&mut self, encoded: &[u8]) -> Result<()> {
        let BatchStatement { position, chain_hash, .. } =
            Signed::decode(encoded).context("cannot read a batch signature")?.statement;
        *self.held.lock() = Some((position, chain_hash));
        self.show_held();
        Ok(())
    }

    fn show_held(&mut self) {
        let held = *self.held.lock();
        if let Some((position, chain_hash)) = held {
            self.reporter.show(position, chain_hash);
        }
    }
}
