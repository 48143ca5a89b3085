//! Trees: nodes of a [`Fleet`] that pass the feed on, and edges that know only those.

use std::fs;

use super::{ACCOUNT, Fleet, Role};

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
    /// Adds a node that joins through these relays and follows them, and waits until it is ready. It knows the control nodes only if there
    /// are no relays. [`Fleet::role`] calls it an edge in any case.
    pub async fn add_to_tree(&mut self, name: &str, tier: Tier, relays: &[&str]) {
        self.place(name, Role::Edge).await;
        let token = self.folder().join(format!("{name}.token")).display().to_string();
        let role = if tier == Tier::Relay { "relay" } else { "edge" };
        self.cli.ok(&["node", "token", "create", role, "--name", name, "--out", &token]).await;
        let upstreams = match relays {
            [] => format!("endpoints = {:?}", self.endpoints()),
            _ => format!("relays = {:?}", relays.iter().map(|relay| self.read_relay_port(relay)).collect::<Vec<_>>()),
        };
        let (node, data, socket) = (&self.nodes[name], self.data(name), self.socket(name));
        let mut text = format!(
            "[node]\nname = {name:?}\ndata_dir = {data:?}\n\
             [listen]\ngrpc = \"{}\"\nhealth = \"{}\"\nunix = {{ path = {socket:?}, mode = \"0600\" }}\n\
             [join]\ntoken_file = {token:?}\n\
             [control]\n{upstreams}\nreconnect_max = \"500ms\"\nreads_every = \"100ms\"\n",
            node.grpc, node.health
        );
        if tier != Tier::Edge {
            text += &format!("[relay]\nlisten = \"{}\"\nonly = {}\n", self.ports.claim(), tier == Tier::Relay);
        }
        if tier != Tier::Relay {
            text +=
                &format!("[[peer]]\nuid = {}\naccount = \"{ACCOUNT}\"\nconsumers = [\"worker/*\"]\n", rustix::process::getuid().as_raw());
        }
        fs::write(self.config(name), text).expect("the configuration can be written");
        self.start_node(name).await;
    }

    fn read_relay_port(&self, name: &str) -> String {
        let config: runtime::config::EdgeConfig = runtime::config::load(&self.config(name)).expect("the relay's configuration");
        config.relay.expect("the node relays").listen.to_string()
    }
}
