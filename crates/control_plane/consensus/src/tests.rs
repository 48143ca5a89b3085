//! The crate's tests: openraft's storage suite, crash tests of a single voter, and cluster scenarios.
//! The simulation (`crates/tools/simulation`) runs whole histories with faults of all kinds.

mod audit;
mod clocks;
mod cluster;
mod commands;
mod fixture;
mod forward;
mod integrity;
mod members;
mod mutations;
mod one_voter;
mod real;
mod suite;
