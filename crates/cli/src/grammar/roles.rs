//! The grammar of `role` and `token`.

use std::{path::PathBuf, time::Duration};

use clap::{Subcommand, ValueEnum};

use crate::arguments::parse_duration;

#[derive(Debug, Subcommand)]
pub enum RoleCommand {
    /// List members with their roles.
    ///
    /// These are the members of the cluster, or with `-a` those of an account.
    List {
        /// Show only this member, with the ids of its tokens
        member: Option<String>,
    },
    /// Give a role to a member. A new name becomes a member
    Grant {
        /// The name of the member, such as an e-mail address. It belongs to the cluster, or with `-a` to an account
        member: String,
        /// The role, for the whole cluster, an account or a store. Roles: super-administrator, admin, deployer, reporter, backup
        #[arg(value_name = "ROLE[@ACCOUNT[/STORE]]")]
        role: String,
    },
    /// Take a role away from a member. All its tokens lose it at once
    Revoke {
        /// The name of the member
        member: String,
        /// The role, written as it was granted
        #[arg(value_name = "ROLE[@ACCOUNT[/STORE]]", required_unless_present = "all")]
        role: Option<String>,
        /// Take away all roles: delete the member and revoke its tokens
        #[arg(long, conflicts_with = "role")]
        all: bool,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
}

/// A token may be limited to a part of what its roles allow.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Permission {
    /// Read metadata
    Read,
    /// Read metadata and make changes
    Edit,
}

#[derive(Debug, Subcommand)]
pub enum TokenCommand {
    /// Create a token for a person or a pipeline. It is shown only once.
    ///
    /// It has either roles of its own (--grant), which never change, or the current roles of a member (--member).
    Create {
        /// The name of the holder, which the audit log shows
        #[arg(required_unless_present = "member", requires = "grants")]
        name: Option<String>,
        /// Give the token this role, for the whole cluster, an account or a store. May be repeated. Roles: super-administrator, admin,
        /// deployer, reporter, backup
        #[arg(long = "grant", value_name = "ROLE[@ACCOUNT[/STORE]]")]
        grants: Vec<String>,
        /// Give the token the roles that this member has whenever it is used
        #[arg(long, value_name = "MEMBER", conflicts_with_all = ["name", "grants"])]
        member: Option<String>,
        /// Limit what the token may do with its roles
        #[arg(long, value_enum, default_value = "edit")]
        permission: Permission,
        /// Limit the token to this account or store. May be repeated
        #[arg(long = "reach", value_name = "ACCOUNT[/STORE]")]
        reach: Vec<String>,
        /// Let the token expire after this time. By default it never expires
        #[arg(long, value_name = "D", value_parser = parse_duration)]
        expires_in: Option<Duration>,
    },
    /// List tokens with their roles, never the tokens themselves
    List,
    /// Replace a token with a new one that has the same rights and is shown only once
    Roll {
        /// The id of the old token, or its name if no other token has that name
        token: String,
        /// Give the new token the id of the old one, which expires at once
        #[arg(long, conflicts_with = "grace")]
        keep_id: bool,
        /// Let the old token work for this much longer. By default it expires at once
        #[arg(long, value_name = "D", value_parser = parse_duration)]
        grace: Option<Duration>,
        /// Let the new token expire after this time. By default it expires when the old one would have
        #[arg(long, value_name = "D", value_parser = parse_duration)]
        expires_in: Option<Duration>,
    },
    /// Get back in with the recovery key, when no operator's token works any more.
    ///
    /// This creates a Super Administrator's token that works for a day, and shows it once. The recovery key is not sent. The context's
    /// token does not have to be valid.
    Recover {
        /// Read the recovery key from this file; `-` is stdin. By default a hidden prompt asks for it
        #[arg(long, value_name = "FILE")]
        recovery_key_file: Option<PathBuf>,
        /// Ask the control node at this address, HOST:PORT, if no context is left
        #[arg(long, value_name = "ADDRESS", requires = "ca")]
        control: Option<String>,
        /// The file with the CA certificates for `--control`: `identity/ca.pem` from the data folder of any node
        #[arg(long, value_name = "FILE", requires = "control")]
        ca: Option<PathBuf>,
    },
    /// Revoke a token. Every control node refuses it from then on.
    ///
    /// A control node that is cut off cannot learn of the revocation. It answers `unavailable`, except for its own view (`status`,
    /// `fleet`, `cluster members`).
    Revoke {
        /// The id of the token, or its name if no other token has that name
        token: String,
    },
}
