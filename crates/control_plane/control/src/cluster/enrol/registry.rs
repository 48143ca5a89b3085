//! Certificate request parsing and registry queries, shared by `Join` and `Renew`.

use state::{State, record::NodeRecord};
use types::NodeId;
use wire::{ErrorKind, internal::ControlNode};

use crate::error::ApiError;

/// The maximum number of control nodes in a response. Each is a signer, so this equals the limit on signers.
const CONTROL_NODES_MAX: usize = state::limits::SIGNERS_MAX;

/// Lists the control nodes that are not revoked.
pub(super) fn control_nodes(state: &State) -> Result<Vec<ControlNode>, ApiError> {
    let to_message = |(node, record): (NodeId, NodeRecord)| ControlNode {
        node: node.get(),
        name: record.name.to_string(),
        public_key: record.public_key.into(),
        address: record.address.unwrap_or_default(),
    };
    Ok(state.control_nodes()?.into_iter().take(CONTROL_NODES_MAX).map(to_message).collect())
}

/// Returns the next node id: one more than the highest ever used.
pub(super) fn next_id(state: &State) -> Result<NodeId, ApiError> {
    let highest = state.highest_node()?.get();
    let full = || ApiError::new(ErrorKind::Precondition, "node ids are exhausted");
    highest.checked_add(1).map(NodeId::new).ok_or_else(full)
}

/// Reads a certificate request. Its signature proves that the caller holds the key.
pub(super) fn certificate_request(der: &[u8]) -> Result<::enrol::CertificateRequest, ApiError> {
    ::enrol::CertificateRequest::read(der)
        .map_err(|error| ApiError::new(ErrorKind::InvalidArgument, format!("field `certificate_request`: {error}")))
}
