//! Runs `exec`, which starts a command with secrets in its environment.
//!
//! The process reads the values and then becomes the command, so signals and the exit code are the command's own. With `--on-change
//! restart`, a second process supervises it. The supervisor never reads a value: it watches the tags of the values, and starts this program
//! again when one changes.

use std::{os::unix::process::CommandExt, path::Path, process::Command};

use wire::v1;
use zeroize::Zeroizing;

use super::{
    Session,
    edge_reader::EdgeReader,
    supervise,
    variables::{self, VariableChoice},
};
use crate::{ExecArgs, Failure, OnChange};

/// The supervisor sets this variable for a process that it starts. That process becomes the command, or only checks that it could.
pub(super) const BELOW: &str = "CINNABAR_EXEC_BELOW_SUPERVISOR";
/// With this value of the variable, the process only checks.
pub(super) const CHECK: &str = "check";

/// At most this many secrets are named that the command does not get.
const LEFT_OUT_SHOWN: usize = 10;

/// Shells use these exit codes when a program does not exist or cannot be run.
const NOT_FOUND: u8 = 127;
const NOT_RUNNABLE: u8 = 126;

pub(super) async fn run(session: &Session, arguments: ExecArgs) -> Result<(), Failure> {
    if arguments.on_change == OnChange::Restart && runtime::variable(BELOW).is_none() {
        return supervise::run(session, &arguments).await;
    }
    let consumer = session.consumer_at_edge(&arguments.consumer)?;
    let edge = EdgeReader::connect(session, consumer, arguments.edge.as_deref(), arguments.token_file.as_deref()).await?;
    let VariableChoice { variables, left_out } = choose_variables(&edge, &arguments).await?;
    if variables.is_empty() && left_out.is_empty() {
        session.out.say(&format!(
            "{0} may not read any secret, so the command gets none: `cinnabar bind {0} VAR=STORE/NAME` gives it one",
            arguments.consumer
        ));
    }
    for reason in left_out.iter().take(LEFT_OUT_SHOWN) {
        session.out.say(reason);
    }
    if left_out.len() > LEFT_OUT_SHOWN {
        session.out.say(&format!("{} more secrets are left out", left_out.len() - LEFT_OUT_SHOWN));
    }
    let (program, rest) = arguments.command.split_first().ok_or_else(|| Failure::usage("name a command after `--`"))?;
    let mut command = Command::new(program);
    command.args(rest).env_remove(BELOW);
    for part in variables.chunks(wire::GET_MANY_MAX) {
        let wanted = part.iter().map(|one| v1::Wanted { binding: one.binding.clone(), secret: one.secret.clone(), which: None }).collect();
        for (variable, outcome) in part.iter().zip(edge.get_many(wanted).await?) {
            let name = &variable.name;
            let found = outcome.map_err(|error| Failure::with_kind(error.kind, format!("{name}: {}", error.message)))?;
            let value = Zeroizing::new(found.value);
            if !value.contains(&0) {
                command.env(name, <std::ffi::OsStr as std::os::unix::ffi::OsStrExt>::from_bytes(&value));
                continue;
            }
            let reason = format!(
                "{name} is binary, so it cannot be an environment variable: read it with `cinnabar get --raw`, or write it to a file with `cinnabar render`"
            );
            if variable.is_wanted {
                return Err(Failure::usage(reason));
            }
            session.out.say(&format!("left out: {reason}"));
        }
    }
    if runtime::variable(BELOW).is_some_and(|step| step == CHECK) {
        return Ok(());
    }
    runtime::process::restore_inherited().map_err(|error| Failure::failed(format!("cannot restore the umask and limits: {error}")))?;
    let error = command.exec();
    let code = if error.kind() == std::io::ErrorKind::NotFound { NOT_FOUND } else { NOT_RUNNABLE };
    let program = Path::new(program).display().to_string();
    // A shell would take NAME=VALUE before a command as a variable. The value may be a secret.
    Err(Failure::with_code(
        code,
        match program.split_once('=') {
            Some((name, _)) if !name.contains('/') => {
                "to set a variable for the command, use `env`, as in `-- env NAME=VALUE COMMAND`. Nothing was started".to_owned()
            }
            _ => format!("cannot run {program}: {error}"),
        },
    ))
}

/// Chooses the command's variables from what is bound now.
pub(super) async fn choose_variables(edge: &EdgeReader, arguments: &ExecArgs) -> Result<VariableChoice, Failure> {
    let listed = edge.list_bound().await?;
    let asked = arguments.only.iter().map(|name| name.trim()).chain(arguments.map.iter().filter_map(|text| Some(text.split_once('=')?.1)));
    if let Some(missing) = asked.into_iter().find_map(|name| listed.unreadable.iter().find(|one| one.binding == name)) {
        return Err(Failure::with_kind(wire::ErrorKind::Absent, format!("{}: {}", missing.binding, missing.reason)));
    }
    let mut chosen = variables::choose(&listed.bound, &arguments.only, &arguments.map)?;
    if arguments.only.is_empty() {
        chosen.left_out.extend(listed.unreadable.iter().map(|one| format!("{} is left out: {}", one.binding, one.reason)));
    }
    Ok(chosen)
}
