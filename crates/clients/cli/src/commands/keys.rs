//! Runs `key`. Each submodule implements its own commands and its section of `key status`.

pub(super) mod keepers;
mod node;
mod root;
pub(super) mod rotation;
mod status;

use cli_core::{Failure, KeyCommand, RotateCommand, Session};

use super::domains;

pub(super) async fn run(session: &Session, command: KeyCommand) -> Result<(), Failure> {
    match command {
        KeyCommand::Status { all } => status::run(session, all).await,
        KeyCommand::Domain(command) => domains::run(session, command).await,
        KeyCommand::Rotate(RotateCommand::Root(arguments)) => root::rotate(session, arguments).await,
        KeyCommand::Rotate(RotateCommand::Kek(arguments)) => rotation::rotate_kek(session, arguments).await,
        KeyCommand::Rotate(RotateCommand::Node { nodes, no_wait }) => node::rotate(session, nodes, no_wait).await,
        KeyCommand::Rotate(RotateCommand::Recovery(_)) => Err(Failure::failed("this is not an operator command")),
        KeyCommand::Reseal { no_wait } => rotation::reseal(session, no_wait).await,
        KeyCommand::Settings(settings) => rotation::change_settings(session, settings).await,
    }
}
