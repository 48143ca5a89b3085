//! Lookup listeners for edges, and for control nodes that serve lookups. The UNIX socket supports HTTP, gRPC and the
//! framed protocol; the TLS listener supports HTTP and gRPC. An edge also has a socket from which systemd loads unit
//! credentials.
//!
//! [`Listeners::bind`] binds the addresses or inherits sockets from systemd. [`LookupServices`] lists the services, and
//! [`Listeners::open`] serves them. A middleware layer converts the transport's authenticated identity
//! ([`runtime::listen::Peer`]) into a [`lookup::ProvenPeer`], while the services validate tokens. The `service` module
//! implements the three protocols, and the crate `lookup` authorises and resolves each lookup.
//!
//! **Invariants**
//! 1. Peer identity comes from the transport: a kernel-reported uid or a verified certificate. Request data never
//!    becomes a [`lookup::ProvenPeer`].
//! 2. A node certificate grants no permission to read secrets.
//!
//! **Concurrency**: each listener has its own task. On cancellation, listeners stop accepting connections and finish
//! serving existing ones. Connections still open after three seconds are closed.

mod access_log;
mod bind;
mod credentials;
mod dispatch;
pub mod fuzz;
mod grpc;
mod health;
mod http;
mod http2;
mod offer;
mod rules;
mod service;
mod turn_away;

pub use access_log::{AccessLog, HolderReports};
pub use bind::{Configured, ListenAddresses, Listeners, VaultAddress};
pub use health::HealthService;
pub use offer::{LookupLimits, LookupServices};
pub use rules::Rules;
pub use service::{Credential, build_error_response, encode_error, vault};
pub use turn_away::{turn_away, turn_away_waiting};
