//! The `cinnabar` binary. `main` parses the arguments, and dispatches the command to its crate.
//!
//! The *full build* has the feature `server` and runs on Linux. Any other build is the *client*, which understands the
//! same commands, but only says where to run those of [`server_commands`].
//!
//! **Invariants**
//! 1. The allocator zeroes freed memory, so libraries leave no copies of secret values in it (P2).
//! 2. Core dumps are disabled, and a panic prints nothing that could contain a secret value.

mod config;
mod executor;
#[cfg(all(feature = "server", target_os = "linux"))]
mod server;
mod server_commands;

#[cfg(not(all(feature = "server", target_os = "linux")))]
use std::alloc::System as Allocator;
use std::{io::Write, process::ExitCode};

use cli_core::{AppCommand, Cli, Command, Failure, GetArgs, Global, Output, RotatorCommand, ServerCommand};
#[cfg(all(feature = "server", target_os = "linux"))]
use server::Allocator;

#[global_allocator]
static ZEROING: zeroizing_alloc::ZeroAlloc<Allocator> = zeroizing_alloc::ZeroAlloc(Allocator);

fn main() -> ExitCode {
    runtime::child::initialize();
    let Cli { global, command } = match agent::read_command_line() {
        Ok(cli) => cli,
        Err(failure) => return report(&failure),
    };

    // Disable core dumps for all commands, because any of them may hold a token or a secret value.
    if let Err(error) = runtime::process::harden() {
        return report(&Failure::failed(format!("cannot harden the process: {error}")));
    }

    runtime::process::install_panic_hook(runtime::process::TABLE_THREADS);

    let result = match server_commands::find_machine(&command) {
        None => executor::run(command, |command| run_client_command(&global, command)),
        #[cfg(all(feature = "server", target_os = "linux"))]
        Some(_) => server::run(&global, command),
        #[cfg(not(all(feature = "server", target_os = "linux")))]
        Some(machine) => Err(Failure::usage(format!(
            "this is a server command, and this build is only the client. Run it on {machine}, with the full \
             package: see docs/getting-started/install.md"
        ))),
    };

    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            let code = report(&failure);
            if let Some(json) = failure.to_json()
                && Output::new(&global).is_json()
            {
                let _ = writeln!(std::io::stderr(), "{json}");
            }
            code
        }
    }
}

async fn run_client_command(global: &Global, command: Command) -> Result<(), Failure> {
    match command {
        Command::Server(ServerCommand::Config(command)) => config::run(global, &command),
        Command::Completion { shell } => Output::new(global).bytes(&cli_core::generate_completion(shell), false),
        Command::Rotator(RotatorCommand::Run(arguments)) => rotator::run(global, arguments).await,
        Command::Exec(arguments) => agent::exec(global, arguments).await,
        Command::App(AppCommand::Export(arguments)) => agent::export(global, arguments).await,
        Command::Render(arguments) => agent::render(global, arguments).await,
        Command::Get(GetArgs { lookup, watch: false }) => agent::get(global, lookup).await,
        Command::Get(GetArgs { lookup, watch: true }) => agent::watch(global, lookup).await,
        command => cli::run(global, command).await,
    }
}

fn report(failure: &Failure) -> ExitCode {
    if !failure.is_silent() {
        // A closed stderr must not change the exit code.
        let _ = writeln!(std::io::stderr(), "cinnabar: {failure}");
    }
    ExitCode::from(failure.code())
}
