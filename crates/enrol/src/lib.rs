//! The node's own part of enrolment: it joins a cluster, and keeps its certificate fresh.
//!
//! The replicated registry identifies a node by its public key. The node's certificate is a short lease on that identity, one day long by
//! default. [`Layout`] says where the node's files are. [`join()`] trades a [`Proof`] for a place in the registry and the first
//! certificate. [`Renewal`] replaces each certificate at two thirds of its life, and has its users load the new one. [`Issuer`] makes
//! certificates for everyone who has the CA's key: control nodes, and `cluster init`, which leaves a [`Founding`] for the first start.
//! [`KeyUpkeep`] tests the keepers of a running node, and follows rotations of the root. [`KeyReplacement`] gives it new keys.
//! [`leave()`] ends the membership.
//!
//! **Invariants**
//! 1. Private keys are made on this machine and stay here. The caller stores them with the crate `keeper` before it joins, so that an
//!    interrupted attempt is repeated with the same keys.
//! 2. The certificate file is written last and as a whole. So a node that has a certificate has all other files, too.
//! 3. A joining node believes only a server that shows the CA whose fingerprint is in its [`JoinPin`]. It accepts only the first signer set
//!    whose hash is there.
//!
//! **Left out**: `apply` decides who may join and what is registered, and the crate `control` answers the requests.

mod attempt;
mod condition;
mod error;
mod founding;
mod join;
mod keys;
mod layout;
mod leave;
mod peers;
mod proof;
mod renewal;
mod replacement;
mod trust;
mod upkeep;

pub use condition::{OPERATOR_TOKEN_FILE, measure_condition};
pub use error::EnrolError;
pub use founding::{Founding, RecoveryKeys};
pub use join::{JoinOptions, Joined, envelope_key, join, read_token};
pub use keys::{CertificateRequest, NodeKey};
pub use layout::Layout;
pub use leave::leave;
pub use peers::{Peer, Peers};
pub use proof::{JoinPin, Proof};
pub use renewal::{Believed, Reload, Remote, Renewal, Renewed, Source};
pub use replacement::{KeyHolder, KeyReplacement};
pub use runtime::tls::{AUTHORITY_LIFETIME, CertifiedRole, IssueError, Issuer, Leaf, Validity, authority_fingerprint, certificates_pem};
pub use trust::Trust;
pub use upkeep::{KeyUpkeep, UpkeepParts};

/// Returns the highest feature level that this process supports. If the environment names an invalid level, the server reports that when it
/// starts.
fn feature_level() -> types::FeatureLevel {
    runtime::feature_level_max(state::FEATURE_LEVEL_MAX).unwrap_or(state::FEATURE_LEVEL_MAX)
}
