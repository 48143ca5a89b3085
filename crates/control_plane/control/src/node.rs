//! Node startup, shutdown and background jobs.

pub(crate) mod bring_up;
pub(crate) mod chain_points;
pub(crate) mod error;
pub(crate) mod housekeeping;
pub(crate) mod level_file;
pub(crate) mod options;
pub(crate) mod publish;
pub(crate) mod server;
