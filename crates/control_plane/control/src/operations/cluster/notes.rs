//! Audit entries for membership changes.
//!
//! Raft's membership entries produce no audit entry, so each change that an operator requests is bracketed by two
//! commands. The first records who requested what, and must commit before the change starts. The second records the
//! outcome. If the second is missing, for example because the node crashed or the change lost the quorum, the audit log
//! shows only the request.
//!
//! **Not covered**: automatic changes. A leader transfers leadership when it shuts down. A member also reports its new
//! address, but the registry has its own audit entry for that.

use std::{future::Future, sync::Arc, time::Duration};

use seams::timeout;
use state::{ChangePhase, CommandBody, MemberChange, MemberNote, Principal};
use types::NodeId;

use crate::{
    core::Core,
    error::ApiError,
    request::{call::Call, supervise::run_detached},
};

/// The maximum size of the failure reason in an audit entry.
const REASON_BYTES_MAX: usize = 255;

/// How long the response waits for the outcome of a membership change to be audited.
const OUTCOME_NOTE_TIMEOUT: Duration = Duration::from_secs(3);

/// Audits the request for a membership change, runs `work`, and audits the outcome. Runs to completion even if the
/// caller disconnects.
pub(super) async fn note_change<T: Send + 'static>(
    core: &Arc<Core>,
    call: &Call,
    node: Option<NodeId>,
    change: MemberChange,
    work: impl Future<Output = Result<T, ApiError>> + Send + 'static,
) -> Result<T, ApiError> {
    let note = MemberNote { node, change, phase: ChangePhase::Asked };
    let task_core = core.clone();
    let call = call.clone();
    run_detached(
        core,
        "change of the membership",
        Box::pin(async move { run_between_notes(&task_core, &call, None, note, work).await }),
    )
    .await
}

/// Like [`note_change`], for a change that a new node requests for itself.
pub(super) async fn note_own_change(
    core: &Arc<Core>,
    call: &Call,
    node: NodeId,
    change: MemberChange,
    work: impl Future<Output = Result<(), ApiError>> + Send + 'static,
) -> Result<(), ApiError> {
    let note = MemberNote { node: Some(node), change, phase: ChangePhase::Asked };
    let task_core = core.clone();
    let call = call.clone();
    run_detached(
        core,
        "change of the membership",
        Box::pin(async move { run_between_notes(&task_core, &call, Some(node), note, work).await }),
    )
    .await
}

async fn run_between_notes<T>(
    core: &Core,
    call: &Call,
    by_node: Option<NodeId>,
    request_note: MemberNote,
    work: impl Future<Output = Result<T, ApiError>>,
) -> Result<T, ApiError> {
    propose_note(core, call, by_node, request_note.clone()).await?;

    let result = work.await;
    let phase = match &result {
        Ok(_) => ChangePhase::Done,
        Err(error) => {
            let reason = &error.message;
            ChangePhase::Failed { reason: reason[..reason.floor_char_boundary(REASON_BYTES_MAX)].to_owned() }
        }
    };

    // Audit the outcome even if the caller's deadline has passed. Keep the wait short, though: a node that has just
    // removed itself can no longer reach a quorum.
    let without_deadline = Call { deadline: None, ..call.clone() };
    let outcome_note = MemberNote { phase, ..request_note };
    match timeout(&*core.clock, OUTCOME_NOTE_TIMEOUT, propose_note(core, &without_deadline, by_node, outcome_note))
        .await
    {
        Some(Ok(())) => {}
        Some(Err(error)) => tracing::warn!(
            kind = error.kind.name(),
            reason = error.message,
            "the outcome of a membership change is missing from the audit log"
        ),
        None => tracing::warn!("the outcome of a membership change may be missing from the audit log"),
    }

    result
}

async fn propose_note(core: &Core, call: &Call, by_node: Option<NodeId>, note: MemberNote) -> Result<(), ApiError> {
    let caller = match by_node {
        Some(node) => Principal::Node { node },
        // Identify the caller again, because its token may have been revoked by now. `apply` checks its grants.
        None => core.read(call, |_, caller| Ok(caller.principal())).await?,
    };
    core.propose(call, caller, CommandBody::NoteMembership(Box::new(note))).await.map(drop)
}
