//! The edge server. It replicates from the control plane, keeps a full encrypted replica of the state, and serves
//! lookups from it.
//!
//! [`Edge::start`] returns once all components are running. [`feed::Follower`] loads the last verified state from disk
//! and starts replicating. It publishes each new state to [`lookup::Serving`] and passes incoming keys to the key ring
//! (`keys.rs`). Services connect over a UNIX socket or TLS (crate `lookup_server`); health and metrics use plain HTTP.
//! There is no global state, so several edges can share a process in `cinnabar dev` and in tests.
//!
//! With `[relay]`, an edge also replicates to downstream nodes (`relay.rs`). A node with the role `relay` does nothing
//! else: it has no keys and rejects lookups.
//!
//! When an edge receives its own revocation, through the chain or from a control node, it drops its keys, deletes its
//! wrapped KEKs and writes a marker to its data directory (`revoked.rs`). It then serves only status and health, even
//! after a restart.
//!
//! **Invariants**
//! 1. Listeners open, and stay open, whether or not the control plane is reachable (P5).
//! 2. Unauthenticated clients can access only health and metrics.
//! 3. A failed component (table, log, stream or keys) is reported in status, metrics and readiness. The edge keeps
//!    serving what it can.
//!
//! **Failure**: [`Edge::start`] fails only if the edge could never serve, for example because its data directory is
//! unusable, a port is in use or a key file is invalid.
//!
//! **Not implemented**: gRPC reflection, which only control nodes provide.

mod anchor;
mod condition;
mod denials;
mod dial;
mod discovery;
mod edge;
mod error;
mod follow;
mod keys;
mod local_view;
mod options;
mod probe;
mod publish;
mod relay;
mod reporter;
mod revoked;
mod status;
mod table;
mod upstream;
mod workers;

pub use anchor::load_anchor;
pub use dial::{FeedDial, Upstreams};
pub use edge::{Addresses, Edge};
pub use error::EdgeError;
pub use options::{EdgeObserver, EdgeOptions};
pub use revoked::is_replica_entry;
pub use status::EdgeStatus;
