//! The typed client for a Cinnabar cluster. Control nodes serve writes and metadata queries, and edges serve lookups.
//!
//! Most programs need only [`load`] and [`write`](fn@write), which find their settings in the environment:
//!
//! ```no_run
//! # async fn reconnect(_: std::sync::Arc<cinnabar_client::Variables>) -> std::io::Result<()> { Ok(()) }
//! #[tokio::main]
//! async fn main() -> Result<(), cinnabar_client::AppError> {
//!     let app = cinnabar_client::load().await?;
//!     app.on_change(reconnect);
//!     cinnabar_client::write("shop", [("DB_USER", "alice"), ("DB_PASSWORD", "s3cret")]).await?;
//!     Ok(())
//! }
//! ```
//!
//! For all other calls, create a [`Client`] from a [`Config`]. It connects on the first call, over a UNIX socket or TLS
//! 1.3, and trusts only the cluster's CA. Every call has a deadline and a request id. Transient errors are retried with
//! exponential backoff and jitter, as set by [`Retries`]. Over TLS, the client follows CA rotations and replaced control
//! nodes. For lookups, use [`Client::get`], [`Client::get_many`], [`Client::watch`] or the pipelined [`Client::stream`].
//!
//! **Invariants**
//! 1. Neither `Debug` output nor an error shows a token. The client sends it over TLS or a UNIX socket only.
//! 2. A call is retried only if it cannot take effect twice. Reads are always safe to retry. The server deduplicates
//!    writes by request id.
//! 3. The client sends nothing after a call's deadline.
//! 4. An error preserves the kind and request id returned by the server.
//! 5. A control node never executes a request with a field that its release does not know. The call goes to a newer
//!    node, or fails with the reason `node_too_old`.
//!
//! **Concurrency**: a [`Client`] is cheap to clone, and tasks may share it. Dropping a call's future discards the
//! response, but the server may still apply the change. To get the outcome, retry with the same request id.

#![warn(missing_docs)]

mod app;
mod audit;
mod backups;
mod calls;
mod client;
mod config;
mod connect;
mod contact;
mod environment;
mod error;
mod frames;
mod lookup;
mod pinned;
mod proxy;
mod remote;
mod retry;
mod server;
#[cfg(test)]
mod tests;
mod trust;
mod variables;
mod watch_all;
mod write;

pub use app::{App, load, load_app};
pub use audit::AuditParts;
pub use backups::SavedParts;
pub use bytes::Bytes;
pub use client::Client;
pub use config::{Config, Identity, Tls, Token};
pub use contact::{Update, parse_saved_members};
pub use error::{AppError, ClientError, ConfigError};
pub use frames::Frames;
pub use lookup::{Replies, Requests, Watch};
pub use pinned::{PinError, fetch_pinned_authority};
pub use proxy::Proxy;
pub use remote::{find_cluster, parse_edge_urls};
pub use retry::Retries;
pub use trust::{merge_authorities, trust_pem, trust_version};
pub use types::{ClusterId, Generation, Position, Revision};
pub use variables::Variables;
pub use watch_all::{EventWatch, StoreWatch, Values, WatchAll};
pub use wire::{ErrorKind, PublicError, ReaderKind, internal::RecoverRequest, v1};
pub use write::write;
pub use zeroize::Zeroizing;
