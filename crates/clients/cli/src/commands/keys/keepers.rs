//! Shows how nodes protect their private keys, for `key status`, `key rotate root` and `status`.

use std::collections::BTreeMap;

use cli_core::{Failure, Output};
use display::{non_empty, role_name, some_or_dash, time_or_none};
use serde::Serialize;
use types::{escape_invisible, join_first};
use wire::v1;

/// The maximum number of names in one message.
const NAMES_SHOWN_MAX: usize = 5;

#[derive(Serialize)]
pub(crate) struct KeepersReport {
    pub(super) total: u32,
    clear: u32,
    pub(super) failing: u32,
    pub(super) lagging: u32,
    unreported: u32,
    replacing: u32,
    in_use: BTreeMap<String, u32>,
    nodes: Vec<NodeRow>,
}

#[derive(Serialize)]
struct NodeRow {
    node: String,
    node_id: u64,
    role: &'static str,
    connected: bool,
    /// `None` if the node has not reported, and empty if its keys are stored unencrypted.
    keepers: Option<Vec<String>>,
    locked: Option<String>,
    problem: Option<String>,
    lags: bool,
    has_root_key: bool,
    /// The next step in replacing the node's keys, if a replacement is in progress.
    replacement: Option<&'static str>,
}

impl From<v1::NodeKeepers> for NodeRow {
    fn from(node: v1::NodeKeepers) -> Self {
        Self {
            role: role_name(node.role()),
            replacement: match node.replacement() {
                v1::KeyReplacement::Unspecified => None,
                v1::KeyReplacement::NodeKeys => Some("node_keys"),
                v1::KeyReplacement::Keks => Some("keks"),
                v1::KeyReplacement::Authority => Some("ca"),
            },
            node: node.node_name,
            node_id: node.node_id,
            connected: node.connected,
            keepers: node.reported.then_some(node.keepers),
            locked: time_or_none(node.locked_ms),
            problem: non_empty(node.problem),
            lags: node.lags,
            has_root_key: node.has_root_key,
        }
    }
}

impl From<v1::KeeperOverview> for KeepersReport {
    fn from(overview: v1::KeeperOverview) -> Self {
        let v1::KeeperOverview { total, clear, failing, lagging, unreported, replacing, nodes, in_use } = overview;
        Self {
            total,
            clear,
            failing,
            lagging,
            unreported,
            replacing,
            in_use: in_use.into_iter().collect(),
            nodes: nodes.into_iter().map(NodeRow::from).collect(),
        }
    }
}

impl NodeRow {
    fn has_plaintext_keys(&self) -> bool {
        self.keepers.as_ref().is_some_and(Vec::is_empty) && self.role != role_name(v1::NodeRole::Relay)
    }

    fn describe_state(&self) -> String {
        let state = match &self.keepers {
            None => "no report",
            Some(keepers) if keepers.is_empty() => "plaintext keys",
            Some(_) if self.problem.is_some() => "keeper failing",
            Some(_) if self.replacement.is_some() => "old keys valid",
            Some(_) => "ok",
        };

        let lags = if self.lags { ", lagging" } else { "" };
        format!("{state}{lags}{}", if self.connected { "" } else { ", down" })
    }

    fn explain_lag(&self) -> &'static str {
        match self {
            Self { connected: false, .. } => "down",
            Self { keepers: None, .. } => "no report",
            Self { problem: Some(_), .. } => "keeper failing",
            _ => "pending",
        }
    }
}

impl KeepersReport {
    /// Prints the table of the nodes that the server has listed.
    pub(super) fn print_nodes(&self, out: Output) -> Result<(), Failure> {
        out.rows(&["node", "role", "keepers", "locked", "state"], &self.nodes, |row| {
            let keepers = row.keepers.as_ref().and_then(|keepers| non_empty(keepers.join(", ")));
            vec![
                row.node.clone(),
                row.role.to_owned(),
                some_or_dash(keepers),
                some_or_dash(row.locked.as_ref()),
                row.describe_state(),
            ]
        })?;

        match (self.total as usize).saturating_sub(self.nodes.len()) {
            0 => Ok(()),
            more => out.line(&format!("and {more} more: `cinnabar key status --all` lists them")),
        }
    }

    /// Prints a blank line and then one line per kind of problem, or nothing if there are no problems.
    pub(crate) fn print_problems(&self, out: Output) -> Result<(), Failure> {
        let lines = self.list_problems();
        if lines.is_empty() { Ok(()) } else { out.line(&format!("\n{}", lines.join("\n"))) }
    }

    pub(super) fn list_problems(&self) -> Vec<String> {
        let mut lines = Vec::new();

        if self.clear > 0 {
            let names = self.name_nodes(self.clear, |row| row.has_plaintext_keys().then(|| row.node.clone()));
            lines.push(format!(
                "Keys are stored in plaintext on {names}. Add a [[keeper]] (auto-unseal) so that a stolen disk \
                 does not expose secrets."
            ));
        }

        if self.unreported > 0 {
            let describe = |row: &NodeRow| format!("{} ({})", row.node, if row.connected { "up" } else { "down" });
            let names = self.name_nodes(self.unreported, |row| row.keepers.is_none().then(|| describe(row)));
            lines.push(format!("Keeper status is unknown for {names}: no report received."));
        }

        let failing = self.nodes.iter().filter_map(|row| Some((&row.node, escape_invisible(row.problem.as_ref()?))));
        lines.extend(
            failing.take(NAMES_SHOWN_MAX).map(|(node, problem)| format!("A keeper is failing on {node}: {problem}")),
        );
        if self.failing as usize > NAMES_SHOWN_MAX {
            lines.push(format!("Keepers are failing on {} nodes in total.", self.failing));
        }

        if self.lagging > 0 {
            let names =
                self.name_nodes(self.lagging, |row| row.lags.then(|| format!("{} ({})", row.node, row.explain_lag())));
            lines.push(format!("Root key rotation is waiting for {names}. Keep the old root key."));
        }

        lines.extend(self.list_replacements());
        lines
    }

    pub(super) fn list_replacements(&self) -> Vec<String> {
        let steps = [
            ("node_keys", "is pending. It starts when the node is running and the feature level is at least 9"),
            ("keks", "is waiting for the KEK rotation"),
            (
                "ca",
                "needs a new CA: run `cinnabar cluster ca rotate`, update external clients, and run `cinnabar \
                 cluster ca finish`",
            ),
        ];

        let mut lines = Vec::new();
        for (step, text) in steps {
            let names: Vec<_> =
                self.nodes.iter().filter(|row| row.replacement == Some(step)).map(|row| row.node.clone()).collect();
            if !names.is_empty() {
                lines.push(format!("Key rotation for {} {text}.", join_first(&names, NAMES_SHOWN_MAX)));
            }
        }

        let listed = self.nodes.iter().filter(|row| row.replacement.is_some()).count();
        if self.replacing as usize > listed {
            lines.push(format!("Key rotation is unfinished on {} more nodes.", self.replacing as usize - listed));
        }
        lines
    }

    /// Lists the keepers in use. An old root key may be deleted only if it is not among them.
    pub(super) fn describe_in_use(&self) -> String {
        let describe =
            |(name, nodes): (&String, &u32)| format!("{} on {nodes} of {} nodes", escape_invisible(name), self.total);
        let keepers: Vec<_> = self.in_use.iter().map(describe).collect();
        if keepers.is_empty() { "none".to_owned() } else { join_first(&keepers, NAMES_SHOWN_MAX) }
    }

    /// Lists the nodes that have a root key file.
    pub(super) fn list_root_key_holders(&self) -> Vec<&str> {
        self.nodes.iter().filter(|row| row.has_root_key).map(|row| row.node.as_str()).collect()
    }

    /// Names the first few of `count` nodes.
    fn name_nodes(&self, count: u32, name: impl Fn(&NodeRow) -> Option<String>) -> String {
        let names: Vec<_> = self.nodes.iter().filter_map(name).take(NAMES_SHOWN_MAX).collect();
        match (count as usize).saturating_sub(names.len()) {
            0 => names.join(", "),
            more => format!("{} and {more} more", names.join(", ")),
        }
    }
}
