//! The gateway adds stored keys to requests, so that applications never hold them.
//!
//! It is a proxy beside an edge. An application sends its own consumer token where its SDK expects the provider's key. The gateway asks the
//! edge whose token that is, reads the provider's key as the consumer `gateway/NAME`, and sends the request on with that key.
//!
//! ```text
//! POST /v1/ACCOUNT/main/openai/chat/completions          POST https://api.openai.com/v1/chat/completions
//! authorization: Bearer cbc_…                       ->   authorization: Bearer <the secret main_openai_default>
//! ```
//!
//! Start at `forward.rs`, which has the path of a request. The rooms serve its steps:
//!
//! | room | job |
//! |---|---|
//! | `config`, `upstream` | the file, and the checked table of upstreams: presets, allowed paths, header templates |
//! | `request` | the caller's side: its address, its headers, its limits, its body |
//! | `edge` | a connection on which tokens are checked and keys are read |
//! | `send` | the call of the upstream, and why it failed |
//! | `answer` | the way back: masking keys, streaming, and the gateway's own errors |
//! | `run`, `threads` | listeners, threads, health, reloading and draining |
//!
//! **Invariants**
//! 1. Only the configuration chooses a host, and no redirect is followed or passed on.
//! 2. Neither a token nor a key is kept between requests. So a rotation or a revocation counts as soon as the edge has it.
//! 3. No token of ours goes to an upstream. No key goes to a caller, a log or a metric, unless an upstream encodes or splits it.
//! 4. A request is sent once. It lives in the task of its caller's connection, so it ends when the caller leaves.
//! 5. An answer that the upstream did not finish never looks finished to the caller, if it has a length or chunks.
//! 6. Nothing that a caller gets depends on whether its text is a part of a key.

mod activity;
mod answer;
mod config;
mod edge;
mod forward;
mod key;
mod record;
mod request;
mod run;
mod send;
mod threads;
mod upstream;

pub use config::{GatewayConfig, GatewayLimits, UpstreamConfig};
pub use run::{RunError, Running, run};
