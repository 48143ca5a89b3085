//! The grammar of `worker`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

#[derive(Debug, Subcommand)]
pub enum WorkerCommand {
    /// List the account's Workers with their deployed versions and status
    List,
    /// List a Worker's retained versions, newest first
    Versions {
        /// The name of the Worker
        #[arg(value_name = "NAME")]
        name: String,
    },
    /// Deploy a Worker version, or split traffic between two versions.
    ///
    /// `cinnabar worker deploy shop 3f2a1b09` sends all requests to one version, and `… 3f2a1b09=10 77c0de12=90` splits
    /// them.
    Deploy {
        /// The name of the Worker
        #[arg(value_name = "NAME")]
        name: String,
        /// The version, by id prefix or by number, such as 12. With two versions, add each one's percentage of traffic
        #[arg(value_name = "VERSION[=PERCENT]", required = true, num_args = 1..=2)]
        versions: Vec<String>,
        /// A message to record with the deployment
        #[arg(long, default_value = "", value_name = "TEXT")]
        message: String,
        /// Roll back even if the Worker's own secrets have changed since that version. This restores their old values
        #[arg(long)]
        force: bool,
        /// Wait until every runner has started the version, and fail if one cannot
        #[arg(long)]
        wait: bool,
    },
    /// Bind a secret to a deployed Worker by creating and deploying a new version.
    ///
    /// Replaces any binding with the same name. Also add the binding to your wrangler configuration, or the next
    /// `wrangler deploy` removes it.
    Bind {
        /// The name of the Worker
        #[arg(value_name = "NAME")]
        name: String,
        /// The binding name and its secret. VAR is short for VAR=default/VAR, and STORE/VAR for VAR=STORE/VAR
        #[arg(value_name = "VAR[=STORE/SECRET]")]
        binding: String,
        #[command(flatten)]
        release: WorkerRelease,
    },
    /// Remove a binding from a deployed Worker by creating and deploying a new version
    Unbind {
        /// The name of the Worker
        #[arg(value_name = "NAME")]
        name: String,
        /// The name of the binding
        #[arg(value_name = "VAR")]
        binding: String,
        #[command(flatten)]
        release: WorkerRelease,
    },
    /// Wait until every runner has started the current deployment, and fail if one cannot. Use this after
    /// `wrangler deploy`
    Wait {
        /// The name of the Worker
        #[arg(value_name = "NAME")]
        name: String,
    },
    /// Remove all of a Worker's routes and domains. wrangler cannot remove the last one
    Unroute {
        /// The name of the Worker
        #[arg(value_name = "NAME")]
        name: String,
    },
    /// Delete a Worker with all its versions and its own secrets
    Delete {
        /// The name of the Worker
        #[arg(value_name = "NAME")]
        name: String,
        /// Delete the Worker even if other Workers call it
        #[arg(long)]
        force: bool,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
    /// Show or change the account's Worker limits
    Limits {
        /// The maximum size of a version, in bytes
        #[arg(long, value_name = "N")]
        version_bytes: Option<u64>,
        /// The number of versions to retain per Worker
        #[arg(long, value_name = "N")]
        versions: Option<u32>,
        /// The maximum total size of the account's retained scripts, in bytes
        #[arg(long, value_name = "N")]
        account_bytes: Option<u64>,
    },
    /// Run the deployed Workers. Requires an edge on the same machine
    Run(WorkerRun),
    /// Print the configuration for reading a consumer's secrets from your own `workerd`
    Config {
        /// The consumer, such as worker/web
        #[arg(value_name = "KIND/NAME")]
        consumer: String,
        /// The edge's UNIX socket
        #[arg(long, value_name = "PATH", default_value = "/run/cinnabar/edge.sock")]
        edge: PathBuf,
    },
}

#[derive(Clone, Copy, Debug, Args)]
pub struct WorkerRelease {
    /// Save the version without deploying it. Deploy it later with `cinnabar worker deploy`
    #[arg(long)]
    pub save_version: bool,
    /// Wait until every runner has started the version, and fail if one cannot
    #[arg(long, conflicts_with = "save_version")]
    pub wait: bool,
}

#[derive(Debug, Args)]
pub struct WorkerRun {
    /// The runner's configuration file (TOML). Without it, the defaults apply
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// The edge's UNIX socket. Overrides the configuration file
    #[arg(long, value_name = "PATH")]
    pub edge: Option<PathBuf>,
    /// The path to the `workerd` binary. Overrides the configuration file
    #[arg(long, value_name = "PATH")]
    pub workerd: Option<PathBuf>,
}
