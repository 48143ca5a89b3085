//! The grammar of `secret`.

use std::{path::PathBuf, time::Duration};

use clap::{ArgGroup, Args, Subcommand, ValueEnum};

use super::rollout::StagingArgs;
use crate::option_values::parse_duration;

#[derive(Debug, Subcommand)]
pub enum SecretCommand {
    /// Create a secret. The value is read from stdin, a file or a hidden prompt
    Create {
        /// The store, and the name of the new secret
        #[arg(value_name = "STORE/NAME")]
        secret: String,
        /// Allow this kind of consumer to read the secret: workers, ai_gateway, dex, access, containers, websearch.
        /// Repeat the option or separate scopes with commas. `none` denies all consumers. By default the secret
        /// inherits the store's scopes
        #[arg(long = "scope", value_name = "SCOPE", value_delimiter = ',')]
        scopes: Vec<String>,
        /// Add a comment
        #[arg(long, default_value = "", hide_default_value = true, allow_hyphen_values = true)]
        comment: String,
        /// Set an expiry reminder: 2026-12-31, 2026-12-31T09:30:00Z, or a duration from now, such as 90d. The value is
        /// still served after it expires
        #[arg(long, value_name = "TIME", allow_hyphen_values = true)]
        expires: Option<String>,
        /// Set a rotation reminder with this interval, such as 90d. Rotation is not enforced
        #[arg(long, value_name = "D")]
        rotate_every: Option<String>,
        /// Create a plain variable, which anyone with a role in the store can read. This cannot be changed later
        #[arg(long, conflicts_with_all = ["expires", "rotate_every"])]
        plain: bool,
        /// Mark the secret as a JSON object, so that every other value is rejected and `secret set --field` works
        #[arg(long, conflicts_with_all = ["plain", "generate"])]
        json_object: bool,
        #[command(flatten)]
        value: SourceArgs,
        /// Wait until the secret is live at every edge
        #[arg(long)]
        wait: bool,
    },
    /// Update a secret's value, creating a new version.
    ///
    /// An unchanged value gets no new version if you wrote it or may read it, so a scheduled job can repeat this. For
    /// anyone else it is rewritten, and its readers see a change, because they could otherwise guess it.
    Set {
        /// The secret, by store and name or by id
        #[arg(value_name = "STORE/NAME")]
        secret: String,
        #[command(flatten)]
        condition: ConditionArgs,
        /// Write the value even if another secret of the store was built from it, and keeps the old one
        #[arg(long)]
        leave_outdated: bool,
        /// Replace all scopes in the same write. `none` denies all consumers; `store` inherits the store's scopes
        #[arg(long = "scope", value_name = "SCOPE", value_delimiter = ',')]
        scopes: Vec<String>,
        /// Replace the comment in the same write. An empty string clears it
        #[arg(long, allow_hyphen_values = true)]
        comment: Option<String>,
        /// Confirm that the value is not secret. Required for a plain variable, and rejected for a secret
        #[arg(long)]
        plain: bool,
        #[command(flatten)]
        field: FieldArgs,
        #[command(flatten)]
        value: SourceArgs,
        #[command(flatten)]
        staging: StagingArgs,
        /// Wait until the value is live at every edge. For a rollout, wait for it to finish and exit with 1 if it is
        /// rolled back
        #[arg(long)]
        wait: bool,
    },
    /// Change a secret's scopes, comment, reminders or type. To change its value, use `secret set`
    #[command(group = ArgGroup::new("change")
        .args(["scopes", "add_scopes", "remove_scopes", "comment", "expires", "rotate_every", "json_object"])
        .required(true)
        .multiple(true))]
    Edit {
        /// The secret, by store and name or by id
        #[arg(value_name = "STORE/NAME")]
        secret: String,
        #[command(flatten)]
        condition: ConditionArgs,
        /// Replace all scopes. Repeat the option or separate scopes with commas. `none` denies all consumers; `store`
        /// inherits the store's scopes
        #[arg(long = "scope", value_name = "SCOPE", value_delimiter = ',')]
        scopes: Vec<String>,
        /// Add a scope, allowing this kind of consumer to read the secret
        #[arg(long = "add-scope", value_name = "SCOPE", value_delimiter = ',', conflicts_with = "scopes")]
        add_scopes: Vec<String>,
        /// Remove a scope, denying access to this kind of consumer
        #[arg(long = "remove-scope", value_name = "SCOPE", value_delimiter = ',', conflicts_with = "scopes")]
        remove_scopes: Vec<String>,
        /// Replace the comment. An empty string clears it
        #[arg(long, allow_hyphen_values = true)]
        comment: Option<String>,
        /// Set an expiry reminder, in the same formats as `secret create`. `never` removes it
        #[arg(long, value_name = "TIME", allow_hyphen_values = true)]
        expires: Option<String>,
        /// Set a rotation reminder with this interval, such as 90d. `never` removes it
        #[arg(long, value_name = "D")]
        rotate_every: Option<String>,
        /// Mark the secret as a JSON object, as in `secret create`. `--json-object=false` removes the mark
        #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        json_object: Option<bool>,
        /// Wait until the change is live at every edge
        #[arg(long)]
        wait: bool,
    },
    /// List the secrets in one store or all stores
    List {
        /// The store, by id or name. Defaults to all stores in the account
        store: Option<String>,
        /// Only secrets with this text in their name or comment, ignoring case
        #[arg(long, value_name = "TEXT")]
        search: Option<String>,
        /// Only secrets that have not been read or changed for this long, such as 90d
        #[arg(long, value_name = "D", value_parser = parse_duration, conflicts_with = "deleted")]
        unused_for: Option<Duration>,
        /// List deleted secrets that are still recoverable
        #[arg(long)]
        deleted: bool,
        /// List only plain variables, with their values
        #[arg(long, conflicts_with = "deleted")]
        plain: bool,
    },
    /// Show a secret's metadata. The value is shown only for a plain variable
    Show {
        /// The secret, by store and name or by id
        #[arg(value_name = "STORE/NAME")]
        secret: String,
    },
    /// List a secret's retained versions (up to 64), newest first
    Versions {
        /// The secret, by store and name or by id
        #[arg(value_name = "STORE/NAME")]
        secret: String,
    },
    /// Show who may read a secret, and who still holds which version
    Usage(UsageArgs),
    /// Copy a secret's current value to a new secret.
    ///
    /// Within a store, scopes and comment are not copied. A copy to another store keeps them, and requires the right to
    /// bind in the source.
    Copy {
        /// The secret to copy, by store and name or by id
        #[arg(value_name = "STORE/NAME")]
        source: String,
        /// The store and name of the copy
        #[arg(value_name = "STORE/NEW-NAME")]
        target: String,
        /// Allow this kind of consumer to read the copy, as in `secret create`. Use `store` to inherit the store's
        /// scopes
        #[arg(long = "scope", value_name = "SCOPE", value_delimiter = ',')]
        scopes: Vec<String>,
        /// Wait until the copy is live at every edge
        #[arg(long)]
        wait: bool,
    },
    /// Roll a secret back to an earlier version
    Rollback {
        /// The secret, by store and name or by id
        #[arg(value_name = "STORE/NAME")]
        secret: String,
        #[command(flatten)]
        condition: ConditionArgs,
        /// The version to roll back to, or `previous`
        #[arg(value_name = "VERSION", value_parser = parse_rollback_target)]
        to: RollbackTarget,
        /// Wait until the change is live at every edge
        #[arg(long)]
        wait: bool,
    },
    /// Delete a secret. It stays recoverable for a limited time.
    ///
    /// See `account quota show` for the retention period. A new secret with the same name does not inherit its
    /// bindings.
    Delete {
        /// The secret, by store and name or by id
        #[arg(value_name = "STORE/NAME")]
        secret: String,
        #[command(flatten)]
        condition: ConditionArgs,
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
    /// Recover a deleted secret with its versions and bindings.
    ///
    /// Fails if another secret has taken its name.
    Undelete {
        /// The secret, as STORE/NAME, or as STORE/ID if several deleted secrets had that name
        #[arg(value_name = "STORE/NAME")]
        secret: String,
        #[command(flatten)]
        condition: ConditionArgs,
        /// Wait until the secret is live at every edge
        #[arg(long)]
        wait: bool,
    },
    /// Permanently destroy a deleted secret, or an old version of a secret
    Destroy {
        /// The secret, as STORE/NAME or STORE/ID
        #[arg(value_name = "STORE/NAME")]
        secret: String,
        #[command(flatten)]
        condition: ConditionArgs,
        /// Destroy only this version of an active secret. The current version cannot be destroyed
        #[arg(long, value_name = "VERSION", value_parser = clap::value_parser!(u64).range(1..))]
        exact: Option<u64>,
        /// Destroy the version even if a retained Worker version uses it
        #[arg(long, requires = "exact")]
        force: bool,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
        /// Wait until the change is live at every edge
        #[arg(long)]
        wait: bool,
    },
    /// Import secrets from a file in one atomic change.
    ///
    /// With --update, services see either all old values or all new values. An import that is too large for one change
    /// is split, which needs --yes if it replaces values. With --from-api, names, scopes and comments come from a remote store.
    Import(Box<ImportArgs>),
    /// Ask the rotator for a new value now
    Rotate {
        /// Any secret of the group
        #[arg(value_name = "STORE/NAME")]
        secret: String,
        #[command(flatten)]
        condition: ConditionArgs,
        /// Skip the rollout plan, and revoke all older users at once. Services that still hold one lose access
        #[arg(long)]
        leaked: bool,
        /// Wait until the new value is live at every edge, and exit with 1 if the rotation fails
        #[arg(long)]
        wait: bool,
    },
}

#[derive(Debug, Clone, Copy)]
pub enum RollbackTarget {
    Version(u64),
    Previous,
}

/// Accepts a version as tables show it, such as `v3`.
fn parse_rollback_target(text: &str) -> Result<RollbackTarget, std::num::ParseIntError> {
    match text {
        "previous" => Ok(RollbackTarget::Previous),
        _ => text.strip_prefix('v').unwrap_or(text).parse().map(RollbackTarget::Version),
    }
}

#[derive(Debug, Clone, Args)]
pub struct FieldArgs {
    /// Set only this field of a JSON object, to a string. The other fields are kept, and every write creates a version
    #[arg(long, value_name = "NAME", conflicts_with = "plain")]
    pub field: Option<String>,
    /// Remove this field of a JSON object. It succeeds whether or not the field exists
    #[arg(long, value_name = "NAME", conflicts_with_all = ["plain", "field", "file", "raw", "generate"])]
    pub remove_field: Option<String>,
}

/// Alternatives to reading the value from stdin or a hidden prompt.
#[derive(Debug, Clone, Args)]
pub struct SourceArgs {
    /// Read the value from this file, byte for byte; `-` is stdin
    #[arg(long, value_name = "FILE")]
    pub file: Option<PathBuf>,
    /// Keep the trailing newline of a value read from stdin
    #[arg(long)]
    pub raw: bool,
    /// Generate a random alphanumeric value of this length. The value is not shown; services read it from an edge
    #[arg(
        long,
        value_name = "LENGTH",
        value_parser = clap::value_parser!(u16).range(16..=4096),
        conflicts_with_all = ["file", "raw"]
    )]
    pub generate: Option<u16>,
}

#[derive(Debug, Default, Args)]
pub struct ConditionArgs {
    /// Change the secret only if it still has this etag, which `secret show` prints (compare-and-swap)
    #[arg(long, value_name = "ETAG", value_parser = parse_etag)]
    pub cas: Option<String>,
}

impl ConditionArgs {
    /// Returns the etag for a request, which is empty without a condition.
    pub fn into_etag(self) -> String {
        self.cas.unwrap_or_default()
    }
}

/// A version number is no condition, because it starts again when a name is reused.
fn parse_etag(text: &str) -> Result<String, &'static str> {
    let digits = text.trim_matches('"');
    if digits.len() != 32 || !digits.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Err("must be the etag that `show` prints, not a version");
    }
    Ok(format!("\"{}\"", digits.to_ascii_lowercase()))
}

#[derive(Debug, Clone, Default, Args)]
#[command(mut_group("PlaceArgs", |group| group.requires("from_vault").conflicts_with("store")))]
pub struct ImportArgs {
    /// The store, by id or name
    #[arg(required_unless_present = "from_vault", default_value = "", hide_default_value = true)]
    pub store: String,
    /// The file to import: JSON, or NAME=VALUE lines as in `.env` and `.dev.vars`; `-` is stdin. With --from-api, it
    /// supplies the values for the remote store's secrets
    #[arg(value_name = "FILE", required_unless_present_any = ["from_api", "from_file", "from_vault"])]
    pub file: Option<PathBuf>,
    /// Read the value of NAME from FILE, byte for byte. Repeat the option for related secrets, such as a certificate
    /// and its key
    #[arg(long, value_name = "NAME=FILE", conflicts_with_all = ["file", "from_api", "FileArgs"])]
    pub from_file: Vec<String>,
    #[command(flatten)]
    pub reading: FileArgs,
    /// Scopes for secrets that have none in the file. Repeat the option or separate scopes with commas. `none` denies
    /// all consumers. By default secrets inherit the store's scopes
    #[arg(long = "scope", value_name = "SCOPE", value_delimiter = ',')]
    pub scopes: Vec<String>,
    /// A comment for secrets that have none in the file
    #[arg(long, default_value = "", hide_default_value = true, allow_hyphen_values = true)]
    pub comment: String,
    /// Also update existing secrets, in the same change. An equal value is left alone if you wrote it or may read it,
    /// and is otherwise rewritten. By default the whole import fails if any secret already exists
    #[arg(long)]
    pub update: bool,
    /// Also delete the secrets that the file lacks. If it ends with `app export`'s comment, only those exported
    #[arg(long, requires = "update", conflicts_with_all = ["from_vault", "from_file", "skip_empty"])]
    pub prune: bool,
    /// Replace secrets even if others of the store were built from them, and keep their old values
    #[arg(long, requires = "update")]
    pub leave_outdated: bool,
    /// Write these names as plain variables, which anyone with a role in the store can read. Repeat the option or use
    /// commas
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    pub plain: Vec<String>,
    /// Show what would be imported without writing anything
    #[arg(long)]
    pub dry_run: bool,
    /// Import the file even if it looks like a single credential, or its values look like another tool's ciphertext or
    /// references. Do not prompt for --prune
    #[arg(long)]
    pub yes: bool,
    /// Copy this KV mount, or a directory or secret in it, from the Vault at `VAULT_ADDR`. Its directories become
    /// stores, so specify no store or file
    #[arg(long, value_name = "MOUNT", requires = "scopes")]
    #[arg(conflicts_with_all = [
        "store", "file", "from_file", "from_api", "FileArgs", "plain", "comment", "stages"
    ])]
    pub from_vault: Option<String>,
    /// Create a store for each Vault directory this many levels below the mount. The default is 1
    #[arg(long, value_name = "N", conflicts_with = "store")]
    pub depth: Option<u8>,
    #[command(flatten)]
    pub place: super::PlaceArgs,
    /// Leave out this Vault secret or directory, such as `secret/app/truststore`. `*` matches any text. Can be repeated
    #[arg(long, value_name = "PATTERN", conflicts_with = "store")]
    pub exclude: Vec<String>,
    /// Record the mount's KV version even if that changes the responses to clients of bound stores
    #[arg(long, conflicts_with = "store")]
    pub change_kv_version: bool,
    /// With --from-vault and --update, also mark existing secrets as JSON objects. New ones are always marked
    #[arg(long, conflicts_with = "store", requires = "update")]
    pub json_object: bool,
    /// Read names, scopes and comments from this Secrets Store API, such as https://HOST/client/v4. The API never
    /// returns values
    #[arg(long, value_name = "URL", requires_all = ["from_account", "from_store"])]
    pub from_api: Option<String>,
    /// The source account's id
    #[arg(long, value_name = "ACCOUNT", requires = "from_api")]
    pub from_account: Option<String>,
    /// The source store's id
    #[arg(long, value_name = "STORE", requires = "from_api")]
    pub from_store: Option<String>,
    /// Read the API token from this file; `-` is stdin. Defaults to `CLOUDFLARE_API_TOKEN` or a hidden prompt
    #[arg(long, value_name = "FILE", requires = "from_api")]
    pub api_token_file: Option<PathBuf>,
    /// Verify the API's server with the CA certificates in this file instead of the system's
    #[arg(long, value_name = "FILE", requires = "from_api")]
    pub ca: Option<PathBuf>,
    #[command(flatten)]
    pub staging: StagingArgs,
    /// Wait until all secrets are live at every edge. For a rollout, wait for it to finish and exit with 1 if it is
    /// rolled back
    #[arg(long)]
    pub wait: bool,
}

#[derive(Debug, Clone, Copy, Default, Args)]
pub struct FileArgs {
    /// The file's format, if it cannot be detected automatically
    #[arg(long = "as", value_name = "FORM", value_enum)]
    pub form: Option<FileForm>,
    /// What to do with `${NAME}` outside single quotes. By default it makes the whole import fail
    #[arg(long, value_name = "ACTION", value_enum)]
    pub references: Option<References>,
    /// Skip entries with an empty value. By default they create empty variables
    #[arg(long)]
    pub skip_empty: bool,
    /// Let an empty value replace an existing value, or hide a shared one
    #[arg(long, conflicts_with = "skip_empty")]
    pub force_empty: bool,
}

impl From<FileArgs> for import_file::ReadOptions {
    fn from(arguments: FileArgs) -> Self {
        let references = arguments.references.map(|references| match references {
            References::Expand => import_file::References::Expand,
            References::Keep => import_file::References::Keep,
        });
        Self { form: arguments.form.map(Into::into), skip_empty: arguments.skip_empty, references }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum References {
    /// Replace it with the value from an earlier line of the file
    Expand,
    /// Store it literally
    Keep,
}

/// The format of an import file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum FileForm {
    /// NAME=VALUE lines, as in `.env` and `.dev.vars`
    Env,
    /// An object of names and values, or an array of objects with name, value, scopes and comment
    Json,
    /// Shell-quoted lines exported by a shell or another secret manager, with values such as 'it'\''s' and "va\"l"
    Export,
    /// The `docker run --env-file` format, where quotes and `#` are part of the value
    Docker,
}

impl From<FileForm> for import_file::FileForm {
    fn from(form: FileForm) -> Self {
        match form {
            FileForm::Env => Self::Env,
            FileForm::Json => Self::Json,
            FileForm::Export => Self::Export,
            FileForm::Docker => Self::Docker,
        }
    }
}

#[derive(Debug, Clone, Args)]
pub struct UsageArgs {
    /// The secret, by store and name or by id
    #[arg(value_name = "STORE/NAME")]
    pub secret: String,
    /// Show only the holders. JSON output has the bindings unless you specify this
    #[arg(long)]
    pub holders: bool,
    /// Show only the holders of this version
    #[arg(long, value_name = "VERSION", value_parser = clap::value_parser!(u64).range(1..))]
    pub exact: Option<u64>,
    /// Show recently denied lookups instead. Requires permission to read the audit log
    #[arg(long, conflicts_with_all = ["holders", "exact"])]
    pub denied: bool,
}
