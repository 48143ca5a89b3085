//! Runs a command on as many threads as it needs, and with the right handling of signals.

use cli_core::{AuditCommand, BackupCommand, Command, Failure, GetArgs, RotatorCommand, ServerCommand, WorkerCommand};
use runtime::signals::{self, Hangup};
use tokio::runtime::{Builder, Runtime};

pub(crate) fn run<F>(command: Command, start: impl FnOnce(Command) -> F) -> Result<(), Failure>
where
    F: Future<Output = Result<(), Failure>>,
{
    let explain = |error| Failure::failed(format!("cannot start: {error}"));
    choose_hangup(&command).map_or(Ok(()), signals::take_over).map_err(explain)?;
    let tokio = build_runtime(&command).map_err(explain)?;
    let result = tokio.block_on(start(command));

    // Do not wait for threads that still read a terminal or a pipe.
    tokio.shutdown_background();
    result
}

/// No service dies of SIGHUP. Returns `None` for a command that leaves signals alone.
fn choose_hangup(command: &Command) -> Option<Hangup> {
    let is_service = match command {
        Command::Server(ServerCommand::Control(_) | ServerCommand::Edge(_) | ServerCommand::Gateway(_))
        | Command::Worker(WorkerCommand::Run(_))
        | Command::Notify(_) => true,
        Command::Render(arguments) => arguments.watch,
        Command::Rotator(RotatorCommand::Run(arguments)) => !arguments.once,
        Command::Audit(AuditCommand::Export(arguments)) if arguments.cursor_file.is_some() => true,
        Command::Backup(BackupCommand::Save(arguments)) if arguments.is_to_directory() && !arguments.once => true,
        _ if crate::server_commands::find_machine(command).is_some() => false,
        _ => return None,
    };
    Some(if is_service { Hangup::Reloads } else { Hangup::Stops })
}

/// A thread for each core would cost a reader of secrets more than its work, and there may be one beside every service.
fn build_runtime(command: &Command) -> std::io::Result<Runtime> {
    match command {
        Command::Exec(_) | Command::Get(GetArgs { watch: false, .. }) => {
            Builder::new_current_thread().enable_all().build()
        }
        // The second thread handles connections while a write to a file or a pipe blocks.
        Command::Render(_) | Command::Get(_) => Builder::new_multi_thread().worker_threads(1).enable_all().build(),
        _ => Builder::new_multi_thread().enable_all().build(),
    }
}
