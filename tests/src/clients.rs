//! Runs clients of the Secrets Store API that other people wrote, and sends REST requests by hand.
//!
//! - [`Programs`] runs wrangler, Node and Python as `scripts/clients` installed them. They get an environment of their
//!   own, so the settings of the person who runs the tests do not matter, and nothing is sent to anyone but the
//!   cluster.
//! - [`Rest`] writes HTTP/1.1 byte by byte. So it can send requests that no well-behaved client sends.
//! - [`Pages`] does the same at the dashboard.
//! - [`Pipeline`] runs the recipes in `deploy/ci`.
//! - [`Provider`] and [`Signer`] hand out signed identities.
//! - [`Gate`] stands between clients and a control node. It records their requests, and can lose a response.
#![allow(
    clippy::expect_used,
    clippy::unwrap_used,
    clippy::panic,
    reason = "this is a test: it fails where it stands, and says so"
)]

mod devices;
mod gate;
mod issuers;
mod pages;
mod programs;
mod recipes;
mod rest;
mod servers;

pub use devices::{SoftHsm, SoftTpm};
pub use gate::{Gate, Seen};
pub use issuers::{Provider, Signer};
pub use pages::Pages;
pub use programs::{Programs, Wrangler, installed, promtool, redocly, workerd};
pub use recipes::Pipeline;
pub use rest::{Rest, RestResponse};
pub use servers::{Daemon, make_certificate};
