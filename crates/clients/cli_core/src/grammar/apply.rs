//! The grammar of `apply`.

use std::path::PathBuf;

use clap::Args;

#[derive(Debug, Args)]
pub struct ApplyArgs {
    /// The access file, or `-` for stdin
    #[arg(short = 'f', long, value_name = "FILE", required_unless_present = "export")]
    pub file: Option<PathBuf>,
    /// Print the plan, and change nothing
    #[arg(long)]
    pub dry_run: bool,
    /// With --dry-run, exit with 8 if the cluster differs from the file in any way
    #[arg(long, requires = "dry_run")]
    pub exit_code: bool,
    /// Also remove what the file owns but does not list. Never deletes a secret, or a consumer that is in use
    #[arg(long)]
    pub prune: bool,
    /// Move the listed objects that belong to the file with this `name` to this file. May be repeated
    #[arg(long, value_name = "NAME")]
    pub take_from: Vec<String>,
    /// Wait until the changes are live at every edge
    #[arg(long, conflicts_with = "dry_run")]
    pub wait: bool,
    /// Print a file that describes the account, or only the names that match these patterns, such as 'shop-*'
    #[arg(long, value_name = "PATTERN", num_args = 0.., conflicts_with_all = ["file", "dry_run", "exit_code", "prune", "take_from", "wait"])]
    pub export: Option<Vec<String>>,
}
