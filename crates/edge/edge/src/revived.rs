//! Notices consumer tokens that this edge knew to be revoked, and that a restore has made valid again.
//!
//! A restore cannot repeat a revocation that only an edge which was off at the time holds. Nor can the control plane
//! act on it later, because it no longer trusts the former signers. So the edge tells the operator.

use parking_lot::Mutex;
use state::{Keyspace, Prefix, Propagated, TypedKey};
use types::UnixMillis;

/// A node's report has little room. The log names all tokens.
const NAMED_MAX: usize = 2;

/// The hashes of the tokens.
#[derive(Default)]
pub(crate) struct RevivedTokens(Mutex<Vec<[u8; 32]>>);

impl RevivedTokens {
    /// `before` had every token that was created up to `known_until`, unless it was revoked.
    pub(crate) fn compare(&self, before: &Propagated, known_until: UnixMillis, restored: &Propagated) {
        for (key, _) in restored.scan(&Prefix::keyspace(Keyspace::ConsumerToken)) {
            if let Ok(TypedKey::ConsumerToken { hash }) = key.decode()
                && let Ok(None) = before.consumer_by_token(hash)
                && let Ok(Some(token)) = restored.consumer_by_token(hash)
                && token.created < known_until
                && token.expires.is_none_or(|expires| expires > known_until)
            {
                tracing::warn!(consumer = %token.consumer, token = %token.token_id, "a restore undid a revocation");
                self.0.lock().push(hash);
            }
        }
    }

    /// Names those that are still valid in `state`.
    pub(crate) fn describe(&self, state: &Propagated) -> String {
        let hashes = self.0.lock();
        let mut valid = hashes.iter().filter_map(|hash| state.consumer_by_token(*hash).ok()?);
        let mut names: Vec<_> =
            valid.by_ref().take(NAMED_MAX).map(|token| format!("{} {}", token.consumer, token.token_id)).collect();
        if valid.next().is_some() {
            names.push("and more in its log".to_owned());
        }
        names.join(", ")
    }
}
