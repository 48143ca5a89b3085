//! The grammar of `server`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use super::KeeperCommand;

#[derive(Debug, Subcommand)]
pub enum ServerCommand {
    /// Run a control node
    Control(ControlArgs),
    /// Run an edge or relay
    Edge(ServerArgs),
    /// Run a proxy that adds API keys to requests, so applications never hold them
    Gateway(GatewayArgs),
    /// Validate or print a configuration file
    #[command(subcommand)]
    Config(ConfigCommand),
    /// Test a node's auto-unseal providers (keepers), or decrypt its key file
    #[command(subcommand)]
    Keeper(KeeperCommand),
}

#[derive(Debug, Args)]
pub struct ServerArgs {
    /// The server's configuration file (TOML)
    #[arg(long, value_name = "FILE")]
    pub config: PathBuf,
}

#[derive(Debug, Args)]
pub struct ControlArgs {
    #[command(flatten)]
    pub server: ServerArgs,
    /// Decrypt the node's key file with the recovery key in this file, when its keeper is unavailable; `-` is stdin
    #[arg(long, value_name = "FILE")]
    pub recovery_key_file: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
pub enum ConfigCommand {
    /// Validate a configuration file
    Check {
        /// The configuration file; `-` is stdin
        file: PathBuf,
        /// The type of server that the file configures
        #[arg(long, value_parser = ["control", "edge", "workers", "gateway", "render", "rotator"])]
        role: String,
    },
    /// Print the effective configuration, including defaults
    Show {
        /// The configuration file; `-` is stdin
        file: PathBuf,
        /// The type of server that the file configures
        #[arg(long, value_parser = ["control", "edge", "workers", "gateway", "render", "rotator"])]
        role: String,
    },
}

#[derive(Debug, Args)]
pub struct GatewayArgs {
    /// The gateway's configuration file (TOML)
    #[arg(long, value_name = "FILE")]
    pub config: PathBuf,
    /// The edge's UNIX socket, or comma-separated `https://HOST:PORT`. Overrides the configuration file, which
    /// overrides CINNABAR_EDGE
    #[arg(long, value_name = "PATH")]
    pub edge: Option<PathBuf>,
}
