//! The grammar of `proposal`.

use clap::Subcommand;

#[derive(Debug, Subcommand)]
pub enum ProposalCommand {
    /// List the open proposals, or show what one of them would change
    Show {
        /// The proposal's id
        id: Option<String>,
        /// Also list the proposals that have ended
        #[arg(long, conflicts_with = "id")]
        all: bool,
    },
    /// Show a proposal's plan, and approve it. The last approval that it needs applies it
    Approve {
        /// The proposal's id
        id: String,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
        /// Wait until the change is live on every edge, or its rollout has failed
        #[arg(long)]
        wait: bool,
    },
    /// Reject a proposal, or withdraw your own
    Reject {
        /// The proposal's id
        id: String,
    },
}
