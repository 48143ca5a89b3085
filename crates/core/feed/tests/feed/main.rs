//! Tests the publisher and follower together, over in-memory streams and simulated disks.

#![allow(unreachable_pub, reason = "one test program; its harness is for its own modules")]
#![allow(clippy::unwrap_used, clippy::panic, reason = "a test fails by panicking")]

mod crashes;
mod following;
mod forged;
mod generations;
mod harness;
mod mutations;
mod power;
mod ranking;
mod recovery;
mod relays;
mod scripts;
mod serving;
mod snapshots;
mod tables;
mod upstream;
