//! These commands work on keys and files where no cluster runs, or where nobody can log in to it. They are not part of `cli`, because they
//! need keys and the formats of the state, and `cli` is only a client.
//!
//! | command | module |
//! |---|---|
//! | `cluster init` | [`init`], with the keys and certificates of [`identity`] |
//! | `snapshot verify`, `snapshot restore` | [`snapshot`] |
//! | `keeper test`, `keeper unlock` | [`keepers`] |
//! | `node leave` | [`leave`] |
//! | `audit verify` | [`audit`] |
//! | `snapshot save` and `audit export` with `--from-data` | the same two, with the folder that `stopped` reads |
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
