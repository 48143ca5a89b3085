//! Lets peers recognise a node after it has replaced its identity key.
//!
//! Each previous key signs the new key, and the node's certificates carry these signatures, called *endorsements*. A
//! peer that still knows an old key, such as an edge that was offline, therefore accepts the new key. A peer that knows
//! the new key rejects old keys, because a new key never endorses an old one. The CA is not involved, because its key
//! could be taken from an old disk.

use rcgen::CustomExtension;
use x509_parser::{certificate::X509Certificate, der_parser::der::parse_der_octetstring};

use super::{TlsError, TlsIdentity, is_signed_by_node, signature::sign_with};

const LABEL: &[u8] = b"cinnabar node key endorsement v1\0";
/// The maximum number of endorsements in a certificate. A peer can still recognise a node after missing this many
/// replacements of the node's key.
const COUNT_MAX: usize = 16;
/// The maximum size of one signature, enough for an 8,192-bit RSA key.
const BYTES_MAX: usize = 1024;
/// The OID of the certificate extension that holds the endorsements. It is a random GUID under the prefix that
/// Microsoft offers for public use. The standard prefix for GUIDs, 2.25, needs a number too large for Go's certificate
/// parser.
const OID: &[u64] = &[1, 2, 840, 113_556, 1, 8000, 2554, 49_617, 23_108, 7731, 19_342, 41_230, 9_412_667, 5_120_983];

/// Signatures of a node's previous keys over its current key. They are untrusted until [`Endorsements::link`] has
/// verified one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Endorsements(Vec<Vec<u8>>);

impl Endorsements {
    pub fn new<'a>(signatures: impl IntoIterator<Item = &'a [u8]>) -> Self {
        Self(
            signatures
                .into_iter()
                .take(COUNT_MAX)
                .filter(|signature| signature.len() <= BYTES_MAX)
                .map(<[u8]>::to_vec)
                .collect(),
        )
    }

    /// Signs the identity's newest public key with its previous keys.
    pub fn sign(identity: &TlsIdentity, newest: &[u8]) -> Result<Self, TlsError> {
        let previous = identity.load_keys()?.into_iter().skip(1).take(COUNT_MAX);
        Ok(Self(previous.filter_map(|key| sign_with(&*key, &[LABEL, newest].concat())).collect()))
    }

    pub fn signatures(&self) -> &[Vec<u8>] {
        &self.0
    }

    /// Whether `key` equals `known` or is endorsed by it.
    pub fn link(&self, known: &[u8], key: &[u8]) -> bool {
        known == key || self.0.iter().any(|signature| is_signed_by_node(known, &[LABEL, key].concat(), signature))
    }

    /// The extension is a DER octet string that contains a nested octet string for each signature.
    pub(super) fn to_extension(&self) -> Option<CustomExtension> {
        let all: Vec<u8> = self.0.iter().flat_map(|signature| encode_octets(signature)).collect();
        (!all.is_empty()).then(|| CustomExtension::from_oid_content(OID, encode_octets(&all)))
    }

    pub(super) fn read(certificate: &X509Certificate<'_>) -> Self {
        let found = certificate
            .iter_extensions()
            .find(|extension| extension.oid.iter().is_some_and(|arcs| arcs.eq(OID.iter().copied())));
        let mut all = found.and_then(|extension| take_octets(&mut { extension.value })).unwrap_or_default();
        Self::new(std::iter::from_fn(|| take_octets(&mut all)))
    }
}

fn encode_octets(bytes: &[u8]) -> Vec<u8> {
    match (bytes.len() as u16).to_be_bytes() {
        [0, low @ ..0x80] => [&[4, low], bytes].concat(),
        [0, low] => [&[4, 0x81, low], bytes].concat(),
        [high, low] => [&[4, 0x82, high, low], bytes].concat(),
    }
}

fn take_octets<'a>(der: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (rest, object) = parse_der_octetstring(der).ok()?;
    *der = rest;
    object.as_slice().ok()
}
