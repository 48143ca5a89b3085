//! Follows the links from a trusted recovery key to its successors. A former key is never trusted again.

use state::{
    Propagated, Statement as _,
    record::{RecoveryLink, RecoveryLinksRecord},
};
use types::ClusterId;

use crate::is_valid_signature;

/// A trusted recovery key, and the successors that it has signed for.
pub struct RecoveryKeys(Vec<[u8; 32]>);

impl RecoveryKeys {
    /// `links` may come from anybody.
    pub fn follow(cluster: ClusterId, trusted: [u8; 32], links: &RecoveryLinksRecord) -> Self {
        let mut keys = vec![trusted];
        for RecoveryLink { statement, signature } in links.links.iter().take(RecoveryLinksRecord::KEPT) {
            if keys.last() == Some(&statement.from)
                && statement.cluster == cluster
                && is_valid_signature(&statement.from, &statement.signing_bytes(), signature)
            {
                keys.push(statement.to);
            }
        }
        Self(keys)
    }

    pub fn follow_state(cluster: ClusterId, trusted: [u8; 32], state: &Propagated) -> Self {
        Self::follow(cluster, trusted, &state.recovery_links().unwrap_or_default())
    }

    /// `links` is the result of [`encode_links`].
    pub fn follow_encoded(cluster: ClusterId, trusted: [u8; 32], links: &[u8]) -> Self {
        Self::follow(cluster, trusted, &RecoveryLinksRecord::decode(links).unwrap_or_default())
    }

    pub fn have_signed(&self, bytes: &[u8], signature: &[u8]) -> bool {
        self.0.iter().any(|key| is_valid_signature(key, bytes, signature))
    }

    pub(crate) fn newest(&self) -> Option<[u8; 32]> {
        self.0.last().copied()
    }
}

/// The links that accompany a signature by the recovery key, for a receiver that may know only a former key.
pub fn encode_links(state: &Propagated) -> bytes::Bytes {
    let links = state.recovery_links().ok().filter(|record| !record.links.is_empty());
    links.map(|record| record.encode()).unwrap_or_default()
}
