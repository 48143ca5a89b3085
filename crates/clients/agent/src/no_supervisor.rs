//! Replaces `supervise` on other systems than Linux. They cannot adopt orphans, so a restart could leave processes with
//! old values behind.

use cli_core::{Cli, ExecArgs, Failure, Session};

pub fn read_command_line() -> Result<Cli, Failure> {
    Ok(Cli::from_arguments())
}

pub(crate) async fn run(_: &Session, _: &ExecArgs) -> Result<(), Failure> {
    Err(Failure::usage(
        "`--on-change restart` needs Linux, so nothing was started. Leave it out, and start the command again when a \
         value has changed",
    ))
}
