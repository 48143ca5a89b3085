//! The grammar of `key`.

use clap::{Args, Subcommand};

#[derive(Debug, Subcommand)]
pub enum KeyCommand {
    /// Show the key epochs, and how each node keeps its private keys
    Status {
        /// List every node of a large cluster, not only the control nodes and the first edges with trouble
        #[arg(long)]
        all: bool,
    },
    /// Replace a key while the cluster serves
    #[command(subcommand)]
    Rotate(RotateCommand),
    /// Seal every value under a new data key, and delete the old keys.
    ///
    /// This covers old versions and deleted secrets. Readers notice nothing: versions, times and tags stay the same. The leader does the
    /// work, and goes on if the command ends earlier. Run the command again to follow a reseal that is running.
    Reseal {
        /// Begin the reseal, and do not wait for it
        #[arg(long)]
        no_wait: bool,
    },
    /// Show or change how often the KEK is replaced, and whether a reseal follows
    Settings(KeySettings),
    /// Manage key domains, which decide which edges can open which stores
    #[command(subcommand)]
    Domain(DomainCommand),
}

#[derive(Debug, Subcommand)]
pub enum DomainCommand {
    /// Create a key domain with keys of its own.
    ///
    /// A cluster has at most 16, and none can be deleted.
    Create {
        /// The name: lower letters, digits and `-`
        name: String,
    },
    /// List the key domains, with the numbers of their stores and edges
    List,
}

#[derive(Debug, Subcommand)]
pub enum RotateCommand {
    /// Make every node read its keepers again, and lock its keys anew.
    ///
    /// First add the new keeper to each node's configuration, or rotate the key in your KMS. The command waits until no node lags, for as
    /// long as --timeout says. Only then may the old root go. The rotation goes on if the command ends earlier.
    Root(RotateRoot),
    /// Replace the key-encryption key (KEK), and wrap all data keys under the new one.
    ///
    /// Values that are written afterwards get new data keys. The leader does the work, and goes on if the command ends earlier.
    Kek(RotateKek),
    /// Replace the private keys of nodes while they serve, and then the KEKs and data keys.
    ///
    /// Use it if a disk image or a backup of a node may have leaked. A node does this by itself when it gets its first keeper. The command
    /// waits for as long as --timeout says; a node that is down follows when it starts. After a control node, also rotate the CA.
    Node {
        /// The names or numbers of the nodes
        #[arg(required = true, value_name = "NODE")]
        nodes: Vec<String>,
        /// Request the replacement, and do not wait for it
        #[arg(long)]
        no_wait: bool,
    },
}

#[derive(Debug, Args)]
pub struct RotateKek {
    /// Replace only the KEK of this key domain. Repeat it for several
    #[arg(long = "domain", value_name = "NAME")]
    pub domains: Vec<String>,
    /// Afterwards seal all values under new data keys, as `key reseal` does
    #[arg(long)]
    pub reseal: bool,
    /// Begin the rotation, and do not wait for it
    #[arg(long)]
    pub no_wait: bool,
}

#[derive(Debug, Args)]
pub struct KeySettings {
    /// Replace a KEK at this age, such as 30d, or `never`. A new cluster has 90d
    #[arg(long, value_name = "D")]
    pub rotate_kek_every: Option<String>,
    /// Seal all values again after each rotation of the KEK
    #[arg(long, value_name = "yes|no", value_parser = clap::builder::BoolishValueParser::new(), hide_possible_values = true)]
    pub reseal_after_rotation: Option<bool>,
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
