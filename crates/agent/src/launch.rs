//! Gathers all that the command of `exec` needs for a start, and starts it.
//!
//! Whoever may add a secret to a bound store must not be able to stop the command. So a secret that no variable can
//! hold, or for which the environment has no room, is left out. That is an error only for a secret that the user has
//! named, or that the running command has.

use std::{
    collections::BTreeMap,
    ffi::{OsStr, OsString},
    fs::File,
    io::{self, Read},
    os::unix::{ffi::OsStrExt, process::CommandExt},
    path::{Path, PathBuf},
    process::Command,
};

use cli_core::{ExecArgs, Failure, Output, Session};
use rustix::{
    fs::Access,
    process::{Resource, getrlimit},
};
use wire::{ErrorKind, ReaderKind, v1};
use zeroize::Zeroizing;

use crate::{
    candidate::Candidate,
    edge_reader::EdgeReader,
    variables::{self, Variable, VariableChoice},
};

/// A supervisor sets this variable for the processes that it starts on the way to the command. The command must not get
/// it.
pub(crate) const HANDOVER: &str = "CINNABAR_EXEC_BELOW_SUPERVISOR";

/// At most this many secrets are named that the command does not get.
const LEFT_OUT_SHOWN: usize = 10;
/// A message about a full environment names this many of the largest secrets.
const LARGEST_SHOWN: usize = 3;
/// The kernel adds the paths of the program and of its interpreter to the arguments.
const PATHS_BYTES: usize = 2 * 4096;

/// Shells use these exit codes when a program does not exist or cannot be run.
const NOT_FOUND: u8 = 127;
const NOT_RUNNABLE: u8 = 126;

/// The variables of one start with their values, and the reasons why the command does not get the other secrets.
#[derive(Default)]
pub(crate) struct Launch {
    values: Vec<(Variable, Zeroizing<Vec<u8>>)>,
    left_out: Vec<String>,
    /// Each candidate has the name of its variable beside it.
    candidates: Vec<(String, Candidate)>,
}

impl Launch {
    /// Waits for the edge, and reads the values for the first start.
    pub(crate) async fn connect_and_read(
        session: &Session,
        arguments: &ExecArgs,
        mark: (ReaderKind, String),
    ) -> Result<(EdgeReader, Self), Failure> {
        let consumer = session.consumer_at_edge(&arguments.consumer)?;
        let edge = EdgeReader::new(session, consumer, &arguments.source, mark).await?;
        let mut launch = Self::default();
        launch.fill_with_usable(&edge, arguments, &[], &[]).await?;
        if launch.values.is_empty() && launch.left_out.is_empty() {
            session.out.say(&format!(
                "{0} has no readable secrets, so none are passed to the command. Bind one with `cinnabar bind {0} \
                 VAR=STORE/NAME`",
                arguments.consumer
            ));
        }
        Ok((edge, launch))
    }

    /// Prepares the next start of a supervised command. It fails unless there is a value for each variable in `held`,
    /// and the program can still be started. In place of the candidates in `failed`, it reads the versions before them.
    pub(crate) async fn read_again(
        edge: &EdgeReader,
        arguments: &ExecArgs,
        held: &[Variable],
        failed: &[Candidate],
    ) -> Result<Self, Failure> {
        let mut launch = Self::default();
        let read = launch.fill_with_usable(edge, arguments, held, failed).await;
        let Err(failure) = read.and_then(|()| launch.check_program(&arguments.command)) else { return Ok(launch) };
        for (name, candidate) in &launch.candidates {
            // The command goes on without this candidate, and the edge would take silence for health.
            if held.iter().any(|variable| variable.name == *name && variable.tag != candidate.tag) {
                candidate.report_failure(edge, "exec cannot restart its command, so the value was not tested").await?;
            }
        }
        Err(failure)
    }

    /// Reports each candidate that no variable can hold, and takes the version before it.
    async fn fill_with_usable(
        &mut self,
        edge: &EdgeReader,
        arguments: &ExecArgs,
        held: &[Variable],
        failed: &[Candidate],
    ) -> Result<(), Failure> {
        let outcome = self.fill(edge, arguments, held, failed).await;
        let unfit: Vec<_> = self.candidates.iter().filter(|(name, _)| !self.has_variable(name)).cloned().collect();
        if unfit.is_empty() {
            return outcome;
        }
        let avoided: Vec<_> = failed.iter().chain(unfit.iter().map(|(_, candidate)| candidate)).cloned().collect();
        *self = Self::default();
        let outcome = self.fill(edge, arguments, held, &avoided).await;
        for (name, candidate) in unfit {
            // If the old value does not fit either, the candidate is not to blame. The secret may be meant for another
            // reader.
            if self.has_variable(&name) {
                candidate.report_failure(edge, "exec cannot pass the value in an environment variable").await?;
                self.left_out.push(format!(
                    "{name} keeps its old value because the value being rolled out cannot be passed to the command"
                ));
            }
        }
        outcome
    }

    /// Reads the values from one state. Even after a failure, `values` has all that the command could get.
    async fn fill(
        &mut self,
        edge: &EdgeReader,
        arguments: &ExecArgs,
        held: &[Variable],
        failed: &[Candidate],
    ) -> Result<(), Failure> {
        let VariableChoice { variables, left_out, .. } = choose_variables(edge, arguments, held).await?;
        let wanted = variables.iter().map(|one| v1::Wanted {
            binding: one.binding.clone(),
            secret: one.secret.clone(),
            which: None,
        });
        let wanted: Vec<_> = wanted
            .map(|wanted| failed.iter().find_map(|candidate| candidate.avoid(&wanted)).unwrap_or(wanted))
            .collect();
        let outcomes = edge.get_many(wanted.clone()).await?;
        self.left_out = left_out;
        let mut first_failure = None;
        for ((variable, wanted), outcome) in variables.into_iter().zip(&wanted).zip(outcomes) {
            let name = &variable.name;
            let found = match outcome {
                Ok(found) => found,
                // The secret was deleted or unbound since it was listed.
                Err(error) if !variable.is_wanted && matches!(error.kind, ErrorKind::Absent | ErrorKind::NotBound) => {
                    continue;
                }
                Err(error) => {
                    first_failure.get_or_insert(Failure::for_value(&name, &error));
                    continue;
                }
            };
            self.candidates.extend(Candidate::recognise(wanted, &found).map(|candidate| (name.clone(), candidate)));
            let tag = found.tag;
            let value = Zeroizing::new(found.value);
            if !value.contains(&0) {
                self.values.push((Variable { tag, ..variable }, value));
                continue;
            }
            let reason = format!(
                "{name} is binary, so it cannot be an environment variable: read it with `cinnabar get --raw`, or \
                 write it to a file with `cinnabar render`"
            );
            if variable.is_wanted {
                first_failure.get_or_insert(Failure::usage(reason));
            } else {
                self.left_out.push(format!("skipped: {reason}"));
            }
        }
        let fitted = self.fit_into(&Room::measure(&arguments.command)).inspect_err(|_| self.values.clear());
        first_failure.map_or(fitted, Err)
    }

    fn has_variable(&self, name: &str) -> bool {
        self.values.iter().any(|(variable, _)| variable.name == name)
    }

    /// Leaves out the largest secrets that nobody asked for, until the rest fits.
    fn fit_into(&mut self, room: &Room) -> Result<(), Failure> {
        self.values.sort_by_key(|(variable, value)| (!variable.is_wanted, value.len()));
        let mut used = room.used;
        let first_without_room = self.values.iter().position(|(variable, value)| {
            used += count_bytes(variable.name.len() + 1 + value.len());
            used -= room.inherited.get(OsStr::new(&variable.name)).copied().unwrap_or(0).min(used);
            // The command needs some room to pass its environment on to other programs.
            used > room.limit - if variable.is_wanted { 0 } else { room.limit / 16 }
        });
        let Some(first) = first_without_room else { return Ok(()) };
        let advice = "Choose fewer with `--only`, or write them to files with `cinnabar render`";
        let limit = room.limit / 1024;
        if self.values[first].0.is_wanted {
            self.values.retain(|(variable, _)| variable.is_wanted);
            let largest = self.name_largest_from(0);
            let message = format!(
                "the secrets exceed the environment size limit ({limit} KiB). The largest are {largest}. {advice}"
            );
            return Err(Failure::with_code(NOT_RUNNABLE, message));
        }
        let count = self.values.len() - first;
        let largest = self.name_largest_from(first);
        let message = format!(
            "environment size limit reached ({limit} KiB): skipped {count} of the secrets, such as {largest}. {advice}"
        );
        self.left_out.insert(0, message);
        self.values.truncate(first);
        Ok(())
    }

    /// Names the last values from `first` on. They are the largest, because the values are sorted.
    fn name_largest_from(&self, first: usize) -> String {
        let largest = self.values[first..].iter().rev().take(LARGEST_SHOWN);
        largest
            .map(|(variable, value)| format!("{} ({} KiB)", variable.name, value.len().div_ceil(1024)))
            .collect::<Vec<_>>()
            .join(", ")
    }

    /// Checks that the program is still there and may be run, and also the interpreter of a script.
    fn check_program(&self, command: &[OsString]) -> Result<(), Failure> {
        let program = command.first().map_or(OsStr::new(""), OsString::as_os_str);
        let mapped = self.environment().find(|(name, _)| *name == "PATH").map(|(_, value)| value.to_owned());
        // Without the variable, the C library looks in these directories.
        let dirs = mapped.or_else(|| std::env::var_os("PATH")).unwrap_or_else(|| "/bin:/usr/bin".into());
        let found = find_program(program, &dirs).map_err(|error| explain_failed_start(program, &error))?;
        let Some(interpreter) = read_interpreter(&found) else { return Ok(()) };
        check_runnable(&interpreter).map_err(|error| explain_failed_start(interpreter.as_os_str(), &error))
    }

    /// Says which secrets the command does not get. `--quiet` does not hide this, because the command may need one of
    /// them.
    pub(crate) fn report_left_out(&self, out: Output) {
        for reason in self.left_out.iter().take(LEFT_OUT_SHOWN) {
            out.warn(reason);
        }
        if self.left_out.len() > LEFT_OUT_SHOWN {
            out.warn(&format!("{} more secrets were skipped", self.left_out.len() - LEFT_OUT_SHOWN));
        }
    }

    pub(crate) fn variables(&self) -> Vec<Variable> {
        self.values.iter().map(|(variable, _)| variable.clone()).collect()
    }

    pub(crate) fn describe_use(&self) -> v1::ReportUseRequest {
        v1::ReportUseRequest {
            tags: self.values.iter().map(|(variable, _)| variable.tag).collect(),
            ..Default::default()
        }
    }

    /// Lists the candidates that the command gets.
    pub(crate) fn list_candidates(&self) -> Vec<Candidate> {
        self.candidates
            .iter()
            .filter(|(name, _)| self.has_variable(name))
            .map(|(_, candidate)| candidate.clone())
            .collect()
    }

    pub(crate) fn environment(&self) -> impl Iterator<Item = (&OsStr, &OsStr)> {
        self.values.iter().map(|(variable, value)| (OsStr::new(&variable.name), OsStr::from_bytes(value)))
    }
}

/// Chooses the command's variables from what is bound now. It fails if one of those in `held` is missing.
pub(crate) async fn choose_variables(
    edge: &EdgeReader,
    arguments: &ExecArgs,
    held: &[Variable],
) -> Result<VariableChoice, Failure> {
    let listed = edge.list_bound().await?;
    let asked = arguments
        .only
        .iter()
        .map(|name| name.trim())
        .chain(arguments.map.iter().filter_map(|text| Some(text.split_once('=')?.1)));
    if let Some(missing) = asked.into_iter().find_map(|name| listed.unreadable.iter().find(|one| one.binding == name)) {
        return Err(Failure::with_kind(ErrorKind::Absent, format!("{}: {}", missing.binding, missing.reason)));
    }
    let excluded = listed.exclusions.iter().map(display::describe_exclusion);
    // A secret that was asked for by name may be among the excluded ones.
    let explain = |failure: Failure| failure.prefixed(&excluded.clone().map(|note| note + "\n").collect::<String>());
    let mut chosen = variables::choose(&listed.bound, &arguments.only, &arguments.map, held).map_err(explain)?;
    if arguments.only.is_empty() {
        chosen.left_out.splice(0..0, excluded);
        chosen
            .left_out
            .extend(listed.unreadable.iter().map(|one| format!("{} was skipped: {}", one.binding, one.reason)));
    }
    Ok(chosen)
}

/// The room that Linux has for the arguments and the environment of a program, in bytes.
struct Room {
    limit: usize,
    /// The command and the inherited variables take this much.
    used: usize,
    /// A secret with the name of an inherited variable frees that variable's bytes.
    inherited: BTreeMap<OsString, usize>,
}

impl Room {
    fn measure(command: &[OsString]) -> Self {
        // See "Limits on size of arguments and environment" in execve(2).
        let stack =
            getrlimit(Resource::Stack).current.and_then(|bytes| usize::try_from(bytes).ok()).unwrap_or(usize::MAX);
        let limit = (stack / 4).clamp(128 << 10, 6 << 20);
        let sizes = std::env::vars_os().map(|(name, value)| (count_bytes(name.len() + 1 + value.len()), name));
        let inherited: BTreeMap<_, _> = sizes.map(|(bytes, name)| (name, bytes)).collect();
        let used = PATHS_BYTES
            + inherited.values().sum::<usize>()
            + command.iter().map(|word| count_bytes(word.len())).sum::<usize>();
        Self { limit, used, inherited }
    }
}

/// Each argument and each variable also needs a zero byte and a pointer.
fn count_bytes(length: usize) -> usize {
    length + 1 + size_of::<usize>()
}

fn find_program(program: &OsStr, dirs: &OsStr) -> io::Result<PathBuf> {
    if program.as_bytes().contains(&b'/') {
        return check_runnable(program.as_ref()).map(|()| program.into());
    }
    let found = std::env::split_paths(dirs).map(|dir| dir.join(program)).find(|path| check_runnable(path).is_ok());
    found.ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "program not found in PATH"))
}

fn check_runnable(path: &Path) -> io::Result<()> {
    rustix::fs::access(path, Access::EXEC_OK)?;
    if path.is_file() { Ok(()) } else { Err(io::ErrorKind::PermissionDenied.into()) }
}

/// Returns the program that a script names after `#!`.
fn read_interpreter(script: &Path) -> Option<PathBuf> {
    let mut start = Vec::new();
    File::open(script).ok()?.take(256).read_to_end(&mut start).ok()?;
    let line = start.strip_prefix(b"#!")?.split(|byte| *byte == b'\n').next()?;
    line.split(|byte| matches!(byte, b' ' | b'\t'))
        .find(|word| !word.is_empty())
        .map(|word| OsStr::from_bytes(word).into())
}

/// Makes this process the command. It returns only if that fails.
pub(crate) fn become_command<'a>(
    command: &[OsString],
    environment: impl Iterator<Item = (&'a OsStr, &'a OsStr)>,
) -> Failure {
    let Some((program, rest)) = command.split_first() else { return Failure::usage("specify a command after `--`") };
    explain_failed_start(
        program,
        &Command::new(program)
            .args(rest)
            .env_remove(HANDOVER)
            .env_remove(crate::credential::TOKEN_VARIABLE)
            .envs(environment)
            .exec(),
    )
}

fn explain_failed_start(program: &OsStr, error: &io::Error) -> Failure {
    let code = if error.kind() == io::ErrorKind::NotFound { NOT_FOUND } else { NOT_RUNNABLE };
    let program = program.display().to_string();
    // A shell would take NAME=VALUE before a command as a variable. The value may be a secret.
    let message = match program.split_once('=') {
        Some((name, _)) if !name.contains('/') => {
            "to set a variable for the command, use `env`, as in `-- env NAME=VALUE COMMAND`. Nothing was started"
                .to_owned()
        }
        _ => format!("cannot run {program}: {error}"),
    };
    Failure::with_code(code, message)
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::PermissionsExt};

    use super::*;

    /// Makes a launch from names, sizes in KiB, and whether each secret is wanted.
    fn make_launch(secrets: &[(&str, usize, bool)]) -> Launch {
        let make_value = |&(name, size, is_wanted): &(&str, usize, bool)| {
            let variable =
                Variable { name: name.into(), binding: name.into(), secret: String::new(), tag: 0, is_wanted };
            (variable, Zeroizing::new(vec![b'x'; size << 10]))
        };
        Launch { values: secrets.iter().map(make_value).collect(), left_out: Vec::new(), candidates: Vec::new() }
    }

    #[test]
    fn full_environment_loses_the_largest_secrets_that_nobody_asked_for() {
        let room = Room { limit: 128 << 10, used: 0, inherited: BTreeMap::new() };
        let mut launch = make_launch(&[("A", 50, false), ("B", 1, false), ("C", 60, true), ("D", 40, false)]);
        launch.fit_into(&room).unwrap();
        assert_eq!(launch.environment().map(|(name, _)| name).collect::<Vec<_>>(), ["C", "B", "D"]);
        assert!(launch.left_out[0].contains("such as A (50 KiB). Choose fewer with `--only`"), "{:?}", launch.left_out);

        let rejection = make_launch(&[("A", 64, true), ("B", 1, true), ("C", 63, true), ("D", 64, false)])
            .fit_into(&room)
            .unwrap_err();
        assert!(
            rejection.to_string().contains("A (64 KiB), C (63 KiB), B (1 KiB). Choose fewer with `--only`"),
            "{rejection}"
        );
    }

    #[test]
    fn environment_that_was_fitted_is_accepted_by_the_kernel() {
        let names: Vec<String> = (0..7000).map(|number| format!("V{number}")).collect();
        let mut launch = make_launch(&names.iter().map(|name| (name.as_str(), 1, false)).collect::<Vec<_>>());
        assert!(Command::new("true").envs(launch.environment()).status().is_err());
        launch.fit_into(&Room::measure(&["true".into()])).unwrap();
        assert!(Command::new("true").envs(launch.environment()).status().unwrap().success());
    }

    #[test]
    fn program_that_cannot_start_is_noticed_without_starting_it() {
        let dir = tempfile::tempdir().unwrap();
        let check =
            |program: &OsStr| make_launch(&[]).check_program(&[program.into()]).map_err(|failure| failure.code());
        assert_eq!((check("sh".as_ref()), check("no-such-program".as_ref())), (Ok(()), Err(NOT_FOUND)));
        assert_eq!(check(dir.path().as_ref()), Err(NOT_RUNNABLE));
        let script = dir.path().join("script");
        for (text, mode, expected) in [
            ("#! /bin/sh -e\n", 0o700, Ok(())),
            ("true\n", 0o700, Ok(())),
            ("#!/bin/sh\n", 0o600, Err(NOT_RUNNABLE)),
            ("#!/no/such/shell\n", 0o700, Err(NOT_FOUND)),
        ] {
            fs::write(&script, text).unwrap();
            fs::set_permissions(&script, fs::Permissions::from_mode(mode)).unwrap();
            assert_eq!(check(script.as_ref()), expected, "{text:?} {mode:o}");
        }
    }
}
