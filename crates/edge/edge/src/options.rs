//! The options for starting an edge.

use std::sync::Arc;

use keeper::NodeKeys;
use runtime::{config::EdgeConfig, listen::PassedSockets, telemetry::Metrics};
use seams::{Clock, Disk, Entropy};
use types::{FeatureLevel, Position};

/// Observes positions as they pass through the edge, to measure propagation. The methods run on the replication
/// threads, so they must not block.
pub trait EdgeObserver: Send + Sync + 'static {
    /// Everything up to `position` is verified in memory. It is not durable yet, and lookups do not see it.
    fn verified(&self, position: Position);

    /// Everything up to `position` is durable, and lookups see it from now on.
    fn readable(&self, position: Position);
}

/// An edge's configuration and its interfaces to the machine. Logging, the metrics recorder and signal handlers are
/// process-wide, so `main` sets them up.
pub struct EdgeOptions {
    /// The validated configuration. For port 0, the system chooses a port, which [`crate::Edge::addresses`] returns.
    pub config: EdgeConfig,
    /// The node's private keys. If `None`, startup tries once to open them.
    pub keys: Option<NodeKeys>,
    pub clock: Arc<dyn Clock>,
    /// The source of randomness for jitter.
    pub entropy: Arc<dyn Entropy>,
    /// The disk for the log, snapshot files and envelopes. The table opens its own files.
    pub disk: Arc<dyn Disk>,
    pub metrics: Metrics,
    /// An observer for measurements. There is none in production.
    pub observer: Option<Arc<dyn EdgeObserver>>,
    /// The highest feature level that this node accepts. It cannot exceed the level that this binary supports. If
    /// `None`, the level is read from the environment ([`runtime::feature_level_max`]).
    pub level_max: Option<FeatureLevel>,
    /// The sockets that systemd holds for this edge. The edge binds the other addresses itself.
    pub passed: PassedSockets,
}

impl EdgeOptions {
    /// Uses this machine's clock, randomness and disk.
    pub fn new(config: EdgeConfig, metrics: Metrics) -> Self {
        Self {
            config,
            keys: None,
            clock: Arc::new(runtime::RealClock::new()),
            entropy: Arc::new(runtime::OsEntropy),
            disk: Arc::new(runtime::RealDisk),
            metrics,
            observer: None,
            level_max: None,
            passed: PassedSockets::default(),
        }
    }
}
