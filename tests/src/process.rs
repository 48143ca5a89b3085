//! The harness for process-level tests, which run the real binary on real sockets and disks in temporary directories.
//!
//! - [`Cluster`] starts a control node and edges from a directory written by `cinnabar dev --prepare`. Each is a
//!   [`Server`], which can be killed, stopped and restarted.
//! - [`Fleet`] builds a cluster as an operator would: one node is bootstrapped, and the rest join with tokens. It
//!   supports partitions ([`Net`]), packet loss ([`Namespaces`]) and the loss of unsynced writes ([`Disks`]).
//! - [`Writers`] and [`Readers`] generate background load and record the results.
//! - [`Cli`] runs operator commands. [`Operator`] and [`Reader`] are typed clients. [`raw`] sends malformed requests.
//!
//! **Invariants**
//! 1. There are no fixed sleeps. [`until`] polls for a condition, and fails the test on timeout.
//! 2. Every process is killed by pid when its owner is dropped. If the test has failed, the tail of its log is printed.
//! 3. Every cluster stores a [`crate::canary::Canary`]. The test fails at teardown if that secret has leaked.
//! 4. A port stays reserved while its cluster exists ([`Ports`]), so another test's server cannot respond on it.
//! 5. Functions that do not return a `Result` panic on failure.
#![allow(
    clippy::expect_used,
    clippy::unwrap_used,
    clippy::panic,
    clippy::print_stderr,
    clippy::print_stdout,
    reason = "a test fails by panicking"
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
mod workload;

pub use binary::{binary, profile_dir};
pub use clients::{CONSUMER, Operator, Reader, STORE, build_write, consumer_ref, new_secret, new_value};
pub use clock::WallClock;
pub use cluster::Cluster;
pub use command::{Cli, Run, run, run_within};
pub use fleet::{Disks, Fleet, FleetOptions, Role, Tier};
pub use launcher::Ports;
pub use namespaces::{LinkFault, Namespaces, reexec_in_network_namespace};
pub use net::{LinkConditions, Net};
pub use power::{Lost, Power};
pub use runner::{Runner, WorkerClient, WorkerResponse};
pub use server::{Server, command, http};
pub use wait::{TIMEOUT, until, until_within};
pub use workload::{Readers, Writers, Written, until_converged};
