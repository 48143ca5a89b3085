//! Joining: a node exchanges a token for a registry entry and its first certificate.
//!
//! The caller has already generated and stored the keys. The control plane records which key used which token, so after
//! a lost response the node retries with the same key and gets the same id. The response is checked against the token
//! and the key before anything is written. The certificate is written last.

use std::{io, time::Duration};

use futures::future::BoxFuture;
use runtime::{
    SecretFileError,
    config::HostPort,
    read_secret_file,
    tls::{
        ClientTls, PeerCertificate, PeerIdentity, authority_fingerprint, certificates_pem, serving_certificate_path,
    },
    write_checked_file, write_secret_file,
};
use seal::{JoinToken, NodeKeyPair, NodePublicKey};
use seams::{Clock, Disk, Entropy};
use state::record::{NodeRole, SignerSetRecord};
use types::{Backoff, ClusterId, NodeId, NodeName, UnixMillis};
use wire::internal::{
    ControlNode, DescribeJoinReply, DescribeJoinRequest, EnrolledRole, JoinReply, JoinRequest,
    enrol_client::EnrolClient,
};
use zeroize::Zeroizing;

use crate::{
    EnrolError, Layout, NodeKey, Peer, Peers, Proof,
    attempt::{AttemptError, await_response, jittered},
};

/// The initial retry delay when no endpoint can be reached. The delay doubles with each retry.
const RETRY_MIN: Duration = Duration::from_millis(250);
const RETRY_MAX: Duration = Duration::from_secs(10);

pub struct JoinOptions<'a> {
    /// The files in which the identity will be stored.
    pub layout: &'a Layout,
    pub proof: Proof<'a>,
    /// The control nodes, which are tried in order.
    pub endpoints: &'a [HostPort],
    /// The node's role. The token must be for the same role.
    pub role: NodeRole,
    /// The requested node name.
    pub name: &'a NodeName,
    /// Whether to take over the name of an edge that no longer exists.
    pub replace: bool,
    /// The names requested for the certificate.
    pub names: &'a [String],
    /// The address at which others will reach the node. Only control nodes have one.
    pub address: Option<&'a HostPort>,
    pub key: &'a NodeKey,
    pub envelope_key: &'a NodePublicKey,
    /// The public half of the key that signs the feed. Only control nodes have one.
    pub signing_key: Option<[u8; 32]>,
    pub clock: &'a dyn Clock,
    pub entropy: &'a dyn Entropy,
    /// The disk on which the identity will be stored.
    pub disk: &'a dyn Disk,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Joined {
    pub cluster: ClusterId,
    pub node: NodeId,
    /// The control nodes of the cluster.
    pub peers: Peers,
}

/// Reads a join token from a file of mode 0600.
///
/// # Errors
/// [`EnrolError::File`], or [`EnrolError::Token`] if the file holds no token.
pub fn read_token(path: &std::path::Path) -> Result<JoinToken, EnrolError> {
    let bytes = Zeroizing::new(read_secret_file(path)?);
    let unusable = |detail: String| EnrolError::Token { path: path.to_owned(), detail };
    let text = Zeroizing::new(types::decode_text(&bytes).map_err(|error| unusable(error.to_string()))?);
    JoinToken::parse(text.trim()).map_err(|error| unusable(error.to_string()))
}

/// Reads the envelope key pair from an unencrypted file, or generates and writes one if the file does not exist.
pub fn envelope_key(path: &std::path::Path, entropy: &dyn Entropy) -> Result<NodeKeyPair, EnrolError> {
    match read_secret_file(path) {
        Ok(bytes) => NodeKeyPair::from_file_bytes(&Zeroizing::new(bytes))
            .map_err(|error| EnrolError::Corrupt { path: path.to_owned(), detail: error.to_string() }),
        Err(SecretFileError::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => {
            let pair = NodeKeyPair::generate(entropy)?;
            write_secret_file(path, &pair.to_file_bytes())?;
            Ok(pair)
        }
        Err(error) => Err(error.into()),
    }
}

/// Joins the cluster that the join token or pin file identifies. Keeps retrying while no endpoint can be reached. A
/// cancelled call leaves no file behind.
///
/// # Errors
/// [`EnrolError::Rejected`] if the control plane rejects the node, [`EnrolError::Nowhere`] if no endpoint presents the
/// pinned CA and cluster, and [`EnrolError::Reply`] if the response is invalid. File I/O can also fail.
pub fn join<'a>(options: &'a JoinOptions<'a>) -> BoxFuture<'a, Result<Joined, EnrolError>> {
    Box::pin(async move {
        let layout = options.layout;
        layout.make_dirs(options.disk)?;

        let request = JoinRequest {
            certificate_request: options.key.request(options.names)?,
            name: options.name.to_string(),
            envelope_key: options.envelope_key.encode(),
            feature_level: crate::feature_level().get(),
            signing_key: options.signing_key.map(|key| key.to_vec()).unwrap_or_default(),
            address: options.address.map(ToString::to_string).unwrap_or_default(),
            software: env!("CARGO_PKG_VERSION").to_owned(),
            role: encode_role(options.role).into(),
            replace: options.replace,
            ..Default::default()
        };

        let pin = options.proof.pin();
        let tls = ClientTls::joining(pin.cluster, pin.ca)?.for_node_calls();
        let (endpoint, reply) = retry_until_admitted(options, &tls, &request).await?;

        let checked = CheckedReply::check(options, endpoint, &reply)?;
        checked.write_files(layout)?;
        tracing::info!(
            cluster = %checked.joined.cluster,
            node = %checked.joined.node,
            name = reply.name,
            at = %endpoint,
            "joined the cluster"
        );
        Ok(checked.joined)
    })
}

/// Checks a token without consuming it, and returns the first response with its endpoint. Retries until `timeout`. With
/// the certificate of a node that has `joined`, the response says whether that node was removed.
pub fn describe_token<'a>(
    token: &'a JoinToken,
    joined: Option<&'a PeerCertificate>,
    endpoints: &'a [HostPort],
    clock: &'a dyn Clock,
    timeout: Duration,
) -> BoxFuture<'a, Result<(HostPort, DescribeJoinReply), EnrolError>> {
    Box::pin(async move {
        let tls = ClientTls::joining(token.cluster(), token.ca())?.for_node_calls();
        let deadline = clock.monotonic().saturating_add(timeout);

        loop {
            let mut attempts = Vec::new();
            let mut is_retryable = false;
            for endpoint in endpoints {
                let request = DescribeJoinRequest {
                    token: token.expose_secret().to_vec(),
                    node_id: joined.and_then(|joined| joined.identity.node()).map_or(0, NodeId::get),
                    node_key: joined.map(|joined| joined.public_key.clone()).unwrap_or_default(),
                };
                match await_response(clock, EnrolClient::new(tls.channel(endpoint)).describe(request)).await {
                    Ok(reply) => return Ok((endpoint.clone(), reply)),
                    Err(AttemptError::Rejected(_, message)) => {
                        return Err(EnrolError::Rejected { endpoint: endpoint.to_string(), message });
                    }
                    Err(failed) => {
                        is_retryable |= matches!(failed, AttemptError::Retryable(_));
                        attempts.push(failed.describe(endpoint));
                    }
                }
            }

            if !is_retryable || clock.monotonic() >= deadline {
                return Err(EnrolError::Nowhere { what: "checking the join token", attempts: attempts.join("; ") });
            }
            clock.sleep(RETRY_MIN).await;
        }
    })
}

/// Tries the endpoints in order, with backoff between rounds, until one admits the node.
async fn retry_until_admitted<'a>(
    options: &JoinOptions<'a>,
    tls: &ClientTls,
    request: &JoinRequest,
) -> Result<(&'a HostPort, JoinReply), EnrolError> {
    let mut backoff = Backoff::new(RETRY_MIN, RETRY_MAX);
    loop {
        let request = options.proof.add_to(request.clone())?;
        let mut attempts = Vec::new();
        let mut any_trusted = options.endpoints.is_empty();
        for endpoint in options.endpoints {
            let mut client = EnrolClient::new(tls.channel(endpoint));
            match await_response(options.clock, client.join(request.clone())).await {
                Ok(reply) => return Ok((endpoint, reply)),
                Err(AttemptError::Rejected(_, message)) => {
                    return Err(EnrolError::Rejected { endpoint: endpoint.to_string(), message });
                }
                Err(failed) => {
                    any_trusted |= !matches!(failed, AttemptError::Untrusted(_));
                    attempts.push(failed.describe(endpoint));
                }
            }
        }

        let attempts = attempts.join("; ");
        if !any_trusted || options.endpoints.is_empty() {
            let what = match options.proof {
                Proof::JoinToken(_) => "joining (is the token for this cluster, and are these its control nodes?)",
                Proof::Pod { .. } => {
                    "joining (is join.pin_file from this cluster's current CA, and are these its control nodes?)"
                }
            };
            return Err(EnrolError::Nowhere { what, attempts });
        }

        let wait = backoff.next_pause();
        tracing::warn!(attempts, again_in = ?wait, "no control node has admitted this node yet");
        options.clock.sleep(jittered(options.entropy, wait)).await;
    }
}

const fn encode_role(role: NodeRole) -> EnrolledRole {
    match role {
        NodeRole::Control => EnrolledRole::Control,
        NodeRole::Edge => EnrolledRole::Edge,
        NodeRole::Relay => EnrolledRole::Relay,
    }
}

/// A response that has passed every check.
struct CheckedReply {
    joined: Joined,
    authority: Vec<u8>,
    certificates: Vec<Vec<u8>>,
    signers: SignerSetRecord,
    serving: Vec<u8>,
}

impl CheckedReply {
    fn check(options: &JoinOptions<'_>, endpoint: &HostPort, reply: &JoinReply) -> Result<Self, EnrolError> {
        let invalid = |detail: &str| EnrolError::Reply { endpoint: endpoint.to_string(), detail: detail.to_owned() };
        let pin = options.proof.pin();
        let cluster = pin.cluster;
        let node = NodeId::new(reply.node);

        let certificates: Vec<Vec<u8>> = reply.certificates.iter().map(|der| der.to_vec()).collect();
        let leaf = PeerCertificate::read(certificates.first().ok_or_else(|| invalid("it contains no certificate"))?)?;
        if leaf.identity != (PeerIdentity::Node { cluster, node }) || leaf.public_key != options.key.public_key() {
            return Err(invalid("the certificate is for another node or key"));
        }
        check_clock(options.clock.wall(), &leaf, endpoint)?;

        // Several certificates can have the pinned CA's key. Take the last, because the earlier ones are cross-signed
        // by former CAs.
        let authority = certificates.iter().rfind(|der| authority_fingerprint(der) == Some(pin.ca));
        let authority = authority
            .ok_or_else(|| invalid("it does not contain the CA pinned by the token or join.pin_file"))?
            .clone();

        let signers =
            SignerSetRecord::decode(&reply.signer_set_encoded).map_err(|error| invalid(&error.to_string()))?;
        if signers.hash(cluster) != pin.signers {
            return Err(invalid("its signer set does not match the one pinned by the token"));
        }

        let peers = Peers(reply.control_nodes.iter().map(to_peer).collect());
        Ok(Self {
            joined: Joined { cluster, node, peers },
            authority,
            certificates,
            signers,
            serving: reply.serving_certificate.to_vec(),
        })
    }

    /// Writes all files, the certificate last.
    fn write_files(&self, layout: &Layout) -> Result<(), EnrolError> {
        write_checked_file(&layout.tls.ca, certificates_pem([self.authority.as_slice()]).as_bytes())?;
        write_checked_file(&layout.signers, &self.signers.encode())?;
        self.joined.peers.write(&layout.peers)?;
        write_certificates(layout, &self.certificates, &self.serving)
    }
}

pub(crate) fn to_peer(node: &ControlNode) -> Peer {
    Peer { node: NodeId::new(node.node), address: node.address.clone(), public_key: node.public_key.to_vec() }
}

/// Writes the serving certificate, if any, and then the node's certificate chain.
fn write_certificates(layout: &Layout, certificates: &[Vec<u8>], serving: &[u8]) -> Result<(), EnrolError> {
    if !serving.is_empty() {
        write_checked_file(&serving_certificate_path(&layout.tls), certificates_pem([serving]).as_bytes())?;
    }
    let pem = certificates_pem(certificates.iter().map(Vec::as_slice));
    Ok(write_checked_file(&layout.tls.cert, pem.as_bytes())?)
}

/// Checks that a new certificate is valid now. If it is not, a clock is wrong.
pub(crate) fn check_clock(
    now: UnixMillis,
    leaf: &PeerCertificate,
    endpoint: &impl std::fmt::Display,
) -> Result<(), EnrolError> {
    if leaf.not_before <= now && !leaf.is_expired(now) {
        return Ok(());
    }

    let detail = format!(
        "the new certificate is valid from {} to {} (ms since 1970), but this machine's clock is at {}: correct \
         the clocks of both machines",
        leaf.not_before.get(),
        leaf.not_after.get(),
        now.get()
    );
    Err(EnrolError::Reply { endpoint: endpoint.to_string(), detail })
}

#[cfg(test)]
mod tests {
    use runtime::{
        RealDisk,
        config::TlsFiles,
        tls::{Issuer, Leaf, Validity},
    };
    use seams::sim::{ManualClock, SimEntropy};
    use state::record::MemberKey;
    use types::UnixMillis;

    use super::*;

    const NOW: UnixMillis = UnixMillis::new(1_800_000_000_000);
    const DAY: Duration = Duration::from_secs(86_400);
    const CLUSTER: ClusterId = ClusterId::from_bytes([1; 16]);

    /// Builds a join response whose certificate is signed by `issuer`.
    fn reply(issuer: &Issuer, key: &NodeKey, cluster: ClusterId, certified: u64, at: UnixMillis) -> JoinReply {
        let identity = PeerIdentity::Node { cluster, node: NodeId::new(certified) };
        let leaf = Leaf {
            identity: &identity,
            role: None,
            public_key: &key.public_key(),
            names: &[],
            validity: Validity::lease(at, DAY),
        };

        JoinReply {
            node: 7,
            cluster: cluster.as_bytes().to_vec().into(),
            certificates: vec![issuer.issue(&leaf).unwrap().into(), issuer.certificate().to_vec().into()],
            signer_set_encoded: signers(1).encode(),
            control_nodes: vec![ControlNode {
                node: 1,
                name: "control-1".into(),
                public_key: b"k".to_vec().into(),
                address: "c:1".into(),
            }],
            name: "edge-1".into(),
            role: EnrolledRole::Edge.into(),
            ..Default::default()
        }
    }

    fn signers(key: u8) -> SignerSetRecord {
        SignerSetRecord {
            version: 1,
            threshold: 1,
            keys: vec![MemberKey { node: NodeId::new(1), key: [key; 32] }],
            signatures: Vec::new(),
        }
    }

    #[test]
    fn join_response_must_match_token_and_node_key() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join("identity").join(name);
        let layout = Layout {
            tls: TlsFiles { cert: at("node.pem"), key: at("node.key"), ca: at("ca.pem") },
            envelope_key: at("envelope.key"),
            signing_key: None,
            signers: at("signers"),
            peers: at("peers"),
        };

        let clock = ManualClock::at(NOW);
        let entropy = SimEntropy::new(1);
        let (issuer, _) = Issuer::create("CA", Validity::lease(NOW, DAY)).unwrap();
        let (other_ca, _) = Issuer::create("another CA", Validity::lease(NOW, DAY)).unwrap();
        let token = JoinToken::generate(&entropy, CLUSTER, issuer.fingerprint(), signers(1).hash(CLUSTER));
        let key = NodeKey::generate().unwrap();
        let other = NodeKey::generate().unwrap();
        let name = "edge-1".parse().unwrap();
        let endpoint = "control-1:7400".parse().unwrap();
        let pair = NodeKeyPair::generate(&entropy).unwrap();

        let options = JoinOptions {
            key: &key,
            envelope_key: pair.public(),
            layout: &layout,
            proof: Proof::JoinToken(&token),
            endpoints: &[],
            role: NodeRole::Edge,
            name: &name,
            replace: false,
            names: &[],
            address: None,
            signing_key: None,
            clock: &clock,
            entropy: &entropy,
            disk: &RealDisk,
        };

        let good = reply(&issuer, &key, CLUSTER, 7, NOW);
        let other_cluster = ClusterId::from_bytes([2; 16]);
        let invalid = [
            ("no certificate", JoinReply { certificates: Vec::new(), ..good.clone() }, "contains no certificate"),
            ("another key", reply(&issuer, &other, CLUSTER, 7, NOW), "another node or key"),
            ("another node", reply(&issuer, &key, CLUSTER, 8, NOW), "another node or key"),
            ("another cluster", reply(&issuer, &key, other_cluster, 7, NOW), "another node or key"),
            ("another CA", reply(&other_ca, &key, CLUSTER, 7, NOW), "does not contain the CA"),
            (
                "other signers",
                JoinReply { signer_set_encoded: signers(2).encode(), ..good.clone() },
                "does not match the one pinned",
            ),
            ("no signers", JoinReply { signer_set_encoded: Vec::new().into(), ..good.clone() }, "invalid response"),
            ("a clock that is behind", reply(&issuer, &key, CLUSTER, 7, NOW.plus(DAY)), "clocks"),
            ("a clock that is ahead", reply(&issuer, &key, CLUSTER, 7, UnixMillis::new(0)), "clocks"),
        ];
        for (what, reply, expected) in invalid {
            let error =
                CheckedReply::check(&options, &endpoint, &reply).err().unwrap_or_else(|| panic!("{what} was accepted"));
            assert!(error.to_string().contains(expected), "{what}: {error}");
        }

        let checked = CheckedReply::check(&options, &endpoint, &good).unwrap();
        layout.make_dirs(&RealDisk).unwrap();
        assert!(!layout.is_enrolled());

        checked.write_files(&layout).unwrap();
        assert!(layout.is_enrolled());
        assert_eq!(
            layout.certificate().unwrap().identity,
            PeerIdentity::Node { cluster: CLUSTER, node: NodeId::new(7) }
        );
        assert_eq!(Peers::read(&layout.peers).unwrap().find(NodeId::new(1)).unwrap().address, "c:1");
    }
}
