//! Tests the public interface of `state` with golden scripts, random logs, and stored logs whose results must never
//! change.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "a test fails by panicking")]

mod approval;
mod churn;
mod creators;
mod expired_tokens;
mod fixture;
mod formats;
mod generations;
mod issuers;
mod mutations;
mod node_keys;
mod offboarded;
mod original_stores;
mod properties;
mod recovery_key;
mod rejected;
mod rollouts;
mod scripts;
mod storage;
mod stored_logs;
mod time_reset;
