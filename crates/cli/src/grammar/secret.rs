//! The grammar of `secret`.

use std::{path::PathBuf, time::Duration};

use clap::{ArgGroup, Args, Subcommand, ValueEnum};

use super::rollout::StagingArgs;
use crate::arguments::parse_duration;

#[derive(Debug, Subcommand)]
pub enum SecretCommand {
    /// Create a secret. Its value comes from stdin, a file or a hidden prompt
    Create {
        /// The store, and the name of the new secret
        #[arg(value_name = "STORE/NAME")]
        secret: String,
        /// Let this kind of consumer read it: workers, ai_gateway, dex, access, containers, websearch. Repeat the option, or write `a,b`.
        /// `none` means nowhere. By default the secret follows its store
        #[arg(long = "scope", value_name = "SCOPE", value_delimiter = ',')]
        scopes: Vec<String>,
        /// Add a comment
        #[arg(long, default_value = "", hide_default_value = true, allow_hyphen_values = true)]
        comment: String,
        /// Remind people that the value expires at this time: 2026-12-31, 2026-12-31T09:30:00Z, or a duration from now, such as 90d. The
        /// value is still served after that
        #[arg(long, value_name = "TIME", allow_hyphen_values = true)]
        expires: Option<String>,
        /// Remind people to change the value this often, such as every 90d. Nothing enforces it
        #[arg(long, value_name = "D")]
        rotate_every: Option<String>,
        #[command(flatten)]
        value: SourceArgs,
        /// Wait until the secret is live at every edge
        #[arg(long)]
        wait: bool,
    },
    /// Give a secret a new value, which becomes its next version.
    ///
    /// The same value again makes no new version, so a job may run this every night.
    Set {
        /// The secret, by store and name or by id
        #[arg(value_name = "STORE/NAME")]
        secret: String,
        /// Write only if this version is the current one. During a rollout, name the version that is being rolled out
        #[arg(long, value_name = "VERSION")]
        cas: Option<u64>,
        /// Also replace the scopes, in the same step. Give all of them. `none` means nowhere, `store` follows the store
        #[arg(long = "scope", value_name = "SCOPE", value_delimiter = ',')]
        scopes: Vec<String>,
        /// Also replace the comment, in the same step. An empty one clears it
        #[arg(long, allow_hyphen_values = true)]
        comment: Option<String>,
        #[command(flatten)]
        value: SourceArgs,
        #[command(flatten)]
        staging: StagingArgs,
        /// Wait until the value is live at every edge. A rollout is followed to its end, and the exit code is 1 if it is taken back
        #[arg(long)]
        wait: bool,
    },
    /// Change the scopes, comment or reminders of a secret, never its value
    #[command(group = ArgGroup::new("change").args(["scopes", "add_scopes", "remove_scopes", "comment", "expires", "rotate_every"]).required(true).multiple(true))]
    Edit {
        /// The secret, by store and name or by id
        #[arg(value_name = "STORE/NAME")]
        secret: String,
        /// Replace the scopes with these. Give all of them: repeat the option, or write `a,b`. `none` means nowhere, `store`
        /// follows the store
        #[arg(long = "scope", value_name = "SCOPE", value_delimiter = ',')]
        scopes: Vec<String>,
        /// Let this kind of consumer read it too
        #[arg(long = "add-scope", value_name = "SCOPE", value_delimiter = ',', conflicts_with = "scopes")]
        add_scopes: Vec<String>,
        /// Stop this kind of consumer from reading it
        #[arg(long = "remove-scope", value_name = "SCOPE", value_delimiter = ',', conflicts_with = "scopes")]
        remove_scopes: Vec<String>,
        /// Replace the comment. An empty one clears it
        #[arg(long, allow_hyphen_values = true)]
        comment: Option<String>,
        /// Remind people that the value expires at this time, written as in `secret create`. `never` removes the reminder
        #[arg(long, value_name = "TIME", allow_hyphen_values = true)]
        expires: Option<String>,
        /// Remind people to change the value this often, such as every 90d. `never` removes the reminder
        #[arg(long, value_name = "D")]
        rotate_every: Option<String>,
        /// Wait until the change is live at every edge
        #[arg(long)]
        wait: bool,
    },
    /// List the secrets of a store, or of all stores
    List {
        /// The store, by id or name. By default all stores of the account
        store: Option<String>,
        /// Only secrets with this text in their name or comment, ignoring case
        #[arg(long, value_name = "TEXT")]
        search: Option<String>,
        /// Only secrets that nobody has read or changed for this long, such as 90d
        #[arg(long, value_name = "D", value_parser = parse_duration, conflicts_with = "deleted")]
        unused_for: Option<Duration>,
        /// List deleted secrets that can be brought back
        #[arg(long)]
        deleted: bool,
    },
    /// Show one secret, never its value
    Show {
        /// The secret, by store and name or by id
        #[arg(value_name = "STORE/NAME")]
        secret: String,
    },
    /// List the versions that are kept, the newest first, at most 64
    Versions {
        /// The secret, by store and name or by id
        #[arg(value_name = "STORE/NAME")]
        secret: String,
    },
    /// List the consumers that read a secret, and those refused for lack of a scope
    Usage {
        /// The secret, by store and name or by id
        #[arg(value_name = "STORE/NAME")]
        secret: String,
    },
    /// Copy the current value of a secret to a new secret in the same store.
    ///
    /// Scopes and comment are not copied.
    Copy {
        /// The secret to copy, by store and name or by id
        #[arg(value_name = "STORE/NAME")]
        source: String,
        /// Give the copy this name, in the same store
        #[arg(value_name = "STORE/NEW-NAME")]
        target: String,
        /// Let this kind of consumer read the copy, as in `secret create`. By default the copy follows its store
        #[arg(long = "scope", value_name = "SCOPE", value_delimiter = ',')]
        scopes: Vec<String>,
        /// Wait until the copy is live at every edge
        #[arg(long)]
        wait: bool,
    },
    /// Make an earlier version the current one again
    Rollback {
        /// The secret, by store and name or by id
        #[arg(value_name = "STORE/NAME")]
        secret: String,
        /// The version that becomes current
        #[arg(value_name = "VERSION")]
        to: u64,
        /// Wait until the change is live at every edge
        #[arg(long)]
        wait: bool,
    },
    /// Delete a secret. For a while it can be brought back.
    ///
    /// `quota show` says for how long. A new secret of the same name does not get its bindings.
    Delete {
        /// The secret, by store and name or by id
        #[arg(value_name = "STORE/NAME")]
        secret: String,
        /// Delete the secret even if consumers are bound to it
        #[arg(long)]
        force: bool,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
        /// Wait until the change is live at every edge
        #[arg(long)]
        wait: bool,
    },
    /// Bring back a deleted secret with its versions; its bindings work again.
    ///
    /// Its name must be free.
    Undelete {
        /// The store and the name, or the store and the id if several deleted secrets had that name
        #[arg(value_name = "STORE/NAME")]
        secret: String,
        /// Wait until the secret is live at every edge
        #[arg(long)]
        wait: bool,
    },
    /// Destroy a deleted secret for good, or one old version of a secret
    Destroy {
        /// The store and the name, or the store and the id
        #[arg(value_name = "STORE/NAME")]
        secret: String,
        /// Destroy this version of a secret that is not deleted. It must not be the current one
        #[arg(long, value_name = "VERSION", value_parser = clap::value_parser!(u64).range(1..))]
        exact: Option<u64>,
        /// Destroy the version even if a kept version of a worker needs it
        #[arg(long, requires = "exact")]
        force: bool,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
        /// Wait until the change is live at every edge
        #[arg(long)]
        wait: bool,
    },
    /// Write all secrets of a file at once, or none.
    ///
    /// With --update, services see either all old or all new values. With --from-api, names, scopes and comments come from another store.
    Import(ImportArgs),
}

/// The value of a secret comes from stdin or a hidden prompt, unless one of these says otherwise.
#[derive(Debug, Clone, Args)]
pub struct SourceArgs {
    /// Read the value from this file, byte for byte; `-` is stdin
    #[arg(long, value_name = "FILE")]
    pub file: Option<PathBuf>,
    /// Keep the line break at the end of a value from stdin
    #[arg(long)]
    pub raw: bool,
    /// Make a random value of this many letters and digits. It is not shown; services read it at an edge
    #[arg(long, value_name = "LENGTH", value_parser = clap::value_parser!(u16).range(16..=4096), conflicts_with_all = ["file", "raw"])]
    pub generate: Option<u16>,
}

#[derive(Debug, Clone, Args)]
pub struct ImportArgs {
    /// The store, by id or name
    pub store: String,
    /// Lines NAME=VALUE as in `.env` and `.dev.vars`, or JSON; `-` is stdin. With --from-api, the file has the values for the names that
    /// are found there
    #[arg(value_name = "FILE", required_unless_present_any = ["from_api", "from_file"])]
    pub file: Option<PathBuf>,
    /// Take the value of NAME from a file of its own, byte for byte. Repeat the option for secrets that belong together, such as a
    /// certificate and its key
    #[arg(long, value_name = "NAME=FILE", conflicts_with_all = ["file", "from_api", "form", "skip_empty"])]
    pub from_file: Vec<String>,
    /// Set the file's format, if it cannot be detected from the start of the file
    #[arg(long = "as", value_name = "FORM", value_enum)]
    pub form: Option<FileForm>,
    /// Let this kind of consumer read the secrets that have no scopes in the file. Repeat the option, or write `a,b`. `none` means
    /// nowhere. By default they follow the store
    #[arg(long = "scope", value_name = "SCOPE", value_delimiter = ',')]
    pub scopes: Vec<String>,
    /// Add this comment to the secrets that have none in the file
    #[arg(long, default_value = "", hide_default_value = true, allow_hyphen_values = true)]
    pub comment: String,
    /// Give existing secrets a new value, in the same change that creates the others. Without this, the whole file is refused if any secret exists
    #[arg(long)]
    pub update: bool,
    /// Leave out names without a value. Without this, the whole file is refused if any name has no value
    #[arg(long)]
    pub skip_empty: bool,
    /// Show what would be done, by name, and write nothing
    #[arg(long)]
    pub dry_run: bool,
    /// Import the file even if it looks like one secret, or like values that another tool has to decrypt or look up
    #[arg(long)]
    pub yes: bool,
    /// Take names, scopes and comments from the store behind this API, such as https://HOST/client/v4. No such API returns values
    #[arg(long, value_name = "URL", requires_all = ["from_account", "from_store"])]
    pub from_api: Option<String>,
    /// The id of the account there
    #[arg(long, value_name = "ACCOUNT", requires = "from_api")]
    pub from_account: Option<String>,
    /// The id of the store there
    #[arg(long, value_name = "STORE", requires = "from_api")]
    pub from_store: Option<String>,
    /// Read the API's token from this file; `-` is stdin. By default it comes from `CLOUDFLARE_API_TOKEN` or a hidden prompt
    #[arg(long, value_name = "FILE", requires = "from_api")]
    pub api_token_file: Option<PathBuf>,
    /// Trust the CA certificates in this file for the API, instead of the system's
    #[arg(long, value_name = "FILE", requires = "from_api")]
    pub ca: Option<PathBuf>,
    #[command(flatten)]
    pub staging: StagingArgs,
    /// Wait until all secrets are live at every edge. A rollout is followed to its end, and the exit code is 1 if it is taken back
    #[arg(long)]
    pub wait: bool,
}

/// The form of a file of secrets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum FileForm {
    /// Lines NAME=VALUE, as in `.env` and `.dev.vars`
    Env,
    /// An object of names and values, or an array of objects with name, value, scopes and comment
    Json,
    /// Lines that a shell or another secret manager exported, with values such as 'it'\''s' and "va\"l"
    Export,
    /// Lines for `docker run --env-file`, where quotes and `#` are a part of the value
    Docker,
}
