//! Runs `server config check` and `server config show`.

use cli_core::{ConfigCommand, Failure, Global, Output, failed, misused};
use runtime::config::{self, Checks};

/// The result of checking the files that a configuration names.
#[derive(Default)]
pub(crate) struct FileFindings {
    pub(crate) notes: Vec<String>,
    pub(crate) problems: Vec<String>,
}

/// Handles the roles `render` and `rotator`, which the client has too.
pub(crate) fn run(global: &Global, command: &ConfigCommand) -> Result<(), Failure> {
    let (ConfigCommand::Check { role, .. } | ConfigCommand::Show { role, .. }) = command;
    let output = Output::new(global);
    if role == "render" {
        inspect::<agent::RenderConfig>(output, command, "`cinnabar render`", |_| FileFindings::default())
    } else {
        inspect::<rotator::RotatorConfig>(output, command, "`cinnabar rotator run`", |_| FileFindings::default())
    }
}

pub(crate) fn inspect<C: Checks>(
    output: Output,
    command: &ConfigCommand,
    kind: &str,
    check_files: impl FnOnce(&C) -> FileFindings,
) -> Result<(), Failure> {
    let (ConfigCommand::Check { file, .. } | ConfigCommand::Show { file, .. }) = command;
    let config = config::load::<C>(file).map_err(misused)?;
    if matches!(command, ConfigCommand::Show { .. }) {
        return output.line(config::render(&config).map_err(failed)?.trim_end());
    }

    let files = check_files(&config);
    for note in config.warnings().iter().chain(&files.notes) {
        output.say(note);
    }
    for problem in &files.problems {
        output.warn(problem);
    }

    // Unusable files do not fail the check. The systemd units run `server config check` before each start, and a server
    // can wait for some files or run without them.
    if !files.problems.is_empty() {
        return output.line(&format!("{} is well-formed, but refers to files that {kind} cannot use", file.display()));
    }
    output.line(&format!("{} is a valid configuration for {kind}", file.display()))
}
