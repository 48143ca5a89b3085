//! The grammar of `node`.

use std::{path::PathBuf, time::Duration};

use clap::{Subcommand, ValueEnum};

use crate::option_values::{parse_duration, parse_lifetime};

/// The role of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum NodeKind {
    /// Accepts writes and replicates them to edges
    Control,
    /// Holds keys and serves lookups
    Edge,
    /// Forwards the replication stream to edges and holds no keys
    Relay,
}

#[derive(Debug, Subcommand)]
pub enum NodeCommand {
    /// List registered and recently removed nodes with their labels. For their health, use `status`
    List {
        /// List the edges and relays that left or were revoked more than a day ago
        #[arg(long)]
        former: bool,
    },
    /// Change a node's labels. Rollout stages select edges by label
    Label {
        /// The node, by name or id
        node: String,
        /// The labels to set
        #[arg(value_name = "KEY=VALUE", required_unless_present = "remove")]
        labels: Vec<String>,
        /// Remove the label with this key. May be repeated
        #[arg(long, value_name = "KEY")]
        remove: Vec<String>,
    },
    /// Manage join tokens, which let new nodes join the cluster
    #[command(subcommand)]
    Token(JoinTokenCommand),
    /// Decommission an edge or relay, or all edges that have been offline for a given time.
    ///
    /// The node's identity is invalidated immediately and its name can be reused. Its join token stays valid. Keys are
    /// rotated within an hour, once for all recent removals. If the machine or its disk may be compromised, use
    /// `node revoke`, which also works after removal.
    Remove {
        /// The node, by name or id
        #[arg(required_unless_present = "unseen_for")]
        node: Option<String>,
        /// Remove all edges that no control node has seen for this long (at least 10m)
        #[arg(long, conflicts_with = "node", value_name = "D", value_parser = parse_duration)]
        unseen_for: Option<Duration>,
        /// Only list the edges that --unseen-for would remove
        #[arg(long, conflicts_with = "node")]
        dry_run: bool,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
    /// Permanently remove this machine's edge or relay from its cluster.
    ///
    /// Works like `node remove`, but authenticates as the node, so a shutdown hook needs no token. Run it as the node's
    /// user. The node can be running or stopped.
    Leave {
        /// The node's configuration file
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
    },
    /// Permanently revoke a node and rotate the keys it could access.
    ///
    /// The node is disconnected and its certificate is not renewed. A control node must be removed with
    /// `cluster remove` first, and revoking it also rotates the CA.
    Revoke {
        /// The node, by name or id
        node: String,
        /// Do not rotate the CA. Use this only if you are sure that the control node's disk is not compromised
        #[arg(long)]
        keep_authority: bool,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
    /// List the secrets that a node can decrypt, or could before it left or was revoked.
    ///
    /// Rotate these secrets if the node is compromised. Deleted secrets that are still recoverable are listed last.
    Exposure {
        /// The node, by name or id. `recovery-key` stands for the recovery key that was last replaced
        node: String,
    },
}

#[derive(Debug, Subcommand)]
pub enum JoinTokenCommand {
    /// Create a join token. It is shown only once
    Create {
        /// The new node's role
        #[arg(value_enum)]
        role: NodeKind,
        /// Assign this name to the node, overriding the name that it requests
        #[arg(long, value_name = "NAME")]
        name: Option<String>,
        /// Assign this label to the node. May be repeated
        #[arg(long, value_name = "KEY=VALUE")]
        label: Vec<String>,
        /// Admit the edge to this environment, given as NAME or ACCOUNT/NAME. Repeat the option or use commas
        #[arg(long = "environment", value_name = "NAME", value_delimiter = ',')]
        environments: Vec<String>,
        /// Assign the edge to this key domain instead of `global`. May be repeated
        #[arg(long = "domain", value_name = "DOMAIN", value_delimiter = ',')]
        domains: Vec<String>,
        /// The number of nodes that can join with the token
        #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
        uses: u32,
        /// The token's lifetime, up to 30 days
        #[arg(long, default_value = "1h", value_name = "D", value_parser = parse_lifetime)]
        expires_in: Duration,
        /// Remove each edge that joins with the token once it has been unreachable for this long, at least 1m. An edge
        /// that is only cut off is removed too
        #[arg(long, value_name = "D", value_parser = parse_lifetime)]
        remove_after: Option<Duration>,
        /// Write the token to this new file (mode 0600) instead of showing it; `-` is stdout
        #[arg(long, value_name = "FILE")]
        out: Option<PathBuf>,
    },
    /// List join tokens, with their state and the nodes that joined.
    ///
    /// Expired tokens are listed for one day.
    List,
    /// Revoke a join token. Nodes that already joined with it are unaffected
    Revoke {
        /// The id of the token
        token: String,
    },
}
