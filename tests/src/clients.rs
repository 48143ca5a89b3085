//! Third-party clients of the Secrets Store API, and hand-written HTTP clients.
//!
//! - [`Programs`] runs wrangler, Node and Python as installed by `scripts/lib/clients`. They get a clean environment,
//!   so the developer's settings have no effect and requests go only to the test cluster.
//! - [`Rest`] writes raw HTTP/1.1, so it can also send malformed requests.
//! - [`Pages`] does the same for the dashboard.
//! - [`Pipeline`] runs the recipes in `deploy/ci`.
//! - [`Provider`] and [`Signer`] issue JWTs.
//! - [`RecordingProxy`] is a proxy in front of a control node. It records requests and can drop responses.
#![allow(clippy::expect_used, clippy::unwrap_used, clippy::panic, reason = "a test fails by panicking")]

mod devices;
mod issuers;
mod pages;
mod programs;
mod proxy;
mod recipes;
mod rest;
mod servers;

pub use devices::{SoftHsm, SoftTpm};
pub use issuers::{Provider, Signer};
pub use pages::Pages;
pub use programs::{Programs, Wrangler, installed, promtool, redocly, workerd};
pub use proxy::{RecordedRequest, RecordingProxy};
pub use recipes::{Pipeline, run_github_job};
pub use rest::{Rest, RestResponse};
pub use servers::{Daemon, create_certificate};
