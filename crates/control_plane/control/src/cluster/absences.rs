//! An edge is *away* once no control node has seen it for ten minutes. Receipts no longer wait for it, but it may serve
//! what it has until `edge_offline_max` has passed since its last contact.
//!
//! Control nodes track contacts in memory. The leader records the last contact of each edge that goes away, so that a
//! restart neither waits for that edge again, nor gives it another week.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use feed::{AckRow, AcksOptions};
use runtime::jobs::{Job, step};
use state::{CommandBody, CommandKind, RecordError, State, limits::ITEMS_MAX, record::AbsenceRecord};
use types::{KeyDomain, NodeId, Position, UnixMillis, to_millis};

use super::live::counts_for_receipts;
use crate::{core::Core, error::ApiError};

const NOTE_INTERVAL: Duration = Duration::from_secs(3);
/// Allows for the clocks of control nodes, one of which has dated the thing that a change withdraws.
const CLOCK_MARGIN: Duration = Duration::from_secs(2);

/// The edges that are away, lack a change, and may still serve.
#[derive(Default)]
pub(crate) struct AwayEdges {
    /// Those that may still accept what the change withdraws.
    pub(crate) lingering: Vec<NodeId>,
    /// When the last of those stops serving. `None` if there is none, or if they never stop.
    pub(crate) lingering_until: Option<UnixMillis>,
    pub(crate) others: Vec<NodeId>,
}

impl AwayEdges {
    pub(crate) fn find(core: &Core, position: Position, domain: Option<&KeyDomain>) -> Result<Self, RecordError> {
        let state = core.consensus.local_state();
        let withdrawal = state.withdrawal(position)?;
        let offline_max =
            state.settings()?.and_then(|settings| settings.edge_offline_max_ms).map(Duration::from_millis);

        let mut rows = core.publisher.acks().rows();
        rows.retain(|row| !row.active && row.durable < Some(position) && counts_for_receipts(&state, row.node, domain));

        // If a name was withdrawn before and then granted again, an edge may still have the first grant.
        let mut withdrawals = Vec::new();
        if let Some(withdrawal) = withdrawal
            && !rows.is_empty()
        {
            withdrawals = state.list_namesakes(position, &withdrawal.names)?;
            withdrawals.push((position, withdrawal.granted));
        }

        let mut away = Self::default();
        for row in rows {
            let last_contact = find_last_contact(core, &state, &row)?;
            let serves_until = offline_max.map(|limit| last_contact.plus(limit));
            if serves_until.is_some_and(|until| until <= core.now()) {
                continue;
            }

            let lacks = |&(at, granted)| row.durable < Some(at) && last_contact.plus(CLOCK_MARGIN) >= granted;
            if withdrawals.iter().any(lacks) {
                away.lingering.push(row.node);
                away.lingering_until = away.lingering_until.max(serves_until);
            } else {
                away.others.push(row.node);
            }
        }
        Ok(away)
    }
}

/// Returns a time after which an edge has received nothing.
fn find_last_contact(core: &Core, state: &State, row: &AckRow) -> Result<UnixMillis, RecordError> {
    let ago = |time: Duration| UnixMillis::new(core.now().get().saturating_sub(to_millis(time)));
    // An edge behind a relay reports only now and then, but receives changes all the time.
    let unreported = if row.relay.is_some() { AcksOptions::default().active_for } else { Duration::ZERO };

    let seen = row.unseen_for.map(|unseen| ago(unseen).plus(unreported));
    let recorded = state.absence(row.node)?.map(|absence| absence.last_contact);
    Ok(seen.max(recorded).unwrap_or_else(|| ago(core.clock.monotonic())))
}

/// Tells a node that has just started which edges were away already.
pub(crate) fn recall(core: &Core, state: &State) -> Result<(), RecordError> {
    for node in state.list_absent_edges() {
        if let Some(absence) = state.absence(node)? {
            // Behind a relay, the last contact is dated later than the last report.
            let unseen_for = core.now().since(absence.last_contact).max(AcksOptions::default().active_for);
            core.publisher.acks().record_last_seen(node, Some(unseen_for));
        }
    }
    Ok(())
}

pub(crate) fn start_job(core: &Arc<Core>) {
    core.leader_jobs().start(Job::new("note_absences", NOTE_INTERVAL), core.clone(), |core| step(note_changes(core)));
}

async fn note_changes(core: &Core) -> Result<(), ApiError> {
    let edges = list_changes(core, &core.consensus.local_state())?;
    if !edges.is_empty() {
        core.propose_own(CommandBody::NoteAbsences { edges }).await?;
    }
    Ok(())
}

fn list_changes(core: &Core, state: &State) -> Result<BTreeMap<NodeId, Option<AbsenceRecord>>, RecordError> {
    let mut changes = BTreeMap::new();
    if state.feature_level()? < CommandKind::NoteAbsences.level() {
        return Ok(changes);
    }

    // An edge may be connected to a control node that this one does not hear from.
    let hears_all = core.connected_elsewhere().is_empty();
    let recorded = state.list_absent_edges();
    for row in core.publisher.acks().rows() {
        let is_recorded = recorded.binary_search(&row.node).is_ok();
        if is_recorded && row.connected {
            changes.insert(row.node, None);
        } else if !row.active && hears_all && counts_for_receipts(state, row.node, None) {
            // It may have been back too briefly for this job to notice.
            let last_contact = find_last_contact(core, state, &row)?;
            if state.absence(row.node)?.is_none_or(|old| old.last_contact.plus(CLOCK_MARGIN) < last_contact) {
                changes.insert(row.node, Some(AbsenceRecord { last_contact }));
            }
        }

        if changes.len() == ITEMS_MAX {
            break;
        }
    }
    Ok(changes)
}
