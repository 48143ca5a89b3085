//! Recognises a service that something keeps restarting, such as systemd after a crash or a liveness probe. Each start
//! gets the candidate again, and neither `exec` nor a library can report a failure that it does not outlive.
//!
//! A run is *long* if it lasts for the soak time, or for [`LONG_RUN_MAX`]. A candidate fails when a program whose last
//! run with an old value was long has [`EARLY_EXITS_MAX`] short runs with the candidate, one after another. A short job
//! has no long run, and replicas that are replaced together count once. A long run ends the series only if the process
//! started with the candidate.
//!
//! A program with a library may have had no long run, because it is new. Its early exits cannot fail the candidate, but
//! they hold the stage. For a program that is known as a short job, that applies only to runs that are much shorter than
//! usual. Any exit of such a program may still be a crash, so its consumer is reported as short-lived.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use types::{ConsumerRef, SecretId};

use crate::access::holders::{LibraryRun, Lifetimes, Run, RunState};

const EARLY_EXITS_MAX: u32 = 3;
/// With a long soak time, ordinary deployments would otherwise look like early exits.
const LONG_RUN_MAX: Duration = Duration::from_secs(600);
/// The run times of quicker jobs are too imprecise to compare.
const COMPARABLE_JOB_MIN: Duration = Duration::from_secs(2);
/// A job exits early if its usual run is this many times as long.
const JOB_SPEEDUP_MAX: u32 = 4;

#[derive(Default)]
pub(super) struct EarlyExits {
    series: BTreeMap<(ConsumerRef, u64, SecretId), Series>,
    short_lived: BTreeSet<ConsumerRef>,
}

#[derive(Default)]
struct Series {
    /// The program has had a long run without the candidate.
    is_service: bool,
    exits: u32,
    last_start: Duration,
    last_exit: Duration,
}

impl EarlyExits {
    /// Returns the reason for a failure, if this run completes a series of early exits.
    pub(super) fn add(&mut self, run: &Run, has_candidate: bool, soak: Duration) -> Option<String> {
        let key = (run.consumer.clone(), run.program, run.secret);
        let long = soak.min(LONG_RUN_MAX);
        let lifetime = run.until.saturating_sub(run.started);
        let mut is_long = lifetime >= long;

        if !has_candidate {
            if is_long {
                self.series.entry(key).or_default().is_service = true;
            } else if run.state == RunState::Exited {
                // The program also exits early with the old value, so the cause is elsewhere.
                self.series.remove(&key);
            }
            return None;
        }

        if let Some(LibraryRun { usual_lifetime, .. }) = run.library {
            let series = self.series.entry(key.clone()).or_default();
            series.is_service |= usual_lifetime.is_some_and(|usual| usual >= long);

            if !series.is_service && !is_long && run.state == RunState::Exited {
                self.short_lived.insert(run.consumer.clone());
            }
            if !series.is_service
                && let Some(usual) = usual_lifetime
            {
                is_long = usual < COMPARABLE_JOB_MIN || lifetime >= usual / JOB_SPEEDUP_MAX;
            }
        }

        let series = self.series.get_mut(&key)?;
        let is_service = series.is_service;
        let is_reload = run.library.is_some_and(|library| library.is_reload);
        if is_long && !is_reload {
            *series = Series { is_service, ..Series::default() };
        } else if !is_long && run.state == RunState::Exited && series.is_followed_by(run) {
            *series = Series { is_service, exits: series.exits + 1, last_start: run.started, last_exit: run.until };
        }

        let reason = || format!("the service exited early {EARLY_EXITS_MAX} times, but ran longer with the old value");
        (is_service && series.exits >= EARLY_EXITS_MAX).then(reason)
    }

    pub(super) fn name_short_lived(&self) -> BTreeSet<String> {
        self.short_lived.iter().map(ToString::to_string).collect()
    }

    /// Lists the consumers with early exits that no long run has followed, each with the time until which more may come.
    pub(super) fn list_open(
        &self,
        soak: Duration,
        lifetimes: &Lifetimes,
    ) -> BTreeMap<(&ConsumerRef, SecretId), Duration> {
        let long = soak.min(LONG_RUN_MAX);
        let mut by_consumer = BTreeMap::<_, Vec<&Series>>::new();
        for ((consumer, _, secret), series) in self.series.iter().filter(|(_, series)| series.exits > 0) {
            by_consumer.entry((consumer, *secret)).or_default().push(series);
        }

        let mut open = BTreeMap::new();
        for ((consumer, secret), all) in by_consumer {
            // A command line that has run only once may be somebody's script, or a service with changing arguments.
            let are_all_suspect = all.len() >= EARLY_EXITS_MAX as usize && !lifetimes.has_jobs(consumer, long);
            let suspects = all.iter().filter(|series| are_all_suspect || series.is_service || series.exits > 1);
            open.insert((consumer, secret), suspects.map(|series| series.last_exit + long).max().unwrap_or_default());
        }
        open
    }
}

impl Series {
    /// An edge notices a start and an exit at the same moment if they are close together, so equal times are allowed.
    fn is_followed_by(&self, run: &Run) -> bool {
        self.exits == 0 || (run.started >= self.last_exit && run.started > self.last_start)
    }
}

#[cfg(test)]
mod tests {
    use types::{AccountId, ConsumerKind};

    use super::{RunState::*, *};

    const OLD: bool = false;
    const NEW: bool = true;
    const SOAK: Duration = Duration::from_secs(60);

    /// Each run is (has the candidate, start, end, state), in seconds.
    fn fails(runs: &[(bool, u64, u64, RunState)]) -> bool {
        fails_if(runs, None)
    }

    fn fails_if(runs: &[(bool, u64, u64, RunState)], library: Option<LibraryRun>) -> bool {
        let mut exits = EarlyExits::default();
        runs.iter().any(|&(has_candidate, started, until, state)| {
            exits.add(&make_run(started, until, state, library), has_candidate, SOAK).is_some()
        })
    }

    fn make_run(started: u64, until: u64, state: RunState, library: Option<LibraryRun>) -> Run {
        let account = AccountId::from_bytes([1; 16]);
        Run {
            consumer: ConsumerRef { account, kind: ConsumerKind::Worker, name: "web".parse().unwrap() },
            program: 1,
            secret: SecretId::from_bytes([2; 16]),
            tag: 0,
            started: Duration::from_secs(started),
            until: Duration::from_secs(until),
            state,
            library,
        }
    }

    #[test]
    fn only_successive_early_exits_of_a_service_fail_the_candidate() {
        let service = (OLD, 0, 100, Replaced);
        let [first, second, third] = [100, 110, 120].map(|start| (NEW, start, start + 10, Exited));

        assert!(fails(&[service, first, second, third]));
        assert!(!fails(&[service, first, second]));
        assert!(!fails(&[(OLD, 90, 100, Exited), first, second, third]), "a job");
        assert!(!fails(&[service, first, (NEW, 101, 111, Exited), (NEW, 102, 112, Exited)]), "one deployment");
        assert!(!fails(&[service, first, second, (NEW, 50, 120, Running), third]), "a replica works");
        assert!(!fails(&[service, first, (OLD, 110, 110, Exited), second, third]), "the old value fails too");

        let library =
            |usual: Option<u64>| Some(LibraryRun { is_reload: true, usual_lifetime: usual.map(Duration::from_secs) });
        assert!(fails_if(&[service, first, second, (NEW, 50, 120, Running), third], library(None)), "a reload");
        assert!(fails_if(&[first, second, third], library(Some(60))), "its last process ran long");
        assert!(!fails_if(&[first, second, third], library(Some(5))), "a job");
        assert!(!fails_if(&[first, second, third], library(None)), "it may be a job");
    }

    #[test]
    fn job_holds_the_stage_only_while_it_exits_much_sooner_than_usual() {
        let is_held = |usual: u64, runs: &[(u64, u64)]| {
            let library = Some(LibraryRun { is_reload: false, usual_lifetime: Some(Duration::from_secs(usual)) });
            let mut exits = EarlyExits::default();
            for &(started, until) in runs {
                assert_eq!(exits.add(&make_run(started, until, Exited, library), NEW, SOAK), None);
            }
            assert_eq!(exits.name_short_lived(), ["worker/web".to_owned()].into());
            exits.list_open(SOAK, &Lifetimes::default()).values().any(|until| !until.is_zero())
        };

        assert!(is_held(20, &[(0, 1), (2, 3), (4, 5)]));
        assert!(!is_held(20, &[(0, 1)]), "one exit may have another cause");
        assert!(!is_held(20, &[(0, 1), (2, 3), (4, 14)]), "a later run has worked");
        assert!(!is_held(1, &[(0, 0), (2, 2), (4, 4)]), "it is always quick");
    }
}
