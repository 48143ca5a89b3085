//! The grammar of `worker`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

#[derive(Debug, Subcommand)]
pub enum WorkerCommand {
    /// List the workers of the account, which versions answer requests, and whether they start
    List,
    /// List the versions of a worker that are kept, the newest first
    Versions {
        /// The name of the worker
        #[arg(value_name = "NAME")]
        name: String,
    },
    /// Choose which version of a worker answers requests, or split them between two.
    ///
    /// `cinnabar worker deploy shop 3f2a1b09` gives all requests to one version, and `… 3f2a1b09=10 77c0de12=90` splits them.
    Deploy {
        /// The name of the worker
        #[arg(value_name = "NAME")]
        name: String,
        /// The version: the beginning of its id, its number such as 12. With two versions, add the share in percent
        #[arg(value_name = "VERSION[=PERCENT]", required = true, num_args = 1..=2)]
        versions: Vec<String>,
        /// Keep this note with the deployment
        #[arg(long, default_value = "", value_name = "TEXT")]
        message: String,
        /// Go back to an older version even if the worker's own secrets have changed since. It brings back their old values
        #[arg(long)]
        force: bool,
        /// Wait until every runner has started the version, and fail if one cannot
        #[arg(long)]
        wait: bool,
    },
    /// Let a deployed worker read a secret: add a version with this binding and deploy it, in one step.
    ///
    /// A binding of the same name is replaced. Add the binding to wrangler's configuration, too, or the next `wrangler deploy` removes it.
    Bind {
        /// The name of the worker
        #[arg(value_name = "NAME")]
        name: String,
        /// The name that the script uses, and the secret. VAR alone means VAR=default/VAR, and STORE/VAR means VAR=STORE/VAR
        #[arg(value_name = "VAR[=STORE/SECRET]")]
        binding: String,
        #[command(flatten)]
        release: WorkerRelease,
    },
    /// Remove a binding of a deployed worker: add a version without it and deploy it, in one step
    Unbind {
        /// The name of the worker
        #[arg(value_name = "NAME")]
        name: String,
        /// The name of the binding
        #[arg(value_name = "VAR")]
        binding: String,
        #[command(flatten)]
        release: WorkerRelease,
    },
    /// Wait until every runner has started what is deployed now, and fail if one cannot. Use it after `wrangler deploy`
    Wait {
        /// The name of the worker
        #[arg(value_name = "NAME")]
        name: String,
    },
    /// Take all routes and domains from a worker. wrangler cannot remove the last one
    Unroute {
        /// The name of the worker
        #[arg(value_name = "NAME")]
        name: String,
    },
    /// Delete a worker with all its versions and its own secrets
    Delete {
        /// The name of the worker
        #[arg(value_name = "NAME")]
        name: String,
        /// Delete it even if other workers call it
        #[arg(long)]
        force: bool,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
    /// Show how much the account may upload, or change it
    Limits {
        /// Allow versions of up to this many bytes
        #[arg(long, value_name = "N")]
        version_bytes: Option<u64>,
        /// Keep this many versions of each worker
        #[arg(long, value_name = "N")]
        versions: Option<u32>,
        /// Allow this many bytes for all kept scripts of the account
        #[arg(long, value_name = "N")]
        account_bytes: Option<u64>,
    },
    /// Run the deployed workers on this machine, beside an edge
    Run(WorkerRun),
    /// Print the configuration that lets your own `workerd` read a consumer's secrets
    Config {
        /// The consumer, such as worker/web
        #[arg(value_name = "KIND/NAME")]
        consumer: String,
        /// The UNIX socket of the edge
        #[arg(long, value_name = "PATH", default_value = "/run/cinnabar/edge.sock")]
        edge: PathBuf,
    },
}

#[derive(Clone, Copy, Debug, Args)]
pub struct WorkerRelease {
    /// Only save the version. It answers no request before `cinnabar worker deploy`
    #[arg(long)]
    pub save_version: bool,
    /// Wait until every runner has started the version, and fail if one cannot
    #[arg(long, conflicts_with = "save_version")]
    pub wait: bool,
}

#[derive(Debug, Args)]
pub struct WorkerRun {
    /// Read this configuration file; without it, the defaults apply
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Use the edge at this UNIX socket, whatever the configuration says
    #[arg(long, value_name = "PATH")]
    pub edge: Option<PathBuf>,
    /// Run scripts with this `workerd`, whatever the configuration says
    #[arg(long, value_name = "PATH")]
    pub workerd: Option<PathBuf>,
}
