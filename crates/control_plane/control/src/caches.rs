//! What a node derives from the state and keeps in memory, so that a list need not read all records again.

pub(crate) mod projects;
pub(crate) mod recent;
pub(crate) mod search;
pub(crate) mod sorted;
