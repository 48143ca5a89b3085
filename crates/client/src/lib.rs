//! This crate is the typed client of a Cinnabar cluster. Control nodes take its writes and answer questions about metadata. Edges answer
//! its lookups.
//!
//! A [`Client`] is made from a [`Config`]. It connects at the first call, over a UNIX socket or over TLS 1.3, and trusts only the cluster's
//! CA. Every call has a deadline and a request id. [`Retries`] limits how often a call is repeated after an error that may pass. The pauses
//! grow and have jitter. Over TLS, the client follows when the cluster replaces its certificate authority, so a program can run through any
//! number of replacements. Lookups are [`Client::get`], [`Client::get_many`], [`Client::watch`] and the pipelined [`Client::stream`].
//!
//! **Invariants**
//! 1. Neither `Debug` output nor an error shows a token. The client sends it over TLS or a UNIX socket only.
//! 2. A call is repeated only if that cannot do a thing twice. Reads always may be. The server remembers the request id of a change.
//! 3. The client sends nothing after the deadline of a call.
//! 4. An error keeps the exact kind and the request id that the server gave.
//!
//! **Concurrency**: a [`Client`] is cheap to clone, and tasks may share it. Dropping the future of a call gives up the reply, but the
//! server may still make the change. To find out, send the call again with the same request id.

#![warn(missing_docs)]

mod audit;
mod calls;
mod client;
mod config;
mod connect;
mod error;
mod frames;
mod lookup;
mod retry;
mod server;
mod snapshots;
#[cfg(test)]
mod tests;
mod trust;

pub use audit::AuditParts;
pub use client::Client;
pub use config::{Config, Identity, Tls, Token};
pub use error::{ClientError, ConfigError};
pub use frames::Frames;
pub use lookup::{Replies, Requests, Watch};
pub use retry::Retries;
pub use snapshots::SavedParts;
pub use trust::{trust_pem, trust_version};
pub use wire::{ErrorKind, PublicError, v1};
