//! Brings nodes to the point where they run. [`joining`] gets a new node its certificate. [`prepare`] makes the folder of a whole cluster,
//! and [`cluster`] runs that cluster in this process, for `cinnabar dev` and for the benches.

pub mod cluster;
pub mod joining;
mod opening;
pub mod preflight;
pub mod prepare;
pub mod rejoining;
