//! An operation declares the right that it needs. Its function then says only where the caller must have that right:
//! `caller.require(store.reach())`. An operation that makes a command takes the right from the kind of that command, so
//! it cannot differ from what `apply` demands.
//!
//! `docs/reference/permissions.md` is made from the declarations, and `tests/tests/clients/matrix.rs` tries every call
//! and route as every role.

use state::Right;

/// Says what a caller must have. If the caller may not know about an account, the response is always "not found".
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    /// The caller needs this right within reach of what is touched.
    Of(Right),
    /// The caller needs this right in the whole cluster.
    Everywhere(Right),
    /// The caller needs this right somewhere, and sees only what lies there. Without it, the node does not even look
    /// for what the call names.
    Somewhere(Right),
    /// Only callers with the first right find the target. They need the second right to change it.
    OfSeen(Right, Right),
    /// The caller needs a valid token, and sees what lies within its reach.
    Known,
    /// The caller may be a stranger. The operation checks a proof of its own, such as a join token.
    OwnProof,
}

impl Need {
    pub const fn right(self) -> Option<Right> {
        match self {
            Self::Of(right) | Self::Everywhere(right) | Self::Somewhere(right) | Self::OfSeen(_, right) => Some(right),
            Self::Known | Self::OwnProof => None,
        }
    }
}
