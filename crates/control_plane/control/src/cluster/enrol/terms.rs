//! A node proves that it may join with either a join token, or a Kubernetes pod token that matches an issuer rule. Both
//! are converted to [`JoinTerms`].

use std::{collections::BTreeMap, sync::Arc};

use oidc::{ClusterNames, Purpose, SignedToken};
use sha2::{Digest, Sha256};
use state::{
    Admission, CommandBody, EnrolNode, State,
    record::{DomainSet, NodeRole, RuleResult},
};
use types::{NodeId, NodeName, to_hex};
use wire::{ErrorKind, parse};

use crate::{
    cluster::issuers,
    core::Core,
    error::{ApiError, broken, convert_check_result},
    keys,
    request::call::Call,
};

/// The role, name, labels and key domains that a join token or pod token grants to a joining node.
#[derive(Clone)]
pub(super) struct JoinTerms {
    pub(super) role: NodeRole,
    /// `None` if the node chooses its name.
    pub(super) name: Option<NodeName>,
    pub(super) labels: BTreeMap<String, String>,
    pub(super) domains: DomainSet,
}

pub(crate) struct Proof {
    /// The hash of the join token, or of the id of the pod's token.
    pub(crate) hash: [u8; 32],
    pod: Option<PodProof>,
}

/// The result of matching a pod's token against the rules.
struct PodProof {
    admission: Admission,
    terms: JoinTerms,
}

pub(super) enum JoinStatus {
    /// The node has already joined, but the response was lost.
    Member(NodeId),
    New(JoinTerms),
}

impl Proof {
    pub(crate) const fn from_join_token(hash: [u8; 32]) -> Self {
        Self { hash, pod: None }
    }

    pub(crate) async fn from_pod_token(core: &Arc<Core>, call: &Call, text: &str) -> Result<Self, ApiError> {
        let accept =
            |token: SignedToken, cluster: &ClusterNames| token.accept_for(Purpose::Admission, cluster, core.now());
        let identified = issuers::identify_holder(core, call, text, accept).await?;
        let rule = identified.rules.first().ok_or_else(|| broken("an accepted token matches no rule"))?;
        let (RuleResult::Edge(domains), Ok(machine)) = (&rule.1.result, identified.token.machine()) else {
            return Err(broken("an accepted token admits no edge"));
        };

        let name = Some(parse::name("the pod's node name", derive_edge_name(machine.name))?);
        let admission = Admission {
            matched: identified.describe_match(rule),
            machine: hash_text(machine.uid),
            expires: identified.token.expires,
        };
        let terms = JoinTerms { role: NodeRole::Edge, name, labels: BTreeMap::new(), domains: domains.clone() };
        Ok(Self { hash: hash_text(machine.token_id), pod: Some(PodProof { admission, terms }) })
    }

    pub(crate) const fn is_pod_token(&self) -> bool {
        self.pod.is_some()
    }

    /// Checks whether the node with `public_key` has already joined. If it has not, returns the `JoinTerms` that its
    /// token grants.
    pub(super) fn find_status(&self, core: &Core, state: &State, public_key: &[u8]) -> Result<JoinStatus, ApiError> {
        if let Some(PodProof { admission, terms }) = &self.pod {
            if let Some(node) = state.find_admitted_node(admission.machine, public_key)? {
                return Ok(JoinStatus::Member(node));
            }
            convert_check_result(state.check_admission(admission, self.hash))?;
            return Ok(JoinStatus::New(terms.clone()));
        }

        let token = state.join_token(self.hash)?.ok_or_else(invalid_join_token)?;
        if let Some(node) = state.find_enrolled_node(&token, public_key)? {
            return Ok(JoinStatus::Member(node));
        }
        if !token.is_usable(keys::now(core, state)) {
            return Err(invalid_join_token());
        }

        let domains = state.domains_of_join_token(&token)?;
        Ok(JoinStatus::New(JoinTerms { role: token.role, name: token.name, labels: token.labels, domains }))
    }

    pub(super) fn make_command(&self, enrol: EnrolNode) -> CommandBody {
        match &self.pod {
            Some(PodProof { admission, .. }) => {
                CommandBody::AdmitEdge { admission: Box::new(admission.clone()), enrol: Box::new(enrol) }
            }
            None => CommandBody::EnrolNode(Box::new(enrol)),
        }
    }
}

/// Returns the same error for an unknown, used up, expired or revoked token, so that an unauthenticated client learns
/// nothing from it.
pub(crate) fn invalid_join_token() -> ApiError {
    ApiError::new(
        ErrorKind::Unauthenticated,
        "the join token is not valid: it may be used up, expired or revoked. Create another with `cinnabar node \
         token create`",
    )
}

pub(crate) fn hash_text(text: &str) -> [u8; 32] {
    Sha256::digest(text.as_bytes()).into()
}

/// Derives an edge's name from its Kubernetes node's name, as `deploy/kubernetes/edge.yaml` does. A hash keeps
/// truncated names distinct.
pub(crate) fn derive_edge_name(machine: &str) -> String {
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
