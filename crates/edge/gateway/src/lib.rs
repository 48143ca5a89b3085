//! A proxy that adds stored API keys to requests, so that applications never hold them.
//!
//! The gateway runs on the same machine as an edge. An application sends its consumer token where its SDK expects the
//! provider's key. The gateway validates the token with the edge, reads the provider's key as the consumer
//! `gateway/NAME`, and forwards the request with that key.
//!
//! ```text
//! POST /v1/ACCOUNT/main/openai/chat/completions          POST https://api.openai.com/v1/chat/completions
//! authorization: Bearer cbc_…                       ->   authorization: Bearer <the secret main_openai_default>
//! ```
//!
//! Start at `forward.rs`, which contains the request path. The other modules implement its steps:
//!
//! | module | purpose |
//! |---|---|
//! | `config`, `upstream` | configuration and the validated upstream table: presets, allowed paths, header templates |
//! | `request` | the incoming request: URL, headers, limits and body |
//! | `edge` | the edge connection, for validating tokens and reading keys |
//! | `send` | the upstream request and its errors |
//! | `response` | the response: key masking, streaming and the gateway's own errors |
//! | `run`, `threads` | listeners, threads, health, reloading and draining |
//!
//! **Invariants**
//! 1. Only the configuration selects the upstream host. Redirects are never followed or forwarded.
//! 2. Tokens and keys are not cached between requests, so a rotation or revocation takes effect as soon as it reaches
//!    the edge.
//! 3. Cinnabar tokens never reach an upstream. Keys never reach a caller, log or metric, unless an upstream encodes or
//!    splits them.
//! 4. A request is sent once. It runs in the client connection's task, so it is cancelled when the client disconnects.
//! 5. A truncated upstream response never appears complete to the client, provided it has a content length or is
//!    chunked.
//! 6. A response never reveals whether the caller's input matches part of a key.

mod activity;
mod config;
mod edge;
mod forward;
mod key;
mod record;
mod request;
mod response;
mod run;
mod send;
mod threads;
mod upstream;

pub use config::{GatewayConfig, GatewayLimits, UpstreamConfig};
pub use run::{RunError, Running, run};
