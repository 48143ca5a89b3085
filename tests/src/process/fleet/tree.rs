//! Replication trees in a [`Fleet`]: relays, and edges that connect only to relays.

use std::fs;

use super::{EdgeTopology, Fleet, JoinConfig, QUICK_RECONNECT, READER, Role};

/// A node's function in the tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tier {
    /// A node with the role `relay`.
    Relay,
    /// An edge with `[relay]`.
    RelayingEdge,
    Edge,
}

impl Fleet {
    /// Adds a node that joins and replicates through `relays`, or through the control nodes if `relays` is empty, and
    /// waits until it is ready. [`Fleet::role`] reports every tier as an edge.
    pub async fn add_to_tree(&mut self, name: &str, tier: Tier, relays: &[&str]) {
        self.add_to_tree_with(name, tier, relays, &[]).await;
    }

    /// Like [`Fleet::add_to_tree`], with options for the join token.
    pub async fn add_to_tree_with(&mut self, name: &str, tier: Tier, relays: &[&str], options: &[&str]) {
        self.register_node(name, Role::Edge).await;
        let token = self.dir().join(format!("{name}.token")).display().to_string();
        let role = if tier == Tier::Relay { "relay" } else { "edge" };
        self.cli.ok(&[&["node", "token", "create", role, "--name", name, "--out", &token], options].concat()).await;

        let topology = EdgeTopology {
            controls: if relays.is_empty() { self.list_controls_except(name) } else { Vec::new() },
            relays: relays.iter().map(|relay| self.read_relay_port(relay)).collect(),
            listen: (tier != Tier::Edge).then(|| self.ports.claim().expect("a free port")),
            ..EdgeTopology::default()
        };
        let text = self
            .describe_node(name, Some(JoinConfig { token_file: token.as_ref(), endpoints: &[] }))
            .render_edge(&topology, (tier != Tier::Relay).then_some(READER));
        let text = text + QUICK_RECONNECT + "reads_every = \"100ms\"\n";
        fs::write(self.config(name), text).expect("the configuration can be written");

        self.start_node(name).await;
    }

    fn read_relay_port(&self, name: &str) -> std::net::SocketAddr {
        let config: runtime::config::EdgeConfig =
            runtime::config::load(&self.config(name)).expect("the relay's configuration");
        config.relay.expect("the node relays").listen
    }
}
