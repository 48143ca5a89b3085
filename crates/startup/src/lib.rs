//! The steps before a server runs: checking its files, opening its keys, and joining its cluster.

pub mod joining;
mod opening;
pub mod preflight;
pub mod rejoining;
