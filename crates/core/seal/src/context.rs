//! Builds the associated data that binds sealed and wrapped bytes to their context. The list below has all labels,
//! including those of `backup`, `authority` and `lock`.
//!
//! All associated data, derivation info and HPKE info consists of a label and fields in a fixed order. Each is preceded
//! by its length as two bytes, big-endian. So two different lists of fields never give the same bytes. Different
//! purposes have different labels.
//!
//! ```text
//! label                     fields
//! cinnabar value            format, key domain, account, store, secret id, name, value id, DEK id
//! cinnabar dek wrap         format, cluster, key domain, KEK epoch, account, DEK id
//! cinnabar kek wrap         format, cluster, key domain, KEK epoch, root key id
//! cinnabar kek envelope     format, cluster, key domain, KEK epoch, recipient
//! cinnabar archive key      format, cluster, backup id, recipient
//! cinnabar authority key    format, cluster, recipient
//! cinnabar lock key         format, id of the locked file
//! cinnabar kek commitment   cluster, key domain, KEK epoch
//! cinnabar fingerprint      cluster, key domain, KEK epoch
//! ```
//!
//! A format is one byte. An epoch is four bytes, big-endian. Ids are 16 raw bytes, and names and domains are their
//! UTF-8 text. A recipient is one byte (0 for a node, 1 for the recovery key) and eight bytes, big-endian: the node id,
//! or 0.

use std::fmt;

use types::{
    AccountId, ClusterId, DekId, KekEpoch, KeyDomain, NodeId, RootKeyId, SecretId, SecretName, StoreId, ValueId,
};

use crate::SealError;

/// Identifies a KEK: one epoch of a key domain in a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KekName<'a> {
    pub cluster: ClusterId,
    pub domain: &'a KeyDomain,
    pub epoch: KekEpoch,
}

/// Identifies a DEK for wrapping.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DekName {
    /// The account whose values the DEK seals.
    pub account: AccountId,
    pub dek: DekId,
}

/// Everything that a sealed value is bound to. The value opens only in the context for which it was sealed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ValueContext<'a> {
    pub account: AccountId,
    pub store: StoreId,
    pub secret: SecretId,
    /// The secret's name, which never changes.
    pub name: &'a SecretName,
    /// The value's random id.
    pub value_id: ValueId,
    /// The DEK under which the value is sealed.
    pub dek: DekId,
    /// The key domain whose KEKs wrap that DEK. The epoch is left out, so that rotating a KEK touches no value.
    pub domain: &'a KeyDomain,
}

/// The owner of the key pair that can open an envelope.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Recipient {
    Node(NodeId),
    Recovery,
}

impl Recipient {
    /// Encodes the kind (0 for a node, 1 for the recovery key) and the node id, or 0. Backup headers store these bytes.
    pub fn bytes(self) -> [u8; 9] {
        let (kind, node) = match self {
            Self::Node(node) => (0, node.get()),
            Self::Recovery => (1, 0),
        };
        let mut bytes = [kind; 9];
        bytes[1..].copy_from_slice(&node.to_be_bytes());
        bytes
    }
}

impl fmt::Display for Recipient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(node) => write!(f, "node {node}"),
            Self::Recovery => f.write_str("recovery key"),
        }
    }
}

impl From<NodeId> for Recipient {
    fn from(node: NodeId) -> Self {
        Self::Node(node)
    }
}

impl ValueContext<'_> {
    pub(crate) fn associated_data(&self, format: u8) -> Labelled {
        let mut labelled = Labelled::new("cinnabar value");
        labelled
            .field(&[format])
            .field(self.domain.as_str().as_bytes())
            .field(self.account.as_bytes())
            .field(self.store.as_bytes())
            .field(self.secret.as_bytes())
            .field(self.name.as_str().as_bytes())
            .field(self.value_id.as_bytes())
            .field(self.dek.as_bytes());
        labelled
    }
}

impl KekName<'_> {
    pub(crate) fn dek_wrap(&self, format: u8, name: DekName) -> Labelled {
        let mut labelled = Labelled::new("cinnabar dek wrap");
        self.fields(labelled.field(&[format])).field(name.account.as_bytes()).field(name.dek.as_bytes());
        labelled
    }

    pub(crate) fn root_wrap(&self, format: u8, root: RootKeyId) -> Labelled {
        let mut labelled = Labelled::new("cinnabar kek wrap");
        self.fields(labelled.field(&[format])).field(root.as_bytes());
        labelled
    }

    pub(crate) fn envelope(&self, format: u8, recipient: Recipient) -> Labelled {
        let mut labelled = Labelled::new("cinnabar kek envelope");
        self.fields(labelled.field(&[format])).field(&recipient.bytes());
        labelled
    }

    pub(crate) fn commitment_info(&self) -> Labelled {
        let mut labelled = Labelled::new("cinnabar kek commitment");
        self.fields(&mut labelled);
        labelled
    }

    pub(crate) fn fingerprint_info(&self) -> Labelled {
        let mut labelled = Labelled::new("cinnabar fingerprint");
        self.fields(&mut labelled);
        labelled
    }

    fn fields<'l>(&self, labelled: &'l mut Labelled) -> &'l mut Labelled {
        labelled
            .field(self.cluster.as_bytes())
            .field(self.domain.as_str().as_bytes())
            .field(&self.epoch.get().to_be_bytes())
    }
}

/// The size of the longest associated data, which is a value's: label 16, format 3, domain 65, five ids of 18 each,
/// name 257.
const LABELLED_BYTES_MAX: usize = 16 + 3 + 2 + KeyDomain::BYTES_MAX + 5 * 18 + 2 + SecretName::BYTES_MAX;

/// Encoded associated data: a label and its fields. Stack-allocated, because every lookup builds one.
pub(crate) struct Labelled {
    bytes: [u8; LABELLED_BYTES_MAX],
    /// The total encoded length. Exceeds the buffer only after a bug, which [`Labelled::bytes`] then reports.
    len: usize,
}

impl Labelled {
    pub(crate) fn new(label: &str) -> Self {
        let mut labelled = Self { bytes: [0; LABELLED_BYTES_MAX], len: 0 };
        labelled.field(label.as_bytes());
        labelled
    }

    pub(crate) fn field(&mut self, field: &[u8]) -> &mut Self {
        let end = self.len + 2 + field.len();
        if let (Some(slot), Ok(len)) = (self.bytes.get_mut(self.len..end), u16::try_from(field.len())) {
            slot[..2].copy_from_slice(&len.to_be_bytes());
            slot[2..].copy_from_slice(field);
            self.len = end;
        } else {
            self.len = usize::MAX / 2;
        }
        self
    }

    pub(crate) fn bytes(&self) -> Result<&[u8], SealError> {
        self.bytes.get(..self.len).ok_or(SealError::Defect { operation: "build associated data" })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn associated_data_has_unambiguous_field_boundaries() {
        let encode = |fields: &[&str]| {
            let mut labelled = Labelled::new("l");
            for field in fields {
                labelled.field(field.as_bytes());
            }
            labelled.bytes().unwrap().to_vec()
        };

        assert_eq!(encode(&["ab", ""]), [0, 1, b'l', 0, 2, b'a', b'b', 0, 0]);
        assert_ne!(encode(&["ab", "c"]), encode(&["a", "bc"]));
        assert_ne!(encode(&["ab", ""]), encode(&["ab"]));
    }

    #[test]
    fn associated_data_buffer_fits_the_longest_names() {
        let domain = KeyDomain::new("d".repeat(KeyDomain::BYTES_MAX)).unwrap();
        let name = SecretName::new("n".repeat(SecretName::BYTES_MAX)).unwrap();
        let context = ValueContext {
            account: AccountId::from_bytes([1; 16]),
            store: StoreId::from_bytes([2; 16]),
            secret: SecretId::from_bytes([3; 16]),
            name: &name,
            value_id: ValueId::from_bytes([4; 16]),
            dek: DekId::from_bytes([5; 16]),
            domain: &domain,
        };

        assert_eq!(context.associated_data(1).bytes().unwrap().len(), LABELLED_BYTES_MAX);
        assert!(context.associated_data(1).field(b"").field(b"more").bytes().is_err());
        assert!(Labelled::new("l").field(&[0; 70_000]).field(b"x").bytes().is_err());
    }
}
