//! Value ids that mark who wrote the value.
//!
//! A job may set the same value every night. That must not evict older versions, so the node has to detect that the
//! value is unchanged. Only the original writer may learn the result, because any other caller could use it to test
//! guesses. Half of each id, the *writer mark*, is therefore derived from the writer's token. Each run of a job has its
//! own login, so all jobs that log in through one issuer rule count as one writer. People who sign in through the same
//! rule count as separate writers.
//!
//! ```text
//! offset  bytes  content of the id
//! 0       8      random
//! 8       8      first bytes of SHA-256 over "cinnabar writer v1", the random bytes, the secret's id and the
//!                SHA-256 of the writer's token
//! ```
//!
//! A value from the import of a whole file has "cinnabar import v1" in its hash instead.
//!
//! For a login, a hash of the log index and time of its rule's creation replaces the token's hash. A rolled token keeps
//! the hash that it first had.
//!
//! Edges know these ids, but no hash of an operator's token. At most they could find out which rule has written a
//! value.

use sha2::{Digest, Sha256};
use state::{Principal, State};
use types::{SecretId, ValueId};

use crate::core::Core;

const WRITTEN: &str = "cinnabar writer v1";
const IMPORTED: &str = "cinnabar import v1";

/// Generates an id for a value that `writer` sets.
pub(crate) fn generate(core: &Core, state: &State, secret: SecretId, writer: Principal) -> ValueId {
    generate_marked(core, WRITTEN, secret, identify_writer(state, writer))
}

pub(crate) fn generate_for_import(core: &Core, state: &State, secret: SecretId, writer: Principal) -> ValueId {
    generate_marked(core, IMPORTED, secret, identify_writer(state, writer))
}

fn generate_marked(core: &Core, how: &str, secret: SecretId, writer: Principal) -> ValueId {
    let mut id = core.entropy.id();
    if let Some(mark) = compute_mark(id, how, secret, writer) {
        id[8..].copy_from_slice(&mark);
    }
    ValueId::from_bytes(id)
}

pub(crate) fn is_written_by(state: &State, id: ValueId, secret: SecretId, writer: Principal) -> bool {
    let writer = identify_writer(state, writer);
    [WRITTEN, IMPORTED].into_iter().any(|how| has_mark_of(id, how, secret, writer))
}

pub(crate) fn is_imported_by(state: &State, id: ValueId, secret: SecretId, writer: Principal) -> bool {
    has_mark_of(id, IMPORTED, secret, identify_writer(state, writer))
}

fn has_mark_of(id: ValueId, how: &str, secret: SecretId, writer: Principal) -> bool {
    compute_mark(*id.as_bytes(), how, secret, writer).is_some_and(|mark| id.as_bytes()[8..] == mark)
}

/// Maps all logins of one issuer rule to the same writer, and a rolled token to its first. Read errors are ignored,
/// because at worst an unchanged value gets a new version.
fn identify_writer(state: &State, writer: Principal) -> Principal {
    let Principal::Operator { token } = writer else { return writer };
    let Ok(Some(rule)) = state.rule_of_login(token) else {
        return Principal::Operator { token: state.first_token(token).unwrap_or(token) };
    };
    let hash = Sha256::new().chain_update(rule.made.get().to_be_bytes()).chain_update(rule.created.get().to_be_bytes());
    Principal::Operator { token: hash.finalize().into() }
}

/// Computes the second half of a value id, which identifies the writer. Returns `None` if the writer is not an
/// operator.
fn compute_mark(id: [u8; 16], how: &str, secret: SecretId, writer: Principal) -> Option<[u8; 8]> {
    let Principal::Operator { token } = writer else { return None };
    let hash =
        Sha256::new().chain_update(how).chain_update(&id[..8]).chain_update(secret.as_bytes()).chain_update(token);
    hash.finalize().first_chunk().copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_id_depends_on_writer_and_secret() {
        let secret = SecretId::from_bytes([1; 16]);
        let other_secret = SecretId::from_bytes([2; 16]);
        let writer = Principal::Operator { token: [3; 32] };
        let other_writer = Principal::Operator { token: [4; 32] };

        let mut id = [9; 16];
        let mark = compute_mark(id, WRITTEN, secret, writer).unwrap();
        id[8..].copy_from_slice(&mark);
        let id = ValueId::from_bytes(id);

        assert!(has_mark_of(id, WRITTEN, secret, writer));
        assert!(!has_mark_of(id, WRITTEN, secret, other_writer));
        assert!(!has_mark_of(id, IMPORTED, secret, writer));
        assert!(!has_mark_of(id, WRITTEN, other_secret, writer));
        assert!(!has_mark_of(id, WRITTEN, secret, Principal::System));
    }
}
