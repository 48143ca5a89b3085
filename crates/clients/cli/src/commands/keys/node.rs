//! Runs `key rotate node`.

use std::collections::BTreeSet;

use cli_core::{Failure, Session};
use wire::v1::{self, KeyReplacement};

use super::keepers::KeepersReport;
use crate::commands::progress::{Progress, follow_job};

pub(super) async fn rotate(session: &Session, nodes: Vec<String>, no_wait: bool) -> Result<(), Failure> {
    let out = session.out;
    let client = session.control()?;

    let mut ids = BTreeSet::new();
    for node in nodes {
        let request = v1::RotateNodeKeysRequest { node: node.clone(), ..Default::default() };
        ids.insert(client.rotate_node_keys(request).await?.node_id);
        out.say(&format!("requested new keys for {node}"));
    }

    let poll = async || {
        let reply = client.key_status(v1::KeyStatusRequest { all_nodes: true, newest: true }).await?;
        let overview = reply.keepers.unwrap_or_default();
        let done = count_rotated(&overview, &ids);
        let progress =
            Progress { done: done as u64, total: ids.len() as u64, is_finished: no_wait || done == ids.len() };
        Ok((progress, KeepersReport::from(overview)))
    };
    let (Progress { done, total, is_finished }, keepers) =
        follow_job(out, "nodes have new keys", Some(session.global.timeout), poll).await?;

    if out.is_json() {
        out.json(&keepers)?;
    } else if done == total {
        out.line("rotated the keys. The old keys cannot decrypt values written from now on")?;
    }
    for line in keepers.list_replacements() {
        out.warn(&line);
    }

    if !is_finished {
        return Err(Failure::deadline(format!(
            "timed out with {done} of {total} nodes done. The rotation continues: see `cinnabar key status`"
        )));
    }
    Ok(())
}

/// Counts the nodes in `ids` that have their new keys.
fn count_rotated(overview: &v1::KeeperOverview, ids: &BTreeSet<u64>) -> usize {
    // The node list of a very large fleet is truncated, but `replacing` counts all nodes.
    if overview.replacing == 0 {
        return ids.len();
    }

    overview
        .nodes
        .iter()
        .filter(|node| ids.contains(&node.node_id))
        .filter(|node| matches!(node.replacement(), KeyReplacement::Unspecified | KeyReplacement::Authority))
        .count()
}
