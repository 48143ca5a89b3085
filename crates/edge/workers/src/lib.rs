//! Runs deployed Workers on the same machine as an edge.
//!
//! The edge derives a [`Plan`] from the signed state, listing the Worker versions that should receive traffic, and
//! serves it over its UNIX socket. [`run()`] starts a `workerd` for each version, behind an HTTP server that routes
//! each request to a Worker and version. It then watches for plan changes and sends the edge a [`Report`] of what is
//! running.
//!
//! ```text
//! request -> front -> workerd (one process for each version, with the workers that it calls) -> GET /v1/… -> edge
//! ```
//!
//! `account` decides what to run, `supervisor` starts and stops processes, and `instance` monitors one process.
//! `routing` and `front` handle requests.
//!
//! **Invariants**
//! 1. `workerd` and its scripts can access none of the edge's files or sockets except the lookup socket. The edge
//!    authorises their reads by uid.
//! 2. No secret is written to disk. The configuration, which contains per-Worker secrets, is passed to `workerd` in
//!    memory.
//! 3. A version that fails to start never blocks another. The last working version keeps serving until its replacement
//!    is listening.
//! 4. A version stops when one of its own secrets is withdrawn. All versions stop when the edge is revoked or too
//!    stale.
//!
//! **Failure**: while the edge is unreachable, Workers keep running and are restarted after a crash. Only `get()`
//! fails.

mod account;
mod edge_socket;
mod front;
mod health;
mod instance;
mod logs;
mod plan;
mod process;
mod program;
mod routing;
mod run;
mod shares;
mod start;
mod supervisor;
mod workerd_config;

pub use edge_socket::{EdgeSocket, SocketError};
pub use plan::{
    AccountPlan, BindingPlan, ModulePlan, Plan, Report, SharePlan, VersionPlan, VersionReport, VersionState, WorkerPlan,
};
pub use run::{RunError, Running, run};
pub use workerd_config::render_consumer_config;
