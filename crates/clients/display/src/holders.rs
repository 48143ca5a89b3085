//! Describes who holds a secret.

use std::collections::BTreeMap;

use types::{join_first, join_first_of};
use wire::v1;

const NODES_NAMED: usize = 20;
const SECRETS_NAMED: usize = 100;

/// Describes a held version, as in `v6 (old, uncertain)`.
pub fn describe_holding(version: u64, current: u64, is_certain: bool, is_lost: bool) -> String {
    let notes = [
        (version < current, "old"),
        (version > current, "not current"),
        (is_lost, "lost in a restore"),
        (!is_certain, "uncertain"),
    ];
    let notes: Vec<_> = notes.into_iter().filter_map(|(applies, note)| applies.then_some(note)).collect();

    if notes.is_empty() { format!("v{version}") } else { format!("v{version} ({})", notes.join(", ")) }
}

/// Returns a line for each reason why the list of holders may be incomplete.
pub fn describe_missing_holders(reply: &v1::ListHoldersReply) -> Vec<String> {
    let mut nodes = BTreeMap::<&str, Vec<String>>::new();
    for gap in &reply.unreported {
        nodes.entry(&gap.reason).or_default().push(gap.node.clone());
    }

    let gaps =
        nodes.iter().map(|(reason, nodes)| format!("incomplete for {}: {reason}", join_first(nodes, NODES_NAMED)));
    let counts = [(reply.unreported_left_out, "incomplete nodes"), (reply.left_out, "entries")]
        .into_iter()
        .filter(|(count, _)| *count > 0);
    gaps.chain(counts.map(|(count, what)| format!("{count} more {what} are not shown"))).collect()
}

/// Names the nodes at which a consumer has read. Only the first few of a day are recorded.
pub fn join_reading_nodes(nodes: &[String], is_cut: bool) -> String {
    nodes.join(", ") + if is_cut { ", maybe more" } else { "" }
}

/// Says which secrets are missing from a list of unused ones, and why.
pub fn describe_unknown_use(unknown: &v1::UnknownUse) -> String {
    format!(
        "not listed, because it is unknown whether they are in use ({}): {}",
        unknown.reasons.join("; "),
        join_first_of(&unknown.secrets, SECRETS_NAMED, unknown.count as usize)
    )
}
