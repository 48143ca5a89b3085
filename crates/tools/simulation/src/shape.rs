//! All runs share these constants.

use types::{ClusterId, NodeId};

pub(super) const CLUSTER: ClusterId = ClusterId::from_bytes([0xc1; 16]);

/// The edge ids. Voter ids start at 1.
pub(super) const EDGES: [NodeId; 3] = [NodeId::new(51), NodeId::new(52), NodeId::new(53)];

/// Voters and relays retain one chain hash per this many revisions, and use those hashes to detect forks.
pub(super) const CHAIN_POINT_INTERVAL: u64 = 16;

/// The names of the secrets that are rolled out together.
pub(super) const STAGED: [&str; 2] = ["CERT", "KEY"];
