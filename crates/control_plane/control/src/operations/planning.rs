//! An operation that can be previewed has a plain function that turns its request into a command. The operation
//! commits that command, and a preview applies it to a copy of the state.
//!
//! Such a function cannot write: it gets a [`Planning`] instead of the node, and so has no way to reach the log.

use seams::Entropy;
use state::State;
use types::UnixMillis;

use crate::{
    error::ApiError,
    request::{call::PlannedCommand, caller::Caller},
};

/// All that a plan may depend on, besides its request.
#[derive(Clone, Copy)]
pub(crate) struct Planning<'a> {
    pub(crate) state: &'a State,
    pub(crate) caller: &'a Caller,
    pub(crate) now: UnixMillis,
    /// For the ids of new objects.
    pub(crate) entropy: &'a dyn Entropy,
}

pub(crate) type Planned = Result<PlannedCommand, ApiError>;
