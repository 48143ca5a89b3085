//! The grammar of `key`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

#[derive(Debug, Subcommand)]
pub enum KeyCommand {
    /// Show the key epochs and how each node protects its private keys
    Status {
        /// List every node. By default a large cluster shows only control nodes and the first few edges with problems
        #[arg(long)]
        all: bool,
    },
    /// Rotate keys without downtime
    #[command(subcommand)]
    Rotate(RotateCommand),
    /// Re-encrypt every value with a new data key, and delete the old keys.
    ///
    /// Includes old versions and deleted secrets. Consumers are unaffected: versions, timestamps and tags do not
    /// change. The job runs on the leader and continues if the command is interrupted; run the command again to see the
    /// progress.
    Reseal {
        /// Start re-encryption and return immediately
        #[arg(long)]
        no_wait: bool,
    },
    /// Show or change the KEK rotation schedule and automatic re-encryption
    Settings(KeySettings),
    /// Manage key domains, which control which edges can decrypt which stores
    #[command(subcommand)]
    Domain(DomainCommand),
}

#[derive(Debug, Subcommand)]
pub enum DomainCommand {
    /// Create a key domain with separate encryption keys.
    ///
    /// A cluster can have up to 64 key domains, counting one for each environment. They cannot be deleted.
    Create {
        /// The name: lowercase letters, digits and `-`
        name: String,
    },
    /// List key domains with their store and edge counts
    List,
}

#[derive(Debug, Subcommand)]
pub enum RotateCommand {
    /// Rotate the root key: every node reloads its keepers and re-encrypts its key file.
    ///
    /// First add the new keeper to each node's configuration, or rotate the key in your KMS. Keep the old root key
    /// until every node has finished. The command waits up to --timeout; the rotation continues if it exits earlier.
    Root(RotateRoot),
    /// Rotate the key-encryption key (KEK) and rewrap all data keys.
    ///
    /// Later writes use new data keys. The job runs on the leader and continues if the command is interrupted.
    Kek(RotateKek),
    /// Rotate nodes' private keys, then the KEKs and data keys, without downtime.
    ///
    /// Use this if a node's disk image or backup may have leaked. A node does it automatically when it gets its first
    /// keeper. The command waits up to --timeout; a node that is down rotates its keys at its next start. For a control
    /// node, rotate the CA afterwards.
    Node {
        /// The nodes, by name or id
        #[arg(required = true, value_name = "NODE")]
        nodes: Vec<String>,
        /// Request the rotation and return immediately
        #[arg(long)]
        no_wait: bool,
    },
    /// Replace the recovery key, and rotate everything that the old one could open, without downtime.
    ///
    /// This rotates the control nodes' keys, the KEKs, all data keys and the CA. The new key also restores earlier
    /// backups. The cluster continues if the command is interrupted.
    Recovery(RotateRecovery),
}

#[derive(Debug, Args)]
pub struct RotateRecovery {
    /// The file with the present recovery key, or with --resume the new one, or - for stdin. Without it, you are prompted
    #[arg(long, value_name = "FILE")]
    pub recovery_key_file: Option<PathBuf>,
    /// Write the new key to this file. Without it, a terminal shows the key once
    #[arg(long, value_name = "FILE")]
    pub out: Option<PathBuf>,
    /// The configuration of a control node on this machine, which confirms that you own the cluster. Needed after
    /// `token recover`, unless your token is older
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Finish the replacement that has made the given key, instead of making another
    #[arg(long, conflicts_with = "out")]
    pub resume: bool,
    /// Confirm that you have reviewed the access that was granted since `token recover` used the old key
    #[arg(long)]
    pub confirm_access: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    pub yes: bool,
}

#[derive(Debug, Args)]
pub struct RotateKek {
    /// Rotate only this key domain's KEK. May be repeated
    #[arg(long = "domain", value_name = "NAME")]
    pub domains: Vec<String>,
    /// Then re-encrypt all values with new data keys, as `key reseal` does
    #[arg(long)]
    pub reseal: bool,
    /// Start the rotation and return immediately
    #[arg(long)]
    pub no_wait: bool,
}

#[derive(Debug, Args)]
pub struct KeySettings {
    /// The KEK rotation interval, such as 30d, or `never`. New clusters use 90d
    #[arg(long, value_name = "D")]
    pub rotate_kek_every: Option<String>,
    /// Re-encrypt all values after each KEK rotation
    #[arg(
        long,
        value_name = "yes|no",
        value_parser = clap::builder::BoolishValueParser::new(),
        hide_possible_values = true
    )]
    pub reseal_after_rotation: Option<bool>,
}

#[derive(Debug, Args)]
pub struct RotateRoot {
    /// Start the rotation and return immediately
    #[arg(long)]
    pub no_wait: bool,
    /// Wait for the latest rotation instead of starting a new one
    #[arg(long, conflicts_with = "no_wait")]
    pub resume: bool,
}
