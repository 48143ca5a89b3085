//! A control node is started with these options.

use std::sync::Arc;

use keeper::NodeKeys;
use runtime::{config::ControlConfig, telemetry::Metrics};
use seams::{Clock, Disk, Entropy};
use types::{FeatureLevel, Position};

/// Hears of positions as they are applied, for measurements. Each call comes on the thread that does the work, so it
/// must return at once.
pub trait ControlObserver: Send + Sync + 'static {
    /// Everything up to `position` is committed and applied here. The feed and the lookups hear of it after this.
    fn applied(&self, position: Position);
}

/// The process itself handles logging, the recorder of metrics, and signals.
pub struct ControlOptions {
    /// The configuration has been checked. If a port is 0, the system chooses one, and [`crate::Control::address`]
    /// returns it.
    pub config: ControlConfig,
    /// The node's private keys. Without them, the start makes one attempt to open them.
    pub keys: Option<NodeKeys>,
    pub clock: Arc<dyn Clock>,
    /// Ids, keys and nonces are made from this.
    pub entropy: Arc<dyn Entropy>,
    /// The log and the snapshot files are on this disk.
    pub disk: Arc<dyn Disk>,
    /// `/metrics` shows these.
    pub metrics: Metrics,
    /// Only measurements need this.
    pub observer: Option<Arc<dyn ControlObserver>>,
    /// The node supports feature levels up to this one, and no more than its build does. If it is `None`, the
    /// environment sets the limit ([`runtime::feature_level_max`]).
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
