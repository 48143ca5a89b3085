//! The operator commands, such as `secret create` and `status`. They use the typed client to call the cluster.
//!
//! `cli_core` defines their arguments. The binary passes [`run`] every command that no other crate implements.
//!
//! **Invariants**
//! 1. Only `secrets-store --value` accepts a secret value as an argument, for compatibility with wrangler, and it
//!    prints a warning.
//! 2. Table and JSON output are rendered from the same data. Neither contains a value or a token unless the command
//!    exists to print one, like `consumer token create`.

mod commands;
mod import;

pub use commands::recovery::recover;
pub use commands::run;
