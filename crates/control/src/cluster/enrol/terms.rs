//! A node may join because of a join token, or because a rule matches the token of its pod. Both lead to the same
//! [`Terms`].

use std::{collections::BTreeMap, sync::Arc};

use oidc::{Purpose, SignedToken};
use sha2::{Digest, Sha256};
use state::{
    Admission, CommandBody, EnrolNode, State,
    record::{DomainSet, NodeRole, RuleResult},
};
use types::{NodeId, NodeName, to_hex};
use wire::{ErrorKind, PublicError, parse};

use crate::{
    api::call::Call,
    cluster::issuers,
    core::Core,
    error::{corrupt, unexpected},
    keys,
    operations::write::convert_judgement,
};

/// The node that a proof lets in.
#[derive(Clone)]
pub(super) struct Terms {
    pub(super) role: NodeRole,
    /// This is none if the node chooses its name.
    pub(super) name: Option<NodeName>,
    pub(super) labels: BTreeMap<String, String>,
    pub(super) domains: DomainSet,
}

pub(crate) struct Proof {
    /// The hash of the join token, or of the id of the pod's token.
    pub(crate) hash: [u8; 32],
    pod: Option<(Admission, Terms)>,
}

pub(super) enum Standing {
    /// The node has joined already, and has missed the response.
    Member(NodeId),
    New(Terms),
}

impl Proof {
    pub(crate) const fn from_join_token(hash: [u8; 32]) -> Self {
        Self { hash, pod: None }
    }

    pub(crate) async fn from_pod_token(core: &Arc<Core>, call: &Call, text: &str) -> Result<Self, PublicError> {
        let accept = |token: SignedToken| token.accept_for(Purpose::Admission, core.cluster, core.now());
        let identified = issuers::identify_holder(core, call, text, accept).await?;
        let rule = identified.rules.first().ok_or_else(unexpected)?;
        let (RuleResult::Edge(domains), Ok(machine)) = (&rule.1.result, identified.token.machine()) else {
            return Err(unexpected());
        };
        let name = Some(parse::name("the pod's node name", name_edge(machine.name))?);
        let admission = Admission {
            matched: identified.describe_match(rule),
            machine: hash_text(machine.uid),
            expires: identified.token.expires,
        };
        let terms = Terms { role: NodeRole::Edge, name, labels: BTreeMap::new(), domains: domains.clone() };
        Ok(Self { hash: hash_text(machine.token_id), pod: Some((admission, terms)) })
    }

    pub(crate) const fn is_of_pod(&self) -> bool {
        self.pod.is_some()
    }

    /// Says what this proof gives the node with this identity key.
    pub(super) fn find_standing(&self, core: &Core, state: &State, public_key: &[u8]) -> Result<Standing, PublicError> {
        if let Some((admission, terms)) = &self.pod {
            if let Some(node) = state.find_admitted_node(admission.machine, public_key).map_err(corrupt)? {
                return Ok(Standing::Member(node));
            }
            convert_judgement(state.judge_admission(admission, self.hash))?;
            return Ok(Standing::New(terms.clone()));
        }
        let token = state.join_token(self.hash).map_err(corrupt)?.ok_or_else(no_token)?;
        if let Some(node) = state.find_enrolled_node(&token, public_key).map_err(corrupt)? {
            return Ok(Standing::Member(node));
        }
        if !token.is_usable(keys::now(core, state)) {
            return Err(no_token());
        }
        let domains = state.domains_of_join_token(&token).map_err(corrupt)?;
        Ok(Standing::New(Terms { role: token.role, name: token.name, labels: token.labels, domains }))
    }

    pub(super) fn make_command(&self, enrol: EnrolNode) -> CommandBody {
        match &self.pod {
            Some((admission, _)) => {
                CommandBody::AdmitEdge { admission: Box::new(admission.clone()), enrol: Box::new(enrol) }
            }
            None => CommandBody::EnrolNode(Box::new(enrol)),
        }
    }
}

/// Returns the same error for a token that never existed, is used up, has expired or was revoked. So a stranger learns
/// nothing from it.
pub(crate) fn no_token() -> PublicError {
    PublicError::new(
        ErrorKind::Unauthenticated,
        "the join token is not valid: it may be used up, expired or revoked. Create another with `cinnabar node \
         token create`",
    )
}

fn hash_text(text: &str) -> [u8; 32] {
    Sha256::digest(text.as_bytes()).into()
}

/// Makes the name of an edge from that of its Kubernetes node, as `deploy/kubernetes/edge.yaml` does. The hash keeps
/// long names apart.
fn name_edge(machine: &str) -> String {
    let name: String = machine
        .bytes()
        .map(|byte| if byte.is_ascii_lowercase() || byte.is_ascii_digit() { char::from(byte) } else { '-' })
        .collect();
    if name.len() <= NodeName::BYTES_MAX {
        name
    } else {
        format!("{}-{}", &name[..54], to_hex(&hash_text(machine)[..4]))
    }
}
