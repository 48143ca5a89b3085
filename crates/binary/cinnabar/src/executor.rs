//! Runs a command on as many threads as it needs.

use cli_core::{Command, Failure, GetArgs};
use tokio::runtime::{Builder, Runtime};

pub(crate) fn run<F>(command: Command, start: impl FnOnce(Command) -> F) -> Result<(), Failure>
where
    F: Future<Output = Result<(), Failure>>,
{
    let tokio = build_runtime(&command).map_err(|error| Failure::failed(format!("cannot start: {error}")))?;
    let result = tokio.block_on(start(command));

    // Do not wait for threads that still read a terminal or a pipe.
    tokio.shutdown_background();
    result
}

/// A thread for each core would cost a reader of secrets more than its work, and there may be one beside every service.
fn build_runtime(command: &Command) -> std::io::Result<Runtime> {
    match command {
        Command::Exec(_) | Command::Get(GetArgs { watch: false, .. }) => {
            Builder::new_current_thread().enable_all().build()
        }
        // The second thread handles signals and connections while a write to a file or a pipe blocks.
        Command::Render(_) | Command::Get(_) => Builder::new_multi_thread().worker_threads(1).enable_all().build(),
        _ => Builder::new_multi_thread().enable_all().build(),
    }
}
