//! Runs the operator commands. Each one turns its arguments into calls to the cluster and prints the replies.

mod access;
mod accounts;
mod apps;
mod audit;
mod authority;
mod backup_copy;
mod backups;
mod bindings;
mod cluster;
mod connection_line;
mod consumers;
mod contexts;
mod cursor_file;
mod dashboard;
mod deletion;
mod doctor;
mod domains;
mod environment;
mod environments;
mod fetch;
mod fleet;
mod imports;
mod issuers;
mod keys;
mod levels;
mod login;
mod nodes;
mod notify;
mod ownership;
mod progress;
mod proposals;
mod quotas;
mod readers;
pub(crate) mod recovery;
mod roles;
mod rollouts;
mod rotators;
mod secret_rows;
mod secret_writes;
mod secrets;
mod secrets_store;
mod status;
mod stores;
mod tokens;
mod usage;
mod workers;

use cli_core::{AuditCommand, BackupCommand, Command, Failure, Global, Session, TreeArgs};
use futures::future::LocalBoxFuture;

/// Runs an operator command. Fails for a command that the binary should have dispatched to another crate.
pub fn run(global: &Global, command: Command) -> LocalBoxFuture<'_, Result<(), Failure>> {
    Session::run(global, async move |session| {
        // To the command, a proposal is a change that has failed, so it has stopped there.
        let result = dispatch_command(session, command).await;
        match session.proposed.get() {
            Some(id) => proposals::report_saved(session, id).await,
            None => result,
        }
    })
}

async fn dispatch_command(session: &Session, command: Command) -> Result<(), Failure> {
    match command {
        Command::Context(command) => contexts::run(session, command).await,
        Command::Logout { user } => login::log_out(session, user).await,
        Command::Login(arguments) => login::run(session, arguments).await,
        Command::Whoami => status::whoami(session).await,
        Command::Dashboard => dashboard::print_link(session).await,
        Command::Status(TreeArgs { tree: false, .. }) => status::status(session).await,
        Command::Status(arguments) => fleet::run_tree(session, arguments.all).await,
        Command::Doctor { all } => doctor::run(session, all).await,
        Command::Account(command) => accounts::run(session, command).await,
        Command::App(command) => Box::pin(apps::run(session, command)).await,
        Command::Environment(command) => environments::run(session, command).await,
        Command::Proposal(command) => proposals::run(session, command).await,
        Command::Notify(arguments) => Box::pin(notify::run(session, arguments)).await,
        Command::Audit(AuditCommand::List(arguments)) => audit::list(session, arguments).await,
        Command::Audit(AuditCommand::Export(arguments)) => audit::export(session, arguments).await,
        Command::Store(command) => stores::run(session, command).await,
        Command::Secret(command) => secrets::run(session, command).await,
        Command::Rotator(command) => Box::pin(rotators::run(session, command)).await,
        Command::Rollout(command) => rollouts::run(session, command).await,
        Command::Consumer(command) => consumers::run(session, command).await,
        Command::Node(command) => nodes::run(session, command).await,
        Command::Key(command) => keys::run(session, command).await,
        Command::Access(command) => access::run(session, command).await,
        Command::Apply(arguments) => Box::pin(access_file::run(session, arguments)).await,
        Command::Role(command) => roles::run(session, command).await,
        Command::Token(command) => tokens::run(session, command).await,
        Command::Issuer(command) => issuers::run(session, command).await,
        Command::Backup(BackupCommand::Save(arguments)) if arguments.is_to_directory() => {
            backup_copy::run(session, &arguments.file, arguments.once).await
        }
        Command::Backup(BackupCommand::Save(arguments)) => {
            backups::save(session, &arguments.file, arguments.force).await
        }
        Command::Backup(BackupCommand::Recover(arguments)) => recovery::recover(session, &arguments, None).await,
        Command::Worker(command) => workers::run(session, command).await,
        Command::SecretsStore(command) => secrets_store::run(session, command).await,
        Command::Cluster(command) => cluster::run(session, command).await,
        Command::Audit(AuditCommand::Verify(_))
        | Command::Backup(BackupCommand::Verify(_) | BackupCommand::Restore(_))
        | Command::Exec(_)
        | Command::Render(_)
        | Command::Get(_)
        | Command::Dev(_)
        | Command::Init(_)
        | Command::Join(_)
        | Command::Server(_)
        | Command::RejectClients
        | Command::Completion { .. } => Err(Failure::failed("this is not an operator command")),
    }
}
