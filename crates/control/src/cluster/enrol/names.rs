//! Decides which names a certificate gets. People and joining nodes recognise a control node by its name.

use std::{collections::BTreeSet, net::IpAddr, str::FromStr};

use runtime::config::HostPort;
use state::{State, record::NodeRole};
use wire::PublicError;

use super::registry::control_nodes;
use crate::core::Core;

/// Returns the names that a node gets. A control node gets all that it asks for, because it can issue certificates
/// itself. Other nodes must not get a name of a control node. Otherwise clients that check only the name would take
/// them for one, and send them their tokens.
pub(super) fn select_allowed(
    core: &Core,
    state: &State,
    role: NodeRole,
    asked: &[String],
) -> Result<Vec<String>, PublicError> {
    if role == NodeRole::Control {
        return Ok(asked.to_vec());
    }
    let addresses = control_nodes(state)?.into_iter().filter_map(|node| HostPort::from_str(&node.address).ok());
    let hosts = addresses.map(|address| address.host().to_owned());
    // Further names of control nodes are only in their own configurations. Usually they all have the same ones, so use
    // those of this node. They include `CONTROL_SERVER_NAME`.
    let reserved: Vec<String> = hosts.chain(core.enrolment.names.iter().cloned()).collect();
    let (given, left_out) = partition_names(&reserved, asked);
    if !left_out.is_empty() {
        tracing::warn!(
            ?left_out,
            "an edge or relay requested names that could belong to a control node; they were omitted from its \
             certificate"
        );
    }
    Ok(given)
}

/// Separates the names that a node may have from those that it may not. Rejected are reserved names in any spelling,
/// and wildcards, because they would match other names, too.
fn partition_names(reserved: &[String], asked: &[String]) -> (Vec<String>, Vec<String>) {
    let reserved: BTreeSet<String> = reserved.iter().map(|name| normalize_name(name)).collect();
    asked.iter().cloned().partition(|name| !name.contains('*') && !reserved.contains(&normalize_name(name)))
}

fn normalize_name(name: &str) -> String {
    match name.parse::<IpAddr>() {
        Ok(address) => address.to_canonical().to_string(),
        Err(_) => name.trim_end_matches('.').to_ascii_lowercase(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_that_could_stand_for_a_control_node_is_left_out_however_it_is_written() {
        let strings = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
        let reserved = strings(&["control-1.example", "10.0.0.1", "fd00:0:0:0:0:0:0:1", "Cinnabar.Example."]);
        let good = strings(&["edge-1.example", "10.0.0.2", "fd00::2", "1.control-1.example"]);
        assert_eq!(partition_names(&reserved, &good), (good, Vec::new()));
        let bad = [
            "Control-1.EXAMPLE",
            "control-1.example.",
            "*.example",
            "10.0.0.1",
            "::ffff:10.0.0.1",
            "fd00::1",
            "cinnabar.example",
        ];
        for name in bad {
            assert_eq!(partition_names(&reserved, &strings(&[name])), (Vec::new(), strings(&[name])), "{name}");
        }
    }
}
