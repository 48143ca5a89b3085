//! The grammar of `access`.

use clap::{Args, Subcommand};

#[derive(Debug, Subcommand)]
pub enum AccessCommand {
    /// List who can read or change secret values, and by which path.
    ///
    /// Covers roles, tokens, read grants and issuer rules. Entries that you may not list are counted. `[[peer]]` rules
    /// are local to each machine, so they are not included.
    List(AccessTarget),
    /// Remove a person's roles, read grants, tokens and logins, in every account that you manage.
    ///
    /// Shows what it found, asks for confirmation, and ends with what remains for you to do. It never changes a group's
    /// member or rule. If it is interrupted, run it again.
    Offboard {
        /// The person's email address, member name or OIDC subject, or the id of a leaked token. Names ignore case
        person: String,
        /// Also revoke the credentials that they created or rolled. Services that use one lose access
        #[arg(long)]
        revoke_created: bool,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
        /// Wait until every edge rejects the revoked credentials
        #[arg(long)]
        wait: bool,
    },
}

#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
pub struct AccessTarget {
    /// Review this store, by id or name
    #[arg(long, value_name = "STORE")]
    pub store: Option<String>,
    /// Review this app or consumer
    #[arg(long, value_name = "KIND/NAME")]
    pub consumer: Option<String>,
    /// Review what this person holds and has created, in every account that you manage
    #[arg(long, value_name = "NAME")]
    pub person: Option<String>,
}
