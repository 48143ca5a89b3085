//! The grammar of the command line. A command is a noun and then a verb, such as `secret create`.
//!
//! The doc comments of commands and options are their help texts. `docs/reference/commands.md` is generated from them,
//! and a test compares the two.

mod access;
mod accounts;
mod app;
mod apply;
mod audit;
mod backup;
mod cluster;
mod environment;
mod exec;
mod issuers;
mod keeper;
mod key;
mod level;
mod nodes;
mod notify;
mod proposal;
mod roles;
mod rollout;
mod rotator;
mod secret;
mod secrets_store;
mod server;
mod setup;
mod worker;

use std::{path::PathBuf, time::Duration};

use clap::{
    Args, Parser, Subcommand, ValueEnum,
    builder::{PossibleValuesParser, TypedValueParser},
};

use crate::option_values::parse_duration;

pub use access::{AccessCommand, AccessTarget};
pub use accounts::{
    AccountCommand, BindArgs, BindingsArgs, ConsumerCommand, ConsumerGrantCommand, ConsumerTokenCommand, QuotaCommand,
    QuotaSet, StoreCommand, UnbindArgs,
};
pub use app::{AppAccess, AppCommand, AppCreate, AppDelete, AppExport, AppPromote, AppRollback, ReviewArgs};
pub use apply::ApplyArgs;
pub use audit::{AuditCommand, AuditExport, AuditFilters, AuditList, AuditVerify};
pub use backup::{BackupCommand, BackupRecover, BackupRestore, BackupSave, BackupVerify, FromData};
pub use cluster::{CaCommand, ClusterCommand, ClusterInit, TakeOver};
pub use environment::{EnvironmentCommand, EnvironmentProtect, EnvironmentSet, PlaceArgs};
pub use exec::{EdgeArgs, ExecArgs, NameArgs, OnChange, RenderArgs};
pub use issuers::{IssuerCommand, IssuerCreate, IssuerOptions, LoginArgs, RuleCommand, RuleCreate};
pub use keeper::{KeeperCommand, KeeperPkcs11};
pub use key::{DomainCommand, KeyCommand, KeySettings, RotateCommand, RotateKek, RotateRecovery, RotateRoot};
pub use level::{LevelArgs, LevelCommand};
pub use nodes::{JoinTokenCommand, NodeCommand, NodeKind};
pub use notify::{EventKind, NotifyArgs};
pub use proposal::ProposalCommand;
pub use roles::{Permission, RoleCommand, TokenCommand};
pub use rollout::{PlanArgs, RolloutCommand, StagingArgs, SteerArgs};
pub use rotator::{RotatorCommand, RotatorRunArgs};
pub use secret::{
    FieldArgs, FileArgs, FileForm, ImportArgs, References, RollbackTarget, SecretCommand, SourceArgs, UsageArgs,
};
pub use secrets_store::{
    AliasSecretCommand, AliasStoreCommand, PageArgs, RemoteArgs, SecretArgs, SecretsStoreCommand, ValueArgs,
};
pub use server::{ConfigCommand, ControlArgs, GatewayArgs, ServerArgs, ServerCommand};
pub use setup::{InitArgs, JoinArgs, MachineArgs};
pub use worker::{WorkerCommand, WorkerRelease, WorkerRun};

/// A self-hosted secret store with a replicated control plane and an encrypted replica on every edge
#[derive(Debug, Parser)]
#[command(
    name = "cinnabar",
    version,
    propagate_version = true,
    subcommand_required = true,
    arg_required_else_help = true
)]
#[command(
    after_help = "To get started, run `cinnabar init` on a server, or `cinnabar dev` for a local trial.\nExit codes: 0 \
     success, 1 failure, 2 usage error, 3 not found, 4 denied, 5 conflict, 6 unavailable (retry), 7 timeout."
)]
pub struct Cli {
    #[command(flatten)]
    pub global: Global,
    #[command(subcommand)]
    pub command: Command,
}

/// Options that every command accepts.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Global options")]
pub struct Global {
    /// The context (cluster and token) to use; see `context list`
    #[arg(short = 'c', long, global = true, env = "CINNABAR_CONTEXT", value_name = "CONTEXT")]
    pub context: Option<String>,
    /// The account to use, by id or name. Overrides the context's account
    #[arg(short = 'a', long, global = true, env = "CINNABAR_ACCOUNT", value_name = "ACCOUNT")]
    pub account: Option<String>,
    /// The output format
    #[arg(long, global = true, value_enum, default_value_t = Format::Table)]
    pub format: Format,
    /// Print only results and errors
    #[arg(short = 'q', long, global = true, conflicts_with = "verbose")]
    pub quiet: bool,
    /// Log each request to stderr. Secret values and tokens are never logged
    #[arg(short = 'v', long, global = true)]
    pub verbose: bool,
    /// How long to retry requests or wait for stdin, such as 500ms, 30s or 2m
    #[arg(long, global = true, default_value = "30s", value_name = "D", value_parser = parse_duration)]
    pub timeout: Duration,
    /// Reach the cluster through this HTTP proxy instead of the context's; `none` connects directly. Nodes never use it
    #[arg(long, global = true, env = "CINNABAR_PROXY", hide_env_values = true, value_name = "URL")]
    pub proxy: Option<String>,
    /// Save the change as a proposal for a protected environment. `--propose=NOTE` adds a note for the approvers
    #[arg(long, global = true, value_name = "NOTE", num_args = 0..=1, require_equals = true, default_missing_value = "")]
    pub propose: Option<String>,
}

/// The format of results on stdout.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// A human-readable table or record
    Table,
    /// A single JSON value
    Json,
}

/// The first word of a command.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run a local development cluster.
    ///
    /// Starts a control plane and its edges on loopback, then runs a self-test. In a terminal, it keeps running until
    /// you quit.
    Dev(DevArgs),
    /// Create a cluster on this machine, and start a control node and an edge.
    ///
    /// Also creates an account and a context, and enables hourly backups and the dashboard. If it fails, run it again:
    /// it never replaces a cluster or an edited file.
    Init(InitArgs),
    /// Add this machine to a cluster, with the role in its join token.
    ///
    /// A control node becomes a voter once it has caught up. If the command fails, run it again.
    Join(JoinArgs),
    /// Store an application's secrets, and let it read them
    #[command(subcommand)]
    App(AppCommand),
    /// Keep production's secrets from the edges of staging
    #[command(subcommand)]
    Environment(EnvironmentCommand),
    /// Review, approve and reject changes to protected environments
    #[command(subcommand)]
    Proposal(ProposalCommand),
    /// Send notices of changes, proposals and failures to chat, a webhook or a command.
    ///
    /// Keeps running, and retries each notice until it is delivered. Without a receiver, prints each as a line of JSON.
    /// See docs/guides/notices.md.
    Notify(NotifyArgs),
    /// Create, update, import, roll back and delete secrets
    #[command(subcommand)]
    Secret(SecretCommand),
    /// Monitor and control staged rollouts of new secret values
    #[command(subcommand)]
    Rollout(RolloutCommand),
    /// Rotate database passwords and API keys automatically
    #[command(subcommand)]
    Rotator(RotatorCommand),
    /// Manage stores (collections of secrets)
    #[command(subcommand)]
    Store(StoreCommand),
    /// Manage consumers (services that read secrets), their bindings and tokens
    #[command(subcommand)]
    Consumer(ConsumerCommand),
    /// Run a command with a consumer's secrets as environment variables.
    ///
    /// Secrets are read from a local or remote edge. If it is not ready yet, for example at boot, `exec` waits up to
    /// --timeout.
    Exec(ExecArgs),
    /// Write secrets to files, directly or through templates.
    ///
    /// A TOML file configures which secrets go into which files. See docs/guides/secret-files.md for an example.
    Render(RenderArgs),
    /// Read a secret's value from an edge as a consumer
    Get(GetArgs),
    /// Manage contexts (saved cluster connections) for the CLI and wrangler
    #[command(subcommand)]
    Context(ContextCommand),
    /// Sign in with a token or with SSO (OIDC).
    ///
    /// In a terminal, it offers SSO if the cluster has it. The new token is saved in the current context only if the
    /// cluster accepts it.
    Login(LoginArgs),
    /// Revoke your login, or all logins of a person
    Logout {
        /// Revoke the logins of this person, by email address, name or subject. Disable them at the provider first, or
        /// they can sign in again
        #[arg(long, value_name = "NAME")]
        user: Option<String>,
    },
    /// Show your identity, roles and accounts
    Whoami,
    /// Print a sign-in link for the web dashboard.
    ///
    /// The link works once and expires after a minute. The session has your token's permissions and lasts up to 8
    /// hours.
    Dashboard,
    /// Manage accounts, which own stores and consumers, and their quotas
    #[command(subcommand)]
    Account(AccountCommand),
    /// Grant and revoke roles for users and pipelines (RBAC)
    #[command(subcommand)]
    Role(RoleCommand),
    /// Review who can read secrets, and offboard a person
    #[command(subcommand)]
    Access(AccessCommand),
    /// Make an account's apps, roles and rules match a file in Git.
    ///
    /// Checks the whole file and your rights, prints the plan, and applies it. See docs/guides/access-from-git.md.
    Apply(ApplyArgs),
    /// Create, rotate and revoke API tokens for users and pipelines
    #[command(subcommand)]
    Token(TokenCommand),
    /// Configure OIDC issuers for SSO and workload identity
    #[command(subcommand)]
    Issuer(IssuerCommand),
    /// Search, export and verify the audit log
    #[command(subcommand)]
    Audit(AuditCommand),
    /// Run and manage Workers uploaded with `wrangler deploy`
    #[command(subcommand)]
    Worker(WorkerCommand),
    /// `secret` and `store` with wrangler's syntax
    #[command(subcommand, hide = true)]
    SecretsStore(SecretsStoreCommand),
    /// Show the leader, and each node's connection, replication lag and version.
    ///
    /// Reports one control node's local view, which stays available for 60 s (the lease) after it loses quorum. SEEN is
    /// the node's last contact with any control node.
    Status(TreeArgs),
    /// Check the cluster's health and suggest fixes.
    ///
    /// Exits with 1 if it finds a fault, and with 0 if it finds only warnings. Also works without quorum.
    Doctor {
        /// List every affected node instead of the first three, and show warnings in full
        #[arg(long)]
        all: bool,
    },
    /// Bootstrap a cluster and manage its control nodes, CA and feature level
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// List, label, remove and revoke nodes, and create join tokens
    #[command(subcommand)]
    Node(NodeCommand),
    /// Inspect and rotate encryption keys
    #[command(subcommand)]
    Key(KeyCommand),
    /// Save, verify and restore backups
    #[command(subcommand, name = "backup")]
    Backup(BackupCommand),
    /// Run a node or gateway, and test a configuration or auto-unseal
    #[command(subcommand)]
    Server(ServerCommand),
    /// Reject the clients queued on the sockets that systemd passes. The unit `cinnabar-edge-reject` runs this
    #[command(hide = true)]
    RejectClients,
    /// Print a shell completion script.
    ///
    /// For bash, add `source <(cinnabar completion bash)` to `~/.bashrc`.
    Completion {
        /// The shell to generate the script for
        shell: clap_complete::Shell,
    },
}

#[derive(Debug, Args)]
pub struct TreeArgs {
    /// Show only the replication tree: control nodes, relays and edges
    #[arg(long)]
    pub tree: bool,
    /// List every edge in the tree instead of grouping similar ones
    #[arg(long, requires = "tree")]
    pub all: bool,
}

#[derive(Debug, Args)]
pub struct GetArgs {
    #[command(flatten)]
    pub lookup: LookupArgs,
    /// Also print each new value, until you press Ctrl-C
    #[arg(long)]
    pub watch: bool,
}

#[derive(Debug, Args)]
pub struct DevArgs {
    /// The cluster's data directory
    #[arg(long, default_value = ".cinnabar/dev", value_name = "DIR")]
    pub data: PathBuf,
    /// The number of Raft voters in a new cluster, 1 by default. With more, the self-test also kills the leader
    #[arg(long, value_name = "N", overrides_with = "voters", value_parser = parse_voters())]
    pub voters: Option<u16>,
    /// The number of edges
    #[arg(long, default_value_t = 2, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=100))]
    pub edges: u16,
    /// The number of relays between the control node and the edges
    #[arg(long, default_value_t = 0, value_name = "N", value_parser = clap::value_parser!(u16).range(0..=20))]
    pub relays: u16,
    /// Exit after the self-test. This is the default without a terminal
    #[arg(long)]
    pub once: bool,
    /// Keep running until stopped by a signal, even without a terminal
    #[arg(long, conflicts_with = "once")]
    pub serve: bool,
    /// Only write keys, certificates and configuration files, for starting each node with `server`
    #[arg(long, conflicts_with_all = ["once", "serve"])]
    pub prepare: bool,
    /// Serve Vault's KV read API at edge-1, on port 8200 if that is free. The directory keeps this setting
    #[arg(long)]
    pub vault: bool,
}

fn parse_voters() -> impl TypedValueParser<Value = u16> {
    PossibleValuesParser::new(["1", "3", "5"]).try_map(|number| number.parse::<u16>())
}

#[derive(Debug, Subcommand)]
pub enum ContextCommand {
    /// List contexts. An asterisk marks the current one
    List,
    /// Set the current context
    Use {
        /// The name of the context
        name: String,
    },
    /// Add or replace a context.
    ///
    /// The token is read from stdin or a hidden prompt. Use `-a` to set the context's account.
    Add {
        /// The name of the context
        name: String,
        /// Comma-separated control node addresses. Commands use the first one that responds
        #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', required = true)]
        control: Vec<String>,
        /// The cluster's CA certificate file
        #[arg(long, value_name = "FILE", required_unless_present = "ca_fingerprint")]
        ca: Option<PathBuf>,
        /// Fetch the CA from a control node, and accept it only with this fingerprint from `cluster ca show`
        #[arg(long, value_name = "HEX", conflicts_with = "ca", value_parser = crate::option_values::parse_fingerprint)]
        ca_fingerprint: Option<types::Hash>,
        /// Do not ask for a token; get one later with `cinnabar login`. An existing context keeps its token
        #[arg(long)]
        no_token: bool,
        /// Replace a lasting Super Administrator token with a lesser or shorter-lived one, without asking
        #[arg(long)]
        yes: bool,
        /// Comma-separated remote edges for `exec`, `get` and `render`, each as `https://HOST:PORT`
        #[arg(long, value_name = "URL", value_delimiter = ',')]
        edge: Vec<String>,
        /// The file with the consumer token or JWT for those edges
        #[arg(long, value_name = "FILE", requires = "edge")]
        consumer_token_file: Option<PathBuf>,
    },
    /// Update a context's CA certificates, for example after it missed a CA rotation
    Ca {
        /// The name of the context
        name: String,
        /// The CA certificate file, from `cluster ca export`
        #[arg(long, value_name = "FILE")]
        ca: PathBuf,
    },
    /// Remove a context and its token
    Remove {
        /// The name of the context
        name: String,
    },
    /// Run a command such as wrangler with the context in its environment.
    ///
    /// Sets the cluster's address, account, token and CA in the variables that wrangler, Cloudflare's SDKs and
    /// Terraform read.
    Exec {
        /// The command and its arguments
        #[arg(trailing_var_arg = true, required = true, value_name = "COMMAND")]
        command: Vec<std::ffi::OsString>,
    },
    /// Print the context as shell environment variables.
    ///
    /// Run it as `eval "$(cinnabar context env)"`. The token is omitted when stdout is a terminal.
    Env,
}

#[derive(Debug, Clone, Args)]
pub struct LookupArgs {
    /// The app or consumer. `shop` is short for `worker/shop`
    #[arg(value_name = "KIND/NAME")]
    pub consumer: String,
    /// The binding name, or STORE/NAME for a secret in a bound store
    #[arg(value_name = "VAR")]
    pub binding: String,
    /// The name of the secret, if the binding is to a store
    #[arg(long, value_name = "NAME")]
    pub secret: Option<String>,
    /// Print only this field of a JSON object: a string as text, and anything else as JSON
    #[arg(long, value_name = "NAME")]
    pub field: Option<String>,
    /// Read the previous version, for example during a rotation
    #[arg(long, conflicts_with = "exact")]
    pub previous: bool,
    /// Read a specific version
    #[arg(long, value_name = "VERSION")]
    pub exact: Option<u64>,
    #[command(flatten)]
    pub source: EdgeArgs,
    /// Require the edge's replica to have reached this position, such as 1.42
    #[arg(long, value_name = "POSITION")]
    pub min_position: Option<String>,
    /// Require the edge's replica to be no older than this
    #[arg(long, value_name = "D", value_parser = parse_duration)]
    pub max_age: Option<Duration>,

    /// Print only the value, with no trailing newline
    #[arg(long)]
    pub raw: bool,
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn command_definitions_pass_clap_validation() {
        // Build the command first, so that the check includes what subcommands inherit.
        let mut command = Cli::command();
        command.build();
        command.debug_assert();
    }

    #[test]
    fn secret_create_rejects_value_passed_as_argument() {
        let rejected = Cli::try_parse_from(["cinnabar", "secret", "create", "default/A", "--value", "x"]);
        assert!(rejected.is_err());
    }
}
