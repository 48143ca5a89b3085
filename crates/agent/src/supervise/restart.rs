//! Decides when the command is restarted.

use std::{collections::hash_map::RandomState, hash::BuildHasher, time::Duration};

use cli_core::{ExecArgs, Failure, Output};

use super::{POLL_INTERVAL, rollout_health::RolloutHealth, tree};
use crate::{
    edge_reader::{EdgeReader, Following},
    launch::{Launch, choose_variables},
    variables::Variable,
};

/// Waits until one of the variables in `held` has a new value, and the command can start with it.
pub(super) async fn prepare_next(
    out: Output,
    edge: &EdgeReader,
    following: &mut Following,
    arguments: &ExecArgs,
    held: &[Variable],
    health: &mut RolloutHealth,
) -> Launch {
    let mut contested = Vec::new();
    loop {
        let look = async || {
            health.exchange_news(edge).await?;
            choose_variables(edge, arguments, held).await
        };
        let mut listed = following.next(look).await;
        listed.variables.retain(|variable| health.failed.iter().all(|candidate| candidate.tag != variable.tag));
        listed.contested.iter().filter(|warning| !contested.contains(*warning)).for_each(|warning| out.warn(warning));
        contested = listed.contested;
        let changed = list_changed(held, &listed.variables);
        if changed.is_empty() {
            continue;
        }
        let delay = draw_delay(arguments.spread);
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
            keep_reading(edge, following, arguments, held, health).await
        };
        let mut next = launch.variables();
        next.sort_by(|one, other| one.name.cmp(&other.name));
        if !list_changed(held, &next).is_empty() {
            return launch;
        }
        out.say("the new values were rolled back; restart cancelled");
    }
}

/// Reports the candidates that the command has died of, and prepares a start without them. The service is down, so
/// there is no delay. It fails if waiting would not help, as when a secret is no longer bound.
pub(super) async fn prepare_fallback(
    out: Output,
    edge: &EdgeReader,
    following: &mut Following,
    arguments: &ExecArgs,
    held: &[Variable],
    health: &mut RolloutHealth,
) -> Result<Launch, Failure> {
    if let Err(failure) = health.exchange_news(edge).await {
        out.warn(&format!("cannot report the failure; retrying: {failure}"));
    }
    let try_once = async || match read_launch(edge, arguments, held, health).await {
        Err(failure) if failure.may_pass() => Err(failure),
        lasting => Ok(lasting),
    };
    match try_once().await {
        Ok(lasting) => lasting,
        Err(_) => following.next(try_once).await,
    }
}

/// Tries until the command can start, and says meanwhile why it cannot.
async fn keep_reading(
    edge: &EdgeReader,
    following: &mut Following,
    arguments: &ExecArgs,
    held: &[Variable],
    health: &mut RolloutHealth,
) -> Launch {
    let read = async || {
        health.exchange_news(edge).await?;
        read_launch(edge, arguments, held, health).await
    };
    following.next(read).await
}

async fn read_launch(
    edge: &EdgeReader,
    arguments: &ExecArgs,
    held: &[Variable],
    health: &RolloutHealth,
) -> Result<Launch, Failure> {
    // A job that was suspended with Ctrl-Z must not begin to run again by itself.
    while tree::is_parent_stopped() {
        pause(POLL_INTERVAL).await;
    }
    Launch::read_again(edge, arguments, held, &health.failed).await
}

/// Names the variables that have another value now. New secrets do not count, because the command gets them at its next
/// start.
fn list_changed<'a>(held: &'a [Variable], now: &[Variable]) -> Vec<&'a str> {
    let has_changed =
        |before: &&Variable| find_variable(now, &before.name).is_some_and(|after| after.tag != before.tag);
    held.iter().filter(has_changed).map(|variable| variable.name.as_str()).collect()
}

/// The chosen variables are sorted by name.
fn find_variable<'a>(chosen: &'a [Variable], name: &str) -> Option<&'a Variable> {
    chosen.binary_search_by(|variable| variable.name.as_str().cmp(name)).ok().map(|index| &chosen[index])
}

fn draw_delay(most: Duration) -> Duration {
    // A new hasher has random keys.
    let random = RandomState::new().hash_one(0_u8);
    most.mul_f64(random as f64 / u64::MAX as f64)
}

#[expect(clippy::disallowed_methods, reason = "a command runs on the real clock alone")]
async fn pause(duration: Duration) {
    tokio::time::sleep(duration).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_is_restarted_for_new_values_and_not_for_new_secrets() {
        let variables = |tags: &[(&str, u64)]| -> Vec<Variable> {
            let make = |&(name, tag): &(&str, u64)| Variable {
                name: name.into(),
                binding: name.into(),
                secret: String::new(),
                tag,
                is_wanted: false,
            };
            tags.iter().map(make).collect()
        };
        let held = variables(&[("B", 2), ("A", 1)]);
        assert!(list_changed(&held, &variables(&[("A", 1), ("B", 2), ("C", 3)])).is_empty());
        assert_eq!(list_changed(&held, &variables(&[("A", 5), ("B", 2)])), ["A"]);
    }
}
