//! The private keys of one node. This crate does not parse them: each is held as the bytes of its unencrypted file.

use std::{collections::BTreeMap, fmt, sync::Arc};

use seal::Plaintext;
use serde::{Deserialize, Serialize};

/// Identifies one of a node's private keys. The locked file stores the variant's index, so add new variants at the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum KeyName {
    /// The key of the node's certificate.
    Identity,
    /// Opens the envelopes of key epochs.
    Envelope,
    /// A control node signs the feed with this key.
    Signing,
    /// The data, including the CA key, that `cluster init` leaves for the first start.
    Bootstrap,
}

impl fmt::Display for KeyName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Identity => "node.key",
            Self::Envelope => "envelope.key",
            Self::Signing => "signing.key",
            Self::Bootstrap => "founding",
        })
    }
}

/// A node's private keys by name. Clones share the bytes, which are wiped when the last clone is dropped.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct PrivateKeys(pub(crate) BTreeMap<KeyName, Arc<Plaintext>>);

impl PrivateKeys {
    #[must_use]
    pub fn with(mut self, name: KeyName, bytes: &[u8]) -> Self {
        self.0.insert(name, Arc::new(Plaintext::copy_of(bytes)));
        self
    }

    pub fn get(&self, name: KeyName) -> Option<&Arc<Plaintext>> {
        self.0.get(&name)
    }
}
