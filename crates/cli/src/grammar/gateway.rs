//! The command that runs the gateway.

use std::path::PathBuf;

use clap::Subcommand;

#[derive(Debug, Subcommand)]
pub enum GatewayCommand {
    /// Run the gateway on this machine, beside an edge
    Run {
        /// Read this configuration file
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
        /// Use the edge at this UNIX socket, whatever the configuration says
        #[arg(long, value_name = "PATH")]
        edge: Option<PathBuf>,
    },
}
