//! A whole cluster in one process, for `cinnabar dev` and the benchmarks. [`prepare`] writes its directory, and [`cluster`] runs it.

pub mod cluster;
pub mod prepare;
