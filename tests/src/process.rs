//! Tests of whole processes: the real binary runs on real sockets and disks, in temporary directories, and is used as
//! its users use it.
//!
//! - [`Cluster`] starts a control node and edges from a directory that `cinnabar dev --prepare` has written. Each is a
//!   [`Server`], which can be killed, stopped and started again.
//! - [`Fleet`] grows a cluster as an operator does: a command bootstraps it, and further nodes join with tokens. Its
//!   connections can be cut ([`Net`]) or lose packets ([`Namespaces`]), and its disks can forget what was not synced
//!   ([`Disks`]).
//! - [`Writers`] and [`Readers`] are clients that remember what they saw.
//! - [`Cli`] runs operator commands as a shell does. [`Operator`] and [`Reader`] are typed clients. [`raw`] sends
//!   requests that no well-behaved client sends.
//!
//! **Invariants**
//! 1. Nothing waits for time. [`until`] looks for a value until it is there, and fails the test at its deadline.
//! 2. Every process is ended by its own id when its owner is dropped. If the test has failed, the end of its log is
//!    printed.
//! 3. Every cluster carries a marked secret ([`crate::canary::Canary`]). A test fails at its end if the secret was left
//!    behind somewhere.
//! 4. A port stays claimed as long as its cluster lives ([`Ports`]), so no other test's server can answer in its place.
//! 5. A function that does not return a `Result` panics when something fails, which fails the test.
#![allow(
    clippy::expect_used,
    clippy::unwrap_used,
    clippy::panic,
    clippy::print_stderr,
    clippy::print_stdout,
    reason = "this is a test: it fails where it stands, and says so"
)]

mod binary;
mod clients;
mod clock;
mod cluster;
mod command;
mod disk;
mod fleet;
mod namespaces;
mod net;
mod power;
mod preload;
pub mod raw;
mod runner;
mod server;
mod wait;
mod witness;

pub use bench::launcher::Ports;
pub use binary::binary;
pub use clients::{CONSUMER, Operator, Reader, STORE, consumer_ref};
pub use clock::WallClock;
pub use cluster::Cluster;
pub use command::{Cli, Run, run, run_within};
pub use fleet::{Disks, Extra, Fleet, Role, Tier};
pub use namespaces::{LinkFault, Namespaces, in_own_network};
pub use net::{LinkConditions, Net};
pub use power::{Lost, Power};
pub use runner::{Runner, Visited, Visitor};
pub use server::{Server, command, http};
pub use wait::{TIMEOUT, until, until_within};
pub use witness::{Readers, Writers, Written, agree};
