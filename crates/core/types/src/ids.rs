//! Identifiers: random 128-bit ids that are shown as 32 lower-case hex digits, node numbers, and SHA-256 hashes.

use std::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};

/// The text is not an id: it has the wrong length, or a character that is not a hex digit. The message leaves out the
/// text, which may be a token that was pasted where its id belongs.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("not {what}: expected {form}, got {got} characters")]
pub struct ParseIdError {
    what: &'static str,
    form: &'static str,
    got: usize,
}

fn parse_hex<const N: usize>(what: &'static str, text: &str) -> Result<[u8; N], ParseIdError> {
    let form = if N == 16 { "32 hex digits" } else { "64 hex digits" };
    let mut bytes = [0; N];
    hex::decode_to_slice(text, &mut bytes).map_err(|_| ParseIdError { what, form, got: text.chars().count() })?;
    Ok(bytes)
}

macro_rules! bytes_id {
    ($(#[$doc:meta])* $name:ident, $len:literal, $what:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        pub struct $name([u8; $len]);

        impl $name {
            /// Takes the raw bytes. Every bit pattern is a valid id.
            pub const fn from_bytes(bytes: [u8; $len]) -> Self {
                Self(bytes)
            }

            /// Returns the raw bytes, in the order of the hex digits.
            pub const fn as_bytes(&self) -> &[u8; $len] {
                &self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                const { assert!(usize::is_multiple_of($len, 16)) };
                self.0.as_chunks::<16>().0.iter().try_for_each(|part| write!(f, "{:032x}", u128::from_be_bytes(*part)))
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!(stringify!($name), "({})"), self)
            }
        }

        impl FromStr for $name {
            type Err = ParseIdError;
            fn from_str(text: &str) -> Result<Self, ParseIdError> {
                parse_hex($what, text).map(Self)
            }
        }
    };
}

bytes_id!(
    /// Identifies a cluster permanently. Signed and sealed data includes it, so other clusters reject that data.
    ClusterId,
    16,
    "a cluster id"
);
bytes_id!(
    /// Names an account, which owns stores, consumers and quotas.
    AccountId,
    16,
    "an account id"
);
bytes_id!(
    /// Names a store, unique over all accounts.
    StoreId,
    16,
    "a store id"
);
bytes_id!(
    /// Names a secret, unique over all stores. It is never reused, so a deleted secret's bindings match no new one.
    SecretId,
    16,
    "a secret id"
);
bytes_id!(
    /// Names one encrypted value. It is random, because encryption needs the id before the value has a version number.
    ValueId,
    16,
    "a value id"
);
bytes_id!(
    /// Names a data-encryption key (DEK) of one account.
    DekId,
    16,
    "a data key id"
);
bytes_id!(
    /// Names the root key that wrapped a KEK epoch.
    RootKeyId,
    16,
    "a root key id"
);
bytes_id!(
    /// Names an API token or a consumer token. Unlike the token itself, this id is public.
    TokenId,
    16,
    "a token id"
);
bytes_id!(
    /// Names a request. A caller sends the same id again with a retry, so that it is not taken for a new request.
    RequestId,
    16,
    "a request id"
);
bytes_id!(
    /// A version of a worker. It is derived from the content, so identical uploads have the same version.
    WorkerVersionId,
    16,
    "a worker version id"
);
bytes_id!(
    /// Names a deployment, which selects the versions of a worker that serve requests.
    DeploymentId,
    16,
    "a deployment id"
);
bytes_id!(
    /// A SHA-256 hash. The hashed bytes carry a label and lengths, so that hashes of different kinds of data never
    /// match.
    Hash,
    32,
    "a hash"
);

impl Hash {
    /// The first link of each hash chain names this hash as its predecessor.
    pub const ZERO: Self = Self([0; 32]);
}

/// The number of a node in the replicated registry of nodes. It is never reused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct NodeId(u64);

impl NodeId {
    /// Wraps a number from the registry.
    pub const fn new(number: u64) -> Self {
        Self(number)
    }

    /// Returns the number in the registry.
    pub const fn get(self) -> u64 {
        self.0
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl FromStr for NodeId {
    type Err = ParseIdError;
    fn from_str(text: &str) -> Result<Self, ParseIdError> {
        text.parse().map(Self).map_err(|_| ParseIdError {
            what: "a node id",
            form: "a decimal number",
            got: text.chars().count(),
        })
    }
}

impl ValueId {
    /// Returns the first 8 bytes as a number, which is enough to distinguish the values of one secret.
    pub fn tag(&self) -> u64 {
        self.0.iter().take(8).fold(0, |tag, byte| tag << 8 | u64::from(*byte))
    }
}

/// Writes the 32 digits of an id as a UUID.
pub fn uuid_of(id: &str) -> String {
    match (id.get(..8), id.get(8..12), id.get(12..16), id.get(16..20), id.get(20..)) {
        (Some(a), Some(b), Some(c), Some(d), Some(e)) => format!("{a}-{b}-{c}-{d}-{e}"),
        _ => id.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn id_text_round_trips() {
        let id = StoreId::from_bytes(*b"0123456789abcdef");
        assert_eq!(id.to_string(), "30313233343536373839616263646566");
        assert_eq!(id.to_string().parse(), Ok(id));
    }

    #[test]
    fn invalid_id_error_states_expected_format() {
        for text in [
            "",
            "30",
            "zz313233343536373839616263646566",
            "+0313233343536373839616263646566",
            "3031323334353637383961626364656é",
        ] {
            let error = text.parse::<StoreId>().unwrap_err().to_string();
            assert!(error.starts_with("not a store id: expected 32 hex digits"), "{text}: {error}");
        }
    }
}
