//! `Join`, from top to bottom: read the request, find the terms of its proof, make everything that the node needs,
//! propose it, and issue a certificate.

use runtime::config::HostPort;
use seal::NodePublicKey;
use state::{
    EnrolNode, Feature, NewNode, NodeEnvelope, Principal, ReplyBody, State,
    record::{DomainSet, EnvelopeRecord, KekState, MemberKey, NodeRole},
};
use types::{FeatureLevel, NodeId, NodeName};
use wire::{
    ErrorKind, PublicError,
    internal::{EnrolledRole, JoinReply, JoinRequest},
    parse::{self, FieldError},
};

use super::{
    authority, leave, names,
    registry::{certificate_request, control_nodes, next_id},
    signers,
    terms::{Proof, Standing, Terms},
};
use crate::{
    api::call::Call,
    core::Core,
    error::{corrupt, not_sealed, unexpected},
    keys,
};

/// If another node joins first, everything must be made again for this one. Try this many times.
const ATTEMPTS_MAX: u32 = 8;
/// The node's text about its software is cut to this many bytes.
const SOFTWARE_BYTES_MAX: usize = 64;

/// A node that wants to join, as it describes itself.
struct Visitor {
    public_key: Vec<u8>,
    /// The names that the node wants in its certificate.
    names: Vec<String>,
    name: Option<NodeName>,
    envelope_key: Option<NodePublicKey>,
    signing_key: Option<[u8; 32]>,
    address: Option<HostPort>,
    feature_level: FeatureLevel,
    software: String,
    /// The server's role, if the request names one.
    role: Option<NodeRole>,
    /// True if the node takes the name of an edge that has vanished.
    replace: bool,
}

/// Admits a node that shows a valid proof. A node that was admitted before gets its response again.
pub(crate) async fn join(
    core: &Core,
    call: &Call,
    proof: &Proof,
    message: JoinRequest,
) -> Result<JoinReply, PublicError> {
    let visitor = Visitor::read(message)?;
    for _ in 0..ATTEMPTS_MAX {
        let state = core.newest_state().await?;
        let terms = match proof.find_standing(core, &state, &visitor.public_key)? {
            Standing::Member(node) => return build_reply(core, &state, node, &visitor),
            Standing::New(terms) => terms,
        };
        check_role(&terms, &visitor)?;
        let enrol = plan_enrolment(core, &state, (proof.hash, &terms), &visitor)?;
        let node = enrol.node.id;
        let role = enrol.node.role;
        let name = enrol.node.name.clone();
        if visitor.replace || proof.is_of_pod() {
            leave::remove_predecessor(core, call, &state, (proof, &terms), &name).await?;
        }
        match core.propose(call, Principal::Node { node: core.node }, proof.make_command(enrol)).await {
            // Another node took the number, or the signer set or a key epoch has changed.
            Err(error) if error.kind == ErrorKind::Precondition => continue,
            Err(error) if error.kind == ErrorKind::AlreadyExists => {
                return Err(explain_taken(&core.newest_state().await?, &name, role)?);
            }
            Err(error) => return Err(error),
            Ok(done) => {
                let ReplyBody::NodeEnrolled { node: enrolled } = done.body else { return Err(unexpected()) };
                if enrolled == node {
                    tracing::info!(
                        %node,
                        %name,
                        ?role,
                        software = visitor.software,
                        peer = call.origin.peer,
                        "a node joined"
                    );
                }
                return build_reply(core, &core.newest_state().await?, enrolled, &visitor);
            }
        }
    }
    Err(PublicError::new(ErrorKind::Busy, "too many nodes are joining concurrently: try again"))
}

/// Says how to go on if the name or the key of a new node is taken.
fn explain_taken(state: &State, name: &NodeName, role: NodeRole) -> Result<PublicError, PublicError> {
    if state.member_named(name).map_err(corrupt)?.is_none() {
        let message =
            "this node's key was registered before and cannot be reused: empty its data directory and restart it";
        return Ok(PublicError::new(ErrorKind::AlreadyExists, message));
    }
    let can_be_removed = role != NodeRole::Control && state.supports(Feature::NodeRemoval).map_err(corrupt)?;
    let step = if can_be_removed {
        format!("`cinnabar node remove {name}`, and restart this node")
    } else {
        // A control node that is still a voter cannot be revoked.
        let first =
            if role == NodeRole::Control { format!("`cinnabar cluster remove {name}` and ") } else { String::new() };
        format!(
            "{first}`cinnabar node revoke {name}`. That may also revoke this join token, so create a new one \
             afterwards and restart this node with it"
        )
    };
    let message = format!(
        "a node named {name} is already registered. If this node replaces it, run {step}. Otherwise give this \
         node another name (`--name` or `node.name`)"
    );
    Ok(PublicError::new(ErrorKind::AlreadyExists, message))
}

impl Visitor {
    fn read(message: JoinRequest) -> Result<Self, PublicError> {
        let role = match message.role() {
            EnrolledRole::Control => Some(NodeRole::Control),
            EnrolledRole::Edge => Some(NodeRole::Edge),
            EnrolledRole::Relay => Some(NodeRole::Relay),
            EnrolledRole::Unspecified => None,
        };
        let request = certificate_request(&message.certificate_request)?;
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

/// Rejects a token for another role than this server has. Otherwise the token would be used up for a node that cannot
/// start.
fn check_role(terms: &Terms, visitor: &Visitor) -> Result<(), PublicError> {
    match visitor.role {
        Some(role) if role != terms.role => Err(PublicError::new(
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

/// Makes everything that the node needs as a member: its row in the registry and its envelopes. A control node also
/// gets the certificate authority's key and a place in the signer set.
fn plan_enrolment(
    core: &Core,
    state: &State,
    (token, terms): ([u8; 32], &Terms),
    visitor: &Visitor,
) -> Result<EnrolNode, PublicError> {
    let in_force = state.settings().map_err(corrupt)?.map_or(FeatureLevel::new(1), |settings| settings.feature_level);
    if visitor.feature_level < in_force {
        let message = format!(
            "the cluster is at feature level {in_force}, but this node supports only {}: upgrade it, then join again",
            visitor.feature_level
        );
        return Err(PublicError::new(ErrorKind::Level, message));
    }
    let id = next_id(state)?;
    let missing = |field: &str, what: &str| PublicError::from(FieldError::new(field, format!("is missing: {what}")));
    let envelope_key = match terms.role {
        NodeRole::Relay => None,
        _ => Some(
            visitor
                .envelope_key
                .as_ref()
                .ok_or_else(|| missing("envelope_key", "required for nodes that hold keys"))?,
        ),
    };
    let envelopes =
        envelope_key.map(|key| seal_envelopes(core, state, &terms.domains, id, key)).transpose()?.unwrap_or_default();
    let (authority, signer_set, address) = match (terms.role, envelope_key) {
        (NodeRole::Control, Some(key)) => {
            let signing = visitor
                .signing_key
                .ok_or_else(|| missing("signing_key", "control nodes need it to sign the replication stream"))?;
            let address = visitor
                .address
                .as_ref()
                .ok_or_else(|| missing("address", "other nodes need it to reach a control node"))?;
            let set = signers::sign_next_set(core, state, |keys| keys.push(MemberKey { node: id, key: signing }))?;
            (Some(authority::share_key(core, state, id, key)?), Some(set), Some(address.to_string()))
        }
        _ => (None, None, None),
    };
    let name = match (&terms.name, &visitor.name) {
        (Some(name), _) | (None, Some(name)) => name.clone(),
        (None, None) => parse::name("name", format!("{}-{id}", role_name(terms.role)))?,
    };
    let node = NewNode {
        id,
        name,
        role: terms.role,
        public_key: visitor.public_key.clone(),
        envelope_key: envelope_key.map(NodePublicKey::encode).unwrap_or_default(),
        labels: terms.labels.clone(),
        address,
        feature_level: visitor.feature_level,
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

/// Seals the epochs of these domains for the new node. This node must hold the active ones. Another node adds the
/// others later ([`epochs`](crate::keys::epochs)).
fn seal_envelopes(
    core: &Core,
    state: &State,
    domains: &DomainSet,
    node: NodeId,
    key: &NodePublicKey,
) -> Result<Vec<NodeEnvelope>, PublicError> {
    keys::refresh_ring(core, state);
    let mut made = Vec::new();
    for epoch in keys::all_epochs(state)
        .map_err(corrupt)?
        .into_iter()
        .filter(|epoch| epoch.state != KekState::Destroyed && domains.contains(&epoch.domain))
    {
        if !core.ring.has_epoch(&epoch.domain, epoch.n) {
            if epoch.state == KekState::Active {
                return Err(PublicError::new(
                    ErrorKind::Locked,
                    "this control node is locked and cannot provide the keys: join through another one",
                ));
            }
            continue;
        }
        let bytes = core.ring.seal_envelope(&*core.entropy, &epoch.domain, epoch.n, node, key).map_err(not_sealed)?;
        made.push(NodeEnvelope { domain: epoch.domain, epoch: epoch.n, envelope: EnvelopeRecord { bytes } });
    }
    Ok(made)
}

fn build_reply(core: &Core, state: &State, node: NodeId, visitor: &Visitor) -> Result<JoinReply, PublicError> {
    let record = state.node(node).map_err(corrupt)?.ok_or_else(unexpected)?;
    let first = state.first_signer_set().map_err(corrupt)?.ok_or_else(unexpected)?;
    let own =
        visitor.address.as_ref().filter(|_| record.role == NodeRole::Control).map(|address| address.host().to_owned());
    let names: Vec<String> =
        own.into_iter().chain(names::select_allowed(core, state, record.role, &visitor.names)?).collect();
    let role = match record.role {
        NodeRole::Control => EnrolledRole::Control,
        NodeRole::Edge => EnrolledRole::Edge,
        NodeRole::Relay => EnrolledRole::Relay,
    };
    let issued =
        authority::certify(core, state, (node, record.role), (&record.public_key, Default::default()), &names)?;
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
