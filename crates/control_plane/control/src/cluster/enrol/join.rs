//! The `Join` RPC: parses the request, checks its join token or pod token, prepares the node's record and keys,
//! proposes them, and issues a certificate.

use runtime::config::HostPort;
use seal::NodePublicKey;
use state::{
    EnrolNode, NewNode, NodeEnvelope, Principal, ReplyBody, State,
    record::{DomainSet, EnvelopeRecord, KekState, MemberKey, NodeRole},
};
use types::{FeatureLevel, NodeId, NodeName};
use wire::{
    ErrorKind,
    internal::{EnrolledRole, JoinReply, JoinRequest},
    parse::{self, FieldError},
};

use super::{
    authority, leave, names,
    registry::{certificate_request, control_nodes, next_id},
    signers,
    terms::{JoinStatus, JoinTerms, Proof},
};
use crate::{
    core::Core,
    error::{ApiError, IntoApi, broken, wrong_reply},
    keys,
    request::call::Call,
};

/// How many times a join is attempted. A concurrent join invalidates the prepared command, which must then be rebuilt.
const ATTEMPTS_MAX: u32 = 8;
/// The reported software version is truncated to this length.
const SOFTWARE_BYTES_MAX: usize = 64;

/// A parsed join request.
struct JoiningNode {
    public_key: Vec<u8>,
    /// The names requested for the certificate.
    names: Vec<String>,
    name: Option<NodeName>,
    envelope_key: Option<NodePublicKey>,
    signing_key: Option<[u8; 32]>,
    address: Option<HostPort>,
    feature_level: FeatureLevel,
    software: String,
    /// The server's role, if the request specifies one.
    role: Option<NodeRole>,
    /// Whether the node takes over the name of an edge that no longer exists.
    replace: bool,
}

/// Admits a node that presents a valid join token or pod token. Retrying a successful join also succeeds.
pub(crate) async fn join(core: &Core, call: &Call, proof: &Proof, message: JoinRequest) -> Result<JoinReply, ApiError> {
    let joining = JoiningNode::read(message)?;

    for _ in 0..ATTEMPTS_MAX {
        let state = core.newest_state().await?;
        let terms = match proof.find_status(core, &state, &joining.public_key)? {
            JoinStatus::Member(node) => return build_reply(core, &state, node, &joining),
            JoinStatus::New(terms) => terms,
        };
        check_role(&terms, &joining)?;

        let enrol = plan_enrolment(core, &state, proof.hash, &terms, &joining)?;
        let node = enrol.node.id;
        let role = enrol.node.role;
        let name = enrol.node.name.clone();
        if joining.replace || proof.is_pod_token() {
            leave::remove_predecessor(core, call, &state, proof, &terms, &name).await?;
        }

        match core.propose(call, Principal::Node { node: core.node }, proof.make_command(enrol)).await {
            // Try again: another node took the id, or the signer set or a key epoch has changed.
            Err(error) if error.kind == ErrorKind::Precondition => continue,
            Err(error) if error.kind == ErrorKind::AlreadyExists => {
                return Err(explain_conflict(&core.newest_state().await?, &name, role)?);
            }
            Err(error) => return Err(error),
            Ok(applied) => {
                let ReplyBody::NodeEnrolled { node: enrolled } = applied.body else { return Err(wrong_reply()) };
                if enrolled == node {
                    tracing::info!(
                        %node,
                        %name,
                        ?role,
                        software = joining.software,
                        peer = call.origin.peer,
                        "a node joined"
                    );
                }
                return build_reply(core, &core.newest_state().await?, enrolled, &joining);
            }
        }
    }

    Err(ApiError::new(ErrorKind::Busy, "too many nodes are joining concurrently: try again"))
}

/// Builds the error, with advice, for a node whose name or key is already registered.
fn explain_conflict(state: &State, name: &NodeName, role: NodeRole) -> Result<ApiError, ApiError> {
    if state.member_named(name)?.is_none() {
        let message =
            "this node's key was registered before and cannot be reused: empty its data directory and restart it";
        return Ok(ApiError::new(ErrorKind::AlreadyExists, message));
    }

    let step = if role != NodeRole::Control {
        format!("`cinnabar node remove {name}`, and restart this node")
    } else {
        // Advise removing a control node first, because a voter cannot be revoked.
        format!(
            "`cinnabar cluster remove {name}` and `cinnabar node revoke {name}`. That may also revoke this join \
             token, so create a new one afterwards and restart this node with it"
        )
    };

    let message = format!(
        "a node named {name} is already registered. If this node replaces it, run {step}. Otherwise give this \
         node another name (`--name` or `node.name`)"
    );
    Ok(ApiError::new(ErrorKind::AlreadyExists, message))
}

impl JoiningNode {
    fn read(message: JoinRequest) -> Result<Self, ApiError> {
        let role = match message.role() {
            EnrolledRole::Control => Some(NodeRole::Control),
            EnrolledRole::Edge => Some(NodeRole::Edge),
            EnrolledRole::Relay => Some(NodeRole::Relay),
            EnrolledRole::Unspecified => None,
        };
        let request = certificate_request(&message.certificate_request)?;

        // An empty field means that the value is absent.
        let signing_key = Some(&message.signing_key)
            .filter(|key| !key.is_empty())
            .map(|key| parse::fixed("signing_key", key))
            .transpose()?;
        let envelope_key = Some(&message.envelope_key)
            .filter(|key| !key.is_empty())
            .map(|key| NodePublicKey::decode(key).map_err(|error| FieldError::malformed("envelope_key", error)));
        let address = Some(message.address).filter(|address| !address.is_empty());
        let address =
            address.map(|address| address.parse::<HostPort>().map_err(|error| FieldError::malformed("address", error)));
        let name =
            Some(message.name).filter(|name| !name.is_empty()).map(|name| parse::name("name", name)).transpose()?;

        let mut software = message.software;
        software.truncate(software.floor_char_boundary(SOFTWARE_BYTES_MAX));

        Ok(Self {
            public_key: request.public_key,
            names: request.names,
            name,
            envelope_key: envelope_key.transpose()?,
            signing_key,
            address: address.transpose()?,
            feature_level: FeatureLevel::new(message.feature_level),
            software,
            role,
            replace: message.replace,
        })
    }
}

/// Rejects a join token that is for a different role than the joining server has. Otherwise a node that cannot start
/// would consume the token.
fn check_role(terms: &JoinTerms, joining: &JoiningNode) -> Result<(), ApiError> {
    match joining.role {
        Some(role) if role != terms.role => Err(ApiError::new(
            ErrorKind::InvalidArgument,
            format!(
                "the join token is for the role `{}`, but this server has the role `{wanted}`. Create another \
                 token with `cinnabar node token create {wanted}`; this one was not consumed",
                role_name(terms.role),
                wanted = role_name(role)
            ),
        )),
        _ => Ok(()),
    }
}

/// Prepares the node's registry record and envelopes. A control node also gets the CA key and joins the signer set.
fn plan_enrolment(
    core: &Core,
    state: &State,
    token: [u8; 32],
    terms: &JoinTerms,
    joining: &JoiningNode,
) -> Result<EnrolNode, ApiError> {
    let cluster_level = state.settings()?.map_or(FeatureLevel::new(1), |settings| settings.feature_level);
    if joining.feature_level < cluster_level {
        let message = format!(
            "the cluster is at feature level {cluster_level}, but this node supports only {}: upgrade it, then \
             join again",
            joining.feature_level
        );
        return Err(ApiError::new(ErrorKind::Level, message));
    }

    let id = next_id(state)?;
    let missing = |field: &str, what: &str| ApiError::from(FieldError::new(field, format!("is missing: {what}")));
    let envelope_key = match terms.role {
        NodeRole::Relay => None,
        _ => Some(
            joining
                .envelope_key
                .as_ref()
                .ok_or_else(|| missing("envelope_key", "required for nodes that hold keys"))?,
        ),
    };
    let envelopes = match envelope_key {
        Some(key) => seal_envelopes(core, state, &terms.domains, id, key)?,
        None => Vec::new(),
    };

    let (authority, signer_set, address) = match (terms.role, envelope_key) {
        (NodeRole::Control, Some(key)) => {
            let signing = joining
                .signing_key
                .ok_or_else(|| missing("signing_key", "control nodes need it to sign the replication stream"))?;
            let address = joining
                .address
                .as_ref()
                .ok_or_else(|| missing("address", "other nodes need it to reach a control node"))?;
            let set = signers::sign_next_set(core, state, |keys| keys.push(MemberKey { node: id, key: signing }))?;
            (Some(authority::share_key(core, state, id, key)?), Some(set), Some(address.to_string()))
        }
        _ => (None, None, None),
    };

    let name = match (&terms.name, &joining.name) {
        (Some(name), _) | (None, Some(name)) => name.clone(),
        (None, None) => parse::name("name", format!("{}-{id}", role_name(terms.role)))?,
    };
    let node = NewNode {
        id,
        name,
        role: terms.role,
        public_key: joining.public_key.clone(),
        envelope_key: envelope_key.map(NodePublicKey::encode).unwrap_or_default(),
        labels: terms.labels.clone(),
        address,
        feature_level: joining.feature_level,
    };
    Ok(EnrolNode { token, node, envelopes, authority, signer_set })
}

pub(super) fn role_name(role: NodeRole) -> &'static str {
    match role {
        NodeRole::Control => "control",
        NodeRole::Edge => "edge",
        NodeRole::Relay => "relay",
    }
}

/// Wraps the KEKs of the given key domains for the joining node. This control node must hold each domain's active KEK.
/// Any other KEK that it lacks is skipped, and another control node wraps it later ([`epochs`](crate::keys::epochs)).
fn seal_envelopes(
    core: &Core,
    state: &State,
    domains: &DomainSet,
    node: NodeId,
    key: &NodePublicKey,
) -> Result<Vec<NodeEnvelope>, ApiError> {
    keys::refresh_ring(core, state);

    let mut envelopes = Vec::new();
    for epoch in keys::all_epochs(state)? {
        if epoch.state == KekState::Destroyed || !domains.contains(&epoch.domain) {
            continue;
        }
        if !core.ring.has_epoch(&epoch.domain, epoch.n) {
            if epoch.state == KekState::Active {
                return Err(ApiError::new(
                    ErrorKind::Locked,
                    "this control node is locked and cannot provide the keys: join through another one",
                ));
            }
            continue;
        }

        let bytes = core.ring.seal_envelope(&*core.entropy, &epoch.domain, epoch.n, node, key).into_api()?;
        envelopes.push(NodeEnvelope { domain: epoch.domain, epoch: epoch.n, envelope: EnvelopeRecord { bytes } });
    }
    Ok(envelopes)
}

fn build_reply(core: &Core, state: &State, node: NodeId, joining: &JoiningNode) -> Result<JoinReply, ApiError> {
    let record = state.node(node)?.ok_or_else(|| broken("a node's record is missing"))?;
    let first = state.first_signer_set()?.ok_or_else(|| broken("the first signer set is missing"))?;

    let mut names = Vec::new();
    if record.role == NodeRole::Control
        && let Some(address) = &joining.address
    {
        names.push(address.host().to_owned());
    }
    names.extend(names::select_allowed(core, state, record.role, &joining.names)?);

    let role = match record.role {
        NodeRole::Control => EnrolledRole::Control,
        NodeRole::Edge => EnrolledRole::Edge,
        NodeRole::Relay => EnrolledRole::Relay,
    };
    let issued = authority::certify(core, state, node, record.role, &record.public_key, Default::default(), &names)?;

    Ok(JoinReply {
        node: node.get(),
        cluster: core.cluster.as_bytes().to_vec().into(),
        certificates: issued.chain,
        serving_certificate: issued.serving,
        signer_set_encoded: first.encode(),
        control_nodes: control_nodes(state)?,
        name: record.name.to_string(),
        role: role.into(),
    })
}
