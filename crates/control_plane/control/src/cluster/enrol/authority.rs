//! The certificate authority (CA): decrypts its key, issues certificates, and creates its successor.

use std::time::Duration;

use enrol::{AUTHORITY_LIFETIME, CertifiedRole, Issuer, Leaf, Validity};
use runtime::tls::{Endorsements, LeafExtras, PeerIdentity};
use seal::{NodePublicKey, Plaintext, open_authority, seal_authority};
use state::{
    AuthorityShare, EnvelopeHolder, RotateAuthority, State,
    record::{AuthorityRecord, EnvelopeRecord, NodeRole, TrustRecord},
};
use types::NodeId;
use wire::{ErrorKind, reason};

use crate::{
    core::Core,
    error::{ApiError, broken, internal},
    keys,
};

/// Identifies CAs created by older versions of `cinnabar dev`. Their certificates carry no roles.
const DEVELOPMENT_CA_PREFIX: &str = "cinnabar development CA ";

/// Returns the CA's record and its decrypted private key.
fn open(core: &Core, state: &State) -> Result<(AuthorityRecord, Plaintext), ApiError> {
    let unavailable = |message: &str| ApiError::new(ErrorKind::Unavailable, message);
    let record = state.authority()?.ok_or_else(|| unavailable("the cluster has no CA yet"))?;
    let envelope = record.envelope(EnvelopeHolder::Node(core.node));
    let envelope =
        envelope.ok_or_else(|| unavailable("this control node may not issue certificates: try another node"))?;

    let pkcs8 =
        open_authority(core.cluster, core.node, &core.enrolment.envelope_key(), &envelope.bytes).map_err(|error| {
            tracing::error!(%error, "cannot decrypt the certificate authority's key with this node's key");
            unavailable("this control node cannot decrypt the CA key: try another node, and check this node's log")
        })?;
    Ok((record, pkcs8))
}

/// Decrypts the CA's key in order to issue one certificate. Drop the result afterwards, so that the key does not stay
/// in memory.
fn open_issuer(core: &Core, state: &State) -> Result<Issuer, ApiError> {
    let (record, pkcs8) = open(core, state)?;
    Issuer::open(&record.certificate, pkcs8.expose()).map_err(not_issued)
}

pub(crate) fn issuing_number(state: &State) -> Result<u32, ApiError> {
    Ok(state.trust()?.map_or(1, |trust| trust.issuing))
}

/// Seals the CA's key for another control node, or for the recovery key.
pub(crate) fn share_key(
    core: &Core,
    state: &State,
    recipient: impl Into<seal::Recipient>,
    key: &NodePublicKey,
) -> Result<AuthorityShare, ApiError> {
    let (_, pkcs8) = open(core, state)?;
    let bytes = seal_authority(&*core.entropy, core.cluster, recipient, key, pkcs8.expose()).map_err(not_issued)?;
    Ok(AuthorityShare { number: issuing_number(state)?, envelope: EnvelopeRecord { bytes } })
}

/// Builds the command that replaces the current CA with a new one. The command is valid only for `state`.
pub(super) fn make_successor(core: &Core, state: &State, terms: TrustOverlap) -> Result<RotateAuthority, ApiError> {
    let (record, pkcs8) = open(core, state)?;
    let current = Issuer::open(&record.certificate, pkcs8.expose()).map_err(not_issued)?;
    if current.name().starts_with(DEVELOPMENT_CA_PREFIX) {
        let message = "this CA was created by an older development cluster and cannot be rotated";
        return Err(ApiError::new(ErrorKind::Precondition, message).with_reason(reason::DEVELOPMENT_AUTHORITY));
    }

    let number = issuing_number(state)?.checked_add(1).ok_or_else(|| broken("the CA's number overflowed"))?;
    let validity = Validity::lease(core.now(), AUTHORITY_LIFETIME);
    let (next, next_key) =
        Issuer::create(&format!("cinnabar CA {} {number}", core.cluster), validity).map_err(not_issued)?;
    let pkcs8 = Plaintext::from_vec(next_key);
    let crossed = current.cross_sign(&next, validity).map_err(not_issued)?;

    // Encrypt the new CA's private key for each recipient. Skip the recovery key if the current CA's private key was
    // not encrypted for it either.
    let mut envelopes = Vec::new();
    for (recipient, key) in keys::recipients::list_first(state, &types::KeyDomain::global(), 0)? {
        if recipient != seal::Recipient::Recovery || record.envelope(EnvelopeHolder::Recovery).is_some() {
            let bytes =
                seal_authority(&*core.entropy, core.cluster, recipient, &key, pkcs8.expose()).map_err(not_issued)?;
            envelopes.push((keys::stored_recipient(recipient), EnvelopeRecord { bytes }));
        }
    }

    let authority = AuthorityRecord { certificate: next.certificate().to_vec(), envelopes };
    Ok(RotateAuthority { number, authority, crossed, keep_ms: terms.keep_ms, drop_after_ms: terms.drop_after_ms })
}

/// How long the previous CA stays trusted.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TrustOverlap {
    /// The minimum time for which the previous CA stays trusted, measured by the timestamps in the Raft log.
    pub(crate) keep_ms: u64,
    /// The maximum time for which the previous CA stays trusted. With `None`, it is trusted as long as a node needs it.
    pub(crate) drop_after_ms: Option<u64>,
}

/// The maximum lifetime of a serving certificate. Apple's TLS clients reject those that last more than 825 days.
const SERVING_LIFETIME_MAX: Duration = Duration::from_secs(820 * 86_400);

/// A node's certificates as DER.
pub(super) struct Issued {
    /// The node certificate, the cross-signed certificates for former CAs, and finally the CA certificate.
    pub(super) chain: Vec<bytes::Bytes>,
    /// The long-lived certificate for the listeners of an edge or relay. A control node needs none, because it can
    /// renew its node certificate by itself, even during an outage.
    pub(super) serving: bytes::Bytes,
}

pub(super) fn certify(
    core: &Core,
    state: &State,
    node: NodeId,
    role: NodeRole,
    public_key: &[u8],
    endorsements: Endorsements,
    names: &[String],
) -> Result<Issued, ApiError> {
    let issuer = open_issuer(core, state)?;
    let identity = PeerIdentity::Node { cluster: core.cluster, node };
    let validity = Validity::lease(core.now(), core.enrolment.lifetime);
    let issue = |validity, is_server_only| {
        let leaf = Leaf { identity: &identity, role: Some(certified_role(role)), public_key, names, validity };
        issuer.issue_with(&leaf, &LeafExtras { endorsements: endorsements.clone(), is_server_only }).map_err(not_issued)
    };
    let leaf = issue(validity, false)?;

    // The serving certificate outlasts the node certificate by the time that an edge may stay offline.
    let offline_max = state
        .settings()?
        .and_then(|settings| settings.edge_offline_max_ms)
        .map_or(Duration::MAX, Duration::from_millis);
    let not_after =
        validity.not_after.plus(offline_max.min(SERVING_LIFETIME_MAX.saturating_sub(core.enrolment.lifetime)));
    let serving = if role == NodeRole::Control { Vec::new() } else { issue(Validity { not_after, ..validity }, true)? };

    tracing::info!(%node, not_after = validity.not_after.get(), "issued a certificate");
    metrics::counter!("cinnabar_control_certificates_issued_total").increment(1);

    let trust = state.trust()?;
    let crossed = trust.iter().flat_map(TrustRecord::crossed).map(bytes::Bytes::copy_from_slice);
    let own = bytes::Bytes::copy_from_slice(issuer.certificate());
    Ok(Issued { chain: std::iter::once(leaf.into()).chain(crossed).chain([own]).collect(), serving: serving.into() })
}

const fn certified_role(role: NodeRole) -> CertifiedRole {
    match role {
        NodeRole::Control => CertifiedRole::Control,
        NodeRole::Edge => CertifiedRole::Edge,
        NodeRole::Relay => CertifiedRole::Relay,
    }
}

fn not_issued(error: impl std::error::Error + 'static) -> ApiError {
    internal("cannot issue a certificate", &error)
}
