//! The grammar of `rollout`, and the options with which a write starts one.

use std::time::Duration;

use clap::{ArgGroup, Args, Subcommand};

use crate::option_values::parse_duration;

#[derive(Debug, Subcommand)]
pub enum RolloutCommand {
    /// List running and recently finished rollouts
    List {
        /// List only running rollouts
        #[arg(long)]
        running: bool,
    },
    /// Show a secret's latest rollout, including why it is waiting or has finished
    Show {
        /// The secret, by store and name or by id
        #[arg(value_name = "STORE/NAME")]
        secret: String,
        /// Wait for the rollout to finish, and exit with 1 unless the value is promoted
        #[arg(long)]
        wait: bool,
    },
    /// Pause a rollout at its current stage. A failure still rolls it back
    Pause(SteerArgs),
    /// Resume a paused rollout
    Resume(SteerArgs),
    /// Skip the remaining stages, and make the new value current everywhere
    Promote(SteerArgs),
    /// Abort a rollout and roll every edge back to the old value
    Abort(SteerArgs),
    /// Roll out a dropped value again, with its previous plan unless you specify another
    Retry {
        /// The secret, by store and name or by id. Others from the same rollout are included, unless they were written
        /// since
        #[arg(value_name = "STORE/NAME")]
        secret: String,
        /// Retry this version instead of the newest one
        #[arg(long, value_name = "VERSION", value_parser = clap::value_parser!(u64).range(1..))]
        exact: Option<u64>,
        #[command(flatten)]
        plan: PlanArgs,
        /// Wait for the rollout to finish, and exit with 1 unless the value is promoted
        #[arg(long)]
        wait: bool,
    },
    /// Exempt a secret from its store's default plan. Use this for signing keys and shared tokens
    Exempt {
        /// The secret, by store and name or by id
        #[arg(value_name = "STORE/NAME")]
        secret: String,
        /// Remove the exemption
        #[arg(long)]
        remove: bool,
    },
    /// Set a store's default rollout plan. It also applies to writes from wrangler and the REST API
    #[command(group = ArgGroup::new("choice").args(["stages", "none"]).required(true))]
    Default {
        /// The store, by id or name
        store: String,
        #[command(flatten)]
        plan: PlanArgs,
        /// Remove the default plan, so that new values take effect everywhere immediately
        #[arg(long, conflicts_with_all = ["soak", "failures", "silent_edges", "strict"])]
        none: bool,
    },
}

#[derive(Debug, Clone, Args)]
pub struct SteerArgs {
    /// The secret, by store and name or by id. The action applies to all secrets in the same rollout
    #[arg(value_name = "STORE/NAME")]
    pub secret: String,
    /// Add this note to the audit log
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    pub reason: String,
    /// Wait until the change is live at every edge
    #[arg(long)]
    pub wait: bool,
}

#[derive(Debug, Clone, Default, Args)]
pub struct PlanArgs {
    /// Roll out the new value in these stages. Each is an edge label or a percentage of the edges that use the secret,
    /// as in `canary=true,10%,50%`
    #[arg(long, value_name = "STAGE", value_delimiter = ',')]
    pub stages: Vec<String>,
    /// How long a stage's consumers must use the value without a failure before the rollout advances. Defaults to 5m
    #[arg(long, value_name = "D", value_parser = parse_soak, requires = "stages")]
    pub soak: Option<Duration>,
    /// Roll back when this many edges report a failure. Defaults to 1
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..), requires = "stages")]
    pub failures: Option<u32>,
    /// Advance even if this many edges have not reported. Failures on those edges go undetected. Defaults to 0
    #[arg(long, value_name = "N", requires = "stages")]
    pub silent_edges: Option<u32>,
    /// Do not advance past an untried consumer: a file without `on_change` or `check`, or short-lived processes
    #[arg(long, requires = "stages")]
    pub strict: bool,
}

#[derive(Debug, Clone, Default, Args)]
pub struct StagingArgs {
    #[command(flatten)]
    pub plan: PlanArgs,
    /// Skip the store's default rollout plan and apply the value everywhere immediately
    #[arg(long, conflicts_with_all = ["stages", "soak", "failures", "silent_edges", "strict"])]
    pub now: bool,
}

/// Rejects zero, which means "use the default" in a request.
fn parse_soak(text: &str) -> Result<Duration, &'static str> {
    let soak = parse_duration(text)?;
    if soak.as_millis() == 0 {
        return Err("must be greater than zero, such as 5m");
    }
    Ok(soak)
}
