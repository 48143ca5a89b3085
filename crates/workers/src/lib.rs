//! Runs the workers that were deployed, on the machine of an edge.
//!
//! An edge has the signed state, and so knows which versions of which workers answer requests. It tells that to this crate as a [`Plan`], over its
//! UNIX socket. [`run`] starts `workerd` for each account with a configuration made of the plan, puts an HTTP server in front that chooses a worker
//! and a version for each request, and follows the plan from there on.
//!
//! ```text
//! request -> front -> workerd (one process for each account) -> GET /v1/… -> edge
//! ```
//!
//! **Invariants**
//! 1. `workerd` and the scripts in it see no file and no socket of the edge but the one for lookups. The edge decides by the user id what they read.
//! 2. No secret is written to a disk: the configuration, which holds the workers' own secrets, goes to `workerd` in memory.
//! 3. A version that does not start never keeps another from running. Whatever ran before goes on.
//!
//! **Failure**: while the edge is away, everything that runs goes on running; only `get()` fails until the edge is back.

mod account;
mod edge_socket;
mod front;
mod health;
mod logs;
mod plan;
mod process;
mod routes;
mod run;
mod start;
mod workerd_config;

pub use edge_socket::{EdgeSocket, SocketError};
pub use plan::{AccountPlan, BindingPlan, ModulePlan, Plan, Report, SharePlan, VersionPlan, VersionReport, VersionState, WorkerPlan};
pub use run::{RunError, Running, run};
pub use workerd_config::render_consumer_config;
