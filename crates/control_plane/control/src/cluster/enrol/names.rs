//! Decides which host names go into a node's certificate. This matters because clients and joining nodes identify a
//! control node by host name.

use std::{collections::BTreeSet, net::IpAddr, str::FromStr};

use runtime::config::HostPort;
use state::{State, record::NodeRole};

use super::registry::control_nodes;
use crate::{core::Core, error::ApiError};

/// Filters the requested names. A control node gets all of them, because it can issue certificates itself. An edge or
/// relay must not get a control node's name, or it could collect tokens from clients that check only the name.
pub(super) fn select_allowed(
    core: &Core,
    state: &State,
    role: NodeRole,
    requested: &[String],
) -> Result<Vec<String>, ApiError> {
    if role == NodeRole::Control {
        return Ok(requested.to_vec());
    }

    let addresses = control_nodes(state)?.into_iter().filter_map(|node| HostPort::from_str(&node.address).ok());
    let hosts = addresses.map(|address| address.host().to_owned());
    // Also reserve the names in this node's certificate, which include `CONTROL_SERVER_NAME`. This node cannot see the
    // extra names configured on other control nodes, but they usually match its own.
    let reserved: Vec<String> = hosts.chain(core.enrolment.names.iter().cloned()).collect();

    let (allowed, left_out) = partition_names(&reserved, requested);
    if !left_out.is_empty() {
        tracing::warn!(
            ?left_out,
            "an edge or relay requested names that could belong to a control node; they were omitted from its \
             certificate"
        );
    }
    Ok(allowed)
}

/// Returns the allowed and the rejected names. Reserved names are rejected in any spelling. So are wildcards, which
/// would also match other names.
fn partition_names(reserved: &[String], requested: &[String]) -> (Vec<String>, Vec<String>) {
    let reserved: BTreeSet<String> = reserved.iter().map(|name| normalize_name(name)).collect();
    requested.iter().cloned().partition(|name| !name.contains('*') && !reserved.contains(&normalize_name(name)))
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
    fn control_node_names_are_rejected_in_any_spelling() {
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
