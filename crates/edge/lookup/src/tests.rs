//! These tests run lookups against states that are built by hand. So they can contain records that `apply` would never
//! write.

mod access;
mod callers;
mod large;
mod lookups;
mod mutations;
mod pods;
mod prepared;
mod stages;
mod stress;
mod tree;
mod unstored;
mod watch_all;
mod watches;
