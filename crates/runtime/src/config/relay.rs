//! `[relay]`: an edge passes the feed on to others.

use std::net::{Ipv4Addr, SocketAddr};

use serde::{Deserialize, Serialize};

use super::{ByteSize, EdgeConfig, Fault, check_range, control::CHANGE_SET_BYTES_MAX};

/// With this section, the node is a relay. Other edges follow it, and reach the control nodes through it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RelayConfig {
    /// The port that other edges name in `control.relays`. Without `nodes_only`, it also exposes the API of the control nodes.
    ///
    /// Example: `"0.0.0.0:7600"`
    pub listen: SocketAddr,
    /// The node only relays: it joins with a token for the role `relay`, gets no key that opens values, and answers no lookups. This cannot
    /// change after the node has joined.
    #[serde(default)]
    pub only: bool,
    /// The most edges and relays that may follow this node at a time.
    #[serde(default = "subscribers_max")]
    pub subscribers_max: usize,
    /// The memory for recent change sets, for edges that are behind. An edge that needs older ones gets a snapshot.
    #[serde(default = "window_bytes")]
    pub window_bytes: ByteSize,
    /// The most connections that are passed on to control nodes at a time. When all are in use, a new one replaces the oldest. With 0, the
    /// edges below need their own way to the control nodes, or their certificates expire and rollouts stall.
    #[serde(default = "tunnels_max")]
    pub tunnels_max: usize,
    /// Pass on only the calls of nodes, and not the gRPC and REST API for operators. The control nodes and the edges below must run a
    /// release that knows this key.
    #[serde(default)]
    pub nodes_only: bool,
}

const RELAY_PORT: u16 = 7600;

const fn subscribers_max() -> usize {
    4096
}

const fn window_bytes() -> ByteSize {
    ByteSize::from_mib(32)
}

/// An edge that runs workers keeps one tunnel open. Its other calls are short.
const fn tunnels_max() -> usize {
    2048
}

impl RelayConfig {
    /// The usual address of a relay that only this machine reaches.
    pub const LOCAL: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), RELAY_PORT);

    /// Listens at this address, with the usual limits.
    pub const fn at(listen: SocketAddr) -> Self {
        Self {
            listen,
            only: false,
            subscribers_max: subscribers_max(),
            window_bytes: window_bytes(),
            tunnels_max: tunnels_max(),
            nodes_only: false,
        }
    }

    pub(super) fn check(&self, edge: &EdgeConfig) -> Result<(), Fault> {
        if self.listen.port() != 0 && [edge.listen.grpc, edge.listen.health].contains(&self.listen) {
            return Err(("relay.listen", "is the address of listen.grpc or listen.health; give it another port".into()));
        }
        if self.only && !(edge.peer.is_empty() && edge.unit.is_empty()) {
            return Err(("relay.only", "is true, so this node answers no lookups: remove the [[peer]] and [[unit]] rules".into()));
        }
        check_range("relay.subscribers_max", self.subscribers_max, 1, 1 << 20)?;
        check_range("relay.tunnels_max", self.tunnels_max, 0, 1 << 20)?;
        check_range("relay.window_bytes", self.window_bytes, ByteSize::from_bytes(2 * CHANGE_SET_BYTES_MAX), ByteSize::from_bytes(1 << 40))
    }
}
