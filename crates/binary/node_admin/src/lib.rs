//! Administrative commands that work directly on keys and files, for when the cluster is not running or you cannot log
//! in. They need key material and the state formats, so they are separate from `cli`, which is only an API client.
//!
//! | command | module |
//! |---|---|
//! | `cluster init` | [`init`], with the keys and certificates of [`identity`] |
//! | `backup verify`, `backup restore` | [`snapshot`] |
//! | `server keeper test`, `server keeper unlock` | [`keepers`] |
//! | `node leave` | [`leave`] |
//! | `audit verify` | [`audit`] |
//! | `backup save` and `audit export` with `--from-data` | [`snapshot`] and [`audit`], which use `stopped` |
//! | `token recover` | [`recover`] |
//!
//! **Invariant**: the recovery key never leaves the machine on which the command runs.

pub mod audit;
mod blocking;
pub mod identity;
pub mod init;
pub mod keepers;
mod key_files;
pub mod leave;
pub mod recover;
pub mod snapshot;
mod stopped;
