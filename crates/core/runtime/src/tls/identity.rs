//! The identity in a certificate.

use std::fmt;

use types::{ClusterId, ConsumerRef, NodeId, UnixMillis};
use x509_parser::{
    extensions::GeneralName,
    prelude::{FromDer, X509Certificate},
};

/// The identity of a node or consumer, written as a SPIFFE id. The trust domain is the cluster id, as 32 hex digits in
/// lower case.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum PeerIdentity {
    /// `spiffe://<cluster>/node/<id>`
    Node {
        cluster: ClusterId,
        /// The node's number in the registry, in decimal digits.
        node: NodeId,
    },
    /// `spiffe://<cluster>/account/<account>/<kind>/<name>`
    Consumer {
        cluster: ClusterId,
        /// The consumer, whose secrets the holder may read.
        consumer: ConsumerRef,
    },
}

/// The role for which the CA certified a node. It is the only organizational unit in the certificate's subject.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum CertifiedRole {
    /// `OU=control`: the node may vote, and clients may send it the tokens of operators.
    Control,
    /// `OU=edge`
    Edge,
    /// `OU=relay`
    Relay,
}

impl CertifiedRole {
    /// The name of the role in a certificate.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Control => "control",
            Self::Edge => "edge",
            Self::Relay => "relay",
        }
    }

    pub fn from_name(name: &str) -> Option<Self> {
        [Self::Control, Self::Edge, Self::Relay].into_iter().find(|role| role.name() == name)
    }
}

/// The content of a verified certificate. It is read once per connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerCertificate {
    pub identity: PeerIdentity,
    /// The role for which the CA certified the node. `None` for a consumer. If a node's certificate has no role, the
    /// node registry decides, and a node that is not in the registry may act in any role.
    pub role: Option<CertifiedRole>,
    /// The public key as DER `SubjectPublicKeyInfo` (RFC 5280, section 4.1.2.7). For a node, it is compared with the
    /// key in the node registry.
    pub public_key: Vec<u8>,
    pub endorsements: super::Endorsements,
    /// The DNS names and addresses in the certificate.
    pub names: Vec<String>,
    pub not_before: UnixMillis,
    /// The expiry time. It is set to zero if a [registered](super::Registered) node presents a certificate from an
    /// untrusted CA, so that the certificate is treated as expired.
    pub not_after: UnixMillis,
}

/// The certificate contains no valid identity.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IdentityError {
    #[error("not an X.509 certificate")]
    NotX509,
    /// The certificate must have exactly one URI among its alternative names.
    #[error("the certificate has {got} URI names; exactly one, a SPIFFE id, is needed")]
    UriNames { got: usize },
    /// The organizational unit is not one of the roles that the CA writes.
    #[error("the certificate's organizational unit is {got:?}; it must be control, edge or relay")]
    Role {
        /// Truncated to 200 characters.
        got: String,
    },
    #[error(
        "{got:?} is not an identity; it must look like spiffe://CLUSTER/node/ID or \
         spiffe://CLUSTER/account/ACCOUNT/KIND/NAME"
    )]
    Form {
        /// The URI, truncated to 200 characters.
        got: String,
    },
}

impl PeerIdentity {
    pub const fn cluster(&self) -> ClusterId {
        match self {
            Self::Node { cluster, .. } | Self::Consumer { cluster, .. } => *cluster,
        }
    }

    /// The node's number, or `None` for a consumer.
    pub const fn node(&self) -> Option<NodeId> {
        match self {
            Self::Node { node, .. } => Some(*node),
            Self::Consumer { .. } => None,
        }
    }

    /// Parses a SPIFFE id. It accepts only the exact form that [`fmt::Display`] writes, so that ids can be compared as
    /// text.
    pub fn parse(uri: &str) -> Result<Self, IdentityError> {
        let reject = || IdentityError::Form { got: uri.chars().take(200).collect() };
        let parts: Vec<&str> = uri.strip_prefix("spiffe://").ok_or_else(reject)?.split('/').collect();
        let parsed = match parts.as_slice() {
            [cluster, "node", id] => parse_node(cluster, id),
            [cluster, "account", account, kind, name] => parse_consumer(cluster, account, kind, name),
            _ => None,
        };
        parsed.filter(|identity| identity.to_string() == uri).ok_or_else(reject)
    }
}

fn parse_node(cluster: &str, id: &str) -> Option<PeerIdentity> {
    Some(PeerIdentity::Node { cluster: cluster.parse().ok()?, node: id.parse().ok()? })
}

fn parse_consumer(cluster: &str, account: &str, kind: &str, name: &str) -> Option<PeerIdentity> {
    let consumer = ConsumerRef { account: account.parse().ok()?, kind: kind.parse().ok()?, name: name.parse().ok()? };
    Some(PeerIdentity::Consumer { cluster: cluster.parse().ok()?, consumer })
}

impl fmt::Display for PeerIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node { cluster, node } => write!(f, "spiffe://{cluster}/node/{node}"),
            Self::Consumer { cluster, consumer } => {
                write!(f, "spiffe://{cluster}/account/{}/{}/{}", consumer.account, consumer.kind, consumer.name)
            }
        }
    }
}

impl PeerCertificate {
    /// True if the certificate has the `known` key, or a newer one of the same node.
    pub fn continues(&self, known: &[u8]) -> bool {
        self.endorsements.link(known, &self.public_key)
    }

    /// True if this certificate allows its owner to act as a control node, which means that its role is `Control` or
    /// unset. Host names in the certificate are not considered.
    pub fn may_control(&self) -> bool {
        self.role.is_none_or(|role| role == CertifiedRole::Control)
    }

    /// True if the certificate has expired. Check this at each call, because a connection may outlive the certificate
    /// that opened it.
    pub fn is_expired(&self, now: UnixMillis) -> bool {
        self.not_after <= now
    }

    /// Reads the first certificate of a PEM file.
    pub fn read_pem(path: &std::path::Path) -> std::io::Result<Self> {
        Self::read(&super::first_certificate(path)?).map_err(std::io::Error::other)
    }

    /// Parses a DER certificate without verifying it. The TLS handshake checks its signature and validity.
    pub fn read(der: &[u8]) -> Result<Self, IdentityError> {
        let (rest, certificate) = X509Certificate::from_der(der).map_err(|_| IdentityError::NotX509)?;
        if !rest.is_empty() {
            return Err(IdentityError::NotX509);
        }

        let names = certificate.subject_alternative_name().map_err(|_| IdentityError::NotX509)?;
        let names = names.map_or(&[][..], |extension| extension.value.general_names.as_slice());
        let uris: Vec<&str> =
            names.iter().filter_map(|name| if let GeneralName::URI(uri) = name { Some(*uri) } else { None }).collect();
        let [uri] = uris.as_slice() else {
            return Err(IdentityError::UriNames { got: uris.len() });
        };
        let identity = PeerIdentity::parse(uri)?;
        let role = read_role(&identity, &certificate)?;

        let millis = |time: x509_parser::time::ASN1Time| {
            UnixMillis::new(u64::try_from(time.timestamp()).unwrap_or(0).saturating_mul(1000))
        };
        Ok(Self {
            identity,
            role,
            public_key: certificate.public_key().raw.to_vec(),
            endorsements: super::Endorsements::read(&certificate),
            names: names.iter().filter_map(host_name).collect(),
            not_before: millis(certificate.validity().not_before),
            not_after: millis(certificate.validity().not_after),
        })
    }
}

/// Reads the role from a node's certificate. The subject of a consumer's certificate is ignored.
fn read_role(
    identity: &PeerIdentity,
    certificate: &X509Certificate<'_>,
) -> Result<Option<CertifiedRole>, IdentityError> {
    if identity.node().is_none() {
        return Ok(None);
    }

    let units: Vec<&str> =
        certificate.subject().iter_organizational_unit().map(|unit| unit.as_str().unwrap_or_default()).collect();
    match units.as_slice() {
        [] => Ok(None),
        [unit] if CertifiedRole::from_name(unit).is_some() => Ok(CertifiedRole::from_name(unit)),
        units => Err(IdentityError::Role { got: units.join(", ").chars().take(200).collect() }),
    }
}

/// Returns the text of a DNS name or an address, which a client can dial.
fn host_name(name: &GeneralName<'_>) -> Option<String> {
    match name {
        GeneralName::DNSName(name) => Some((*name).to_owned()),
        GeneralName::IPAddress(bytes) => {
            let v4 = || <[u8; 4]>::try_from(*bytes).ok().map(|octets| std::net::IpAddr::from(octets).to_string());
            let v6 = || <[u8; 16]>::try_from(*bytes).ok().map(|octets| std::net::IpAddr::from(octets).to_string());
            v4().or_else(v6)
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn identity_text_round_trips() {
        let c = "00112233445566778899aabbccddeeff";
        for text in [
            format!("spiffe://{c}/node/7"),
            format!("spiffe://{c}/account/{c}/worker/web"),
            format!("spiffe://{c}/account/{c}/container/a.b_c-d"),
        ] {
            assert_eq!(PeerIdentity::parse(&text).unwrap().to_string(), text);
        }
    }

    #[test]
    fn noncanonical_identity_is_rejected() {
        let c = "00112233445566778899aabbccddeeff";
        let upper = c.to_uppercase();
        for text in [
            String::new(),
            format!("https://{c}/node/7"),
            format!("spiffe://{c}/node/07"),
            format!("spiffe://{c}/node/+7"),
            format!("spiffe://{c}/node/"),
            format!("spiffe://{c}/node/7/"),
            format!("spiffe://{c}/node/7?x"),
            format!("spiffe://{upper}/node/7"),
            format!("spiffe://{c}/nodes/7"),
            format!("spiffe://{c}:1/node/7"),
            format!("spiffe://user@{c}/node/7"),
            "spiffe://cluster/node/7".into(),
            format!("spiffe://{c}/account/{c}/robot/web"),
            format!("spiffe://{c}/account/{c}/worker/%77eb"),
            format!("spiffe://{c}/account/{c}/worker"),
            format!("spiffe://{c}/account/{upper}/worker/web"),
        ] {
            assert!(PeerIdentity::parse(&text).is_err(), "{text}");
        }
    }
}
