//! Renders a node's configuration. Unused keys are omitted, because older releases may not know them.

use std::{net::SocketAddr, path::Path};

/// A node whose data directory and socket are `NAME` and `NAME.sock` in `directory`.
pub struct NodeConfig<'a> {
    pub directory: &'a Path,
    pub name: &'a str,
    pub grpc: SocketAddr,
    pub health: SocketAddr,
    pub join: Option<JoinConfig<'a>>,
}

#[derive(Clone, Copy)]
pub struct JoinConfig<'a> {
    pub token_file: &'a Path,
    pub endpoints: &'a [SocketAddr],
}

/// An edge's upstreams and listeners.
#[derive(Clone, Default)]
pub struct EdgeTopology {
    /// The edge follows these relays, and prefers the first one.
    pub relays: Vec<SocketAddr>,
    /// The control nodes to follow if the edge has no relay.
    pub controls: Vec<SocketAddr>,
    /// The address of the relay listener.
    pub listen: Option<SocketAddr>,
    /// Overrides the address of the TLS listener.
    pub tls: Option<SocketAddr>,
    /// The address of the Vault API listener.
    pub vault: Option<SocketAddr>,
}

impl NodeConfig<'_> {
    /// Renders a control node's configuration. The last section is `[listen]`.
    pub fn render(&self) -> String {
        let Self { directory, name, grpc, health, join } = self;
        let mut text = format!("[node]\nname = {name:?}\ndata_dir = {:?}\n", directory.join(name));
        if let Some(JoinConfig { token_file, endpoints }) = join {
            text += &format!("\n[join]\ntoken_file = {token_file:?}\n{}", list_addresses("endpoints", endpoints));
        }
        text + &format!("\n[listen]\ngrpc = \"{grpc}\"\nhealth = \"{health}\"\n")
    }

    /// Renders an edge's configuration. The last section is `[control]`.
    ///
    /// `reader` is an account and a consumer pattern. The current uid is allowed to read as any matching consumer. If
    /// `reader` is `None`, the node is only a relay.
    pub fn render_edge(&self, edge: &EdgeTopology, reader: Option<(&str, &str)>) -> String {
        let socket = self.directory.join(format!("{}.sock", self.name));
        let uid = rustix::process::getuid().as_raw();

        let mut text = Self { grpc: edge.tls.unwrap_or(self.grpc), ..*self }.render();
        text += &format!("unix = {{ path = {socket:?}, mode = \"0600\" }}\n");
        if let Some(address) = edge.vault {
            text += &format!("vault = \"{address}\"\n");
        }
        if let Some(listen) = edge.listen {
            text += &format!("\n[relay]\nlisten = \"{listen}\"\nonly = {}\n", reader.is_none());
        }
        if let Some((account, pattern)) = reader {
            text += &format!("\n[[peer]]\nuid = {uid}\naccount = {account:?}\nconsumers = [{pattern:?}]\n");
        }

        text + "\n[control]\n" + &list_addresses("endpoints", &edge.controls) + &list_addresses("relays", &edge.relays)
    }
}

fn list_addresses(key: &str, addresses: &[SocketAddr]) -> String {
    let addresses: Vec<_> = addresses.iter().map(SocketAddr::to_string).collect();
    if addresses.is_empty() { String::new() } else { format!("{key} = {addresses:?}\n") }
}
