//! The grammar of `secrets-store`, which has wrangler's commands and options.

use std::path::PathBuf;

use clap::{Args, Subcommand};

#[derive(Debug, Subcommand)]
pub enum SecretsStoreCommand {
    /// Create, list and delete stores
    #[command(subcommand)]
    Store(AliasStoreCommand),
    /// Create, list, change, copy and delete secrets
    #[command(subcommand)]
    Secret(AliasSecretCommand),
    /// Show how many secrets the account has, and how many it may have
    Quota {
        #[command(flatten)]
        place: RemoteArgs,
    },
}

/// This option chooses the cluster.
#[derive(Debug, Clone, Copy, Args)]
pub struct RemoteArgs {
    /// Act on the cluster of the current context. Without this, act on `cinnabar dev` on this machine
    #[arg(long)]
    pub remote: bool,
}

/// These options choose a part of a list.
#[derive(Debug, Clone, Copy, Args)]
pub struct PageArgs {
    /// Show this page of the list, counted from 1
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub page: u32,
    /// Show this many entries on a page. By default all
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
        place: RemoteArgs,
    },
    /// List the stores of the account
    List {
        #[command(flatten)]
        page: PageArgs,
        #[command(flatten)]
        place: RemoteArgs,
    },
    /// Delete a store that holds no secrets
    Delete {
        /// The store, by id or name
        store: String,
        #[command(flatten)]
        place: RemoteArgs,
    },
}

/// These options name a secret of a store.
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

/// These options say where a value comes from. Without them, it comes from stdin or a hidden prompt.
#[derive(Debug, Clone, Args)]
pub struct ValueArgs {
    /// The value. Pipe it in instead: here it stays in the shell's history and in the list of processes
    #[arg(long, visible_alias = "new-value", value_name = "VALUE", conflicts_with = "file", allow_hyphen_values = true)]
    pub value: Option<String>,
    /// Read the value from this file; `-` is stdin
    #[arg(long, value_name = "FILE")]
    pub file: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
pub enum AliasSecretCommand {
    /// Create a secret. Its value comes from stdin, a file or a hidden prompt
    Create {
        /// The store, by id or name
        store: String,
        /// The name of the secret
        #[arg(long, value_name = "NAME")]
        name: String,
        /// Let these kinds of consumer read it, with commas between them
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
    /// List the secrets of a store
    List {
        /// The store, by id or name
        store: String,
        #[command(flatten)]
        page: PageArgs,
        #[command(flatten)]
        place: RemoteArgs,
    },
    /// Show one secret, never its value
    Get {
        /// The store, by id or name
        store: String,
        #[command(flatten)]
        which: SecretArgs,
        #[command(flatten)]
        place: RemoteArgs,
    },
    /// Change the value, scopes or comment of a secret.
    ///
    /// With only --scopes or --comment, the value stays and stdin is not read.
    Update {
        /// The store, by id or name
        store: String,
        #[command(flatten)]
        which: SecretArgs,
        /// Replace the scopes with these, separated by commas
        #[arg(long, value_delimiter = ',')]
        scopes: Vec<String>,
        /// Replace the comment. An empty one clears it
        #[arg(long, allow_hyphen_values = true)]
        comment: Option<String>,
        #[command(flatten)]
        value: ValueArgs,
        #[command(flatten)]
        place: RemoteArgs,
    },
    /// Delete a secret that nothing is bound to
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
        /// The id of the secret to copy. The copy is then named by --name
        #[arg(long, value_name = "ID")]
        secret_id: Option<String>,
        /// The name of the copy; with --new-name, the name of the secret to copy
        #[arg(long, value_name = "NAME")]
        name: Option<String>,
        /// The name of the copy, if --name names the secret to copy
        #[arg(long, value_name = "NAME")]
        new_name: Option<String>,
        /// Let these kinds of consumer read the copy, with commas between them. By default the copy follows its store
        #[arg(long, value_delimiter = ',')]
        scopes: Vec<String>,
        /// Add a comment to the copy
        #[arg(long, default_value = "", hide_default_value = true, allow_hyphen_values = true)]
        comment: String,
        #[command(flatten)]
        place: RemoteArgs,
    },
}
