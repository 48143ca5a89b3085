//! At older feature levels, `apply` lacks some checks. The node that proposes a command runs them here instead, on its
//! local state.

use state::{PointerMove, Reason, record::SecretRecord};
use types::Version;

use crate::error::ApiError;

/// Checks the candidate below feature level 11. A promotion becomes a move to that version, so that a concurrent write
/// cannot make it promote another.
pub(crate) fn pin_candidate(
    record: &SecretRecord,
    to: PointerMove,
    expected: Version,
) -> Result<PointerMove, ApiError> {
    if record.candidate != Some(expected) {
        return Err(crate::error::from_rejection(
            Reason::CandidateNotExpected { secret: record.name.clone(), expected }.into(),
        ));
    }
    Ok(if to == PointerMove::Promote { PointerMove::Rollback { to: expected } } else { to })
}
