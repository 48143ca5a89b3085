//! The grammar of `cluster`.

use std::{path::PathBuf, time::Duration};

use clap::{Args, Subcommand};

use super::LevelArgs;
use crate::option_values::parse_duration;

#[derive(Debug, Subcommand)]
pub enum ClusterCommand {
    /// Bootstrap a cluster by creating the first control node's keys and certificates.
    ///
    /// Runs offline on that node's machine, and requires an empty data directory. Also creates a context for the first
    /// operator, named by `-c NAME` or `default`.
    Init(ClusterInit),
    /// Show or raise the feature level, and list the nodes that block raising it
    Level(LevelArgs),
    /// Show each control node's role, replication lag and clock offset, as reported by the leader.
    ///
    /// If there is no leader, shows how long there has been none and reports the contacted node's local view.
    Status,
    /// End the hold of a restored control node, so that the edges follow it.
    ///
    /// First shows what the edges add, what is lost, and which machines get keys. It stops if the former cluster still
    /// runs. Afterwards the former control nodes can never start again. Needs the recovery key, which is not sent.
    TakeOver(TakeOver),
    /// Add a control node as a learner (a non-voting member).
    ///
    /// The node must have joined already. It then starts replicating the log. For an existing member, this updates its
    /// address.
    Add {
        /// The node, by name or id
        node: String,
        /// Advertise this address to other nodes instead of the one that the node registered
        #[arg(long, value_name = "HOST:PORT")]
        address: Option<String>,
    },
    /// Promote a learner to a voter.
    ///
    /// Waits up to --timeout for the node to catch up, and shows its progress.
    Promote {
        /// The node, by name or id
        node: String,
    },
    /// Remove a control node from the cluster's membership. For an edge, use `node remove`.
    ///
    /// The last voter cannot be removed. If the command is interrupted, run it again.
    Remove {
        /// The node, by name or id
        node: String,
        /// Remove the node even if the remaining voters cannot currently form a quorum
        #[arg(long)]
        force: bool,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
    /// Reset cluster time after the control nodes' clocks ran ahead.
    ///
    /// Correct the clocks first. No write is lost, and revoked credentials stay revoked. Tokens that expired only
    /// because of the wrong time work again. Dashboard users must sign in again.
    ResetTime,
    /// Inspect and rotate the cluster's certificate authority (CA)
    #[command(subcommand)]
    Ca(CaCommand),
    /// Transfer leadership to another voter.
    ///
    /// A leader does this automatically when it shuts down.
    Transfer {
        /// The new leader, by name or id. Defaults to the most up-to-date voter
        node: Option<String>,
    },
}

#[derive(Debug, Subcommand)]
pub enum CaCommand {
    /// Show the trusted CAs and the nodes that need a new certificate
    Show,
    /// Write the trusted CA certificates in PEM format, for `--ca` and other clients
    Export {
        /// The output file. Defaults to stdout, as does `-`
        file: Option<PathBuf>,
        /// Overwrite an existing file, or write to a device
        #[arg(long)]
        force: bool,
        /// Write one line that connects another machine instead. It has the addresses and the CA's fingerprint, and no
        /// credential
        #[arg(long)]
        command: bool,
    },
    /// Rotate the CA.
    ///
    /// Nodes renew their certificates automatically. The old CA stays trusted for the --keep period, or longer if a
    /// node has not renewed yet. All existing join tokens stop working.
    Rotate {
        /// Trust the old CA for at least this long. Defaults to 7 days
        #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
        keep: Option<Duration>,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
    /// Finish a CA rotation: stop trusting old CAs immediately.
    ///
    /// Fails if any nodes still need a new certificate, and lists them.
    Finish {
        /// Finish even if some nodes still need a new certificate
        #[arg(long)]
        force: bool,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
}

#[derive(Debug, Args)]
pub struct ClusterInit {
    /// The first control node's configuration file (TOML)
    #[arg(long, value_name = "FILE")]
    pub config: PathBuf,
    /// Write the recovery key to this new file (mode 0600), or with `-` to a pipe. Otherwise it is shown once, on a terminal
    #[arg(long, value_name = "FILE")]
    pub recovery_key_file: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub struct TakeOver {
    /// Reach the node with this configuration file and the token in its data directory, instead of the context
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Read the recovery key from this file; `-` is stdin. Defaults to a hidden prompt
    #[arg(long, value_name = "FILE")]
    pub recovery_key_file: Option<PathBuf>,
    /// Give new keys to this edge, although it is on the machine of a former control node. May be repeated
    #[arg(long, value_name = "NODE", value_delimiter = ',')]
    pub keep: Vec<String>,
    /// Revoke this edge or relay, and ignore its replica. May be repeated
    #[arg(long, value_name = "NODE", value_delimiter = ',')]
    pub revoke: Vec<String>,
    /// If histories conflict, use this node's replica, or with `backup` the restored state
    #[arg(long, value_name = "NODE")]
    pub history: Option<String>,
    /// Take over although no edge has reported, which loses the changes after the backup's log
    #[arg(long)]
    pub without_edges: bool,
    /// Confirm that the restored operator tokens, roles, rules and read grants are right. This also works afterwards
    #[arg(long)]
    pub confirm_access: bool,
    /// Show the plan, and change nothing
    #[arg(long)]
    pub dry_run: bool,
    /// Take over without asking
    #[arg(long)]
    pub yes: bool,
}
