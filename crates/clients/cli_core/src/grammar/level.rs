//! The grammar of `cluster level`.

use clap::{Args, Subcommand};

#[derive(Debug, Args)]
pub struct LevelArgs {
    /// Without a subcommand, shows the current level
    #[command(subcommand)]
    pub command: Option<LevelCommand>,
}

#[derive(Debug, Subcommand)]
pub enum LevelCommand {
    /// Raise the feature level to the highest, after upgrading all nodes. This cannot be undone
    Raise {
        /// Raise only to this level
        #[arg(long, value_name = "N")]
        to: Option<u32>,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
}
