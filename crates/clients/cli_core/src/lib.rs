//! The parts that all `cinnabar` commands share: argument parsing, contexts, sessions, output and exit codes. The
//! commands themselves are in `cli`, `access_file`, `agent`, `rotator`, `node_admin` and `cinnabar`.
//!
//! [`Cli`] defines every command and option. The binary matches on [`Command`] and calls the crate that implements it.
//! [`Output`] prints results to stdout and diagnostics to stderr. A command's [`Failure`] determines its exit code.
//!
//! **Invariants**
//! 1. Secret values are read from a file, a pipe or a hidden prompt ([`value`]) and zeroed after use.
//! 2. The context file contains tokens, so it is written with mode 0600 and rejected if other users can read it.

mod advice;
pub mod arguments;
pub mod connection_string;
mod context;
mod destination;
mod empty_arguments;
mod failure;
mod following;
mod grammar;
pub mod job_identity;
mod keyboard;
mod near_names;
mod new_token;
pub mod option_values;
mod output;
mod overview;
mod pages;
mod prompt;
mod proposing;
mod saved_backup;
mod secret_paths;
mod session;
pub mod system;
mod terminal;
pub mod trust;
pub mod value;
mod variable_context;

pub use context::{Context, ContextError, Contexts, EdgeContext};
pub use destination::{Destination, OpenDestination};
pub use failure::{Failure, failed, misused, rejects_caller};
pub use following::Following;
pub use grammar::{
    AccessCommand, AccessTarget, AccountCommand, AliasSecretCommand, AliasStoreCommand, AppAccess, AppCommand,
    AppCreate, AppDelete, AppExport, AppPromote, AppRollback, ApplyArgs, AuditCommand, AuditExport, AuditFilters,
    AuditList, AuditVerify, BackupCommand, BackupRecover, BackupRestore, BackupSave, BackupVerify, BindArgs,
    BindingsArgs, CaCommand, Cli, ClusterCommand, ClusterInit, Command, ConfigCommand, ConsumerCommand,
    ConsumerGrantCommand, ConsumerTokenCommand, ContextCommand, ControlArgs, DevArgs, DomainCommand, EdgeArgs,
    EnvironmentCommand, EnvironmentProtect, EnvironmentSet, EventKind, ExecArgs, FieldArgs, FileArgs, FileForm, Format,
    FromData, GatewayArgs, GetArgs, Global, ImportArgs, InitArgs, IssuerCommand, IssuerCreate, IssuerOptions, JoinArgs,
    JoinTokenCommand, KeeperCommand, KeeperPkcs11, KeyCommand, KeySettings, LevelArgs, LevelCommand, LoginArgs,
    LookupArgs, MachineArgs, NameArgs, NodeCommand, NodeKind, NotifyArgs, OnChange, PageArgs, Permission, PlaceArgs,
    PlanArgs, ProposalCommand, QuotaCommand, QuotaSet, References, RemoteArgs, RenderArgs, ReviewArgs, RoleCommand,
    RollbackTarget, RolloutCommand, RotateCommand, RotateKek, RotateRecovery, RotateRoot, RotatorCommand,
    RotatorRunArgs, RuleCommand, RuleCreate, SecretArgs, SecretCommand, SecretsStoreCommand, ServerArgs, ServerCommand,
    SourceArgs, StagingArgs, SteerArgs, StoreCommand, TakeOver, TokenCommand, TreeArgs, UnbindArgs, UsageArgs,
    ValueArgs, WorkerCommand, WorkerRelease, WorkerRun,
};
pub use keyboard::Keyboard;
pub use near_names::suggest_near_names;
pub use new_token::deliver_new_token;
pub use output::Output;
pub use overview::generate_completion;
pub use pages::fetch_all_pages;
pub use saved_backup::{LogEnd, SavedBackup, choose_backup_destination};
pub use session::{Session, make_quick_client, read_proxy};
pub use terminal::discard_pending_input;
