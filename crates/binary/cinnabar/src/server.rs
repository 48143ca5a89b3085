//! Runs the commands that only the full build has: the servers, and the tools that work on their keys and data.

mod dev;
mod gateway;
mod memory;
mod nodes;
mod self_test;
mod setup;
mod workers;

use cli_core::{
    AuditCommand, BackupCommand, ClusterCommand, Command, Failure, GatewayArgs, Global, KeyCommand, NodeCommand,
    RotateCommand, ServerCommand, TokenCommand, WorkerCommand,
};
pub(crate) use mimalloc::MiMalloc as Allocator;
use node_admin::{audit, backups, init, keepers, leave, recover};
use runtime::listen::PassedSockets;

use crate::executor;

pub(crate) fn run(global: &Global, command: Command) -> Result<(), Failure> {
    // Take over the sockets that systemd passes, which must happen before the first thread starts.
    let passed = match command {
        Command::Server(ServerCommand::Edge(_)) | Command::RejectClients => {
            PassedSockets::from_environment().map_err(|error| Failure::usage(error.to_string()))?
        }
        _ => PassedSockets::default(),
    };

    runtime::tls::install_provider();
    executor::run(command, |command| dispatch_command(global, command, passed))
}

async fn dispatch_command(global: &Global, command: Command, passed: PassedSockets) -> Result<(), Failure> {
    match command {
        Command::Dev(arguments) => dev::run(global, arguments).await,
        Command::Init(arguments) => Box::pin(setup::init(global, &arguments)).await,
        Command::Join(arguments) => Box::pin(setup::join(global, &arguments)).await,
        Command::Server(command) => dispatch_server_command(global, command, passed).await,
        Command::RejectClients => {
            lookup_server::turn_away_waiting(&passed).await;
            Ok(())
        }
        Command::Cluster(ClusterCommand::Init(arguments)) => Box::pin(init::run(global, &arguments)).await,
        Command::Cluster(ClusterCommand::TakeOver(arguments)) => {
            Box::pin(node_admin::take_over::run(global, &arguments)).await
        }
        Command::Node(NodeCommand::Leave { config }) => Box::pin(leave::run(global, &config)).await,
        Command::Token(TokenCommand::Recover { recovery_key_file, control, ca }) => {
            recover::run(global, recovery_key_file.as_deref(), control.zip(ca)).await
        }
        Command::Key(KeyCommand::Rotate(RotateCommand::Recovery(arguments))) => {
            Box::pin(node_admin::rotate_recovery::run(global, &arguments)).await
        }
        Command::Worker(WorkerCommand::Run(arguments)) => workers::run(arguments).await,
        Command::Worker(WorkerCommand::Config { consumer, edge }) => workers::config(global, &consumer, &edge).await,
        Command::Audit(AuditCommand::Verify(arguments)) => audit::run_verify(global, arguments).await,
        Command::Audit(AuditCommand::Export(arguments)) if let Some(dir) = arguments.data.from_data.clone() => {
            audit::run_export(global, dir, arguments).await
        }
        Command::Backup(BackupCommand::Save(arguments)) if let Some(dir) = arguments.data.from_data.clone() => {
            backups::run_save(global, dir, arguments).await
        }
        Command::Backup(BackupCommand::Verify(arguments)) => backups::run_verify(global, arguments).await,
        Command::Backup(BackupCommand::Restore(arguments)) => backups::run_restore(global, arguments).await,
        Command::Backup(BackupCommand::Recover(arguments)) => {
            let key = backups::read_recovery_key(arguments.recovery_key_file.as_deref(), global)?;
            let unlock = |locked| backups::rewrap_keys(&key, locked).map_err(cli_core::failed);
            cli::recover(&cli_core::Session::new(global), &arguments, Some(&unlock)).await
        }
        _ => Err(Failure::failed("this is not a server command")),
    }
}

async fn dispatch_server_command(
    global: &Global,
    command: ServerCommand,
    passed: PassedSockets,
) -> Result<(), Failure> {
    match command {
        ServerCommand::Control(arguments) => nodes::control(global, &arguments).await,
        ServerCommand::Edge(arguments) => nodes::edge(&arguments, passed).await,
        ServerCommand::Keeper(command) => Box::pin(keepers::run(global, command)).await,
        ServerCommand::Config(command) => nodes::config(global, command),
        ServerCommand::Gateway(GatewayArgs { config, edge }) => gateway::run(global, &config, edge).await,
    }
}
