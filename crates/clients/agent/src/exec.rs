//! Runs `exec`, which starts a command with secrets in its environment.
//!
//! The process reads the values and then becomes the command, so signals and the exit code are the command's own. With
//! `--on-change restart`, it [supervises](crate::supervise) the command instead.

use cli_core::{ExecArgs, Failure, OnChange, Session};

use crate::{in_use, launch::Launch, supervise};

pub(crate) async fn run(session: &Session, arguments: ExecArgs) -> Result<(), Failure> {
    if arguments.on_change == OnChange::Restart {
        return supervise::run(&session.for_service(), &arguments).await;
    }

    let supervisor_options = [
        ("--check", arguments.check.is_some()),
        ("--all-changes", arguments.all_changes),
        ("--stop-signal", arguments.stop_signal.is_some()),
        ("--stop-timeout", arguments.stop_timeout.is_some()),
    ];
    if let Some((option, _)) = supervisor_options.into_iter().find(|(_, is_given)| *is_given) {
        return Err(Failure::usage(format!("`{option}` requires `--on-change restart`")));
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

    Err(launch.become_command(&arguments.command))
}
