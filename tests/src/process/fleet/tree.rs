//! Trees: nodes of a [`Fleet`] that pass the feed on, and edges that know only those.

use std::fs;

use super::{Fleet, Place, QUICK_RECONNECT, READER, Role};

/// The work of a node in a tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tier {
    /// It has the role `relay`.
    Relay,
    /// An edge with `[relay]`.
    RelayingEdge,
    Edge,
}

impl Fleet {
    /// Adds a node that joins through these relays and follows them, and waits until it is ready. It knows the control
    /// nodes only if there are no relays. [`Fleet::role`] calls it an edge in any case.
    pub async fn add_to_tree(&mut self, name: &str, tier: Tier, relays: &[&str]) {
        self.place(name, Role::Edge).await;
        let token = self.dir().join(format!("{name}.token")).display().to_string();
        let role = if tier == Tier::Relay { "relay" } else { "edge" };
        self.cli.ok(&["node", "token", "create", role, "--name", name, "--out", &token]).await;
        let place = Place {
            controls: if relays.is_empty() { self.list_controls_except(name) } else { Vec::new() },
            relays: relays.iter().map(|relay| self.read_relay_port(relay)).collect(),
            listen: (tier != Tier::Edge).then(|| self.ports.claim().expect("a free port")),
            ..Place::default()
        };
        let text = self
            .describe_node(name, Some((token.as_ref(), &[])))
            .render_edge(&place, (tier != Tier::Relay).then_some(READER));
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
