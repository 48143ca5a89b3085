//! The grammar of `account`, and of what an account owns: `store` and `consumer`.

use std::{path::PathBuf, time::Duration};

use clap::{Args, Subcommand};

use crate::option_values::{parse_byte_limit, parse_duration, parse_lifetime, parse_size};

const VERSION_LIMITS: std::ops::RangeInclusive<u64> = 2..=64;

#[derive(Debug, Subcommand)]
pub enum AccountCommand {
    /// Create an account
    Create {
        /// The name of the account
        name: String,
    },
    /// List the accounts visible to your token
    List,
    /// Show an account
    Show {
        /// The account, by id or name. Defaults to the current account
        account: Option<String>,
    },
    /// Change an account's settings. Requires a cluster administrator
    Edit {
        /// The account, by id or name. Defaults to the current account
        account: Option<String>,
        /// The default key domain for new stores. Existing stores are not moved
        #[arg(long, value_name = "DOMAIN", required_unless_present = "name")]
        domain: Option<String>,
        /// A new name for the account. Its id stays the same
        #[arg(long)]
        name: Option<String>,
    },
    /// Show or change the limits of an account, or of the cluster
    #[command(subcommand)]
    Quota(QuotaCommand),
}

#[derive(Debug, Subcommand)]
pub enum StoreCommand {
    /// Create a store
    Create {
        /// The name of the store, unique in the account
        name: String,
        #[command(flatten)]
        place: super::PlaceArgs,
        /// Create the store in this key domain instead of the account's default. Requires a cluster administrator
        #[arg(long, value_name = "DOMAIN", conflicts_with = "PlaceArgs")]
        domain: Option<String>,
        /// Keep this many versions of each secret, from 2 to 64. `account quota show` has the default
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(VERSION_LIMITS))]
        versions: Option<u64>,
    },
    /// List the account's stores.
    ///
    /// If the account has no stores and your token can create one, this creates `default_secrets_store`.
    List {
        /// List deleted stores that are still recoverable
        #[arg(long)]
        deleted: bool,
    },
    /// Show a store
    Show {
        /// The store, by id or name
        store: String,
    },
    /// Compare the secret names and current versions in two stores. Values are not compared
    Compare {
        /// The first store, by id or name, such as staging
        left: String,
        /// The second store, such as production
        right: String,
        /// Up to six more stores
        more: Vec<String>,
        /// List only secrets that are missing from one of the stores
        #[arg(long)]
        missing: bool,
    },
    /// Change a store's scopes or its version limit.
    ///
    /// Scopes control the kinds of consumer that can read its secrets. Secrets inherit them unless they set their own.
    Edit {
        /// The store, by id or name
        store: String,
        /// Replace all scopes. Repeat the option or separate scopes with commas. `none` denies all consumers
        #[arg(long = "scope", value_name = "SCOPE", value_delimiter = ',', required_unless_present = "versions")]
        scopes: Vec<String>,
        /// Keep this many versions of each secret, from 2 to 64. Older versions are permanently removed
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(VERSION_LIMITS))]
        #[arg(conflicts_with = "scopes")]
        versions: Option<u64>,
        /// Do not ask for confirmation before removing versions
        #[arg(long, requires = "versions")]
        yes: bool,
        /// Wait until the change is live at every edge
        #[arg(long)]
        wait: bool,
    },
    /// Move a store or its app to another project, environment or key domain.
    ///
    /// The values are re-encrypted, and the edges that lack the new key stop serving them. Those edges could decrypt them
    /// before, so replace the values if you do not trust them. If the command is interrupted, the move continues; run it
    /// again to see the progress.
    Move {
        /// The store, by id or name
        store: String,
        #[command(flatten)]
        place: super::PlaceArgs,
        /// The new key domain. Requires a cluster administrator
        #[arg(long, value_name = "DOMAIN", conflicts_with = "PlaceArgs", required_unless_present = "PlaceArgs")]
        domain: Option<String>,
        /// Do not ask for confirmation, even if some edges will stop serving the store
        #[arg(long)]
        yes: bool,
        /// Also wait until every edge has the re-encrypted values
        #[arg(long)]
        wait: bool,
    },
    /// Delete a store.
    ///
    /// The store is recoverable for as long as any of its deleted secrets is. The command prints the deadline.
    Delete {
        /// The store, by id or name
        store: String,
        /// Delete the store even if it contains secrets, including bound ones
        #[arg(long)]
        force: bool,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
        /// Wait until the change is live at every edge
        #[arg(long)]
        wait: bool,
    },
    /// Recover a deleted store with its original id.
    ///
    /// Its bindings and roles work again. Without --secrets, its secrets stay deleted.
    Undelete {
        /// The store, by name, or by id if several deleted stores had that name
        store: String,
        /// Also recover the secrets that were deleted with it. Fails if any of them is lost
        #[arg(long)]
        secrets: bool,
        /// Recover the store under this name, if its old name is taken
        #[arg(long, value_name = "NAME")]
        name: Option<String>,
        /// Wait until the change is live at every edge
        #[arg(long)]
        wait: bool,
    },
}

#[derive(Debug, Subcommand)]
pub enum QuotaCommand {
    /// Show the account's usage and limits
    Show,
    /// Change the account's limits. Omitted limits are unchanged
    Set(QuotaSet),
}

#[derive(Debug, Args)]
pub struct QuotaSet {
    /// The maximum number of secrets
    #[arg(long)]
    pub secrets: Option<u32>,
    /// The maximum number of stores
    #[arg(long)]
    pub stores: Option<u32>,
    /// The maximum size of a value, in bytes
    #[arg(long)]
    pub value_bytes: Option<u32>,
    /// The maximum size of all secrets with their versions, consumers and Workers, such as 256MiB
    #[arg(long, value_name = "SIZE", value_parser = parse_byte_limit)]
    pub bytes: Option<u64>,
    /// The version limit of new stores. To change an existing store, use `store edit --versions`
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(VERSION_LIMITS))]
    pub store_versions: Option<u64>,
    /// The maximum number of tokens restricted to this account
    #[arg(long)]
    pub tokens: Option<u32>,
    /// How long deleted secrets stay recoverable. `0s` makes deletion permanent
    #[arg(long, value_name = "D", value_parser = parse_duration)]
    pub undelete_window: Option<Duration>,
    /// The maximum number of deleted secrets to retain
    #[arg(long)]
    pub undelete_secrets: Option<u32>,
    /// The maximum total size of retained deleted values, in bytes
    #[arg(long, value_parser = parse_size)]
    pub undelete_bytes: Option<u64>,
    /// Set the defaults for all accounts that do not override them. Not for --secrets, --stores and --value-bytes
    #[arg(long, conflicts_with_all = ["account", "secrets", "stores", "value_bytes"])]
    pub all_accounts: bool,
    /// The maximum size of the whole cluster's data, such as 512MiB. It must fit into every node's memory
    #[arg(long, value_name = "SIZE", value_parser = parse_byte_limit)]
    pub cluster_bytes: Option<u64>,
}

#[derive(Debug, Args)]
pub struct BindArgs {
    /// The consumer, such as worker/web
    #[arg(value_name = "KIND/NAME")]
    pub consumer: String,
    /// The binding name and its secret. VAR is short for VAR=default/VAR, and STORE/VAR for VAR=STORE/VAR
    #[arg(value_name = "VAR[=STORE/NAME]", required_unless_present = "store")]
    pub binding: Option<String>,
    /// Bind every secret in this store. The binding is named after the store, with `-` replaced by `_`
    #[arg(long, conflicts_with = "binding")]
    pub store: Option<String>,
    /// Give the binding to a store this name instead
    #[arg(long = "as", value_name = "NAME", conflicts_with = "binding")]
    pub name: Option<String>,
    /// Atomically replace an existing binding of the same name
    #[arg(long)]
    pub replace: bool,
    /// Wait until the change is live at every edge
    #[arg(long)]
    pub wait: bool,
}

#[derive(Debug, Args)]
pub struct UnbindArgs {
    /// The consumer, such as worker/web
    #[arg(value_name = "KIND/NAME")]
    pub consumer: String,
    /// The name of the binding
    #[arg(value_name = "VAR", required_unless_present = "store")]
    pub binding: Option<String>,
    /// Remove the binding to this store
    #[arg(long, conflicts_with = "binding")]
    pub store: Option<String>,
    /// Wait until the change is live at every edge
    #[arg(long)]
    pub wait: bool,
}

#[derive(Debug, Args)]
pub struct BindingsArgs {
    /// The consumer, such as worker/web
    #[arg(value_name = "KIND/NAME")]
    pub consumer: Option<String>,
}

#[derive(Debug, Subcommand)]
pub enum ConsumerCommand {
    /// Create a consumer
    Create {
        /// The consumer, such as worker/web. Kinds: worker, gateway, dex, access, container, websearch
        #[arg(value_name = "KIND/NAME")]
        consumer: String,
    },
    /// List the account's consumers
    List,
    /// Delete a consumer with its bindings and tokens
    Delete {
        /// The consumer, such as worker/web
        #[arg(value_name = "KIND/NAME")]
        consumer: String,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
        /// Wait until the change is live at every edge
        #[arg(long)]
        wait: bool,
    },
    /// Give a consumer access to a secret or a whole store
    Bind(BindArgs),
    /// Remove a binding
    Unbind(UnbindArgs),
    /// List all bindings in the account, or one consumer's bindings
    Bindings(BindingsArgs),
    /// Manage consumer tokens
    #[command(subcommand)]
    Token(ConsumerTokenCommand),
    /// Manage grants, which let people read as a consumer
    #[command(subcommand)]
    Grant(ConsumerGrantCommand),
}

#[derive(Debug, Subcommand)]
pub enum ConsumerGrantCommand {
    /// Let a member read a consumer's secrets, after `login --oidc` or with a token that has --use-read-grants
    Create {
        /// The app or consumer
        #[arg(value_name = "KIND/NAME")]
        consumer: String,
        /// A member of the consumer's account, or a cluster member with a role there
        member: String,
        /// The grant's lifetime. By default it never expires
        #[arg(long, value_name = "D", value_parser = parse_lifetime)]
        expires_in: Option<Duration>,
    },
    /// List a consumer's grants
    List {
        /// The app or consumer
        #[arg(value_name = "KIND/NAME")]
        consumer: String,
    },
    /// Revoke a grant, and the tokens that were issued under it
    Revoke {
        /// The app or consumer
        #[arg(value_name = "KIND/NAME")]
        consumer: String,
        /// The member that has the grant
        member: String,
        /// Wait until the change is live at every edge
        #[arg(long)]
        wait: bool,
    },
}

#[derive(Debug, Subcommand)]
pub enum ConsumerTokenCommand {
    /// Create a consumer token. It is shown only once
    Create {
        /// The consumer, such as worker/web
        #[arg(value_name = "KIND/NAME")]
        consumer: String,
        /// The token's lifetime. By default it never expires
        #[arg(long, value_name = "D", value_parser = parse_lifetime)]
        expires_in: Option<Duration>,
        /// Who or what will hold the token, such as a machine or a person's email address
        #[arg(long, value_name = "NAME")]
        name: Option<String>,
        /// Write the token to this new file with mode 0600, instead of printing it. `-` is stdout
        #[arg(long, value_name = "FILE")]
        out: Option<PathBuf>,
        /// Wait until the token works at every edge
        #[arg(long)]
        wait: bool,
    },
    /// Rotate a consumer token. The new token is shown only once
    Roll {
        /// The consumer, such as worker/web
        #[arg(value_name = "KIND/NAME")]
        consumer: String,
        /// The id of the old token
        token: String,
        /// Keep the old token valid for this long. By default it expires immediately
        #[arg(long, value_name = "D", value_parser = parse_duration)]
        grace: Option<Duration>,
        /// The new token's lifetime. Defaults to the old token's expiry time
        #[arg(long, value_name = "D", value_parser = parse_lifetime)]
        expires_in: Option<Duration>,
        /// Wait until the change is live at every edge
        #[arg(long)]
        wait: bool,
        /// Write the token to this new file with mode 0600, instead of printing it. `-` is stdout
        #[arg(long, value_name = "FILE")]
        out: Option<PathBuf>,
    },
    /// Revoke a token
    Revoke {
        /// The consumer, such as worker/web
        #[arg(value_name = "KIND/NAME")]
        consumer: String,
        /// The id of the token
        token: String,
        /// Wait until the change is live at every edge
        #[arg(long)]
        wait: bool,
    },
    /// List consumer tokens with their creator and last use. The tokens themselves are never shown
    List {
        /// The consumer, such as worker/web. Defaults to all consumers in the account
        #[arg(value_name = "KIND/NAME")]
        consumer: Option<String>,
    },
}
