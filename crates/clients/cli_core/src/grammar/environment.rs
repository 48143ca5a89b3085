//! The grammar of `environment`, and the options that put something into one.

use clap::{Args, Subcommand};
use types::ALL_ENVIRONMENTS;

#[derive(Debug, Subcommand)]
pub enum EnvironmentCommand {
    /// Create an environment, or change the edges that can decrypt its values.
    ///
    /// Apps that have the name as a label move into the new environment. The command first lists the readers that it would
    /// cut off. Removing an edge replaces the environment's key, and re-encrypts the values.
    Set(EnvironmentSet),
    /// Make changes to an environment need a second person.
    ///
    /// The lists replace the present ones. Once the environment is protected, this command needs approval too. See
    /// docs/guides/approvals.md.
    Protect(EnvironmentProtect),
    /// List the environments, with their stores and edges
    List,
    /// Delete an environment that has no stores and no edges
    Delete {
        /// The environment's name
        name: String,
    },
}

#[derive(Debug, Args)]
pub struct EnvironmentSet {
    /// The environment's name, such as `prod`
    pub name: String,
    /// Admit this edge, by name or id. KEY=VALUE stands for the edges that have this label now. Repeat the option or use
    /// commas
    #[arg(long = "add-edge", value_name = "EDGE", value_delimiter = ',')]
    pub add_edges: Vec<String>,
    /// Take the environment from this edge, which is given as for --add-edge
    #[arg(long = "remove-edge", value_name = "EDGE", value_delimiter = ',')]
    pub remove_edges: Vec<String>,
    /// Show what would happen without changing anything
    #[arg(long)]
    pub dry_run: bool,
    /// Do not ask for confirmation, even if readers are cut off
    #[arg(long)]
    pub yes: bool,
}

#[derive(Debug, Args)]
pub struct EnvironmentProtect {
    /// The environment's name, such as `prod`
    pub name: String,
    /// An approver: the e-mail address of somebody who has signed in, ISSUER:SUBJECT, or a member's name. List at least two
    #[arg(long = "approver", value_name = "PERSON", value_delimiter = ',', required_unless_present = "off")]
    pub approvers: Vec<String>,
    /// Let this token, or the logins of ISSUER/RULE, rotate secrets without approval
    #[arg(long = "rotator", value_name = "TOKEN", value_delimiter = ',')]
    pub rotators: Vec<String>,
    /// Let the logins of this rule change anything but the protection without approval
    #[arg(long = "pipeline", value_name = "ISSUER/RULE", value_delimiter = ',')]
    pub pipelines: Vec<String>,
    /// End the protection
    #[arg(long, conflicts_with_all = ["approvers", "rotators", "pipelines"])]
    pub off: bool,
}

/// Where a store or an app belongs.
#[derive(Clone, Debug, Default, Args)]
pub struct PlaceArgs {
    /// The project, which roles can name
    #[arg(long, value_name = "NAME")]
    pub project: Option<String>,
    /// The environment, such as `staging`. Only its edges can decrypt the values
    #[arg(long, value_name = "NAME")]
    pub environment: Option<String>,
    /// Belong to no environment, so that every edge can decrypt the values
    #[arg(long, conflicts_with = "environment")]
    pub all_environments: bool,
}

impl PlaceArgs {
    /// The environment as requests name it.
    pub fn environment(&self) -> Option<String> {
        self.environment.clone().or_else(|| self.all_environments.then(|| ALL_ENVIRONMENTS.to_owned()))
    }

    pub fn is_empty(&self) -> bool {
        self.project.is_none() && self.environment().is_none()
    }
}
