//! Edges that join with their pod's token, since feature level 8.
//!
//! **Invariants**
//! 1. A token admits one edge. Its id is remembered until it expires.
//! 2. Once an edge was revoked, its machine is never admitted again. [`nodes::revoke`] bars it.

use std::collections::BTreeMap;

use types::{IssuerName, NodeId};

use super::{authorities, enrolment, registry};
use crate::{
    Admission, EnrolNode, Feature, Keyspace, Prefix, Reason, Rejection, ReplyBody, State,
    apply::{Halt, Verdict, View, access::logins, nodes, reject, split_rejection},
    key,
    limits::{ITEMS_MAX, LOGINS_SWEPT_MAX},
    record::{AutoRemoval, NODE_NAME_CLAIM, NodeRole, RuleResult},
};

/// Like [`enrolment::enrol`], but with a Kubernetes pod token. `enrol.token` is the hash of the pod token's id (the
/// `jti` claim).
pub(crate) fn admit(view: &mut View<'_>, admission: &Admission, enrol: &EnrolNode) -> Verdict<ReplyBody> {
    let node = enrol.node.id;
    let machine = admission.machine;
    let domains = match logins::find_result(view, &admission.matched)? {
        RuleResult::Edge(domains) if enrol.node.role == NodeRole::Edge => domains,
        _ => return reject(Reason::NoRule { rule: admission.matched.rule.clone() }),
    };

    // If this edge was already admitted, the command is a retry, so return the same response.
    if let Some(node) = view.state.find_admitted_node(machine, &enrol.node.public_key)? {
        return Ok(ReplyBody::NodeEnrolled { node });
    }

    check_admissible(view, admission, enrol.token)?;
    if registry::is_id_taken(view, node) {
        return reject(Reason::JoiningIdTaken { node });
    }

    nodes::register(view, &enrol.node)?;
    view.put(key::NodeDomains { node }, &domains);
    view.put(key::NodeMachine { node }, &machine);
    if view.supports(Feature::AutomaticRemoval)?
        && let Some(name) = admission.matched.claims.get(NODE_NAME_CLAIM)
    {
        let issuer = admission.matched.rule.issuer.clone();
        view.put(key::AutoRemoval { node }, &AutoRemoval::NodeDeleted { issuer, name: name.clone() });
    }
    view.put(key::SpentToken { until: admission.expires, hash: enrol.token }, &());

    enrolment::provision_keys(view, enrol)?;
    authorities::note_joined_node(view, node)?;
    Ok(ReplyBody::NodeEnrolled { node })
}

/// Records the Kubernetes Node of each edge, unless the edge has left or already has a record.
pub(crate) fn note_kubernetes_nodes(
    view: &mut View<'_>,
    issuer: &IssuerName,
    edges: &BTreeMap<NodeId, String>,
) -> Verdict<ReplyBody> {
    for (&node, name) in edges.iter().take(ITEMS_MAX) {
        let is_member = view.read(key::Node { node })?.is_some_and(|record| record.revoked.is_none());
        if is_member && view.state.find_untracked_machine(node)?.is_some() {
            let removal = AutoRemoval::NodeDeleted { issuer: issuer.clone(), name: name.clone() };
            view.put(key::AutoRemoval { node }, &removal);
        }
    }
    Ok(ReplyBody::IssuersChanged)
}

fn check_admissible(view: &View<'_>, admission: &Admission, token: [u8; 32]) -> Verdict<()> {
    if let Some(node) = view.read(key::BarredMachine { machine: admission.machine })? {
        return reject(Reason::MachineRevoked { node });
    }
    if admission.expires <= view.time || view.has(key::SpentToken { until: admission.expires, hash: token }) {
        return reject(Reason::PodTokenSpent);
    }
    Ok(())
}

/// Removes a bounded number of used pod tokens that have expired.
pub(crate) fn sweep(view: &mut View<'_>) {
    let all = Prefix::keyspace(Keyspace::SpentToken);
    let state = view.state;
    let now = view.time;

    for key in state.keys_of::<key::SpentToken>(&all).take(LOGINS_SWEPT_MAX).take_while(|key| key.until <= now) {
        view.delete(key);
    }
}

impl State {
    /// Checks the machine and the token as `apply` would. Control nodes call this before they remove an existing edge
    /// with the same name.
    pub fn check_admission(&self, admission: &Admission, token: [u8; 32]) -> Result<Result<(), Rejection>, Halt> {
        split_rejection(check_admissible(&View::new(self, self.applied, self.time), admission, token))
    }
}
