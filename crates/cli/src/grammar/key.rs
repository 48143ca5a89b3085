//! The grammar of `key`.

use clap::{Args, Subcommand};

#[derive(Debug, Subcommand)]
pub enum KeyCommand {
    /// Show the key epochs, and how each node keeps its private keys
    Status {
        /// List every node. Otherwise the list has the control nodes, and the first edges with each kind of trouble
        #[arg(long)]
        all: bool,
    },
    /// Replace a key while the cluster serves
    #[command(subcommand)]
    Rotate(RotateCommand),
}

#[derive(Debug, Subcommand)]
pub enum RotateCommand {
    /// Make every node read its keepers again, and lock its keys anew.
    ///
    /// First name the new root in each node's configuration, or rotate the key in your KMS. The command waits until no node lags, for as
    /// long as --timeout says. Only then may the old root go. The rotation goes on if the command ends earlier.
    Root(RotateRoot),
}

#[derive(Debug, Args)]
pub struct RotateRoot {
    /// Begin the rotation, and do not wait for the nodes
    #[arg(long)]
    pub no_wait: bool,
    /// Begin no rotation, but wait for the last one
    #[arg(long, conflicts_with = "no_wait")]
    pub resume: bool,
}
