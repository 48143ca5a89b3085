//! Decides when each set of files is written, and when its commands run.
//!
//! A *pass* renders all files once. The `on_change` commands that one pass triggers run sequentially, in the order of
//! the configuration. A slow command does not delay commands that another pass triggered, or the writing of other file
//! sets. While a set has rollout candidates, its health checks run after its commands, and then repeatedly.
//! Otherwise, with `--watch`, they run after each change until they pass. Their failure is then only reported.

mod repair;

use std::{
    cell::Cell,
    fs,
    io::{self, IsTerminal},
    pin::pin,
    rc::Rc,
    time::Duration,
};

use cli_core::{Failure, Output};
use futures::{StreamExt, future::LocalBoxFuture, stream::FuturesUnordered};
use runtime::follow::{Cause, REMINDER_INTERVAL};
use tokio::time::{Instant, sleep_until, timeout_at};
use types::{Backoff, join_first};
use wire::v1::{self, ReaderProblem};

use super::{
    POLL_INTERVAL, RETRY,
    contents::{Content, FileValues},
    files::{self, Prepared, Stamp},
    plan::{Plan, Target},
    reload::{CHECK_INTERVAL, run_checks, run_command},
    repairs::Repairs,
    suspects::Suspects,
    template::ContentError,
};
use crate::{
    candidate::Candidate,
    edge_reader::EdgeReader,
    in_use::{self, InUse},
};

/// A message names at most this many files.
const FILES_SHOWN: usize = 10;

pub(super) struct Sets<'a> {
    plan: &'a Plan,
    edge: &'a EdgeReader,
    pub(super) suspects: &'a Suspects,
    in_use: &'a InUse,
    sets: Vec<FileSet<'a>>,
    reloads: Vec<Reload<'a>>,
    running: FuturesUnordered<LocalBoxFuture<'a, Finished>>,
    reports: FuturesUnordered<LocalBoxFuture<'a, ()>>,
    /// The last rendered contents, for repairs, and for a set that could not be written while its command was running.
    last_pass: Rc<Pass>,
    /// When to look for changes by other writers next.
    inspect_at: Instant,
    passes: u64,
    out: Output,
    is_watching: bool,
}

#[derive(Default)]
struct Pass {
    contents: Vec<Content>,
    values: Vec<FileValues>,
}

struct FileSet<'a> {
    /// Each file with its index in the plan.
    files: Vec<(usize, &'a Target)>,
    /// Each file as it was after the last write or `on_change` command.
    stamps: Vec<Option<Stamp>>,
    repairs: Repairs,
    /// A conflict with another writer. Unlike a failed write, it does not hold up the set's commands.
    conflict: RetryState,
    /// Whether the last pass skipped this set because one of its commands was running.
    was_skipped: bool,
    /// The last failure to write this set. The set is blocked until the failure is cleared.
    retry: RetryState,
    written: FileValues,
    /// The tags of the values that the files contained when all their `on_change` commands last succeeded.
    working: Option<Vec<u64>>,
}

/// An `on_change` command, the files that trigger it, and their health checks.
struct Reload<'a> {
    /// Empty if the files have only checks.
    words: &'a [String],
    checks: Vec<&'a [String]>,
    /// When the checks last passed. `None` if they have failed since, or have not run with the files' content.
    checked_at: Option<Instant>,
    /// Set until the checks have passed with the files' content, if `render` keeps running.
    verification: Option<Verification>,
    files: Vec<&'a Target>,
    set: usize,
    /// The number of the rendering pass that made the command due, or `None` if the command is not due.
    due_since: Option<u64>,
    is_running: bool,
    leaves_files_alone: bool,
    retry: RetryState,
}

struct Verification {
    since: Instant,
    /// Has a failure once the checks have had their time to pass.
    retry: RetryState,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Task {
    /// Run the command. During a rollout, then wait for the checks to pass.
    Reload,
    AwaitChecks,
    /// Run the checks once more.
    Probe,
    /// Run the checks once, outside a rollout.
    Verify,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Reason {
    NewValues,
    /// Someone else has changed a file.
    Repair,
}

struct Finished {
    /// The index in `Sets::reloads`.
    number: usize,
    task: Task,
    has_checked: bool,
    result: Result<(), String>,
}

/// The last failure of a write or command, and when to retry it.
struct RetryState {
    failure: Option<Failure>,
    reported_at: Option<Instant>,
    backoff: Backoff,
    retry_at: Option<Instant>,
}

impl<'a> Sets<'a> {
    pub(super) fn new(
        plan: &'a Plan,
        edge: &'a EdgeReader,
        suspects: &'a Suspects,
        in_use: &'a InUse,
        out: Output,
        is_watching: bool,
    ) -> Self {
        let sets: Vec<_> = plan.group_files().into_iter().map(FileSet::new).collect();
        let mut reloads = list_reloads(&sets);
        for reload in &mut reloads {
            reload.require_verification(is_watching);
        }

        let running = FuturesUnordered::new();
        let reports = FuturesUnordered::new();
        Self {
            plan,
            edge,
            suspects,
            in_use,
            sets,
            reloads,
            running,
            reports,
            last_pass: Rc::default(),
            inspect_at: Instant::now(),
            passes: 0,
            out,
            is_watching,
        }
    }

    /// Writes every changed file to a temporary file. Then, for each file set that had no error, renames the temporary
    /// files into place.
    pub(super) fn write(&mut self, contents: Vec<Content>, values: &[FileValues]) {
        self.passes += 1;
        let mut prepared = Vec::new();
        for set in 0..self.sets.len() {
            let has_news = !self.is_unchanged(set, &contents);
            self.sets[set].was_skipped = has_news && self.is_busy(set);
            prepared.push((has_news && !self.is_busy(set)).then(|| self.prepare_set(set, &contents)));
        }

        for (set, prepared) in prepared.into_iter().enumerate() {
            if let Some(prepared) = prepared {
                self.replace_set(set, prepared, Reason::NewValues);
            }
            if !self.sets[set].was_skipped {
                self.record_values(set, values);
            }
        }

        self.last_pass = Rc::new(Pass { contents, values: values.to_vec() });
    }

    /// Writes a file set that the last pass skipped, as soon as each of the set's commands has run once. Waiting for
    /// the next pass could skip the set again, because a failed command may be rerunning by then.
    fn write_deferred(&mut self, set: usize) {
        let is_waiting =
            |reload: &Reload<'_>| reload.set == set && reload.due_since.is_some() && reload.retry.retry_at.is_none();
        let is_ready = self.sets[set].was_skipped && !self.reloads.iter().any(is_waiting);
        if !is_ready {
            return;
        }
        let pass = self.last_pass.clone();

        self.passes += 1;
        self.sets[set].was_skipped = false;
        self.replace_set(set, self.prepare_set(set, &pass.contents), Reason::NewValues);
        self.record_values(set, &pass.values);
    }

    fn record_values(&mut self, set: usize, values: &[FileValues]) {
        let set = &mut self.sets[set];
        let files = || set.files.iter().map(|(index, _)| &values[*index]);
        let mut candidates: Vec<_> = files().flat_map(|file| file.candidates.clone()).collect();

        if set.retry.failure.is_some() {
            // Report as failed the candidates that the edge has served but that were never written to the files.
            candidates.retain(|candidate| !set.written.tags.contains(&candidate.tag));
            return self.report_failure(candidates, "render cannot write the files that use the value".to_owned());
        }
        set.written = FileValues { tags: files().flat_map(|file| file.tags.clone()).collect(), candidates };
    }

    /// Builds the report of the values in use. A service is assumed to use its old values until the `on_change`
    /// commands have succeeded.
    fn describe_use(&mut self) -> v1::ReportUseRequest {
        let mut report = v1::ReportUseRequest::default();
        let mut tried = Vec::new();
        for (number, set) in self.sets.iter_mut().enumerate() {
            let reloads: Vec<_> = self.reloads.iter().filter(|reload| reload.set == number).collect();
            let is_pending = reloads.iter().any(|reload| reload.due_since.is_some() || reload.retry.failure.is_some());
            let is_unverified = reloads.iter().any(|reload| reload.verification.is_some());
            if set.retry.failure.is_none() && !is_pending && !is_unverified {
                set.working = Some(set.written.tags.clone());
            }

            let mut working = set.working.clone().unwrap_or_default();
            if reloads.iter().any(|reload| reload.is_unchecked()) {
                working.retain(|tag| set.written.candidates.iter().all(|candidate| candidate.tag != *tag));
            }
            report.pending_tags.extend(set.written.tags.iter().filter(|tag| !working.contains(tag)));
            report.partial |= set.working.is_none();

            if !reloads.is_empty() {
                tried.extend(&set.written.tags);
            }
            report.tags.extend(working);
        }

        report.untried_tags = report.tags.iter().copied().filter(|tag| !tried.contains(tag)).collect();
        report.set_problem(self.find_problem());
        report
    }

    fn find_problem(&self) -> ReaderProblem {
        if self.sets.iter().any(|set| set.retry.failure.is_some() || set.conflict.failure.is_some()) {
            return ReaderProblem::WriteFailing;
        }
        self.reloads.iter().find_map(Reload::find_problem).unwrap_or(ReaderProblem::Unspecified)
    }

    /// Reports `candidates` to the edge as failed. If the report is lost, the next failure repeats it.
    fn report_failure(&self, candidates: Vec<Candidate>, reason: String) {
        let edge = self.edge;
        let out = self.out;
        self.reports.push(Box::pin(async move {
            for candidate in candidates {
                if let Err(failure) = candidate.report_failure(edge, &reason).await {
                    out.warn(&format!("cannot report a rollout failure: {failure}"));
                }
            }
        }));
    }

    /// Whether the files must be rendered again even if no value or template has changed.
    pub(super) fn need_writing(&self) -> bool {
        let is_needed =
            |set: &FileSet<'_>| set.was_skipped || set.retry.retry_at.is_some_and(|at| at <= Instant::now());
        self.sets.iter().enumerate().any(|(number, set)| !self.is_busy(number) && is_needed(set))
    }

    pub(super) fn is_running_command(&self) -> bool {
        self.reloads.iter().any(|reload| reload.is_running && reload.due_since.is_some())
    }

    pub(super) fn are_all_blocked(&self) -> bool {
        self.sets.iter().all(|set| set.retry.failure.is_some())
    }

    /// Runs each outstanding `on_change` command once. Returns all failures as one error.
    pub(super) async fn finish(mut self) -> Result<(), Failure> {
        self.start_due_commands();
        while let Some(finished) = self.running.next().await {
            let number = finished.number;
            self.handle_command_exit(finished);
            self.reloads[number].due_since = None;
            self.start_due_commands();
        }

        while self.reports.next().await.is_some() {}
        let report = self.describe_use();
        let candidates = self.sets.iter().flat_map(|set| &set.written.candidates);
        let working: Vec<_> = candidates.filter(|candidate| report.tags.contains(&candidate.tag)).collect();
        in_use::report_once(self.edge, report).await;
        for candidate in working {
            if let Err(failure) = candidate.report(self.edge, v1::UseResult::Success, None).await {
                self.out.warn(&format!("cannot report to a rollout: {failure}"));
            }
        }

        let failures: Vec<_> = self.retry_states().filter_map(|retry| retry.failure.take()).collect();
        let message = failures.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n");
        failures.first().map_or(Ok(()), |first| Err(Failure::with_code(first.code(), message)))
    }

    /// Returns when no command is running, or at `deadline`. Unfinished commands continue.
    pub(super) async fn run_commands_until(&mut self, deadline: Instant) {
        self.start_due_commands();
        while let Ok(Some(finished)) = timeout_at(deadline, self.running.next()).await {
            self.handle_command_exit(finished);
            self.start_due_commands();
        }
    }

    /// Awaits `work` while running due commands, retrying failed ones, and warning about failures. It also repairs
    /// files while `may_repair` is set.
    pub(super) async fn run_commands_during<T>(&mut self, work: impl Future<Output = T>, may_repair: &Cell<bool>) -> T {
        let mut work = pin!(work);
        let out = self.out;

        loop {
            if self.inspect_at <= Instant::now() {
                self.inspect_at = Instant::now() + POLL_INTERVAL;
                if may_repair.get() {
                    self.repair_changed_files();
                }
            }
            for retry in self.retry_states() {
                retry.warn_if_due(out);
            }
            self.in_use.set(self.describe_use());

            let now = Instant::now();
            self.start_due_commands();
            let retries = self.reloads.iter().filter_map(|reload| reload.retry.retry_at).filter(|at| *at > now);
            let wake_at = retries.fold(self.inspect_at, Instant::min);

            tokio::select! {
                biased;
                Some(finished) = self.running.next() => {
                    let set = self.reloads[finished.number].set;
                    self.handle_command_exit(finished);
                    self.write_deferred(set);
                }
                Some(()) = self.reports.next() => {}
                done = &mut work => return done,
                () = sleep_until(wake_at) => {}
            }
        }
    }

    fn retry_states(&mut self) -> impl Iterator<Item = &mut RetryState> + use<'_, 'a> {
        self.sets.iter_mut().map(|set| &mut set.retry).chain(self.reloads.iter_mut().map(|reload| &mut reload.retry))
    }

    fn is_busy(&self, set: usize) -> bool {
        self.reloads.iter().any(|reload| reload.set == set && reload.is_running)
    }

    fn prepare_set(&self, set: usize, contents: &[Content]) -> Result<Vec<Prepared<'a>>, Failure> {
        let prepare = |&(index, target): &(usize, &'a Target)| match &contents[index] {
            Ok(content) => files::prepare(target, content, self.plan.dir()),
            Err(ContentError::Template(failure) | ContentError::Value(failure)) => Err(failure.clone()),
        };
        self.sets[set].files.iter().map(prepare).filter_map(Result::transpose).collect()
    }

    fn replace_set(&mut self, number: usize, prepared: Result<Vec<Prepared<'a>>, Failure>, reason: Reason) {
        let replaced = prepared.and_then(files::commit_files);
        let set = &mut self.sets[number];
        set.stamps = set.read_stamps();
        let names = name_files(set.files.iter().map(|(_, target)| *target));
        let replaced = match replaced {
            Ok(replaced) => replaced,
            Err(failure) => return set.retry.record(failure.prefixed(&format!("cannot update {names}: "))),
        };

        for file in &replaced {
            let path = file.target.path.display();
            match reason {
                _ if !file.is_new_content => {}
                Reason::NewValues => self.out.say(&format!("wrote {path}")),
                Reason::Repair => self.out.warn(&format!("repaired {path}, which something else had changed")),
            }
            if let Some(change) = file.describe_new_access() {
                self.out.warn(&change);
            }
        }
        if reason == Reason::Repair && !replaced.is_empty() {
            set.repairs.record(name_files(replaced.iter().map(|file| file.target)));
        }
        if set.retry.clear() {
            self.out.warn(&format!("resumed updating {names}"));
        }

        // A command has to run if one of its files changed, or if a marker file shows that an earlier `render` did not
        // complete it.
        for reload in self.reloads.iter_mut().filter(|reload| reload.set == number) {
            let is_changed = replaced.iter().any(|file| file.is_new_content && reload.files.contains(&file.target));
            let is_left_over =
                reload.due_since.is_none() && reload.files.iter().any(|target| files::is_marker_left_over(target));
            if is_changed || is_left_over {
                reload.due_since = Some(self.passes);
                reload.retry.retry_at = None;
                reload.checked_at = None;
                reload.require_verification(self.is_watching);
            }
        }
    }

    fn start_due_commands(&mut self) {
        for number in 0..self.reloads.len() {
            let reload = &self.reloads[number];
            let is_same_pass = |other: &Reload<'_>| reload.due_since.is_some() && other.due_since == reload.due_since;
            let must_wait =
                self.reloads.iter().any(|other| other.is_running && (other.set == reload.set || is_same_pass(other)));

            if !must_wait
                && self.sets[reload.set].retry.failure.is_none()
                && let Some(task) = self.choose_task(reload)
            {
                self.start_task(number, task);
            }
        }
    }

    fn choose_task(&self, reload: &Reload<'_>) -> Option<Task> {
        if reload.due_since.is_some() {
            return reload.retry.retry_at.is_none_or(|at| at <= Instant::now()).then_some(Task::Reload);
        }

        let has_candidates = !self.sets[reload.set].written.candidates.is_empty();
        if reload.checks.is_empty() || reload.retry.failure.is_some() {
            return None;
        }
        if !has_candidates {
            let retry_at = reload.verification.as_ref()?.retry.retry_at;
            return retry_at.is_none_or(|at| at <= Instant::now()).then_some(Task::Verify);
        }
        match reload.checked_at {
            None => Some(Task::AwaitChecks),
            Some(at) if self.is_watching && at.elapsed() >= CHECK_INTERVAL => Some(Task::Probe),
            Some(_) => None,
        }
    }

    fn start_task(&mut self, number: usize, task: Task) {
        let reload = &mut self.reloads[number];
        reload.is_running = true;

        // After a failure, the checks also show whether the old values work.
        let is_rolling_out = !self.sets[reload.set].written.candidates.is_empty() || self.suspects.has_any_for(number);
        let checks = if is_rolling_out || task == Task::Verify { reload.checks.clone() } else { Vec::new() };
        let words = if task == Task::Reload { reload.words } else { &[] };
        let limit = Target::command_timeout(&reload.files);
        let patience = if matches!(task, Task::Probe | Task::Verify) { Duration::ZERO } else { limit };
        let keeps_terminal = !self.is_watching && io::stdin().is_terminal();
        let locks: Vec<_> = reload.files.iter().filter_map(|target| files::lock_marker(target)).collect();

        self.running.push(Box::pin(async move {
            let mut result = run_command(words, limit, keeps_terminal).await;
            if result.is_ok() {
                result = run_checks(&checks, patience).await;
            }
            drop(locks);
            Finished { number, task, has_checked: !checks.is_empty(), result }
        }));
    }

    fn handle_command_exit(&mut self, Finished { number, task, has_checked, result }: Finished) {
        let reload = &mut self.reloads[number];
        reload.is_running = false;
        if task == Task::Verify || (has_checked && result.is_ok()) {
            reload.record_verification(&result, self.out);
        }
        if task == Task::Verify {
            return;
        }
        reload.checked_at = result.is_ok().then(Instant::now);

        // One failed check only interrupts the soak time.
        if task == Task::Probe {
            return;
        }

        // The command may move or edit its files, and a repair would then rerun it without end. If it has once left them
        // alone, a change is someone else's.
        let set = &mut self.sets[reload.set];
        if task == Task::Reload && !reload.words.is_empty() && !reload.leaves_files_alone {
            let stamps = set.read_stamps();
            if stamps == set.stamps {
                reload.leaves_files_alone = result.is_ok();
            } else {
                let names = name_files(reload.files.iter().copied());
                self.out.warn(&format!("keeping the changes that were made to {names} while its command ran"));
            }
            set.stamps = stamps;
        }
        let names = name_files(reload.files.iter().copied());

        if self.is_watching {
            let suspects = self.suspects;
            let edge = self.edge;
            suspects.record_result(number, &set.written.candidates, &result);
            // Ignore an error: the next poll repeats the report, and warns if it fails.
            self.reports.push(Box::pin(async move { drop(suspects.report(edge).await) }));
        }

        let command = if reload.words.is_empty() { "the check" } else { "the on_change command" };
        if let Err(reason) = result {
            reload.due_since = reload.due_since.or(Some(self.passes));
            reload.retry.record(Failure::failed(format!("{command} for {names} is still pending: {reason}")));
            let candidates = if self.is_watching { Vec::new() } else { set.written.candidates.clone() };
            return self.report_failure(candidates, reason);
        }

        reload.due_since = None;
        // Ignore an error: a leftover marker file only makes the command run once more.
        for target in &reload.files {
            let _ = fs::remove_file(files::marker_path(target));
        }
        if reload.retry.clear() {
            self.out.warn(&format!("{command} for {names} succeeded"));
        }
    }
}

/// Creates one `Reload` per distinct command, and one for the files of each set that have only checks, in plan order.
fn list_reloads<'a>(sets: &[FileSet<'a>]) -> Vec<Reload<'a>> {
    let mut files: Vec<_> = sets
        .iter()
        .enumerate()
        .flat_map(|(set, file_set)| file_set.files.iter().map(move |file| (*file, set)))
        .collect();
    files.sort_by_key(|((index, _), _)| *index);

    let mut reloads: Vec<Reload<'a>> = Vec::new();
    for ((_, target), set) in files {
        if target.on_change.is_empty() && target.check.is_empty() {
            continue;
        }

        let words = &target.on_change[..];
        let known = reloads.iter().position(|reload| reload.words == words && reload.set == set);
        let number = known.unwrap_or_else(|| {
            reloads.push(Reload::new(words, set));
            reloads.len() - 1
        });

        let reload = &mut reloads[number];
        reload.files.push(target);
        if !target.check.is_empty() && !reload.checks.contains(&&target.check[..]) {
            reload.checks.push(&target.check);
        }
    }
    reloads
}

impl<'a> Reload<'a> {
    fn new(words: &'a [String], set: usize) -> Self {
        Self {
            words,
            checks: Vec::new(),
            checked_at: None,
            verification: None,
            files: Vec::new(),
            set,
            due_since: None,
            is_running: false,
            leaves_files_alone: false,
            retry: RetryState::NONE,
        }
    }

    /// A known failure stays until the checks pass.
    fn require_verification(&mut self, is_watching: bool) {
        if is_watching && !self.checks.is_empty() {
            let earlier = self.verification.take().map_or(RetryState::NONE, |verification| verification.retry);
            let retry = RetryState { backoff: RETRY, retry_at: None, ..earlier };
            self.verification = Some(Verification { since: Instant::now(), retry });
        }
    }

    fn record_verification(&mut self, result: &Result<(), String>, out: Output) {
        let Some(Verification { since, retry }) = &mut self.verification else { return };
        let names = name_files(self.files.iter().copied());

        match result {
            Ok(()) => {
                if retry.clear() {
                    out.warn(&format!("the check for {names} passes again"));
                }
                self.verification = None;
            }
            Err(reason) if since.elapsed() >= Target::command_timeout(&self.files) => {
                retry.record(Failure::failed(format!("{names} may not work: {reason}")));
                retry.warn_if_due(out);
            }
            Err(_) => retry.retry_at = Some(Instant::now() + CHECK_INTERVAL),
        }
    }

    fn find_problem(&self) -> Option<ReaderProblem> {
        if self.retry.failure.is_some() {
            return Some(if self.words.is_empty() {
                ReaderProblem::CheckFailing
            } else {
                ReaderProblem::ReloadFailing
            });
        }
        self.verification.as_ref()?.retry.failure.as_ref().map(|_| ReaderProblem::CheckFailing)
    }

    fn is_unchecked(&self) -> bool {
        !self.checks.is_empty() && self.checked_at.is_none()
    }
}

impl<'a> FileSet<'a> {
    fn new(files: Vec<(usize, &'a Target)>) -> Self {
        Self {
            files,
            stamps: Vec::new(),
            repairs: Repairs::default(),
            conflict: RetryState::NONE,
            was_skipped: false,
            retry: RetryState::NONE,
            written: FileValues::default(),
            working: None,
        }
    }

    fn read_stamps(&self) -> Vec<Option<Stamp>> {
        self.files.iter().map(|(_, target)| Stamp::read(&target.path)).collect()
    }
}

impl RetryState {
    const NONE: Self = Self { failure: None, reported_at: None, backoff: RETRY, retry_at: None };

    fn record(&mut self, failure: Failure) {
        if !self.failure.as_ref().is_some_and(|earlier| failure.is_same_cause(earlier)) {
            self.reported_at = None;
        }
        self.failure = Some(failure);
        self.retry_at = Some(Instant::now() + self.backoff.next_pause());
    }

    fn warn_if_due(&mut self, out: Output) {
        if let Some(failure) = &self.failure
            && self.reported_at.is_none_or(|at| at.elapsed() >= REMINDER_INTERVAL)
        {
            out.warn(&failure.to_string());
            self.reported_at = Some(Instant::now());
        }
    }

    /// Resets the retry state, and returns whether it held a failure.
    fn clear(&mut self) -> bool {
        std::mem::replace(self, Self::NONE).failure.is_some()
    }
}

fn name_files<'a>(files: impl Iterator<Item = &'a Target>) -> String {
    join_first(&files.map(|target| target.path.display().to_string()).collect::<Vec<_>>(), FILES_SHOWN)
}
