//! The messages that a follower sends to its upstream: the hello, and those built by its [`Reporter`].

use std::sync::Arc;

use bytes::Bytes;
use wire::internal as proto;

use super::{DurablePosition, FollowerCore, FollowerOptions, FollowerParts, HandleOutcome, KeyReceiver};
use crate::{
    Reporter,
    messages::{CHAIN, chain_points_to_proto},
};

/// Builds the follower's messages to its upstream, and decides when a position can be acknowledged.
pub(super) struct Upward {
    options: FollowerOptions,
    keys: Arc<dyn KeyReceiver>,
    pub(super) reporter: Reporter,
    /// A published position whose acknowledgement waits for missing KEKs. Receipts must not count an edge that cannot
    /// decrypt its values.
    unacknowledged: Option<DurablePosition>,
}

impl Upward {
    pub(super) fn new(options: &FollowerOptions, parts: &FollowerParts) -> Self {
        let reporter =
            Reporter::new(options.cluster, options.node, options.level, parts.clock.clone(), parts.entropy.clone());
        Self { options: options.clone(), keys: parts.keys.clone(), reporter, unacknowledged: None }
    }

    /// Returns the hello of a new stream.
    pub(super) fn begin(&mut self, core: &FollowerCore) -> proto::Hello {
        let published = if core.published().is_some() { core.synced() } else { None };
        self.unacknowledged = if published.is_some() && self.keys.lacks_epochs() { published } else { None };
        let held_back = core.synced().is_some() && (published.is_none() || self.unacknowledged.is_some());

        let snapshot_bytes_max = if core.needs_snapshot() { u64::MAX } else { 0 };

        let mut hello = proto::Hello { resume: core.resume(), held_back, snapshot_bytes_max, ..self.make_hello(core) };
        self.reporter.begin(&mut hello);
        hello
    }

    /// Returns the hello message for a probe. It sets `held_back` so that its position does not count for receipts.
    pub(super) fn make_probe(&self, core: &FollowerCore) -> proto::Hello {
        proto::Hello { probe: true, held_back: true, ..self.make_hello(core) }
    }

    fn make_hello(&self, core: &FollowerCore) -> proto::Hello {
        let synced = core.synced();
        proto::Hello {
            cluster: Bytes::copy_from_slice(self.options.cluster.as_bytes()),
            node: self.options.node.get(),
            position: synced.map(|synced| synced.position.into()),
            chain_hash: synced.map(|synced| Bytes::copy_from_slice(synced.chain_hash.as_bytes())).unwrap_or_default(),
            chain: CHAIN.get(),
            feature_level: self.options.level.get(),
            software: env!("CARGO_PKG_VERSION").into(),
            holds: self.keys.held_epochs(),
            marks: chain_points_to_proto(core.chain_points()),
            ..Default::default()
        }
    }

    /// Passes a newly published position to the reporter, once the node has the keys for it.
    pub(super) fn record_outcome(&mut self, outcome: &HandleOutcome) {
        self.unacknowledged = outcome.acknowledge.or(self.unacknowledged);
        if let Some(synced) = self.unacknowledged.take_if(|_| !self.keys.lacks_epochs()) {
            self.reporter.show(synced.position, synced.chain_hash);
        }
    }
}
