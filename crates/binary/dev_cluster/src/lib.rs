//! A cluster on one machine, for `cinnabar dev` and the benchmarks. [`prepare`] creates its data directory, and
//! [`cluster`] runs it in this process. Only a control plane of several [`voters`] has processes of its own.

mod admission;
pub mod cluster;
pub mod prepare;
pub mod voters;
