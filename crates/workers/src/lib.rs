//! Runs the workers that were deployed, on the machine of an edge.
//!
//! An edge has the signed state, and so knows which versions of which workers answer requests. It tells that to this crate as a [`Plan`],
//! over its UNIX socket. [`run()`] starts a `workerd` for each of these versions, puts an HTTP server in front that chooses a worker and a
//! version for each request, follows the plan from there on, and sends back a [`Report`] of what runs.
//!
//! ```text
//! request -> front -> workerd (one process for each version, with the workers that it calls) -> GET /v1/… -> edge
//! ```
//!
//! `account` decides what runs, `supervisor` carries that out, and `instance` watches one process. `routing` and `front` handle requests.
//!
//! **Invariants**
//! 1. `workerd` and the scripts in it see no file and no socket of the edge but the one for lookups. The edge decides by the user id what
//!    they read.
//! 2. No secret is written to a disk: the configuration, which holds the workers' own secrets, goes to `workerd` in memory.
//! 3. A version that does not start never keeps another from running. The last version that started answers until a better one listens.
//! 4. A version ends when one of its own secrets is withdrawn. All versions end when the edge is revoked or too stale.
//!
//! **Failure**: while the edge is away, everything that runs goes on running, and is restarted after a crash. Only `get()` fails.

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
pub use plan::{AccountPlan, BindingPlan, ModulePlan, Plan, Report, SharePlan, VersionPlan, VersionReport, VersionState, WorkerPlan};
pub use run::{RunError, Running, run};
pub use workerd_config::render_consumer_config;
