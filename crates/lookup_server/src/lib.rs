//! Services read secrets through the listeners of a node. On a UNIX socket, a node answers lookups over HTTP, over gRPC and in frames. Over
//! TLS, it answers them over HTTP and gRPC. Edges have these listeners, and so do control nodes that serve lookups. An edge also has a
//! socket where systemd loads the credentials of its units.
//!
//! [`Listeners::bind`] reserves the addresses, or takes the sockets that systemd holds for them. [`Offer`] lists the services, and
//! [`Listeners::open`] serves them. A layer turns the identity that the transport has proved ([`runtime::listen::Peer`]) into a
//! [`lookup::ProvenPeer`]. The services check the tokens. `service.rs` and its folder hold the three protocols, and the crate `lookup`
//! decides each lookup.
//!
//! **Invariants**
//! 1. The identity of a caller comes from the transport: the kernel reports a uid, or a certificate was verified. Nothing that a caller
//!    sends becomes a [`lookup::ProvenPeer`].
//! 2. The certificate of a node gives no permission to read secrets.
//!
//! **Concurrency**: each listener has its own task. When the token of the tasks is cancelled, the listeners accept no more connections,
//! and answer those that they have accepted. After three seconds they cut the connections that clients have left open.

mod bind;
mod credentials;
mod grpc;
mod health;
mod http;
mod http2;
mod offer;
mod rules;
mod service;
mod socket;
mod turn_away;

pub use bind::{ListenAddresses, Listeners};
pub use health::HealthService;
pub use offer::{LookupLimits, Offer};
pub use rules::Rules;
pub use service::{Credential, build_error_response};
pub use turn_away::{turn_away, turn_away_waiting};
