//! Faults between voters that depend on the size of a message.

use std::{collections::BTreeMap, time::Duration};

use types::NodeId;

use super::Network;
use crate::{clock::elapsed, runtime::lock};

const PACKET_BYTES: usize = 1400;

#[derive(Clone, Copy, Default)]
pub(crate) enum LinkLimits {
    #[default]
    None,
    /// The bandwidth of each link, in each direction.
    BytesPerSecond(u64),
    /// Messages of more than one packet neither reach nor leave this voter.
    BlackHoleAt(NodeId),
}

#[derive(Default)]
pub(super) struct Links {
    limits: LinkLimits,
    /// When each link, keyed by `(sender, receiver)`, becomes free. A message occupies its link even if its sender has
    /// given up.
    busy_until: BTreeMap<(NodeId, NodeId), Duration>,
}

impl Network {
    pub(crate) fn limit_links(&self, limits: LinkLimits) {
        lock(&self.0.state).links = Links { limits, ..Links::default() };
    }

    /// Returns how long a message waits for its link and occupies it, or `None` if it never arrives.
    pub(crate) fn reserve_link(&self, from: NodeId, to: NodeId, bytes: usize) -> Option<Duration> {
        let links = &mut lock(&self.0.state).links;
        match links.limits {
            // A one-packet message does not wait, because a real link interleaves it with the packets of large
            // messages.
            _ if bytes <= PACKET_BYTES => Some(Duration::ZERO),
            LinkLimits::BlackHoleAt(node) if node == from || node == to => None,
            LinkLimits::None | LinkLimits::BlackHoleAt(_) => Some(Duration::ZERO),
            LinkLimits::BytesPerSecond(rate) => {
                let busy_until = links.busy_until.entry((from, to)).or_default();
                *busy_until = elapsed().max(*busy_until) + Duration::from_micros(bytes as u64 * 1_000_000 / rate);
                Some(*busy_until - elapsed())
            }
        }
    }
}
