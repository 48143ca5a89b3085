//! Describes who holds a secret.

use std::collections::BTreeMap;

use types::join_first;
use wire::v1;

const NODES_NAMED: usize = 20;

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
