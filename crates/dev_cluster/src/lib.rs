//! A single-process cluster for `cinnabar dev` and the benchmarks. [`prepare`] creates its data directory, and
//! [`cluster`] runs it.

pub mod cluster;
pub mod prepare;
