//! The edge server. It follows the control plane's chain, keeps a full encrypted copy of the state, and answers lookups from it.
//!
//! [`Edge::start`] builds the parts and returns when they run. [`feed::Follower`] recovers the last good state from disk and then follows
//! the control plane. Each state that it publishes goes to [`lookup::Serving`], and the keys from the stream go to the key ring
//! (`keys.rs`). Services ask on a UNIX socket or over TLS (crate `lookup_server`). Health and metrics are plain HTTP. There is no global
//! state, so several edges can share a process in `cinnabar dev` and in tests.
//!
//! With `[relay]`, an edge also feeds others (`relay.rs`). A node with the role `relay` does only that: it has no keys, and refuses lookups.
//!
//! An edge learns from the chain or from a control node that it was revoked. It then drops its keys, deletes their envelopes, and marks its
//! data folder (`revoked.rs`). From then on it answers only status and health, also after a restart.
//!
//! **Invariants**
//! 1. The listeners open before the control plane is reached, and stay open without it (P5).
//! 2. A caller who proves no identity gets nothing but health and metrics.
//! 3. If a part fails (table, log, stream or keys), status, metrics and readiness say so. The edge still serves whatever is good.
//!
//! **Failure**: [`Edge::start`] fails only if the edge could never serve, for example without its folder, with a port that is taken, or
//! with a wrong key file.
//!
//! **Not built**: gRPC reflection exists only on control nodes.

mod anchor;
mod condition;
mod dial;
mod edge;
mod error;
mod follow;
mod keys;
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
pub use revoked::is_part_of_copy;
pub use status::EdgeStatus;
