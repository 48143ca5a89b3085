//! Writes the configuration of a node. It leaves out unused keys, because released programs may not know them.

use std::{net::SocketAddr, path::Path};

/// A node whose data directory and socket are `NAME` and `NAME.sock` in `directory`.
pub struct NodeConfig<'a> {
    pub directory: &'a Path,
    pub name: &'a str,
    pub grpc: SocketAddr,
    pub health: SocketAddr,
    /// The file with the join token, and the addresses to join at.
    pub join: Option<(&'a Path, &'a [SocketAddr])>,
}

/// The place of an edge in a tree.
#[derive(Clone, Default)]
pub struct Place {
    /// The edge follows these relays, and prefers the first one.
    pub relays: Vec<SocketAddr>,
    /// It follows these control nodes if it has no relay.
    pub controls: Vec<SocketAddr>,
    /// It feeds others at this address.
    pub listen: Option<SocketAddr>,
    /// Overrides the address of its TLS listener.
    pub tls: Option<SocketAddr>,
    /// It serves Vault's API at this address.
    pub vault: Option<SocketAddr>,
}

impl NodeConfig<'_> {
    /// Returns what a control node needs. The text ends within `[listen]`.
    pub fn render(&self) -> String {
        let Self { directory, name, grpc, health, join } = self;
        let mut text = format!("[node]\nname = {name:?}\ndata_dir = {:?}\n", directory.join(name));
        text.extend(
            join.map(|(token, at)| format!("\n[join]\ntoken_file = {token:?}\n{}", list_addresses("endpoints", at))),
        );
        text + &format!("\n[listen]\ngrpc = \"{grpc}\"\nhealth = \"{health}\"\n")
    }

    /// This user may read as `reader`: an account and a pattern of consumers. Without it, the node only relays. The
    /// text ends within `[control]`.
    pub fn render_edge(&self, edge: &Place, reader: Option<(&str, &str)>) -> String {
        let socket = self.directory.join(format!("{}.sock", self.name));
        let uid = rustix::process::getuid().as_raw();
        let mut text = Self { grpc: edge.tls.unwrap_or(self.grpc), ..*self }.render();
        text += &format!("unix = {{ path = {socket:?}, mode = \"0600\" }}\n");
        text.extend(edge.vault.map(|address| format!("vault = \"{address}\"\n")));
        text.extend(
            edge.listen.map(|listen| format!("\n[relay]\nlisten = \"{listen}\"\nonly = {}\n", reader.is_none())),
        );
        text.extend(reader.map(|(account, pattern)| {
            format!("\n[[peer]]\nuid = {uid}\naccount = {account:?}\nconsumers = [{pattern:?}]\n")
        }));
        text + "\n[control]\n" + &list_addresses("endpoints", &edge.controls) + &list_addresses("relays", &edge.relays)
    }
}

fn list_addresses(key: &str, addresses: &[SocketAddr]) -> String {
    let addresses: Vec<_> = addresses.iter().map(SocketAddr::to_string).collect();
    if addresses.is_empty() { String::new() } else { format!("{key} = {addresses:?}\n") }
}
