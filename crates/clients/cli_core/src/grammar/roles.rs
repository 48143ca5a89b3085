//! The grammar of `role` and `token`.

use std::{path::PathBuf, time::Duration};

use clap::{Subcommand, ValueEnum};

use crate::option_values::{parse_duration, parse_lifetime};

#[derive(Debug, Subcommand)]
pub enum RoleCommand {
    /// List members with their roles.
    ///
    /// Lists cluster members, or an account's members with `-a`.
    List {
        /// Show only this member, including its token ids
        member: Option<String>,
    },
    /// Grant a role to a member, creating the member if necessary
    Grant {
        /// The member's name, such as an email address. Refers to a cluster member, or to an account member with `-a`
        member: String,
        /// The role, for the whole cluster, an account or a place in it. PLACE is a store, project=NAME, environment=NAME
        /// or project=NAME/environment=NAME. Roles: super-administrator, admin, deployer, reader, reporter, reviewer,
        /// auditor, backup, rotator
        #[arg(value_name = "ROLE[@ACCOUNT[/PLACE]]")]
        role: String,
        /// Let the role expire after this time, such as 4h. So do the tokens and read grants that it creates
        #[arg(long = "for", value_name = "D", value_parser = parse_lifetime)]
        lifetime: Option<Duration>,
    },
    /// Revoke a member's role. Takes effect immediately for all of its tokens
    Revoke {
        /// The name of the member
        member: String,
        /// The role, written as it was granted
        #[arg(value_name = "ROLE[@ACCOUNT[/PLACE]]", required_unless_present = "all")]
        role: Option<String>,
        /// Revoke all roles, delete the member and revoke its tokens
        #[arg(long, conflicts_with = "role")]
        all: bool,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
}

/// Restricts a token to part of what its roles allow.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Permission {
    /// Read metadata
    Read,
    /// Read metadata and make changes
    Edit,
}

#[derive(Debug, Subcommand)]
pub enum TokenCommand {
    /// Create an API token for a user or a pipeline. It is shown only once.
    ///
    /// A token has either fixed roles (--grant) or a member's current roles (--member).
    Create {
        /// The token holder's name, as shown in the audit log
        #[arg(required_unless_present = "member", requires = "grants")]
        name: Option<String>,
        /// Grant this role on the whole cluster, an account or a store. May be repeated. Roles: super-administrator,
        /// admin, deployer, reporter, reviewer, auditor, backup, rotator
        #[arg(long = "grant", value_name = "ROLE[@ACCOUNT[/PLACE]]")]
        grants: Vec<String>,
        /// Inherit this member's roles, including later changes
        #[arg(long, value_name = "MEMBER", conflicts_with_all = ["name", "grants"])]
        member: Option<String>,
        /// Limit what the token may do with its roles
        #[arg(long, value_enum, default_value = "edit")]
        permission: Permission,
        /// Limit the token to this account or store. May be repeated
        #[arg(long = "reach", value_name = "ACCOUNT[/STORE]")]
        reach: Vec<String>,
        /// The token's lifetime. By default it never expires
        #[arg(long, value_name = "D", value_parser = parse_lifetime)]
        expires_in: Option<Duration>,
        /// Let the token read secret values under the member's read grants, for example with `cinnabar exec`
        #[arg(long, requires = "member", conflicts_with_all = ["name", "grants"])]
        use_read_grants: bool,
        /// Write the token to this new file with mode 0600, instead of printing it. `-` is stdout
        #[arg(long, value_name = "FILE")]
        out: Option<PathBuf>,
    },
    /// List tokens with their roles, creator and last use. The tokens themselves are never shown
    List,
    /// Rotate a token. The new token has the same permissions and is shown only once
    Roll {
        /// The old token, by id or unique name
        token: String,
        /// Reuse the old token's id. The old token expires immediately
        #[arg(long, conflicts_with = "grace")]
        keep_id: bool,
        /// Keep the old token valid for this long. By default it expires immediately
        #[arg(long, value_name = "D", value_parser = parse_duration)]
        grace: Option<Duration>,
        /// The new token's lifetime. Defaults to the old token's expiry time
        #[arg(long, value_name = "D", value_parser = parse_lifetime)]
        expires_in: Option<Duration>,
        /// End the link to whoever created the token. It must be your own, and the last one that administers the cluster
        #[arg(long, conflicts_with_all = ["keep_id", "grace"])]
        take_over: bool,
        /// Write the token to this new file with mode 0600, instead of printing it. `-` is stdout
        #[arg(long, value_name = "FILE")]
        out: Option<PathBuf>,
    },
    /// Regain access with the recovery key when no operator token works.
    ///
    /// Creates a Super Administrator token that is valid for one day and shown only once. The recovery key is never
    /// sent to the cluster. The context does not need a valid token.
    Recover {
        /// Read the recovery key from this file; `-` is stdin. Defaults to a hidden prompt
        #[arg(long, value_name = "FILE")]
        recovery_key_file: Option<PathBuf>,
        /// Connect to the control node at this address (HOST:PORT) if you have no context
        #[arg(long, value_name = "ADDRESS", requires = "ca")]
        control: Option<String>,
        /// The CA certificate file for `--control`: `identity/ca.pem` in any node's data directory
        #[arg(long, value_name = "FILE", requires = "control")]
        ca: Option<PathBuf>,
    },
    /// Revoke a token on all control nodes.
    ///
    /// A partitioned control node does not receive the revocation. It returns `unavailable` for everything except its
    /// local view (`status`).
    Revoke {
        /// The token, by id or unique name. `-` reads the text of an operator, consumer or join token from stdin
        token: String,
    },
}
