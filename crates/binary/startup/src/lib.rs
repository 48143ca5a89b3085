//! Server startup steps: checking files, decrypting node keys, and joining the cluster.

pub mod joining;
mod opening;
pub mod preflight;
pub mod rejoining;
