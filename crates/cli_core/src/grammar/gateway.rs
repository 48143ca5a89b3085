//! The command that runs the gateway.

use std::path::PathBuf;

use clap::Subcommand;

#[derive(Debug, Subcommand)]
pub enum GatewayCommand {
    /// Run the gateway
    Run {
        /// The gateway's configuration file (TOML)
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
        /// The edge's UNIX socket, or comma-separated `https://HOST:PORT`. Overrides the configuration file, which
        /// overrides CINNABAR_EDGE
        #[arg(long, value_name = "PATH")]
        edge: Option<PathBuf>,
    },
}
