//! Runs `key`. Each module below has its commands, and its part of `key status`.

pub(super) mod keepers;
mod root;
mod status;

use super::Session;
use crate::{Failure, KeyCommand, RotateCommand};

pub(super) async fn run(session: &Session, command: KeyCommand) -> Result<(), Failure> {
    match command {
        KeyCommand::Status { all } => status::run(session, all).await,
        KeyCommand::Rotate(RotateCommand::Root(arguments)) => root::rotate(session, arguments).await,
    }
}
