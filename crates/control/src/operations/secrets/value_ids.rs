//! Ids of values, by which a writer can recognise its own value.
//!
//! A job may set the same value every night. This must not push out older versions, so the node has to notice that the
//! current value is the caller's own. It must not tell anybody else, because that caller could find out the value by
//! guessing. So one half of each id depends on the writer's token. Each run of a job has a login of its own, so all
//! logins of one rule count as one writer. People who share a rule do not.
//!
//! ```text
//! offset  bytes  content of the id
//! 0       8      random
//! 8       8      first bytes of SHA-256 over "cinnabar writer v1", the random bytes, the secret's id and the SHA-256 of the writer's token
//! ```
//!
//! For a login, a hash of its rule's index and time takes the place of the token's.
//!
//! Edges know these ids, but no hash of an operator's token. At most they could find out which rule has written a
//! value.

use sha2::{Digest, Sha256};
use state::{Principal, State};
use types::{SecretId, ValueId};

use crate::core::Core;

/// Makes an id for a value that `writer` sets.
pub(crate) fn generate(core: &Core, state: &State, secret: SecretId, writer: Principal) -> ValueId {
    let mut id = core.entropy.id();
    if let Some(mark) = compute_mark(id, secret, merge_logins(state, writer)) {
        id[8..].copy_from_slice(&mark);
    }
    ValueId::from_bytes(id)
}

pub(crate) fn is_written_by(state: &State, id: ValueId, secret: SecretId, writer: Principal) -> bool {
    has_mark_of(id, secret, merge_logins(state, writer))
}

fn has_mark_of(id: ValueId, secret: SecretId, writer: Principal) -> bool {
    compute_mark(*id.as_bytes(), secret, writer).is_some_and(|mark| id.as_bytes()[8..] == mark)
}

/// Returns the same writer for all logins of a rule. If a record cannot be read, the only harm is one more version.
fn merge_logins(state: &State, writer: Principal) -> Principal {
    let Principal::Operator { token } = writer else { return writer };
    let Ok(Some(rule)) = state.rule_of_login(token) else { return writer };
    let hash = Sha256::new().chain_update(rule.made.get().to_be_bytes()).chain_update(rule.created.get().to_be_bytes());
    Principal::Operator { token: hash.finalize().into() }
}

/// Computes the second half of an id. Only operators can recognise their values, so this returns none for others.
fn compute_mark(id: [u8; 16], secret: SecretId, writer: Principal) -> Option<[u8; 8]> {
    let Principal::Operator { token } = writer else { return None };
    let hash = Sha256::new()
        .chain_update(b"cinnabar writer v1")
        .chain_update(&id[..8])
        .chain_update(secret.as_bytes())
        .chain_update(token);
    hash.finalize().first_chunk().copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_is_known_again_by_its_writer_alone_and_in_its_secret_alone() {
        let secret = SecretId::from_bytes([1; 16]);
        let other = SecretId::from_bytes([2; 16]);
        let writer = Principal::Operator { token: [3; 32] };
        let stranger = Principal::Operator { token: [4; 32] };
        let mut id = [9; 16];
        let own = compute_mark(id, secret, writer).unwrap();
        id[8..].copy_from_slice(&own);
        let id = ValueId::from_bytes(id);
        assert!(has_mark_of(id, secret, writer));
        assert!(
            !has_mark_of(id, secret, stranger)
                && !has_mark_of(id, other, writer)
                && !has_mark_of(id, secret, Principal::System)
        );
    }
}
