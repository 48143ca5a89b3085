//! Options for starting a control node.

use std::sync::Arc;

use keeper::NodeKeys;
use runtime::{config::ControlConfig, telemetry::Metrics};
use seams::{Clock, Disk, Entropy};
use types::{FeatureLevel, Position};

/// Observes positions as they are applied, for measurements. It is called on the apply thread, so it must not block.
pub trait ControlObserver: Send + Sync + 'static {
    /// Everything up to `position` is committed and applied here. Called before the feed and lookups are notified.
    fn applied(&self, position: Position);
}

/// Options for starting a control node. The caller sets up logging, the metrics recorder and signal handling.
pub struct ControlOptions {
    /// A validated configuration. If a port is 0, the system chooses one, and [`crate::Control::address`] returns it.
    pub config: ControlConfig,
    /// The node's private keys. If `None`, startup makes one attempt to open them.
    pub keys: Option<NodeKeys>,
    pub clock: Arc<dyn Clock>,
    /// The source of randomness for ids, keys and nonces.
    pub entropy: Arc<dyn Entropy>,
    /// The log and the snapshot files are on this disk.
    pub disk: Arc<dyn Disk>,
    /// Served at `/metrics`.
    pub metrics: Metrics,
    /// Notified of each applied position. Used only for measurements.
    pub observer: Option<Arc<dyn ControlObserver>>,
    /// Caps the supported feature level, which never exceeds the build's. If `None`, the environment sets the cap
    /// ([`runtime::feature_level_max`]).
    pub level_max: Option<FeatureLevel>,
}

impl ControlOptions {
    /// Uses the clock, randomness and disk of this machine.
    pub fn new(config: ControlConfig, metrics: Metrics) -> Self {
        Self {
            config,
            keys: None,
            clock: Arc::new(runtime::RealClock::new()),
            entropy: Arc::new(runtime::OsEntropy),
            disk: Arc::new(runtime::RealDisk),
            metrics,
            observer: None,
            level_max: None,
        }
    }
}
