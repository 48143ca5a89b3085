//! The node side of enrolment: joining a cluster and renewing the node's mTLS certificate.
//!
//! The replicated registry identifies a node by its public key. Its certificate is a short lease on that identity, one
//! day by default. [`Layout`] holds the node's file paths. [`join()`] exchanges a [`Proof`] for a registry entry and
//! the first certificate. [`Renewal`] replaces each certificate at two thirds of its lifetime and triggers a reload.
//! [`Issuer`] signs certificates with the CA key. [`identity`] creates a cluster's CA and the first node's
//! [`BootstrapData`]. [`KeyUpkeep`] tests a running node's keepers and applies root rotations. [`KeyReplacement`]
//! rotates the node's keys. [`leave()`] removes the node from the cluster.
//!
//! **Invariants**
//! 1. Private keys are generated locally and never leave the machine. The caller stores them with the `keeper` crate
//!    before joining, so an interrupted attempt is retried with the same keys.
//! 2. The certificate file is written last and atomically, so a node that has a certificate also has all its other
//!    files.
//! 3. A joining node trusts only a server that presents the CA pinned in its [`JoinPin`], and accepts only the pinned
//!    first signer set.
//!
//! **Out of scope**: `apply` decides which nodes may join and what is registered, and the `control` crate serves the
//! requests.

mod attempt;
mod bootstrap;
mod condition;
mod error;
mod history;
pub mod identity;
mod join;
mod keys;
mod layout;
mod leave;
mod peers;
mod proof;
mod remote;
mod renewal;
mod replacement;
mod trust;
mod upkeep;

pub use bootstrap::{BootstrapData, RecoveryKeys};
pub use condition::{OPERATOR_TOKEN_FILE, measure_condition};
pub use error::EnrolError;
pub use history::offer_position;
pub use join::{JoinOptions, Joined, describe_token, envelope_key, join, read_token};
pub use keys::{CertificateRequest, NodeKey};
pub use layout::{Layout, REVOKED_FILE};
pub use leave::leave;
pub use peers::{Peer, Peers};
pub use proof::{JoinPin, Proof};
pub use remote::{Remote, UnverifiedRemote, VerifyProof, hash_renewal};
pub use renewal::{Reload, Renewal, Renewed, Source, TrustReader};
pub use replacement::{KeyHolder, KeyReplacement};
pub use runtime::tls::{
    AUTHORITY_LIFETIME, CertifiedRole, IssueError, Issuer, Leaf, Validity, authority_fingerprint, certificates_pem,
};
pub use trust::Trust;
pub use upkeep::{KeyUpkeep, UpkeepParts};

/// Returns the highest feature level that this process supports. An invalid override in the environment is ignored
/// here, because the server reports it at startup.
fn feature_level() -> types::FeatureLevel {
    runtime::feature_level_max(state::FEATURE_LEVEL_MAX).unwrap_or(state::FEATURE_LEVEL_MAX)
}
