//! Decides when the command is restarted.

use std::{
    collections::{BTreeSet, hash_map::RandomState},
    hash::BuildHasher,
    time::Duration,
};

use cli_core::{ExecArgs, Failure, Following, Output};
use tokio::time::{Instant, timeout};

use super::{POLL_INTERVAL, Service, rollout_health::RolloutHealth, tree};
use crate::{
    edge_reader::EdgeReader,
    in_use::InUse,
    launch::{Launch, choose_variables},
    variables::Variable,
};

/// How long reading the values again may keep a stopped service down.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(2);

/// A start that waits for the command to stop.
pub(super) struct Restart {
    launch: Launch,
    prepared_at: Instant,
    /// How long the command may take to stop.
    pub(super) deadline: Option<Duration>,
}

impl Restart {
    pub(super) fn new(launch: Launch, deadline: Option<Duration>) -> Self {
        Self { launch, prepared_at: Instant::now(), deadline }
    }

    pub(super) fn age(&self) -> Duration {
        self.prepared_at.elapsed()
    }

    /// Reads the values again after a slow stop, because they may have been replaced or rolled back meanwhile. If that
    /// fails, the prepared ones are better than a service that stays down.
    pub(super) async fn refresh(self, service: Service<'_>, health: &mut RolloutHealth) -> Launch {
        if self.age() < POLL_INTERVAL {
            return self.launch;
        }

        let Service { out, edge, arguments, held, .. } = service;
        let read = async {
            health.sync_with_edge(edge).await?;
            Launch::read_again(edge, arguments, held, &health.failed).await
        };
        let cause = match timeout(REFRESH_TIMEOUT, read).await {
            Ok(Ok(launch)) => return launch,
            Ok(Err(failure)) => failure.to_string(),
            Err(_) => "the edge did not respond in time".to_owned(),
        };
        out.warn(&format!("cannot read the values again; starting with those from before the stop: {cause}"));
        self.launch
    }
}

/// Waits until the service's variables have changed, and the command can start with the new ones.
pub(super) async fn prepare_next(
    service: Service<'_>,
    following: &mut Following,
    health: &mut RolloutHealth,
) -> Launch {
    let Service { out, edge, arguments, held, in_use, .. } = service;
    let mut unusable = service.unusable.to_vec();
    let mut contested = Vec::new();
    loop {
        // Poll until a value changes. Ignore a change to a candidate that has already made the command fail.
        let poll = async || {
            health.sync_with_edge(edge).await?;
            in_use.note_restart(choose_variables(edge, arguments, Some(held)).await)
        };
        let mut listed = following.next(poll).await;
        let mut added_or_removed = Vec::new();
        if arguments.all_changes {
            added_or_removed = list_added_and_removed(held, &listed.variables, &unusable);
        }
        listed.variables.retain(|variable| health.failed.iter().all(|candidate| candidate.tag != variable.tag));
        for warning in &listed.contested {
            if !contested.contains(warning) {
                out.warn(warning);
            }
        }
        contested = listed.contested;

        let mut changed = list_changed(held, &listed.variables);
        changed.extend(added_or_removed.iter().map(String::as_str));
        if changed.is_empty() {
            continue;
        }

        let delay = random_delay(arguments.spread);
        out.say(&format!(
            "new values ({}): the command will be restarted in {} s",
            changed.join(", "),
            delay.as_secs()
        ));
        pause(delay).await;

        let launch = if let Ok(launch) = read_launch(edge, arguments, held, health).await {
            launch
        } else {
            // A service that runs with old values is better than one that cannot start with the new ones.
            out.warn("the command could not start with its new values, so it continues with the old ones");
            retry_until_ready(edge, following, arguments, held, health, in_use).await
        };

        // The change may have been rolled back during the delay.
        let mut next = launch.variables();
        next.sort_by(|one, other| one.name.cmp(&other.name));
        let has_other_names = arguments.all_changes && !list_added_and_removed(held, &next, &[]).is_empty();
        if has_other_names || !list_changed(held, &next).is_empty() {
            return launch;
        }

        let now_unusable = launch.list_unusable();
        if arguments.all_changes && now_unusable.iter().any(|variable| added_or_removed.contains(&variable.name)) {
            launch.warn_about_skipped(out);
            in_use.note_left_out(launch.describe_use(&arguments.command).variables_left_out);
            out.say("the new values cannot be passed; restart cancelled");
        } else {
            out.say("the new values were rolled back; restart cancelled");
        }
        unusable = now_unusable;
    }
}

/// Reports the candidates that made the command fail, and prepares a restart with the old values. The restart is not
/// delayed, because the service is down. Fails if retrying would not help, for example when the candidate's secret
/// is no longer bound.
pub(super) async fn prepare_fallback(
    out: Output,
    edge: &EdgeReader,
    following: &mut Following,
    arguments: &ExecArgs,
    held: &[Variable],
    health: &mut RolloutHealth,
) -> Result<Launch, Failure> {
    let failed_tags: Vec<u64> =
        health.failed.iter().filter(|failed| !failed.is_new_secret()).map(|failed| failed.tag).collect();
    if let Err(failure) = health.sync_with_edge(edge).await {
        out.warn(&format!("cannot report the failure; retrying: {failure}"));
    }

    // The outer `Err` is a transient failure, and is retried.
    let try_once = async || match read_launch(edge, arguments, held, health).await {
        Err(failure) if failure.is_transient() => Err(failure),
        result => Ok(result),
    };
    let launch = match try_once().await {
        Ok(result) => result,
        Err(_) => following.next(try_once).await,
    }?;

    // A start without the variable would prove nothing about its candidate.
    let next = launch.variables();
    let is_gone = |before: &&Variable| next.iter().all(|after| after.name != before.name);
    if let Some(gone) = held.iter().filter(is_gone).find(|variable| failed_tags.contains(&variable.tag)) {
        let message = format!("{} can no longer be read, so there is no value to fall back to", gone.name);
        return Err(Failure::with_kind(wire::ErrorKind::NotBound, message));
    }
    Ok(launch)
}

/// Retries until the command can start, and warns about what prevents it.
async fn retry_until_ready(
    edge: &EdgeReader,
    following: &mut Following,
    arguments: &ExecArgs,
    held: &[Variable],
    health: &mut RolloutHealth,
    in_use: &InUse,
) -> Launch {
    let read = async || {
        health.sync_with_edge(edge).await?;
        in_use.note_restart(read_launch(edge, arguments, held, health).await)
    };
    following.next(read).await
}

async fn read_launch(
    edge: &EdgeReader,
    arguments: &ExecArgs,
    held: &[Variable],
    health: &RolloutHealth,
) -> Result<Launch, Failure> {
    // Delay the restart while the job is suspended with Ctrl-Z, so that it does not resume on its own.
    while tree::is_parent_stopped() {
        pause(POLL_INTERVAL).await;
    }
    Launch::read_again(edge, arguments, held, &health.failed).await
}

/// Lists the names that only one of `held` and `now` has. A value in `unusable` is not worth a restart.
fn list_added_and_removed(held: &[Variable], now: &[Variable], unusable: &[Variable]) -> Vec<String> {
    let is_unusable = |new: &Variable| unusable.iter().any(|known| known.name == new.name && known.tag == new.tag);
    let before: BTreeSet<_> = held.iter().map(|variable| &variable.name).collect();
    let after = now.iter().filter(|variable| before.contains(&variable.name) || !is_unusable(variable));
    let after = after.map(|variable| &variable.name).collect();
    before.symmetric_difference(&after).map(|name| (*name).clone()).collect()
}

/// Lists the variables whose value has changed.
fn list_changed<'a>(held: &'a [Variable], now: &[Variable]) -> Vec<&'a str> {
    let has_changed =
        |before: &&Variable| find_variable(now, &before.name).is_some_and(|after| after.tag != before.tag);
    held.iter().filter(has_changed).map(|variable| variable.name.as_str()).collect()
}

/// `chosen` must be sorted by name.
fn find_variable<'a>(chosen: &'a [Variable], name: &str) -> Option<&'a Variable> {
    chosen.binary_search_by(|variable| variable.name.as_str().cmp(name)).ok().map(|index| &chosen[index])
}

fn random_delay(max: Duration) -> Duration {
    // A new hasher has random keys, so its output serves as a random number.
    let random = RandomState::new().hash_one(0_u8);
    max.mul_f64(random as f64 / u64::MAX as f64)
}

#[expect(clippy::disallowed_methods, reason = "the supervisor is never simulated")]
async fn pause(duration: Duration) {
    tokio::time::sleep(duration).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_changed_values_trigger_a_restart() {
        let variables = |tags: &[(&str, u64)]| -> Vec<Variable> {
            let make = |&(name, tag): &(&str, u64)| Variable {
                name: name.into(),
                binding: name.into(),
                secret: String::new(),
                tag,
                is_required: false,
                predates_app: false,
            };
            tags.iter().map(make).collect()
        };
        let held = variables(&[("B", 2), ("A", 1)]);

        assert!(list_changed(&held, &variables(&[("A", 1), ("B", 2), ("C", 3)])).is_empty());
        assert_eq!(list_changed(&held, &variables(&[("A", 5), ("B", 2)])), ["A"]);
    }
}
