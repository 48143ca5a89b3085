//! Builds the environment for the command of `exec`, and starts the command.
//!
//! A secret is skipped if it cannot be an environment variable or exceeds the environment size limit. Otherwise, anyone
//! who may add a secret to a bound store could keep the command from starting. Such a secret causes an error only if
//! the user requested it by name, or if the running command already has it.

use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::{OsStr, OsString},
    fs::File,
    io::{self, Read},
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
};

use cli_core::{ExecArgs, Failure, Output, Session};
use runtime::child::{self, NOT_RUNNABLE};
use wire::{ErrorKind, ReaderKind, v1};
use zeroize::Zeroizing;

use crate::{
    candidate::Candidate,
    edge_reader::EdgeReader,
    variables::{self, Variable, VariableChoice},
};

/// The maximum number of skipped secrets to list.
const SKIPPED_SHOWN: usize = 10;
/// A message about a full environment names this many of the largest secrets.
const LARGEST_SHOWN: usize = 3;
/// The space reserved for the paths of the program and its interpreter, which the kernel adds to the arguments.
const PATHS_BYTES: usize = 2 * 4096;

/// The secrets to pass to one start of the command, and the reason for each secret that was skipped.
#[derive(Default)]
pub(crate) struct Launch {
    values: Vec<Assignment>,
    skipped: Vec<String>,
    candidates: Vec<NamedCandidate>,
    /// The variables that were chosen, including those whose values then turned out to be unusable.
    chosen: Vec<Variable>,
    /// See [`VariableChoice::offered`].
    offered: Option<Vec<String>>,
}

struct Assignment {
    variable: Variable,
    value: Zeroizing<Vec<u8>>,
}

#[derive(Clone)]
struct NamedCandidate {
    /// The name of the variable that carries the candidate.
    name: String,
    candidate: Candidate,
}

impl Launch {
    /// Waits for the edge, and reads the values for the first start.
    pub(crate) async fn connect_and_read(
        session: &Session,
        arguments: &ExecArgs,
        kind: ReaderKind,
        instance: String,
    ) -> Result<(EdgeReader, Self), Failure> {
        let consumer = session.consumer_at_edge(&arguments.consumer)?;
        let edge = EdgeReader::new(session, consumer, &arguments.source, kind, instance).await?;

        let mut launch = Self::default();
        launch.fill_with_usable(&edge, arguments, None, &[]).await?;
        if launch.values.is_empty() && launch.skipped.is_empty() && !arguments.preserve_env {
            session.out.say(&format!(
                "{0} has no readable secrets, so none are passed to the command. Bind one with `cinnabar consumer bind \
                 {0} VAR=STORE/NAME`",
                arguments.consumer
            ));
        }
        Ok((edge, launch))
    }

    /// Prepares the next start of a supervised command. Fails if a requested variable is missing, if one in `held` has
    /// become unusable, or if the program is no longer runnable. Candidates in `failed` are replaced by their fallback versions.
    pub(crate) async fn read_again(
        edge: &EdgeReader,
        arguments: &ExecArgs,
        held: &[Variable],
        failed: &[Candidate],
    ) -> Result<Self, Failure> {
        let mut launch = Self::default();
        let read = launch.fill_with_usable(edge, arguments, Some(held), failed).await;
        let Err(failure) = read.and_then(|()| launch.check_program(&arguments.command)) else { return Ok(launch) };

        for NamedCandidate { name, candidate } in &launch.candidates {
            // Report each candidate that the running command has not received. The edge would otherwise consider it
            // healthy.
            if held.iter().any(|variable| variable.name == *name && variable.tag != candidate.tag) {
                candidate.report_failure(edge, "exec cannot restart its command, so the value was not tested").await?;
            }
        }
        Err(failure)
    }

    /// Like [`Self::fill`], but reports candidates that cannot be passed in a variable and uses their fallback
    /// versions.
    async fn fill_with_usable(
        &mut self,
        edge: &EdgeReader,
        arguments: &ExecArgs,
        held: Option<&[Variable]>,
        failed: &[Candidate],
    ) -> Result<(), Failure> {
        let outcome = self.fill(edge, arguments, held, failed).await;
        let unfit: Vec<_> = self.candidates.iter().filter(|named| !self.has_variable(&named.name)).cloned().collect();
        if unfit.is_empty() {
            return outcome;
        }

        let avoided: Vec<_> = failed.iter().chain(unfit.iter().map(|named| &named.candidate)).cloned().collect();
        *self = Self::default();
        let outcome = self.fill(edge, arguments, held, &avoided).await;

        for NamedCandidate { name, candidate } in unfit {
            // Blame the candidate only if the old value can be passed. If neither can, the secret may be meant for
            // another reader.
            if self.has_variable(&name) {
                candidate.report_failure(edge, "exec cannot pass the value in an environment variable").await?;
                self.skipped.push(format!(
                    "{name} keeps its old value because the value being rolled out cannot be passed to the command"
                ));
            }
        }
        outcome
    }

    /// Reads the secrets into `self.values`, as they were at one moment. If a secret causes an error, the usable values
    /// are still stored.
    async fn fill(
        &mut self,
        edge: &EdgeReader,
        arguments: &ExecArgs,
        held: Option<&[Variable]>,
        failed: &[Candidate],
    ) -> Result<(), Failure> {
        let mut listed = edge.list_bound().await?;
        failed.iter().for_each(|candidate| candidate.hide_in(&mut listed));
        let VariableChoice { variables, skipped, offered, .. } = variables::choose(&listed, &arguments.into(), held)?;
        let wanted: Vec<_> = variables
            .iter()
            .map(Variable::to_wanted)
            .map(|wanted| failed.iter().find_map(|candidate| candidate.avoid(&wanted)).unwrap_or(wanted))
            .collect();
        let outcomes = edge.get_many(wanted.clone()).await?;
        self.skipped = skipped;
        self.chosen.clone_from(&variables);
        self.offered = offered;

        let mut first_failure = None;
        for ((variable, wanted), outcome) in variables.into_iter().zip(&wanted).zip(outcomes) {
            let name = &variable.name;
            let found = match outcome {
                Ok(found) => found,
                // The secret was deleted or unbound since it was listed.
                Err(error)
                    if !variable.is_required && matches!(error.kind, ErrorKind::Absent | ErrorKind::NotBound) =>
                {
                    continue;
                }
                Err(error) => {
                    first_failure.get_or_insert(Failure::for_value(&name, &error));
                    continue;
                }
            };
            if let Some(candidate) = Candidate::recognise(wanted, &found) {
                self.candidates.push(NamedCandidate { name: name.clone(), candidate });
            }

            let tag = found.tag;
            let value = Zeroizing::new(found.value);
            if !value.contains(&0) {
                self.values.push(Assignment { variable: Variable { tag, ..variable }, value });
                continue;
            }

            let reason = format!(
                "{name} is binary, so it cannot be an environment variable: read it with `cinnabar get --raw`, or \
                 write it to a file with `cinnabar render`"
            );
            if variable.is_required {
                first_failure.get_or_insert(Failure::usage(reason));
            } else {
                self.skipped.push(format!("skipped: {reason}"));
            }
        }

        let fitted = self.fit_into(&EnvironmentBudget::measure(&arguments.command));
        if fitted.is_err() {
            self.values.clear();
        }
        first_failure.map_or(fitted, Err)
    }

    fn has_variable(&self, name: &str) -> bool {
        self.values.iter().any(|entry| entry.variable.name == name)
    }

    /// Drops optional secrets until the rest fit: the largest ones of the binding that takes the most room. So the
    /// writer of one store cannot push out the few values of another.
    fn fit_into(&mut self, budget: &EnvironmentBudget) -> Result<(), Failure> {
        self.sort_by_priority();
        let mut used = budget.used;
        let first_over_limit = self.values.iter().position(|Assignment { variable, value }| {
            used += count_bytes(variable.name.len() + 1 + value.len());
            used -= budget.inherited.get(OsStr::new(&variable.name)).copied().unwrap_or(0).min(used);
            // The command needs headroom to pass its environment on to other programs.
            let headroom = if variable.is_required { 0 } else { budget.limit / 16 };
            used > budget.limit - headroom
        });
        let Some(first) = first_over_limit else { return Ok(()) };

        let advice = "Choose fewer with `--only`, or write them to files with `cinnabar render`";
        let limit = budget.limit / 1024;
        if self.values[first].variable.is_required {
            self.values.retain(|entry| entry.variable.is_required);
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
        self.skipped.insert(0, message);
        self.values.truncate(first);
        Ok(())
    }

    /// Puts the required values first, and keeps those of each binding in the order of their size.
    fn sort_by_priority(&mut self) {
        self.values.sort_by_key(|entry| entry.value.len());
        let mut totals = BTreeMap::<String, usize>::new();
        let mut ranked = Vec::new();
        for entry in self.values.drain(..) {
            let total = totals.entry(entry.variable.binding.clone()).or_default();
            *total += count_bytes(entry.variable.name.len() + 1 + entry.value.len());
            ranked.push(((!entry.variable.is_required).then_some(*total), entry));
        }

        ranked.sort_by_key(|(rank, _)| *rank);
        self.values.extend(ranked.into_iter().map(|(_, entry)| entry));
    }

    /// Lists the last of `values[first..]`, which are the largest after [`Self::sort_by_priority`].
    fn name_largest_from(&self, first: usize) -> String {
        let largest = self.values[first..].iter().rev().take(LARGEST_SHOWN);
        largest
            .map(|entry| format!("{} ({} KiB)", entry.variable.name, entry.value.len().div_ceil(1024)))
            .collect::<Vec<_>>()
            .join(", ")
    }

    /// Checks that the program, and its interpreter if it is a script, still exists and is executable.
    fn check_program(&self, command: &[OsString]) -> Result<(), Failure> {
        let program = command.first().map_or(OsStr::new(""), OsString::as_os_str);
        let dirs = self.environment().find(|(name, _)| *name == "PATH").map(|(_, value)| value);
        let found = child::find_program(program, dirs).map_err(|error| explain_failed_start(program, &error))?;

        let Some(interpreter) = read_interpreter(&found) else { return Ok(()) };
        child::check_runnable(&interpreter).map_err(|error| explain_failed_start(interpreter.as_os_str(), &error))
    }

    /// Warns even with `--quiet`, because the command may need a skipped secret.
    pub(crate) fn warn_about_skipped(&self, out: Output) {
        for reason in self.skipped.iter().take(SKIPPED_SHOWN) {
            out.warn(reason);
        }
        if self.skipped.len() > SKIPPED_SHOWN {
            out.warn(&format!("{} more secrets were skipped", self.skipped.len() - SKIPPED_SHOWN));
        }
    }

    pub(crate) fn variables(&self) -> Vec<Variable> {
        self.values.iter().map(|entry| entry.variable.clone()).collect()
    }

    /// Lists the chosen variables that the command does not get.
    pub(crate) fn list_unusable(&self) -> Vec<Variable> {
        let passed: BTreeSet<_> = self.values.iter().map(|entry| &entry.variable.name).collect();
        self.chosen.iter().filter(|variable| !passed.contains(&variable.name)).cloned().collect()
    }

    pub(crate) fn describe_use(&self, command: &[OsString]) -> v1::ReportUseRequest {
        let passed: BTreeSet<_> = self.values.iter().map(|entry| entry.variable.path()).collect();
        let count_left_out =
            |offered: &Vec<String>| offered.iter().filter(|path| !passed.contains(*path)).count() as u32;
        v1::ReportUseRequest {
            variables_left_out: self.offered.as_ref().map(count_left_out),
            tags: self.values.iter().map(|entry| entry.variable.tag).collect(),
            program: crate::in_use::identify_program(command),
            ..Default::default()
        }
    }

    /// Lists the candidates that the command gets.
    pub(crate) fn list_candidates(&self) -> Vec<Candidate> {
        self.candidates
            .iter()
            .filter(|named| self.has_variable(&named.name))
            .map(|named| named.candidate.clone())
            .collect()
    }

    /// Replaces this process with the command. Returns only on failure.
    pub(crate) fn become_command(&self, words: &[OsString]) -> Failure {
        let Some(program) = words.first() else { return Failure::usage("specify a command after `--`") };
        let error = child::become_program(words, |command| {
            command.envs(self.environment());
        });
        explain_failed_start(program, &error)
    }

    pub(crate) fn environment(&self) -> impl Iterator<Item = (&OsStr, &OsStr)> {
        self.values.iter().map(|entry| (OsStr::new(&entry.variable.name), OsStr::from_bytes(&entry.value)))
    }
}

/// Chooses the command's variables from the current bindings. `held` has those of the running command, if there is one.
pub(crate) async fn choose_variables(
    edge: &EdgeReader,
    arguments: &ExecArgs,
    held: Option<&[Variable]>,
) -> Result<VariableChoice, Failure> {
    let listed = edge.list_bound().await?;

    // The tags stay the same when the edge loses an environment, but the next start would fail.
    let is_held = |binding: &str| held.into_iter().flatten().any(|variable| variable.binding == binding);
    if let Some(lost) = listed.foreign.iter().find(|entry| is_held(&entry.binding)) {
        return Err(Failure::with_kind(wire::ErrorKind::ForeignDomain, lost.reason.clone()));
    }
    variables::choose(&listed, &arguments.into(), held)
}

/// The space that the kernel allows for a program's arguments and environment, in bytes.
struct EnvironmentBudget {
    limit: usize,
    /// Space taken by the command line and the inherited variables.
    used: usize,
    /// The size of each inherited variable. A secret with the same name replaces the variable, which frees that space.
    inherited: BTreeMap<OsString, usize>,
}

impl EnvironmentBudget {
    fn measure(command: &[OsString]) -> Self {
        let limit = runtime::platform::find_arguments_bytes_max();

        let sizes = std::env::vars_os().map(|(name, value)| (count_bytes(name.len() + 1 + value.len()), name));
        let inherited: BTreeMap<_, _> = sizes.map(|(bytes, name)| (name, bytes)).collect();
        let used = PATHS_BYTES
            + inherited.values().sum::<usize>()
            + command.iter().map(|word| count_bytes(word.len())).sum::<usize>();
        Self { limit, used, inherited }
    }
}

/// Returns the space that an argument or variable takes, including its terminating zero byte and its pointer.
fn count_bytes(length: usize) -> usize {
    length + 1 + size_of::<usize>()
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

pub(crate) fn explain_failed_start(program: &OsStr, error: &io::Error) -> Failure {
    let code = child::choose_exit_code(error);
    let program = program.display().to_string();

    // The user may have written NAME=VALUE before the command, as in a shell. Do not print it: it may be a secret.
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
    use std::{fs, os::unix::fs::PermissionsExt, process::Command};

    use runtime::child::NOT_FOUND;

    use super::*;

    /// Each secret is given as (name, size in KiB, is required).
    fn launch_with(secrets: &[(&str, usize, bool)]) -> Launch {
        let make_value = |&(name, size, is_required): &(&str, usize, bool)| {
            let variable = Variable {
                name: name.into(),
                binding: name.into(),
                secret: String::new(),
                tag: 0,
                is_required,
                predates_app: false,
            };
            Assignment { variable, value: Zeroizing::new(vec![b'x'; size << 10]) }
        };
        Launch { values: secrets.iter().map(make_value).collect(), ..Launch::default() }
    }

    #[test]
    fn full_environment_drops_largest_optional_secrets() {
        let budget = EnvironmentBudget { limit: 128 << 10, used: 0, inherited: BTreeMap::new() };
        let mut launch = launch_with(&[("A", 50, false), ("B", 1, false), ("C", 60, true), ("D", 40, false)]);

        launch.fit_into(&budget).unwrap();
        assert_eq!(launch.environment().map(|(name, _)| name).collect::<Vec<_>>(), ["C", "B", "D"]);
        assert!(launch.skipped[0].contains("such as A (50 KiB). Choose fewer with `--only`"), "{:?}", launch.skipped);

        let rejection = launch_with(&[("A", 64, true), ("B", 1, true), ("C", 63, true), ("D", 64, false)])
            .fit_into(&budget)
            .unwrap_err();
        assert!(
            rejection.to_string().contains("A (64 KiB), C (63 KiB), B (1 KiB). Choose fewer with `--only`"),
            "{rejection}"
        );
    }

    #[test]
    fn full_store_does_not_push_out_the_values_of_another() {
        let budget = EnvironmentBudget { limit: 128 << 10, used: 0, inherited: BTreeMap::new() };
        let mut launch = launch_with(&[("CA", 45, false), ("A", 35, false), ("B", 35, false), ("C", 35, false)]);
        for entry in &mut launch.values[1..] {
            entry.variable.binding = "other".into();
        }

        launch.fit_into(&budget).unwrap();
        assert_eq!(launch.environment().map(|(name, _)| name).collect::<Vec<_>>(), ["A", "CA", "B"]);
    }

    #[test]
    fn kernel_accepts_environment_trimmed_to_size_limit() {
        let names: Vec<String> = (0..7000).map(|number| format!("V{number}")).collect();
        let mut launch = launch_with(&names.iter().map(|name| (name.as_str(), 1, false)).collect::<Vec<_>>());
        assert!(Command::new("true").envs(launch.environment()).status().is_err());

        launch.fit_into(&EnvironmentBudget::measure(&["true".into()])).unwrap();
        assert!(Command::new("true").envs(launch.environment()).status().unwrap().success());
    }

    #[test]
    fn unrunnable_program_is_detected_before_start() {
        let dir = tempfile::tempdir().unwrap();
        let check =
            |program: &OsStr| launch_with(&[]).check_program(&[program.into()]).map_err(|failure| failure.code());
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
