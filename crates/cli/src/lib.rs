//! The operator CLI: argument parsing, contexts, output formatting and commands. Commands use the typed client to call
//! the cluster.
//!
//! [`Cli`] defines every command and option. The binary matches on [`Command`], handles servers, `dev`, `bench` and
//! offline commands, and passes the rest to [`run`]. Results go to stdout and diagnostics to stderr. A command's
//! [`Failure`] determines its exit code.
//!
//! **Invariants**
//! 1. Secret values are read from a file, a pipe or a hidden prompt ([`value`]) and zeroed after use. Only
//!    `secrets-store --value` accepts one as an argument, for compatibility with wrangler, and it prints a warning.
//! 2. The context file contains tokens, so it is written with mode 0600 and rejected if other users can read it.
//! 3. Table and JSON output are rendered from the same data. Neither contains a value or a token unless the command
//!    exists to print one, like `get` and `consumer token create`.

mod advice;
mod agent;
mod arguments;
mod commands;
mod context;
mod destination;
mod failure;
mod grammar;
mod import;
mod job_identity;
mod keyboard;
mod output;
mod overview;
mod rotator;
mod session;
pub mod system;
mod trust;
pub mod value;

pub use agent::{render::plan::Plan as RenderConfig, supervise::read_command_line};
pub use arguments::explain_unreadable;
pub use commands::{LogEnd, SavedBackup, choose_backup_destination, recover_access, run};
pub use context::{Context, ContextError, Contexts, EdgeContext};
pub use destination::{Destination, OpenDestination};
pub use failure::{Failure, failed, misused};
pub use grammar::{
    AccountCommand, AliasSecretCommand, AliasStoreCommand, AppAccess, AppCommand, AppCreate, AuditCommand, AuditExport,
    AuditFilters, AuditList, AuditVerify, BenchCommand, BenchCommon, BenchLookup, BenchPropagate, BenchRow, BenchScale,
    BenchWrite, BindingCommand, CaCommand, Cli, ClusterCommand, ClusterInit, Command, ConfigCommand, ConsumerCommand,
    ConsumerGrantCommand, ConsumerTokenCommand, ContextCommand, ControlArgs, DevArgs, DomainCommand, EdgeArgs,
    ExecArgs, FileForm, Format, FromData, GatewayCommand, Global, ImportArgs, InitArgs, IssuerCommand, IssuerCreate,
    JoinArgs, JoinTokenCommand, KeeperCommand, KeeperPkcs11, KeyCommand, KeySettings, LevelArgs, LevelCommand,
    LoginArgs, LookupArgs, MachineArgs, NodeCommand, NodeKind, OnChange, PageArgs, Permission, PlanArgs, QuotaCommand,
    RemoteArgs, RenderArgs, RoleCommand, RolloutCommand, RotateCommand, RotateKek, RotateRoot, RotatorCommand,
    RotatorRunArgs, RuleCommand, RuleCreate, SecretArgs, SecretCommand, SecretsStoreCommand, ServerArgs,
    SnapshotCommand, SnapshotRestore, SnapshotSave, SnapshotVerify, SourceArgs, StagingArgs, SteerArgs, StoreCommand,
    TokenCommand, UsageArgs, ValueArgs, WorkerCommand, WorkerRelease, WorkerRun,
};
pub use keyboard::Keyboard;
pub use output::Output;
pub use rotator::config::RotatorConfig;
