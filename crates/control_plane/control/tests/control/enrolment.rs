//! Tests how nodes join, renew their certificates, and are revoked.

use std::time::Duration;

use enrol::NodeKey;
use oidc::{LocalIssuer, Purpose};
use runtime::{config::TlsFiles, tls::PeerCertificate};
use seal::{JoinToken, NodeKeyPair};
use seams::{Clock, Entropy};
use serde_json::json;
use state::{CommandBody, KekStep, Principal, Statement, record::KekState};
use tonic::{Request, metadata::MetadataValue, transport::Channel};
use types::{Hash, KekEpoch, KeyDomain, NodeId, UnixMillis};
use wire::{
    ErrorKind, PublicError,
    internal::{self, EnrolledRole, enrol_client::EnrolClient},
    v1::{self, nodes_client::NodesClient},
};

use crate::harness::{
    CLUSTER, CONTROL, Cluster, Fixture, Node, create, delete, item, rejected, secret, set, until, with_store,
};

/// The keys of a new node.
struct JoiningNode {
    key: NodeKey,
    envelope_key: NodeKeyPair,
}

impl JoiningNode {
    fn new() -> Self {
        Self { key: NodeKey::generate().unwrap(), envelope_key: NodeKeyPair::generate(&runtime::OsEntropy).unwrap() }
    }

    fn request(&self, token: &JoinToken, name: &str) -> internal::JoinRequest {
        internal::JoinRequest {
            token: token.expose_secret().to_vec(),
            certificate_request: self.key.request(&["edge-1.example".to_owned()]).unwrap(),
            name: name.to_owned(),
            envelope_key: self.envelope_key.public().encode(),
            feature_level: state::FEATURE_LEVEL_MAX.get(),
            software: "test".to_owned(),
            ..Default::default()
        }
    }

    async fn join(&self, node: &Node<'_>, token: &JoinToken, name: &str) -> Result<internal::JoinReply, PublicError> {
        join(node, self.request(token, name)).await
    }

    /// Writes the files that the node needs to connect.
    fn files(&self, fixture: &Fixture, certificates: &[impl AsRef<[u8]>]) -> TlsFiles {
        let files = TlsFiles { cert: fixture.at("new.pem"), key: fixture.at("new.key"), ca: fixture.pki.ca() };
        self.key.write(&files.key).unwrap();
        let pem = enrol::certificates_pem(certificates.iter().map(AsRef::as_ref));
        runtime::write_secret_file(&files.cert, pem.as_bytes()).unwrap();
        files
    }
}

async fn join(node: &Node<'_>, request: internal::JoinRequest) -> Result<internal::JoinReply, PublicError> {
    let reply = EnrolClient::new(node.channel(None)).join(request).await;
    reply.map(tonic::Response::into_inner).map_err(|status| PublicError::from_status(&status))
}

async fn renew(channel: Channel, key: &NodeKey) -> Result<internal::RenewReply, PublicError> {
    let request = internal::RenewRequest {
        certificate_request: key.request(&[]).unwrap().into(),
        feature_level: 1,
        ..Default::default()
    };
    let reply = EnrolClient::new(channel).renew(request).await;
    reply.map(tonic::Response::into_inner).map_err(|status| PublicError::from_status(&status))
}

struct Operator<'a>(&'a Node<'a>);

impl Operator<'_> {
    fn request<M>(&self, message: M) -> Request<M> {
        let mut request = Request::new(message);
        request.metadata_mut().insert("authorization", MetadataValue::try_from(self.0.bearer()).unwrap());
        request
    }

    fn client(&self) -> NodesClient<Channel> {
        NodesClient::new(self.0.channel(None))
    }

    async fn token(&self, message: v1::CreateJoinTokenRequest) -> (String, JoinToken) {
        let reply = self.client().create_join_token(self.request(message)).await.unwrap().into_inner();
        (reply.token_id, JoinToken::parse(&reply.token).unwrap())
    }

    async fn edge_token(&self) -> JoinToken {
        self.token(v1::CreateJoinTokenRequest { role: v1::NodeRole::Edge.into(), ..Default::default() }).await.1
    }

    async fn nodes(&self) -> Vec<v1::Node> {
        self.client().list(self.request(v1::ListNodesRequest::default())).await.unwrap().into_inner().nodes
    }

    async fn tokens(&self) -> Vec<v1::JoinToken> {
        self.client()
            .list_join_tokens(self.request(v1::ListJoinTokensRequest::default()))
            .await
            .unwrap()
            .into_inner()
            .tokens
    }

    async fn revoke(&self, node: &str) -> Result<v1::RevokeNodeReply, PublicError> {
        let request = self.request(v1::RevokeNodeRequest { node: node.to_owned(), ..Default::default() });
        let reply = self.client().revoke(request).await;
        reply.map(tonic::Response::into_inner).map_err(|status| PublicError::from_status(&status))
    }

    async fn exposure(&self, node: &str) -> Vec<v1::ExposedSecret> {
        let mut all = Vec::new();
        let mut token = String::new();
        loop {
            // Read one entry per page.
            let page = Some(v1::Page { size: 1, token });
            let request = self.request(v1::ExposureRequest { node: node.to_owned(), page });
            let reply = self.client().exposure(request).await.unwrap().into_inner();
            assert!(reply.secrets.len() <= 1, "{reply:?}");
            all.extend(reply.secrets);
            token = reply.next_page;
            if token.is_empty() {
                return all;
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn joining_with_a_token_is_idempotent() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let operator = Operator(&node);
    let token = operator.edge_token().await;
    assert_eq!(token.cluster(), CLUSTER);

    let joiner = JoiningNode::new();
    let joined = joiner.join(&node, &token, "edge-1").await.unwrap();
    assert_eq!((joined.node, &*joined.name, joined.role()), (2, "edge-1", EnrolledRole::Edge));
    assert_eq!(joined.cluster, CLUSTER.as_bytes().to_vec());

    let certificate = PeerCertificate::read(&joined.certificates[0]).unwrap();
    assert_eq!((certificate.identity.node(), certificate.public_key), (Some(NodeId::new(2)), joiner.key.public_key()));
    assert!(certificate.names.iter().any(|name| name == "edge-1.example"), "{:?}", certificate.names);
    assert_eq!(enrol::authority_fingerprint(&joined.certificates[1]), Some(token.ca()));

    let first = state::record::SignerSetRecord::decode(&joined.signer_set_encoded).unwrap();
    assert_eq!(first.hash(CLUSTER), token.signers());
    let control: Vec<_> = joined.control_nodes.iter().map(|node| (node.node, &*node.name)).collect();
    assert_eq!(control, [(CONTROL.get(), "control-1")]);
    assert!(!joined.control_nodes[0].address.is_empty());

    let again = joiner.join(&node, &token, "edge-1").await.unwrap();
    assert_eq!(again.node, joined.node);

    let tokens = operator.tokens().await;
    assert_eq!((tokens.len(), tokens[0].uses_left, tokens[0].state()), (1, 0, v1::JoinTokenState::UsedUp));
    assert_eq!(tokens[0].node_ids, [2]);
    let nodes = operator.nodes().await;
    let shown: Vec<_> = nodes.iter().map(|node| (node.node_id, &*node.name, node.role())).collect();
    assert_eq!(shown, [(1, "control-1", v1::NodeRole::Control), (2, "edge-1", v1::NodeRole::Edge)]);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_invalid_join_tokens_get_same_error() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let operator = Operator(&node);

    let used_up = operator.edge_token().await;
    JoiningNode::new().join(&node, &used_up, "edge-1").await.unwrap();
    let (id, revoked) =
        operator.token(v1::CreateJoinTokenRequest { role: v1::NodeRole::Edge.into(), ..Default::default() }).await;
    let request = operator.request(v1::RevokeJoinTokenRequest { token_id: id, ..Default::default() });
    operator.client().revoke_join_token(request).await.unwrap();

    let brief =
        v1::CreateJoinTokenRequest { role: v1::NodeRole::Edge.into(), expires_in_ms: 300, ..Default::default() };
    let (_, expired) = operator.token(brief).await;
    until("the token to expire", async || {
        operator.tokens().await.into_iter().find(|token| token.state() == v1::JoinTokenState::Expired)
    })
    .await;
    let unknown = JoinToken::generate(&runtime::OsEntropy, CLUSTER, Hash::ZERO, Hash::ZERO);

    let mut messages = Vec::new();
    for token in [&used_up, &revoked, &expired, &unknown] {
        let rejection = JoiningNode::new().join(&node, token, "edge-2").await.unwrap_err();
        assert_eq!(rejection.kind, ErrorKind::Unauthenticated, "{rejection:?}");
        messages.push(rejection.message);
    }
    messages.dedup();
    assert_eq!(messages.len(), 1, "{messages:?}");

    let short = internal::JoinRequest { token: vec![1; 5], ..JoiningNode::new().request(&unknown, "edge-2") };
    assert_eq!(join(&node, short).await.unwrap_err().message, messages[0]);
    assert_eq!(operator.nodes().await.len(), 2);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn joined_control_node_becomes_signer_and_receives_keys() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let operator = Operator(&node);
    let role = v1::NodeRole::Control.into();
    let (_, token) =
        operator.token(v1::CreateJoinTokenRequest { role, name: "control-2".to_owned(), ..Default::default() }).await;

    let joiner = JoiningNode::new();
    let rejection = joiner.join(&node, &token, "whatever").await.unwrap_err();
    assert!(rejection.kind == ErrorKind::InvalidArgument && rejection.message.contains("signing_key"), "{rejection:?}");

    let request = || internal::JoinRequest {
        signing_key: vec![7; 32],
        address: "control-2.example:7400".to_owned(),
        ..joiner.request(&token, "whatever")
    };

    // A node whose role differs from the token's is rejected without using up the token.
    let rejection =
        join(&node, internal::JoinRequest { role: EnrolledRole::Edge.into(), ..request() }).await.unwrap_err();
    assert!(
        rejection.kind == ErrorKind::InvalidArgument && rejection.message.contains("has the role `edge`"),
        "{rejection:?}"
    );

    let joined = join(&node, request()).await.unwrap();
    assert_eq!((joined.node, &*joined.name, joined.role()), (2, "control-2", EnrolledRole::Control));
    let certificate = PeerCertificate::read(&joined.certificates[0]).unwrap();
    assert!(certificate.names.iter().any(|name| name == "control-2.example"), "{:?}", certificate.names);
    node.stop().await;

    let log = fixture.log().await;
    let state = log.state();
    let set = state.signer_set().unwrap().unwrap();
    assert_eq!((set.version, set.keys.len(), set.key_of(NodeId::new(2))), (2, 2, Some(&[7; 32])));
    feed::verify_successor(CLUSTER, &state.signer_set_by_version(1).unwrap().unwrap(), &set).unwrap();

    let authority = state.authority().unwrap().unwrap();
    let envelope = authority.envelope(state::EnvelopeHolder::Node(NodeId::new(2))).unwrap();
    let key = seal::open_authority(CLUSTER, NodeId::new(2), &joiner.envelope_key, &envelope.bytes).unwrap();
    enrol::Issuer::open(&authority.certificate, key.expose()).unwrap();

    let domain = types::KeyDomain::global();
    let epoch = state.active_kek_epoch(&domain).unwrap().unwrap();
    let envelope = state.envelope(&domain, epoch.n, state::EnvelopeHolder::Node(NodeId::new(2))).unwrap().unwrap();
    let ring = seal::KeyRing::new(CLUSTER);
    let commitment = Hash::from_bytes(epoch.commitment);
    ring.open_envelope(NodeId::new(2), &joiner.envelope_key, &domain, epoch.n, &commitment, &envelope.bytes).unwrap();
    log.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificate_renewal_requires_an_active_registration() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let operator = Operator(&node);
    let joiner = JoiningNode::new();
    let joined = joiner.join(&node, &operator.edge_token().await, "edge-1").await.unwrap();
    let channel = || node.channel(Some(&joiner.files(&fixture, &joined.certificates)));

    let renewed = renew(channel(), &joiner.key).await.unwrap();
    let fresh = PeerCertificate::read(&renewed.certificates[0]).unwrap();
    assert_eq!((fresh.identity.node(), fresh.public_key), (Some(NodeId::new(2)), joiner.key.public_key()));
    assert_eq!(renewed.control_nodes.len(), 1);
    assert_eq!(operator.nodes().await[1].feature_level, 1, "what it said of itself is noted");

    let other = NodeKey::generate().unwrap();
    assert_eq!(renew(channel(), &other).await.unwrap_err().kind, ErrorKind::Denied, "another key");
    assert_eq!(renew(node.channel(None), &other).await.unwrap_err().kind, ErrorKind::Unauthenticated, "no certificate");
    let unregistered = node.channel(Some(&fixture.pki.node(NodeId::new(77)).unwrap()));
    assert!(renew(unregistered, &other).await.is_err(), "a certificate of the CA that the registry does not know");

    // Renewals are rate limited per node. This node has already sent two requests above.
    let mut responses = Vec::new();
    for _ in 0..19 {
        responses.push(renew(channel(), &joiner.key).await.map(drop).map_err(|error| error.kind));
    }
    assert!(responses[..18].iter().all(Result::is_ok) && responses[18] == Err(ErrorKind::Busy), "{responses:?}");

    let second = JoiningNode::new();
    let joined_too = second.join(&node, &operator.edge_token().await, "edge-2").await.unwrap();
    renew(node.channel(Some(&second.files(&fixture, &joined_too.certificates))), &second.key).await.unwrap();

    let revoked = operator.revoke("edge-2").await.unwrap().node.unwrap();
    assert!(revoked.node_id == 3 && revoked.revoked_ms > 0, "{revoked:?}");
    let channel = node.channel(Some(&second.files(&fixture, &joined_too.certificates)));
    assert_eq!(renew(channel, &second.key).await.unwrap_err().kind, ErrorKind::Revoked);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_revocation_rotates_keys_and_lists_exposed_secrets() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let operator = Operator(&node);
    let client = node.operator();
    with_store(&client).await;
    client.write_secrets(create(vec![item("A", "a1"), item("B", "b1")])).await.unwrap();
    JoiningNode::new().join(&node, &operator.edge_token().await, "edge-1").await.unwrap();

    let names = |exposed: Vec<v1::ExposedSecret>| -> Vec<(String, Vec<u64>, bool)> {
        let mut rows: Vec<_> =
            exposed.into_iter().map(|secret| (secret.secret_name, secret.versions, secret.current)).collect();
        rows.sort();
        rows
    };
    let row = |name: &str, versions: &[u64], current| (name.to_owned(), versions.to_vec(), current);
    assert_eq!(names(operator.exposure("edge-1").await), [row("A", &[1], true), row("B", &[1], true)]);

    operator.revoke("edge-1").await.unwrap();
    assert_eq!(operator.revoke("edge-1").await.unwrap_err().kind, ErrorKind::Precondition);
    assert_eq!(operator.revoke("edge-9").await.unwrap_err().kind, ErrorKind::NotFound);

    // New values are sealed under keys that the revoked node never had. This control node can use them immediately.
    client.write_secrets(set("A", "a2")).await.unwrap();
    client.write_secrets(create(vec![item("C", "c1")])).await.unwrap();
    assert_eq!(names(operator.exposure("2").await), [row("A", &[1], false), row("B", &[1], true)]);

    // Deleted secrets stay at the end of the list of exposed secrets, because they could be restored with the exposed
    // values. Secrets that were created after the revocation are never listed.
    let deleted = async || -> Vec<(String, Vec<u64>, bool)> {
        let exposed = operator.exposure("2").await;
        exposed.into_iter().map(|secret| (secret.secret_name, secret.versions, secret.deleted_ms > 0)).collect()
    };
    client.write_secrets(delete(&["A", "C"], true)).await.unwrap();
    assert_eq!(deleted().await, [row("B", &[1], false), row("A", &[1], true)]);

    client.write_secrets(delete(&["B"], true)).await.unwrap();
    let mut both = deleted().await;
    both.sort();
    assert_eq!(both, [row("A", &[1], true), row("B", &[1], true)]);

    client.destroy_secret(v1::DestroySecretRequest { secret: secret("A"), ..Default::default() }).await.unwrap();
    client.undelete_secret(v1::UndeleteSecretRequest { secret: secret("B"), ..Default::default() }).await.unwrap();
    assert_eq!(deleted().await, [row("B", &[1], false)]);

    let only = operator.revoke("control-1").await.unwrap_err();
    assert!(
        only.kind == ErrorKind::Precondition
            && only.reason == "node_is_member"
            && only.argument("node") == Some("control-1"),
        "{only:?}"
    );
    node.stop().await;

    let log = fixture.log().await;
    let state = log.state();
    let domain = types::KeyDomain::global();
    let active = state.active_kek_epoch(&domain).unwrap().unwrap();
    assert_eq!(active.n.get(), 2);
    assert!(state.envelope(&domain, active.n, state::EnvelopeHolder::Recovery).unwrap().is_some());
    for epoch in [1, 2] {
        let held =
            state.envelope(&domain, types::KekEpoch::new(epoch), state::EnvelopeHolder::Node(NodeId::new(2))).unwrap();
        assert!(held.is_none(), "epoch {epoch}");
    }
    log.close().await;

    // After a restart the node opens both epochs, with or without the root key.
    let mut config = fixture.config();
    config.keys.root = fixture.at("no-root.key");
    let node = fixture.start_with(config).await;
    assert!(node.control.readiness().is_ready(), "{}", node.control.readiness().report());
    assert_eq!(node.operator().write_secrets(set("B", "b2")).await.unwrap().secrets[0].version, 2);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_revocation_also_revokes_its_join_token() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let operator = Operator(&node);
    let multi_use = v1::CreateJoinTokenRequest { role: v1::NodeRole::Edge.into(), uses: 10, ..Default::default() };
    let (id, token) = operator.token(multi_use).await;
    for name in ["edge-1", "edge-2"] {
        JoiningNode::new().join(&node, &token, name).await.unwrap();
    }
    let other = operator.edge_token().await;

    assert_eq!(operator.revoke("edge-2").await.unwrap().join_tokens, [id]);
    assert_eq!(JoiningNode::new().join(&node, &token, "edge-2").await.unwrap_err().kind, ErrorKind::Unauthenticated);
    JoiningNode::new().join(&node, &other, "edge-3").await.unwrap();
    node.stop().await;
}

/// Each revocation adds a key epoch, and the number of epochs is limited. So the cluster must destroy old epochs
/// automatically.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn key_epoch_limit_does_not_block_revocations() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let operator = Operator(&node);
    let client = node.operator();
    with_store(&client).await;
    client.write_secrets(create(vec![item("OLD", "v1")])).await.unwrap();
    for name in ["edge-1", "edge-2"] {
        JoiningNode::new().join(&node, &operator.edge_token().await, name).await.unwrap();
    }
    operator.revoke("edge-1").await.unwrap();
    node.stop().await;

    let log = fixture.log().await;
    let domain = KeyDomain::global();
    for number in 3..=state::limits::OPEN_EPOCHS_MAX as u32 {
        let announced = KekStep::Announce { commitment: [1; 32], envelopes: Vec::new() };
        for step in [announced, KekStep::Retire] {
            let body = CommandBody::KekEpoch { domain: domain.clone(), epoch: KekEpoch::new(number), step };
            log.propose(Principal::Node { node: CONTROL }, body).await;
        }
    }
    log.close().await;

    let node = fixture.start().await;
    until("a revocation", async || match Operator(&node).revoke("edge-2").await {
        Ok(_) => Some(()),
        Err(error) => {
            assert_eq!(error.kind, ErrorKind::Busy, "{error}");
            None
        }
    })
    .await;

    // The data key of `OLD` was made under the first epoch, which is destroyed by now.
    let copy = v1::DuplicateSecretRequest { source: secret("OLD"), name: "COPY".into(), ..Default::default() };
    node.operator().duplicate_secret(copy).await.unwrap();
    node.stop().await;

    let log = fixture.log().await;
    let first = log.state().kek_epoch(&domain, KekEpoch::new(1)).unwrap().unwrap();
    assert_eq!(first.state, KekState::Destroyed);
    log.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovery_key_creates_emergency_token() {
    let fixture = Fixture::new();
    let recovery = fixture.write_bootstrap([7; 32]);
    let node = fixture.start().await;

    let entropy = runtime::OsEntropy;
    let now = runtime::RealClock::new().wall();
    let token = seal::OperatorToken::generate(&entropy);
    let statement = state::AccessStatement {
        token: types::TokenId::from_bytes(entropy.id()),
        hash: Hash::from_bytes(token.hash()),
        expires: now.plus(Duration::from_secs(3600)),
        signed: now,
    };
    let request = |statement: &state::AccessStatement, key: &seal::RecoveryKey| internal::RecoverRequest {
        token_id: statement.token.as_bytes().to_vec().into(),
        token_hash: statement.hash.as_bytes().to_vec().into(),
        expires_ms: statement.expires.get(),
        signed_ms: statement.signed.get(),
        signature: key.sign(&statement.signing_bytes()).to_vec().into(),
    };

    let client = node.client(token.text().expose());
    rejected(client.who_am_i(v1::WhoAmIRequest {}).await, ErrorKind::Unauthenticated);

    let another = seal::RecoveryKey::generate(&entropy).unwrap();
    let message = rejected(client.recover_access(request(&statement, &another)).await, ErrorKind::Unauthenticated);
    assert!(message.contains("not the recovery key of this cluster"), "{message}");

    let old = state::AccessStatement { signed: UnixMillis::new(now.get() - 600_000), ..statement };
    rejected(client.recover_access(request(&old, &recovery)).await, ErrorKind::Unauthenticated);
    let long = state::AccessStatement { expires: now.plus(Duration::from_secs(30 * 86_400)), ..statement };
    rejected(client.recover_access(request(&long, &recovery)).await, ErrorKind::InvalidArgument);
    let changed = internal::RecoverRequest { token_hash: vec![1; 32].into(), ..request(&statement, &recovery) };
    rejected(client.recover_access(changed).await, ErrorKind::Unauthenticated);

    client.recover_access(request(&statement, &recovery)).await.unwrap();
    assert_eq!(client.who_am_i(v1::WhoAmIRequest {}).await.unwrap().name, "recovery");
    rejected(client.recover_access(request(&statement, &recovery)).await, ErrorKind::AlreadyExists);
    let entries = client.list_audit(v1::ListAuditRequest::default()).await.unwrap().entries;
    assert!(entries.iter().any(|entry| entry.action == "recover-access"), "{entries:?}");
    node.stop().await;
}

/// The new edge must also have the same labels as the edge that it replaces.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replacing_a_silent_edge_requires_the_replace_flag() {
    const LATER: Duration = Duration::from_secs(11 * 60);
    let cluster = Cluster::new(1).await;
    cluster.register_edges(&[2]).await;
    let node = cluster.start(1).await;
    node.ready().await;
    let operator = Operator(&node);
    let joiner = JoiningNode::new();

    let labels = [("zone".to_owned(), "other".to_owned())].into();
    let (_, other_labels) = operator
        .token(v1::CreateJoinTokenRequest { role: v1::NodeRole::Edge.into(), labels, ..Default::default() })
        .await;
    let token = operator.edge_token().await;
    let try_join = async |token: &JoinToken, replace| {
        let joined = join(&node, internal::JoinRequest { replace, ..joiner.request(token, "edge-2") }).await;
        joined.map(|reply| reply.node).map_err(|error| error.kind)
    };

    assert_eq!(try_join(&token, true).await, Err(ErrorKind::Busy));

    cluster.set_clock(1, LATER.as_millis() as i64);
    cluster.advance_time(1, LATER);
    assert_eq!(try_join(&token, false).await, Err(ErrorKind::AlreadyExists));
    assert_eq!(try_join(&other_labels, true).await, Err(ErrorKind::AlreadyExists));
    assert_eq!(try_join(&token, true).await, Ok(3));
    assert_eq!(operator.nodes().await.iter().map(|node| node.left).collect::<Vec<_>>(), [false, true, false]);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn labels_do_not_block_replacing_a_kubernetes_edge() {
    const LATER: Duration = Duration::from_secs(11 * 60);
    const URL: &str = "https://kubernetes.example";
    let cluster = Cluster::new(1).await;
    cluster.register_edges(&[2]).await;
    let node = cluster.start(1).await;
    node.ready().await;
    let client = node.operator();

    let signer = LocalIssuer::es256("one").unwrap();
    let name = "pods".into();
    let url = URL.into();
    let preset = "kubernetes".into();
    let keys_json = signer.keys_json();
    client.create_issuer(v1::CreateIssuerRequest { name, url, preset, keys_json, ..Default::default() }).await.unwrap();

    let claims = vec![v1::Claim { name: "sub".into(), value: "edge".into() }];
    let gives = Some(v1::rule::Gives::Admission(v1::AdmissionRule::default()));
    let rule = Some(v1::Rule { issuer: "pods".into(), name: "edges".into(), claims, gives, ..Default::default() });
    client.create_rule(v1::CreateRuleRequest { rule, ..Default::default() }).await.unwrap();

    let labels = [("ring".to_owned(), "canary".to_owned())].into();
    client.label_node(v1::LabelNodeRequest { node: "edge-2".into(), set: labels, ..Default::default() }).await.unwrap();

    let now = runtime::RealClock::wall_millis() / 1000;
    let claims = json!({
        "iss": URL, "sub": "edge", "aud": Purpose::Admission.audience(CLUSTER),
        "iat": now, "exp": now + 3600, "jti": "1",
        "kubernetes.io": {"node": {"name": "edge.2", "uid": "new"}},
    });
    let unused = Operator(&node).edge_token().await;
    let pod_token = signer.sign(&claims).unwrap();
    let role = EnrolledRole::Edge.into();
    let request =
        internal::JoinRequest { token: Vec::new(), pod_token, role, ..JoiningNode::new().request(&unused, "any") };

    assert_eq!(join(&node, request.clone()).await.map(drop).map_err(|error| error.kind), Err(ErrorKind::Busy));
    cluster.set_clock(1, LATER.as_millis() as i64);
    cluster.advance_time(1, LATER);
    assert_eq!(join(&node, request).await.unwrap().name, "edge-2");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_edges_whose_join_token_opted_in_expire() {
    const STEP: Duration = Duration::from_secs(61);
    let cluster = Cluster::new(1).await;
    let node = cluster.start(1).await;
    node.ready().await;
    let operator = Operator(&node);

    let edge = v1::CreateJoinTokenRequest { role: v1::NodeRole::Edge.into(), ..Default::default() };
    let too_soon = v1::CreateJoinTokenRequest { remove_after_ms: 59_000, ..edge.clone() };
    rejected(node.operator().create_join_token(too_soon).await, ErrorKind::InvalidArgument);
    for (name, remove_after_ms) in [("lasting", 0), ("patient", 24 * 3_600_000), ("spot", 60_000)] {
        let (_, token) = operator.token(v1::CreateJoinTokenRequest { remove_after_ms, ..edge.clone() }).await;
        JoiningNode::new().join(&node, &token, name).await.unwrap();
    }

    let elapsed = std::cell::Cell::new(Duration::ZERO);
    let left = until("an edge expires", async || {
        if elapsed.get() < STEP * 600 {
            elapsed.set(elapsed.get() + STEP);
            cluster.set_clock(1, elapsed.get().as_millis() as i64);
            cluster.advance_time(1, STEP);
        }
        let left: Vec<_> = operator.nodes().await.into_iter().filter(|node| node.left).map(|node| node.name).collect();
        (!left.is_empty()).then_some(left)
    })
    .await;
    assert_eq!(left, ["spot"]);
    node.stop().await;
}
