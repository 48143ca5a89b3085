//! Loads an edge's trust anchor: a signer set of the generation in which the edge joined, pinned by its hash.
//!
//! The anchor comes from a control node, and is stored in the file `keys.signers` in one of the formats below. A node
//! that enrols itself writes the file with `runtime::write_checked_file`, which prepends a checksum.
//!
//! ```text
//! 64 hex digits                         the set's hash, as a join token carries it
//! 64 hex digits, space, 64 hex digits   the same, and the recovery key's Ed25519 public half
//! 1, then postcard                      the set's record, as state encodes it
//! ```
//!
//! If the file has no recovery key, the edge learns that key from the first state that it verifies.

use std::path::Path;

use feed::Anchor;
use state::record::SignerSetRecord;
use types::{ClusterId, Hash};

use crate::EdgeError;

pub fn load_anchor(path: &Path, cluster: ClusterId) -> Result<Anchor, EdgeError> {
    let bytes = runtime::read_checked_file(path)
        .map_err(EdgeError::disk("read the initial signer set (keys.signers)", path))?;
    if let Some(anchor) = std::str::from_utf8(&bytes).ok().and_then(parse_hex) {
        return Ok(anchor);
    }

    let set = SignerSetRecord::decode(&bytes)
        .map_err(|error| EdgeError::Signers { path: path.to_owned(), detail: error.to_string() })?;
    Ok(Anchor::from_signer_set(cluster, &set))
}

fn parse_hex(text: &str) -> Option<Anchor> {
    let mut words = text.split_whitespace().map(str::parse::<Hash>);
    let first_signer_set = words.next()?.ok()?;
    let recovery = words.next().transpose().ok()?.map(|key| *key.as_bytes());
    words.next().is_none().then_some(Anchor { first_signer_set, recovery })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use state::record::MemberKey;
    use types::NodeId;

    use super::*;

    #[test]
    fn trust_anchor_loads_from_signer_set_record_or_its_hash() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("signers");
        let cluster = ClusterId::from_bytes([1; 16]);
        let keys = vec![MemberKey { node: NodeId::new(1), key: [2; 32] }];
        let set = SignerSetRecord { version: 1, threshold: 1, keys, signatures: Vec::new() };

        fs::write(&path, set.encode()).unwrap();
        let anchor = load_anchor(&path, cluster).unwrap();
        assert_eq!(anchor, Anchor::from_signer_set(cluster, &set));

        fs::write(&path, format!("{}\n", anchor.first_signer_set)).unwrap();
        assert_eq!(load_anchor(&path, cluster).unwrap(), anchor);

        let recovery = Hash::from_bytes([7; 32]);
        fs::write(&path, format!("{} {recovery}\n", anchor.first_signer_set)).unwrap();
        assert_eq!(load_anchor(&path, cluster).unwrap(), Anchor { recovery: Some([7; 32]), ..anchor });
    }

    #[test]
    fn error_for_invalid_trust_anchor_names_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("signers");
        let cluster = ClusterId::from_bytes([1; 16]);
        let truncated = format!("{} {}", Hash::from_bytes([7; 32]), "77".repeat(31));

        for bytes in [&b""[..], b"nonsense", truncated.as_bytes()] {
            fs::write(&path, bytes).unwrap();
            let error = load_anchor(&path, cluster).unwrap_err().to_string();
            assert!(error.contains("keys.signers") && error.contains(path.to_str().unwrap()), "{error}");
        }

        assert!(load_anchor(&dir.path().join("absent"), cluster).is_err());
    }
}
