//! Administrative commands that work directly on keys and files, for when the cluster is not running or you cannot log
//! in. They need key material and the state formats, so they are separate from `cli`, which is only an API client.
//!
//! | command | module |
//! |---|---|
//! | `cluster init` | [`init`] |
//! | `backup verify`, `backup restore` | [`backups`] |
//! | `server keeper test`, `server keeper unlock` | [`keepers`] |
//! | `node leave` | [`leave`] |
//! | `audit verify` | [`audit`] |
//! | `backup save` and `audit export` with `--from-data` | [`backups`] and [`audit`], which use `stopped` |
//! | `cluster take-over` | [`take_over`] |
//! | `token recover` | [`recover`] |
//! | `key rotate recovery` | [`rotate_recovery`] |
//!
//! **Invariant**: the recovery key never leaves the machine on which the command runs.

pub mod audit;
pub mod backups;
mod blocking;
mod failure;
pub mod init;
pub mod keepers;
pub mod key_files;
pub mod leave;
pub mod recover;
pub mod rotate_recovery;
mod stopped;
pub mod take_over;
