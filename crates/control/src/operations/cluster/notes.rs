//! Audit entries for changes of the membership.
//!
//! Members are Raft's own entries, which carry no audit entry. So two commands enclose each change that an operator
//! asks for. The first says who asked for what, and without it the change is not made. The second says how the change
//! ended. If the second is missing, for example because the node died or the change cost the quorum, the audit log
//! shows only the request.
//!
//! **Left out**: changes that nodes make on their own. A leader hands over leadership when it stops. A member also
//! reports its new address, but the registry has its own audit entry for that.

use std::{future::Future, sync::Arc, time::Duration};

use seams::timeout;
use state::{ChangePhase, CommandBody, MemberChange, MemberNote, Principal};
use types::NodeId;
use wire::PublicError;

use crate::{
    api::{call::Call, operation::run_detached},
    core::Core,
};

/// A note keeps at most this many bytes of a reason.
const REASON_BYTES_MAX: usize = 255;

/// The response waits at most this long for the note that follows the change.
const NOTED_TIMEOUT: Duration = Duration::from_secs(3);

/// Runs `work` between its two notes. It runs to its end even if the caller hangs up.
pub(super) async fn note_change<T: Send + 'static>(
    core: &Arc<Core>,
    call: &Call,
    (node, change): (Option<NodeId>, MemberChange),
    work: impl Future<Output = Result<T, PublicError>> + Send + 'static,
) -> Result<T, PublicError> {
    let note = MemberNote { node, change, phase: ChangePhase::Asked };
    let running = core.clone();
    let call = call.clone();
    run_detached(
        core,
        "change of the membership",
        Box::pin(async move { run_between_notes(&running, &call, None, note, work).await }),
    )
    .await
}

/// Does the same for a change that a new node requests for itself.
pub(super) async fn note_own_change(
    core: &Arc<Core>,
    call: &Call,
    node: NodeId,
    change: MemberChange,
    work: impl Future<Output = Result<(), PublicError>> + Send + 'static,
) -> Result<(), PublicError> {
    let note = MemberNote { node: Some(node), change, phase: ChangePhase::Asked };
    let running = core.clone();
    let call = call.clone();
    run_detached(
        core,
        "change of the membership",
        Box::pin(async move { run_between_notes(&running, &call, Some(node), note, work).await }),
    )
    .await
}

async fn run_between_notes<T>(
    core: &Core,
    call: &Call,
    by_node: Option<NodeId>,
    asked: MemberNote,
    work: impl Future<Output = Result<T, PublicError>>,
) -> Result<T, PublicError> {
    propose_note(core, call, by_node, asked.clone()).await?;
    let done = work.await;
    let phase = match &done {
        Ok(_) => ChangePhase::Done,
        Err(error) => {
            let reason = &error.message;
            ChangePhase::Failed { reason: reason[..reason.floor_char_boundary(REASON_BYTES_MAX)].to_owned() }
        }
    };
    // The change may have taken all the time that the caller has, and the note must be written all the same. But do not
    // wait for long: a node that has just removed itself hears from no quorum any more.
    let unhurried = Call { deadline: None, ..call.clone() };
    match timeout(&*core.clock, NOTED_TIMEOUT, propose_note(core, &unhurried, by_node, MemberNote { phase, ..asked }))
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
    done
}

async fn propose_note(core: &Core, call: &Call, by_node: Option<NodeId>, note: MemberNote) -> Result<(), PublicError> {
    let caller = match by_node {
        Some(node) => Principal::Node { node },
        // Identify the caller again, because its token may have been revoked by now. `apply` checks its grants.
        None => core.read(call, |_, caller| Ok(caller.principal())).await?,
    };
    core.propose(call, caller, CommandBody::NoteMembership(Box::new(note))).await.map(drop)
}
