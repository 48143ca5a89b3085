//! An operation declares the permission that it requires. Its function then only supplies the scope:
//! `caller.require(store.reach())`. An operation that proposes a command takes the permission from the command's kind,
//! so it cannot differ from what `apply` requires.
//!
//! `docs/reference/permissions.md` is generated from the declarations, and `tests/src/support/matrix.rs` tests every
//! call and route with every role.

use state::Right;

/// What an operation requires of its caller. An account that is hidden from the caller is always "not found".
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    /// The caller needs the given permission on the operation's target.
    Of(Right),
    /// The caller needs the given permission cluster-wide.
    Everywhere(Right),
    /// The caller needs the given permission in at least one scope, and sees only the scopes in which it has it. A
    /// caller that has it nowhere is denied before the target is looked up.
    Somewhere(Right),
    /// The caller needs the first permission to see the target, and the second to change it.
    OfSeen(Right, Right),
    /// A valid token. The caller sees what is within its reach.
    Known,
    /// The caller may be unauthenticated. The operation itself checks a credential in the request, such as a join
    /// token.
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
