//! The grammar of `init` and `join`.

use std::{net::IpAddr, path::PathBuf};

use clap::Args;

#[derive(Debug, Args)]
#[command(mut_arg("advertise", |argument| argument.required(true)))]
pub struct InitArgs {
    #[command(flatten)]
    pub machine: MachineArgs,
    /// Write the recovery key to this new file (mode 0600), or with `-` to a pipe. Otherwise it is shown once, on a terminal
    #[arg(long, value_name = "FILE")]
    pub recovery_key_file: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub struct JoinArgs {
    /// The file from `cinnabar node token create`; `-` is stdin
    #[arg(value_name = "TOKEN_FILE", default_value = "-")]
    pub token_file: PathBuf,
    #[command(flatten)]
    pub machine: MachineArgs,
    /// Connect an edge or relay only through this relay. Repeat the option in order of preference
    #[arg(long, value_name = "HOST:PORT")]
    pub relay: Vec<String>,
    /// Reach the control nodes at this address instead of those in the token, as behind a load balancer. May be
    /// repeated
    #[arg(long, value_name = "HOST:PORT", conflicts_with = "relay")]
    pub control: Vec<String>,
}

#[derive(Debug, Args)]
pub struct MachineArgs {
    /// The DNS name or IP address at which other machines reach this node. A joining control node defaults to the local
    /// IP address. A joining edge serves remote readers only with this option
    #[arg(long, value_name = "HOST[:PORT]")]
    pub advertise: Option<String>,
    /// The IP address that the node listens on. Needed behind NAT
    #[arg(long, value_name = "IP")]
    pub listen: Option<IpAddr>,
    /// Use this port and the next five instead of the default ports
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1024..=65530))]
    pub port: Option<u16>,
    /// The node's name. Defaults to the host name, followed by `-control` or `-relay` for those roles
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,
    /// Encrypt the node's keys with this auto-unseal provider: tpm, systemd, pkcs11, vault, aws-kms, file or command.
    /// May be repeated. The default is tpm if the machine has one that works, and `none` declines that
    #[arg(long, value_name = "KIND[,KEY=VALUE]")]
    pub keeper: Vec<String>,
    /// Serve the dashboard on all interfaces with a copy of this PEM certificate
    #[arg(long, value_name = "FILE", requires = "dashboard_key")]
    pub dashboard_cert: Option<PathBuf>,
    /// The private key for --dashboard-cert
    #[arg(long, value_name = "FILE", requires = "dashboard_cert")]
    pub dashboard_key: Option<PathBuf>,
    /// The URL at which browsers reach the dashboard, if not at the advertised host
    #[arg(long, value_name = "URL")]
    pub dashboard_url: Option<String>,
    /// Keep everything in this directory, and print the start commands. Needs neither root nor systemd
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// Show what would be done without changing anything
    #[arg(long)]
    pub dry_run: bool,
}
