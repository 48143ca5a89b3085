//! The grammar of `node`.

use std::{path::PathBuf, time::Duration};

use clap::{Subcommand, ValueEnum};

use crate::arguments::parse_duration;

/// The role of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum NodeKind {
    /// Takes writes and feeds edges
    Control,
    /// Holds keys and answers lookups
    Edge,
    /// Only passes the feed on to edges, and holds no keys
    Relay,
}

#[derive(Debug, Subcommand)]
pub enum NodeCommand {
    /// List the nodes, with all that were revoked, and the edges that left within the last day
    List {
        /// List the edges and relays that left or were revoked more than a day ago
        #[arg(long)]
        former: bool,
    },
    /// Change the labels of a node. Stages of rollouts choose edges by them
    Label {
        /// The name or number of the node
        node: String,
        /// Give the node these labels
        #[arg(value_name = "KEY=VALUE", required_unless_present = "remove")]
        labels: Vec<String>,
        /// Take away the label with this key. May be repeated
        #[arg(long, value_name = "KEY")]
        remove: Vec<String>,
    },
    /// Manage join tokens, with which new nodes join the cluster
    #[command(subcommand)]
    Token(JoinTokenCommand),
    /// Remove an edge or relay that is no longer needed, or all edges that have vanished.
    ///
    /// Its identity ends at once, its name is free, and its join token stays valid. All removals share new keys, which come within an
    /// hour. If somebody else may have the machine or its disk, use `node revoke`, which also works afterwards.
    Remove {
        /// The name or number of the node
        #[arg(required_unless_present = "unseen_for")]
        node: Option<String>,
        /// Remove all edges that no control node has heard of for this time, at least 10m
        #[arg(long, conflicts_with = "node", value_name = "D", value_parser = parse_duration)]
        unseen_for: Option<Duration>,
        /// Only list the edges that --unseen-for would remove
        #[arg(long, conflicts_with = "node")]
        dry_run: bool,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
    /// Remove the edge or relay of this machine from its cluster, for good.
    ///
    /// This does what `node remove` does, but with the node's own identity, so a shutdown hook needs no token. Run it as the node's user.
    /// The node may be running or stopped.
    Leave {
        /// The node's configuration file
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
    },
    /// Shut a node out for good, and replace all keys that it could open.
    ///
    /// Its connections are cut and its certificate is not renewed. For a control node, the certificate authority is replaced too. Remove
    /// that node with `cluster remove` first.
    Revoke {
        /// The name or number of the node
        node: String,
        /// Keep the certificate authority. Use this only for a control node whose disk nobody else can have
        #[arg(long)]
        keep_authority: bool,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
    /// List the secrets whose values a node can open, or could before it left or was revoked.
    ///
    /// After a theft, give these secrets new values. Deleted secrets that can be brought back come last.
    Exposure {
        /// The name or number of the node
        node: String,
    },
}

#[derive(Debug, Subcommand)]
pub enum JoinTokenCommand {
    /// Create a join token, which is shown only once
    Create {
        /// The role of the node that joins
        #[arg(value_enum)]
        role: NodeKind,
        /// Give the node this name, whatever name it asks for
        #[arg(long, value_name = "NAME")]
        name: Option<String>,
        /// Give the node this label. May be repeated
        #[arg(long, value_name = "KEY=VALUE")]
        label: Vec<String>,
        /// Give the edge the keys of this key domain instead of `global`. May be repeated
        #[arg(long = "domain", value_name = "DOMAIN", value_delimiter = ',')]
        domains: Vec<String>,
        /// Let this many nodes join with the token
        #[arg(long, default_value_t = 1, value_name = "N")]
        uses: u32,
        /// Let the token expire after this time, at most 30 days
        #[arg(long, default_value = "1h", value_name = "D", value_parser = parse_duration)]
        expires_in: Duration,
        /// Write the token to this new file (mode 0600) instead of showing it; `-` is stdout
        #[arg(long, value_name = "FILE")]
        out: Option<PathBuf>,
    },
    /// List join tokens, with their state and the nodes that joined.
    ///
    /// A token leaves the list a day after it has expired.
    List,
    /// Revoke a join token. Nodes that joined with it stay
    Revoke {
        /// The id of the token
        token: String,
    },
}
