//! Keeps each new token for a few minutes, so that a caller whose response was lost can retry. The copy is encrypted
//! with the caller's own token, of which the state has only a hash.

use std::time::Duration;

use types::{RequestId, TokenId, UnixMillis};

use crate::{Keyspace, Modifier, Prefix, RecordError, State, TypedKey, apply::view::View, key};

const LIFETIME: Duration = Duration::from_mins(5);
/// The most copies that one tick deletes.
const SWEPT_MAX: usize = 10_000;

pub(crate) fn keep(view: &mut View<'_>, caller: TokenId, request: RequestId) {
    for modifier in view.modifiers {
        if let Modifier::KeepTokenCopy(sealed) = modifier {
            view.put(key::TokenCopy { issued: view.time, caller, request }, sealed);
        }
    }
}

/// Removes the expired copies, and those that a reset of log time has left in the future.
pub(crate) fn sweep(view: &mut View<'_>) {
    for copy in view.state.keys_of::<key::TokenCopy>(&Prefix::keyspace(Keyspace::TokenCopy)).take(SWEPT_MAX) {
        if is_valid(copy.issued, view.time) {
            break;
        }
        view.delete(copy);
    }
}

fn is_valid(issued: UnixMillis, now: UnixMillis) -> bool {
    (issued..issued.plus(LIFETIME)).contains(&now)
}

impl State {
    /// Returns the encrypted token for a retry. A caller that was rolled gets none, because it may have been stolen.
    pub fn token_copy(
        &self,
        caller: TokenId,
        request: RequestId,
        issued: UnixMillis,
        now: UnixMillis,
    ) -> Result<Option<Vec<u8>>, RecordError> {
        if self.is_rolled(caller) || !is_valid(issued, now.max(self.time)) {
            return Ok(None);
        }
        self.read_control(key::TokenCopy { issued, caller, request })
    }

    /// Whether the token was replaced, and works only for its grace period.
    pub fn is_rolled(&self, token: TokenId) -> bool {
        self.stored(&TypedKey::TokenRolled { token }.encode()).is_some()
    }
}
