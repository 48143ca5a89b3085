//! The grammar of `app`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use super::{EdgeArgs, FileArgs, FileForm, NameArgs, PlaceArgs};

#[derive(Debug, Subcommand)]
pub enum AppCommand {
    /// Create an app: a store, and a consumer of the same name that can read it.
    ///
    /// The new app allows the risky names in its file, such as `NODE_OPTIONS`. Running it again creates whatever is
    /// missing, but allows no further names from the file. Existing secrets keep their values. An existing app moves to the
    /// given project and environment.
    Create(AppCreate),
    /// List the apps
    List {
        /// List the deleted apps that can still be undeleted
        #[arg(long)]
        deleted: bool,
        /// List only the apps of this project
        #[arg(long, value_name = "NAME")]
        project: Option<String>,
        /// List only the apps of this environment
        #[arg(long, value_name = "NAME")]
        environment: Option<String>,
    },
    /// Rename an app and its store.
    ///
    /// It keeps its values, history, tokens and roles. Programs and the machines' rules can go on using the old name.
    Rename {
        /// The app's name, or KIND/NAME
        app: String,
        /// The new name
        name: String,
    },
    /// Show an app's variables and their sources, who can read them, and which instances hold old values
    Show {
        /// The app's name, or KIND/NAME
        app: String,
    },
    /// Print the variables that `exec` passes, with their values.
    ///
    /// It reads from an edge as the app, like `exec`. `app create --from` accepts its output.
    Export(AppExport),
    /// List who changed which of an app's variables, newest first
    History {
        /// The app's name, or KIND/NAME
        app: String,
    },
    /// Revert one change to an app, as a new change.
    ///
    /// It takes effect at once and atomically, without a rollout. If a value is gone, belongs to a rotator or has changed
    /// since, nothing is changed.
    Rollback(AppRollback),
    /// Compare the variables of two apps, and copy the named ones in one change.
    ///
    /// The values are not revealed. A value that you may not read is rewritten even if it is equal. Copying needs
    /// Deployer in the source and Admin in the target, and follows the target's rollout plan.
    Promote(AppPromote),
    /// Let a user or systemd unit on this machine read an app's secrets, or let the app use a risky variable name.
    ///
    /// For a user or unit, run it as root on a machine with an edge. That needs no context.
    Allow(AppAccess),
    /// Withdraw what `app allow` has allowed.
    ///
    /// Without --user, --unit or --variable, it removes the app from all rules on this machine.
    Deny(AppAccess),
    /// Delete an app, and its store unless others bind it.
    ///
    /// The app's tokens, read grants and issuer rules are revoked permanently. Everything else can be undone for a
    /// limited time.
    Delete(AppDelete),
}

#[derive(Debug, Args)]
#[command(mut_group("FileArgs", |group| group.requires("from")))]
pub struct AppCreate {
    #[command(flatten)]
    pub access: AppAccess,
    #[command(flatten)]
    pub place: PlaceArgs,
    /// Copy this app's values, shared bindings and allowed names without revealing them. Its project and environment are
    /// the defaults
    #[arg(long, value_name = "APP", conflicts_with = "from")]
    pub like: Option<String>,
    /// Import the secrets in this `.env` or JSON file; `-` is stdin
    #[arg(long, value_name = "FILE")]
    pub from: Option<PathBuf>,
    #[command(flatten)]
    pub reading: FileArgs,
    /// Write these names as plain variables, which anyone with a role in the store can read. Repeat the option or use
    /// commas
    #[arg(long, value_name = "NAME", value_delimiter = ',', requires = "from")]
    pub plain: Vec<String>,
    /// Do not ask before reusing a name, cutting off readers, copying to another environment, or importing values that
    /// look like ciphertext or references
    #[arg(long)]
    pub yes: bool,
}

#[derive(Debug, Args)]
pub struct AppAccess {
    /// The app's name, or a consumer as KIND/NAME
    pub app: String,
    /// A UNIX user who reads the secrets on this machine. May be repeated
    #[arg(long, value_name = "USER")]
    pub user: Vec<String>,
    /// A systemd unit that loads the secrets with `LoadCredential=`. May be repeated
    #[arg(long, value_name = "UNIT")]
    pub unit: Vec<String>,
    /// A name in the app's own store that changes how programs run, such as `PATH`. Repeat the option or use commas
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    pub variable: Vec<String>,
    /// The directory that was given to `init` or `join`, if any
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// Show what would be done without changing anything
    #[arg(long)]
    pub dry_run: bool,
}

impl AppAccess {
    pub fn names_local_reader(&self) -> bool {
        !self.user.is_empty() || !self.unit.is_empty()
    }
}

#[derive(Debug, Args)]
pub struct AppExport {
    /// The app or consumer
    pub app: String,
    /// The format of the output. The default is `env`, or `json` with `--format json`. `env` and `export` end with a
    /// comment that keeps an import of the file from undoing later changes
    #[arg(long = "as", value_name = "FORM", value_enum)]
    pub form: Option<FileForm>,
    #[command(flatten)]
    pub names: NameArgs,
    #[command(flatten)]
    pub source: EdgeArgs,
}

#[derive(Debug, Args)]
pub struct AppRollback {
    /// The app's name, or KIND/NAME
    pub app: String,
    /// The change from `app history`, such as 1.42. By default it is the newest in the app's own store
    pub change: Option<String>,
    #[command(flatten)]
    pub review: ReviewArgs,
}

#[derive(Debug, Args)]
pub struct AppPromote {
    /// The app to copy from
    pub source: String,
    /// The app to change
    pub target: String,
    /// The variables to copy. Without any, the apps are only compared
    #[arg(value_name = "NAME", value_delimiter = ',')]
    pub variables: Vec<String>,
    /// Replace values even if other secrets of the target were built from them, and keep the old ones
    #[arg(long)]
    pub leave_outdated: bool,
    #[command(flatten)]
    pub review: ReviewArgs,
}

#[derive(Debug, Args)]
pub struct ReviewArgs {
    /// Show the plan without changing anything
    #[arg(long)]
    pub dry_run: bool,
    /// Do not prompt for confirmation in a terminal
    #[arg(long)]
    pub yes: bool,
    /// Wait until the change is live at every edge
    #[arg(long)]
    pub wait: bool,
}

#[derive(Debug, Args)]
pub struct AppDelete {
    /// The app's name, or KIND/NAME
    pub app: String,
    /// Bring a deleted app back, with its store and bindings
    #[arg(long)]
    pub undo: bool,
    /// Do not prompt for confirmation
    #[arg(long)]
    pub yes: bool,
    /// Wait until the change is live at every edge
    #[arg(long)]
    pub wait: bool,
}
