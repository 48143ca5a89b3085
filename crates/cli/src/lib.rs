//! The operator's command line: its grammar, contexts, output and commands. The commands call the cluster through the typed client.
//!
//! [`Cli`] is the whole grammar. The binary matches on [`Command`]: it runs servers, `dev`, `bench` and the offline commands itself, and
//! passes the rest to [`run`]. Results go to stdout, and messages for people go to stderr. A failed command ends with the exit code of its
//! [`Failure`].
//!
//! **Invariants**
//! 1. A secret's value comes from a file, a pipe or a hidden prompt ([`value`]), and is wiped after use. Only `secrets-store --value` takes
//!    one as an argument, because wrangler does, and warns about it.
//! 2. The context file holds tokens, so it is written with mode 0600 and refused when others can read it.
//! 3. The table and the JSON output of a command come from the same data. Neither holds a value or a token, unless it is the purpose of the
//!    command to show one, as with `get` and `consumer token create`.

mod advice;
mod agent;
mod arguments;
mod commands;
mod context;
mod destination;
mod failure;
mod grammar;
mod import;
mod keyboard;
mod output;
mod overview;
mod session;
pub mod value;

pub use agent::supervise::read_command_line;
pub use arguments::explain_unreadable;
pub use commands::{LogEnd, SavedArchive, choose_archive_destination, recover_access, run};
pub use context::{Context, ContextError, Contexts, EdgeContext};
pub use destination::{Destination, OpenDestination};
pub use failure::{Failure, failed, misused};
pub use grammar::{
    AccountCommand, AliasSecretCommand, AliasStoreCommand, AuditCommand, AuditExport, AuditFilters, AuditList, AuditVerify, BenchCommand,
    BenchCommon, BenchLookup, BenchPropagate, BenchRow, BenchScale, BenchWrite, BindingCommand, CaCommand, Cli, ClusterCommand,
    ClusterInit, Command, ConfigCommand, ConsumerCommand, ConsumerTokenCommand, ContextCommand, ControlArgs, DevArgs, DomainCommand,
    ExecArgs, FileForm, Format, FromData, GatewayCommand, Global, ImportArgs, IssuerCommand, IssuerCreate, JoinTokenCommand, KeeperCommand,
    KeeperPkcs11, KeyCommand, KeySettings, LevelArgs, LevelCommand, LoginArgs, LookupArgs, NodeCommand, NodeKind, OnChange, PageArgs,
    Permission, PlanArgs, QuotaCommand, RemoteArgs, RenderArgs, RoleCommand, RolloutCommand, RotateCommand, RotateKek, RotateRoot,
    RuleCommand, RuleCreate, SecretArgs, SecretCommand, SecretsStoreCommand, ServerArgs, SnapshotCommand, SnapshotRestore, SnapshotSave,
    SnapshotVerify, SourceArgs, StagingArgs, SteerArgs, StoreCommand, TokenCommand, ValueArgs, WorkerCommand, WorkerRelease, WorkerRun,
};
pub use keyboard::Keyboard;
pub use output::Output;
