//! Retires root key files once keepers have replaced them.
//!
//! A root key file (`keys.root`) is stored on a control node's disk and opens every epoch, so it defeats that node's
//! keeper. But a cluster without keepers relies on it to unlock a node that lacks an envelope. So the leader retires
//! the root key only when every control node is running with working keepers. `apply` then checks that no epoch still
//! needs the root key. The log still holds the root key's envelopes, so [`rotate`](super::rotate) then replaces the
//! KEKs.

use seal::FileRoot;
use state::{CommandBody, Principal, State};
use wire::v1;

use crate::{
    core::Core,
    error::{ApiError, convert_check_result},
    keys::{self, keepers},
};

/// Opens this node's root key file, in order to wrap a KEK with it. Returns `None` if the root key is missing or
/// retired. Also returns `None` once any control node has replaced its private keys or the recovery key was replaced,
/// because the root key could have leaked together with those.
pub(crate) fn open_for_sealing(core: &Core, state: &State) -> Option<FileRoot> {
    let is_unexposed =
        state.control_nodes().ok()?.iter().all(|(node, _)| matches!(state.replaced_keys(*node), Ok(None)))
            && matches!(state.recovery_job(), Ok(None));
    if is_unexposed && matches!(state.root_key_retired(), Ok(None)) { core.enrolment.root() } else { None }
}

/// Counts the epochs that a root key file opens.
pub(crate) fn count_epochs(state: &State) -> Result<usize, ApiError> {
    let epochs = keys::all_epochs(state)?;
    Ok(epochs.iter().filter(|epoch| state.has_root_envelope(&epoch.domain, epoch.n)).count())
}

/// Lists the reasons why the root key cannot be retired yet.
pub(crate) fn list_blockers(core: &Core, state: &State) -> Result<Vec<String>, ApiError> {
    let mut blockers: Vec<_> = keepers::list_control_nodes(core, state)?.iter().filter_map(describe_blocker).collect();

    if blockers.is_empty() {
        let rehearsed =
            state.dry_run_body(Principal::Node { node: core.node }, &CommandBody::RetireRootKey, core.now());
        blockers.extend(convert_check_result(rehearsed).err().map(|rejection| rejection.into_public().message));
    }
    Ok(blockers)
}

fn describe_blocker(node: &v1::NodeKeepers) -> Option<String> {
    let why = match node {
        v1::NodeKeepers { connected: false, .. } => "is unreachable",
        v1::NodeKeepers { reported: false, .. } => "has not reported its keepers",
        _ if node.keepers.is_empty() => "has no keeper",
        _ if !node.problem.is_empty() => "has a failing keeper",
        _ => return None,
    };
    Some(format!("{} {why}", node.node_name))
}

/// Retires the root key if nothing blocks it. The leader calls this periodically.
pub(crate) async fn retire_if_due(core: &Core) -> Result<(), ApiError> {
    let state = core.consensus.local_state();
    // Do the cheap local check first, because a cluster without keepers runs this twice a second forever.
    let has_keeper = core.peer_reports.keepers(core.node).is_some_and(|report| !report.keepers.is_empty());
    if !has_keeper || count_epochs(&state)? == 0 || !list_blockers(core, &state)?.is_empty() {
        return Ok(());
    }

    drop(state);
    core.propose_own(CommandBody::RetireRootKey).await?;
    tracing::info!("every control node has a keeper, so the cluster no longer uses root key files: destroy them");
    Ok(())
}
