//! The grammar of `secrets-store`, which has wrangler's commands and options.

use std::path::PathBuf;

use clap::{Args, Subcommand};

#[derive(Debug, Subcommand)]
pub enum SecretsStoreCommand {
    /// Create, list and delete stores
    #[command(subcommand)]
    Store(AliasStoreCommand),
    /// Create, list, update, copy and delete secrets
    #[command(subcommand)]
    Secret(AliasSecretCommand),
    /// Show the account's secret count and limit
    Quota {
        #[command(flatten)]
        place: RemoteArgs,
    },
}

#[derive(Debug, Clone, Copy, Args)]
pub struct RemoteArgs {
    /// Use the current context's cluster instead of the local `cinnabar dev` cluster
    #[arg(long)]
    pub remote: bool,
}

#[derive(Debug, Clone, Copy, Args)]
pub struct PageArgs {
    /// The page number, starting at 1
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub page: u32,
    /// The number of entries per page. Defaults to all
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub per_page: Option<u32>,
}

#[derive(Debug, Subcommand)]
pub enum AliasStoreCommand {
    /// Create a store
    Create {
        /// The name of the store, unique in the account
        name: String,
        #[command(flatten)]
        belongs: super::PlaceArgs,
        #[command(flatten)]
        place: RemoteArgs,
    },
    /// List the stores of the account
    List {
        #[command(flatten)]
        page: PageArgs,
        #[command(flatten)]
        place: RemoteArgs,
    },
    /// Delete an empty store
    Delete {
        /// The store, by id or name
        store: String,
        #[command(flatten)]
        place: RemoteArgs,
    },
}

/// Identifies a secret in a store.
#[derive(Debug, Clone, Args)]
#[group(required = true, multiple = false)]
pub struct SecretArgs {
    /// The id of the secret
    #[arg(long, value_name = "ID")]
    pub secret_id: Option<String>,
    /// The name of the secret
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,
}

/// Alternatives to reading the value from stdin or a hidden prompt.
#[derive(Debug, Clone, Args)]
pub struct ValueArgs {
    /// The value. Prefer stdin: an argument is visible in the shell history and the process list
    #[arg(
        long,
        visible_alias = "new-value",
        value_name = "VALUE",
        conflicts_with = "file",
        allow_hyphen_values = true
    )]
    pub value: Option<String>,
    /// Read the value from this file; `-` is stdin
    #[arg(long, value_name = "FILE")]
    pub file: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
pub enum AliasSecretCommand {
    /// Create a secret. The value is read from stdin, a file or a hidden prompt
    Create {
        /// The store, by id or name
        store: String,
        /// The name of the secret
        #[arg(long, value_name = "NAME")]
        name: String,
        /// Comma-separated scopes: the kinds of consumer that can read the secret
        #[arg(long, default_value = "workers", value_delimiter = ',')]
        scopes: Vec<String>,
        /// Add a comment
        #[arg(long, default_value = "", hide_default_value = true, allow_hyphen_values = true)]
        comment: String,
        #[command(flatten)]
        value: ValueArgs,
        #[command(flatten)]
        place: RemoteArgs,
    },
    /// List the secrets in a store
    List {
        /// The store, by id or name
        store: String,
        #[command(flatten)]
        page: PageArgs,
        #[command(flatten)]
        place: RemoteArgs,
    },
    /// Show a secret's metadata. The value is never shown
    Get {
        /// The store, by id or name
        store: String,
        #[command(flatten)]
        which: SecretArgs,
        #[command(flatten)]
        place: RemoteArgs,
    },
    /// Update a secret's value, scopes or comment.
    ///
    /// With only --scopes or --comment, the value is unchanged and stdin is not read.
    Update {
        /// The store, by id or name
        store: String,
        #[command(flatten)]
        which: SecretArgs,
        /// Replace all scopes with this comma-separated list
        #[arg(long, value_delimiter = ',')]
        scopes: Vec<String>,
        /// Replace the comment. An empty string clears it
        #[arg(long, allow_hyphen_values = true)]
        comment: Option<String>,
        #[command(flatten)]
        value: ValueArgs,
        #[command(flatten)]
        place: RemoteArgs,
    },
    /// Delete a secret that has no bindings
    Delete {
        /// The store, by id or name
        store: String,
        #[command(flatten)]
        which: SecretArgs,
        #[command(flatten)]
        place: RemoteArgs,
    },
    /// Copy a secret to a new name in the same store
    Duplicate {
        /// The store, by id or name
        store: String,
        /// The id of the secret to copy. Use --name to name the copy
        #[arg(long, value_name = "ID")]
        secret_id: Option<String>,
        /// The name of the copy; with --new-name, the name of the secret to copy
        #[arg(long, value_name = "NAME")]
        name: Option<String>,
        /// The name of the copy, when --name identifies the source
        #[arg(long, value_name = "NAME")]
        new_name: Option<String>,
        /// Comma-separated scopes for the copy. By default it inherits the store's scopes
        #[arg(long, value_delimiter = ',')]
        scopes: Vec<String>,
        /// Add a comment to the copy
        #[arg(long, default_value = "", hide_default_value = true, allow_hyphen_values = true)]
        comment: String,
        #[command(flatten)]
        place: RemoteArgs,
    },
}
