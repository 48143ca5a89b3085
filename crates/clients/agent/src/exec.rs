//! Runs `exec`, which starts a command with secrets in its environment.
//!
//! The process reads the values and then becomes the command, so signals and the exit code are the command's own. With
//! `--on-change restart`, it [supervises](crate::supervise) the command instead.

use cli_core::{ExecArgs, Failure, OnChange, Session};

use crate::{
    in_use,
    launch::{self, Launch},
    supervise,
};

pub(crate) async fn run(session: &Session, arguments: ExecArgs) -> Result<(), Failure> {
    if arguments.on_change == OnChange::Restart {
        return supervise::run(session, &arguments).await;
    }

    if arguments.check.is_some() {
        return Err(Failure::usage("`--check` requires `--on-change restart`"));
    }
    if arguments.all_changes {
        return Err(Failure::usage("`--all-changes` requires `--on-change restart`"));
    }

    let instance = in_use::systemd_unit_name().unwrap_or_default();
    let (edge, launch) = Launch::connect_and_read(session, &arguments, wire::ReaderKind::Exec, instance).await?;
    in_use::report_once(&edge, launch.describe_use(&arguments.command)).await;

    launch.warn_about_skipped(session.out);
    if !launch.list_candidates().is_empty() {
        session.out.warn(
            "a rollout is testing a new value on this edge. Without `--on-change restart`, a single failure of the \
             command does not roll it back",
        );
    }

    runtime::process::restore_inherited()
        .map_err(|error| Failure::failed(format!("cannot restore the umask and limits: {error}")))?;
    Err(launch::become_command(&arguments.command, launch.environment()))
}
