//! Tells whether two backups can be on one history. The audit files decide that if they cover the time between the two.
//! Otherwise only a contradiction between their states shows a fork.

use types::{NodeId, UnixMillis};

use super::{AuditFiles, Saved};

fn is_revoked(saved: &Saved, node: NodeId) -> bool {
    saved.state.node_even_former(node).ok().flatten().is_some_and(|record| record.revoked.is_some())
}

/// Says why the backup with the higher position does not continue the other one.
pub(super) fn find_conflict(one: &Saved, other: &Saved, files: &AuditFiles) -> Option<&'static str> {
    let (older, newer) = if one.progress() <= other.progress() { (one, other) } else { (other, one) };
    if older.header.cluster != newer.header.cluster {
        return Some("it is from another cluster");
    }
    if newer.origin > older.origin {
        return Some("only a former recovery key has signed for it");
    }
    if older.state.generation() != newer.state.generation() {
        // Every other restore records that its CA must be replaced.
        if newer.state.trust().is_ok_and(|trust| trust.is_none()) {
            return Some("it is from a clone");
        }
        let has_continued = find_restore_time(newer).is_some_and(|restored| older.header.time > restored);
        return has_continued.then_some("it is from a restore, and the former cluster kept running after that");
    }

    if older.state.first_signer_set() != newer.state.first_signer_set() {
        Some("they are from different restores")
    } else if is_revoked(older, newer.header.saved_by) {
        Some("it is signed by a revoked node")
    } else if contradicts(older, newer) || files.denies(newer.audit, older.audit) {
        Some("the history has forked")
    } else {
        None
    }
}

fn find_restore_time(saved: &Saved) -> Option<UnixMillis> {
    let first = saved.state.first_signer_set().ok()??.keys.first()?.node;
    Some(saved.state.node_even_former(first).ok()??.created)
}

fn contradicts(older: &Saved, newer: &Saved) -> bool {
    let signers = older.state.signer_set().ok().flatten();
    let has_other_signers = signers.is_some_and(|set| newer.state.signer_set_by_version(set.version) != Ok(Some(set)));
    let has_other_chain =
        older.header.position == newer.header.position && older.header.chain_hash != newer.header.chain_hash;
    let goes_back_in_time =
        older.header.time > newer.header.time && older.state.time_reset() == newer.state.time_reset();
    let revives_node = older.state.each_node().flatten().any(|(node, _)| {
        is_revoked(older, node) && newer.state.node(node).ok().flatten().is_some_and(|record| record.revoked.is_none())
    });

    has_other_signers
        || has_other_chain
        || goes_back_in_time
        || revives_node
        || older.header.applied > newer.header.applied
        || older.audit.sequence > newer.audit.sequence
}
