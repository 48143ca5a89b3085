//! The grammar of `rollout`, and the options with which a write starts one.

use std::time::Duration;

use clap::{ArgGroup, Args, Subcommand};

use crate::arguments::parse_duration;

#[derive(Debug, Subcommand)]
pub enum RolloutCommand {
    /// List the running rollouts, and the last that have ended
    List {
        /// Leave out those that have ended
        #[arg(long)]
        running: bool,
    },
    /// Show the newest rollout of a secret, and why it waits or has ended
    Show {
        /// The secret, by store and name or by id
        #[arg(value_name = "STORE/NAME")]
        secret: String,
        /// Follow it to its end, and exit with 1 unless the value was promoted
        #[arg(long)]
        wait: bool,
    },
    /// Keep a rollout at its stage. A failure still ends it
    Pause(SteerArgs),
    /// Let a paused rollout move on
    Resume(SteerArgs),
    /// Skip the remaining stages, and make the new value current everywhere
    Promote(SteerArgs),
    /// Drop the new value, so that every edge serves the old one
    Abort(SteerArgs),
    /// Set the plan for all writes to a store that bring none, also those of wrangler and REST
    #[command(group = ArgGroup::new("choice").args(["stages", "none"]).required(true))]
    Default {
        /// The store, by id or name
        store: String,
        #[command(flatten)]
        plan: PlanArgs,
        /// Remove the plan, so that new values are current everywhere at once
        #[arg(long, conflicts_with_all = ["soak", "failures", "silent_edges"])]
        none: bool,
    },
}

#[derive(Debug, Clone, Args)]
pub struct SteerArgs {
    /// The secret, by store and name or by id. Those that were written with it go along
    #[arg(value_name = "STORE/NAME")]
    pub secret: String,
    /// Add this note to the audit log
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    pub reason: String,
    /// Wait until the change is live at every edge
    #[arg(long)]
    pub wait: bool,
}

#[derive(Debug, Clone, Args)]
pub struct PlanArgs {
    /// Try a new value at these edges first, stage by stage. A stage is a label or a share of the edges, as in `canary=true,10%,50%`
    #[arg(long, value_name = "STAGE", value_delimiter = ',')]
    pub stages: Vec<String>,
    /// Move on when the consumers of a stage have had the value for this time without a failure. By default 5m
    #[arg(long, value_name = "D", value_parser = parse_soak, requires = "stages")]
    pub soak: Option<Duration>,
    /// Drop the value once it has failed at this many edges. By default 1
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..), requires = "stages")]
    pub failures: Option<u32>,
    /// Move on although this many edges have not reported. Their failures then go unnoticed. By default 0
    #[arg(long, value_name = "N", requires = "stages")]
    pub silent_edges: Option<u32>,
}

#[derive(Debug, Clone, Args)]
pub struct StagingArgs {
    #[command(flatten)]
    pub plan: PlanArgs,
    /// Make the value current everywhere at once, although the store has a default plan
    #[arg(long, conflicts_with_all = ["stages", "soak", "failures", "silent_edges"])]
    pub now: bool,
}

/// In a request, 0 would mean the default.
fn parse_soak(text: &str) -> Result<Duration, &'static str> {
    Some(parse_duration(text)?).filter(|soak| soak.as_millis() > 0).ok_or("no time in which a failure could show: write for example 5m")
}
