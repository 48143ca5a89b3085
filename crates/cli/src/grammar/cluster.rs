//! The grammar of `cluster`.

use std::{path::PathBuf, time::Duration};

use clap::{Args, Subcommand};

use super::LevelArgs;
use crate::arguments::parse_duration;

#[derive(Debug, Subcommand)]
pub enum ClusterCommand {
    /// Create a cluster: make the keys and certificates of its first control node.
    ///
    /// This runs offline, on the machine of that node, and refuses a data folder that is not empty. It also writes the first operator's
    /// context (`-c NAME`, else `default`).
    Init(ClusterInit),
    /// Show the feature level and which nodes hold it back, or raise it
    Level(LevelArgs),
    /// Show the control nodes as the leader sees them: who votes, and each node's progress and clock.
    ///
    /// If there is no leader, it says for how long there has been none, and shows the view of the node that you ask.
    Status,
    /// Show who votes, according to the node that you ask.
    ///
    /// This still works for 60 s (the lease) after the node has lost its majority.
    Members,
    /// Add a control node as a non-voting member. It must have joined already.
    ///
    /// It then receives the log. For a node that is a member, this changes its address.
    Add {
        /// The name or number of the node
        node: String,
        /// Tell the other nodes this address instead of the one that the node gave itself
        #[arg(long, value_name = "HOST:PORT")]
        address: Option<String>,
    },
    /// Let a member vote, once it has caught up.
    ///
    /// The command waits for that, up to --timeout, and shows the node's progress.
    Promote {
        /// The name or number of the node
        node: String,
    },
    /// Remove a control node from the members.
    ///
    /// The last voter cannot be removed. If the command is cut short, run it again.
    Remove {
        /// The name or number of the node
        node: String,
        /// Remove it even if the voters that remain have no majority now
        #[arg(long)]
        force: bool,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
    /// Move cluster time back after the control nodes' clocks were ahead.
    ///
    /// Correct the clocks first. No write is lost, and revoked credentials stay revoked. Tokens that expired only because of the wrong
    /// time work again. Dashboard users must sign in again.
    ResetTime,
    /// Show, replace and finish replacing the certificate authority
    #[command(subcommand)]
    Ca(CaCommand),
    /// Hand the leadership to another voter.
    ///
    /// A leader that is stopped does this by itself.
    Transfer {
        /// The name or number of the new leader. By default the voter that is most up to date
        node: Option<String>,
    },
}

#[derive(Debug, Subcommand)]
pub enum CaCommand {
    /// Show which certificate authorities are trusted, and which nodes need a new certificate
    Show,
    /// Replace the certificate authority.
    ///
    /// Nodes get new certificates by themselves. The former authority stays trusted for a while, longer if a node still needs its new
    /// certificate. All existing join tokens stop working.
    Rotate {
        /// Trust the former authority for at least this time. By default 7 days
        #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
        keep: Option<Duration>,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
    /// Stop trusting former certificate authorities now.
    ///
    /// This is refused while any node lacks a new certificate. The error names those nodes.
    Finish {
        /// Do it even if some nodes have no new certificate
        #[arg(long)]
        force: bool,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
}

#[derive(Debug, Args)]
pub struct ClusterInit {
    /// The configuration of the first control node, a TOML file
    #[arg(long, value_name = "FILE")]
    pub config: PathBuf,
    /// Write the recovery key to this new file (mode 0600); `-` is stdout. Otherwise it is shown once, on a terminal
    #[arg(long, value_name = "FILE")]
    pub recovery_key_file: Option<PathBuf>,
}
