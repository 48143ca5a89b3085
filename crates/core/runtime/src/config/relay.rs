//! `[relay]`: an edge that forwards the replication stream to other nodes.

use std::net::{Ipv4Addr, SocketAddr};

use serde::{Deserialize, Serialize};

use super::{ByteSize, EdgeConfig, InvalidSetting, check_range, control::CHANGE_SET_BYTES_MAX};

/// Add this section to run the node as a relay. Other edges replicate from it and reach the control nodes through it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RelayConfig {
    /// Listener for downstream edges, which list it in `control.relays`.
    ///
    /// Example: `"[::]:7600"`
    pub listen: SocketAddr,
    /// Run as a dedicated relay, which joins with a token for the role `relay`, receives no decryption keys and serves
    /// no lookups. This cannot be changed after the node has joined.
    #[serde(default)]
    pub only: bool,
    /// Maximum number of edges and relays replicating from this node.
    #[serde(default = "subscribers_max")]
    pub subscribers_max: usize,
    /// Memory for buffering recent change sets. An edge that lags beyond this buffer receives a snapshot.
    #[serde(default = "window_bytes")]
    pub window_bytes: ByteSize,
    /// Maximum number of connections tunnelled to control nodes. At the limit, a new connection replaces the oldest.
    /// With 0, downstream edges need another route to the control nodes; otherwise their certificates expire and
    /// rollouts stall.
    #[serde(default = "tunnels_max")]
    pub tunnels_max: usize,
    /// Forward only requests from nodes, and block the operator API (gRPC and REST). With `false`, whoever can reach the
    /// relay can reach that API, past any firewall around the control nodes.
    #[serde(default = "nodes_only")]
    pub nodes_only: bool,
}

const RELAY_PORT: u16 = 7600;

const fn nodes_only() -> bool {
    true
}

const fn subscribers_max() -> usize {
    4096
}

const fn window_bytes() -> ByteSize {
    ByteSize::from_mib(32)
}

/// The default tunnel limit. A downstream edge needs one long-lived tunnel if it runs Workers, and otherwise only brief
/// ones.
const fn tunnels_max() -> usize {
    2048
}

impl RelayConfig {
    /// The default relay port on loopback.
    pub const LOCAL: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), RELAY_PORT);

    /// A relay on this address with the default limits.
    pub const fn at(listen: SocketAddr) -> Self {
        Self {
            listen,
            only: false,
            subscribers_max: subscribers_max(),
            window_bytes: window_bytes(),
            tunnels_max: tunnels_max(),
            nodes_only: nodes_only(),
        }
    }

    pub(super) fn check(&self, edge: &EdgeConfig) -> Result<(), InvalidSetting> {
        if self.listen.port() != 0 && [edge.listen.grpc, edge.listen.health].contains(&self.listen) {
            return Err(("relay.listen", "conflicts with listen.grpc or listen.health; use another port".into()));
        }
        if self.only && !(edge.peer.is_empty() && edge.unit.is_empty()) {
            return Err((
                "relay.only",
                "is true, so this node serves no lookups: remove the [[peer]] and [[unit]] rules".into(),
            ));
        }
        if edge.listen.vault.is_some_and(|vault| self.only || vault.port() != 0 && vault == self.listen) {
            return Err(("listen.vault", "needs a port other than relay.listen, and a node without relay.only".into()));
        }

        check_range("relay.subscribers_max", self.subscribers_max, 1, 1 << 20)?;
        check_range("relay.tunnels_max", self.tunnels_max, 0, 1 << 20)?;
        check_range(
            "relay.window_bytes",
            self.window_bytes,
            ByteSize::from_bytes(2 * CHANGE_SET_BYTES_MAX),
            ByteSize::from_bytes(1 << 40),
        )
    }
}
