//! Monitors this node's membership: waiting to be added, a member, or removed.

use std::{sync::Arc, time::Duration};

use consensus::DataFault;
use runtime::{
    health::Check,
    jobs::{Job, JobResult, Outcome, step},
};
use tonic::metadata::AsciiMetadataValue;
use types::LogIndex;

use crate::core::Core;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

const REMOVED: &str =
    "this node was removed from the cluster: stop it, and delete its data before rejoining it as a new node";
const REPAIR_ADVICE: &str = "The repair is automatic, but needs a quorum of intact voters. Without one, see \
     \"Recover from quorum loss\" in the manual";

/// The value of [`wire::MEMBERS_METADATA`], which is too costly to build for every response.
#[derive(Default)]
pub(crate) struct MembersLabel {
    entry: Option<(u64, u64)>,
    value: Option<AsciiMetadataValue>,
}

impl Core {
    /// Lists the addresses of the control nodes for clients. A node that is not among them may have an outdated list.
    pub(crate) fn label_members(&self) -> Option<AsciiMetadataValue> {
        let entry = self.consensus.identify_membership();
        let mut label = self.members_label.lock();
        if label.entry != entry {
            let members = self.consensus.membership();
            let addresses: Vec<_> =
                members.voters.iter().chain(&members.learners).map(|(_, address)| &**address).collect();
            let value = members.address(self.node).and_then(|_| addresses.join(",").parse().ok());
            *label = MembersLabel { entry, value };
        }
        label.value.clone()
    }

    /// Whether the other control nodes report that this node was removed. The local log cannot tell, because a removed
    /// node may never receive the entry that removed it.
    pub(crate) fn is_removed(&self) -> bool {
        self.peer_reports.is_dropped(self.node, self.consensus.status().last_log.map_or(0, LogIndex::get))
    }
}

/// Shows in `/readyz` whether this node is a working member, and what to do if it is not.
pub(crate) fn watch(core: &Arc<Core>, check: Check) {
    core.jobs.start(Job::new("announce_address", POLL_INTERVAL), core.clone(), |core| step(announce_address(core)));

    let core = core.clone();
    let mut was_member = false;
    let mut has_logged = false;
    core.jobs.clone().watch(Job::new("check_membership", POLL_INTERVAL), move || {
        let name = &core.name;
        let address = &core.advertised;
        let members = core.consensus.membership();
        let known = members.address(core.node);
        let fault = core.consensus.status().data_fault;
        was_member |= known.is_some();

        let is_removed = core.is_removed() || was_member && known.is_none();
        if is_removed && !has_logged {
            tracing::warn!("{REMOVED}");
        }
        has_logged = is_removed;

        match fault {
            _ if is_removed => check.not_ready(REMOVED),
            Some(fault @ DataFault::Lost(_)) => check.not_ready(format!("this node {fault}. {REPAIR_ADVICE}")),
            Some(fault) => check.not_ready(format!("this node {fault}")),
            None if known.is_some() => check.ready(),
            None => check.not_ready(format!(
                "waiting to be added: run `cinnabar cluster add {name} --address {address}`, then `cinnabar \
                 cluster promote {name}`"
            )),
        }
    });
}

/// Sends this node's address to the leader if the membership lists a different one.
async fn announce_address(core: &Core) -> JobResult {
    if let Some(DataFault::Lost(_)) = core.consensus.status().data_fault {
        core.consensus.add_learner(core.node, core.advertised.clone()).await?;
        return Ok(Outcome::Done);
    }

    let members = core.consensus.membership();
    let is_working = !core.is_removed() && core.consensus.is_intact();
    if is_working
        && let Some(known) = members.address(core.node)
        && known != core.advertised
    {
        core.consensus.add_learner(core.node, core.advertised.clone()).await?;
        tracing::info!(known, address = core.advertised, "announced this node's new address to the other members");
    }
    Ok(Outcome::Done)
}
