//! Describes why a rollout is waiting or has ended.
//!
//! Audit exports contain the text of [`describe_event`], and `audit verify` compares it exactly. Rewording that
//! function or anything it calls would make existing exports fail verification.

use std::time::Duration;

use state::{
    Obstacle, ReaderState, RolloutDecision, RolloutEvaluation, RolloutStep,
    record::{Failures, RolloutEnd, RolloutEvent, RolloutRecord},
};
use types::{NodeName, SecretId, UnixMillis, join_first, roughly};
use wire::v1;

const EDGES_NAMED: usize = 3;
const PAUSED: &str = "held at this stage until resumed";
const ROLLING_BACK: &str = "the value is about to be rolled back";

pub(crate) fn describe_step(step: &RolloutStep, record: &RolloutRecord, now: UnixMillis) -> String {
    let soak = Duration::from_millis(record.plan.soak_ms);
    let described = match step {
        RolloutStep::Drop(_) => ROLLING_BACK.to_owned(),
        RolloutStep::MoveOn => "the stage is healthy".to_owned(),
        RolloutStep::ChooseAgain => "this stage's edges have left the cluster; selecting others".to_owned(),
        RolloutStep::Paused => PAUSED.to_owned(),
        RolloutStep::Soaking => describe_soak(record, now),
        RolloutStep::NoEdges => "this stage has no edges".to_owned(),
        RolloutStep::Silent(edges) => format!("waiting for a report from {}", name_edges(edges)),
        RolloutStep::Unread => {
            format!("the value has not been read on this stage's edges, or only within the last {}", roughly(soak))
        }
    };
    add_failures(described, record)
}

/// Returns the reason for a running rollout's state, and its warning.
pub(crate) fn describe_evaluation(
    evaluation: &RolloutEvaluation,
    secrets: &[v1::RolloutSecret],
    record: &RolloutRecord,
    now: UnixMillis,
) -> (String, String) {
    let describe = |obstacle: &Obstacle| describe_obstacle(obstacle, secrets, record, now);
    let reason = match &evaluation.next {
        Ok(RolloutDecision::RollBack) => ROLLING_BACK.to_owned(),
        Ok(RolloutDecision::Advance | RolloutDecision::PromoteUntried(_)) => "the stage is complete".to_owned(),
        Ok(RolloutDecision::Select(_)) => "selecting edges".to_owned(),
        Err(obstacle) => describe(obstacle),
    };
    (add_failures(reason, record), evaluation.warning.as_ref().map(describe).unwrap_or_default())
}

fn describe_obstacle(
    obstacle: &Obstacle,
    secrets: &[v1::RolloutSecret],
    record: &RolloutRecord,
    now: UnixMillis,
) -> String {
    let name =
        |id: &SecretId| secrets.iter().find(|secret| secret.id == id.to_string()).map_or("", |secret| &secret.name);

    match obstacle {
        Obstacle::Paused => PAUSED.to_owned(),
        Obstacle::Gathering => "waiting for the edges to report their readers".to_owned(),
        Obstacle::Soaking => describe_soak(record, now),
        Obstacle::Silent(edges) => format!("waiting for a report from {}", name_edges(edges)),
        Obstacle::Reader(secret, consumer, edge, state) => {
            let reader = format!("{consumer} on {edge}");
            let secret = name(secret);
            match state {
                ReaderState::Idle => {
                    format!(
                        "{reader} has read {secret}, but is idle, stopped, or a job that exits too soon to give \
                         evidence"
                    )
                }
                ReaderState::Holding => format!("{reader} has not reread {secret}: restart it to try the new value"),
                ReaderState::Following => {
                    format!(
                        "{reader} is not running with the new value of {secret} yet, or its command or check fails. \
                         Restart a program that reads it only once"
                    )
                }
                ReaderState::Unconfirmed => {
                    format!(
                        "{reader} read the new value of {secret}, but has exited or shown no success. If it is a job that \
                         has finished, use `rollout promote`"
                    )
                }
                ReaderState::Untried => {
                    format!(
                        "{reader} has only written {secret} to a file. Give that file `on_change` or `check`, or use \
                         `rollout promote`"
                    )
                }
                ReaderState::Trying | ReaderState::ProvenOnce | ReaderState::Proven => {
                    format!("{reader} is still trying the new value of {secret}")
                }
            }
        }
        Obstacle::EarlyExits(consumer, edge) => {
            format!(
                "processes of {consumer} on {edge} have ended soon after getting the new value. Check its log: if they have crashed, \
                 use `rollout abort`. If they are jobs that have finished, use `rollout promote`"
            )
        }
        Obstacle::OutsidePlan(secret, consumer) => {
            format!(
                "{consumer} reads {} only on edges that no stage includes: end the plan with a percentage",
                name(secret)
            )
        }
        Obstacle::NoReader(secret, silent) if silent.is_empty() => {
            format!("no reader of {} is known on any edge", name(secret))
        }
        Obstacle::NoReader(secret, silent) => {
            format!("no reader of {} is known, and there is no report from {}", name(secret), name_edges(silent))
        }
    }
}

/// Describes how a rollout has ended, including the failures that its plan has tolerated.
pub(crate) fn describe_result(end: &RolloutEnd, record: &RolloutRecord) -> String {
    match (end, &record.failures) {
        (RolloutEnd::Completed, Some(failures)) => {
            format!("all stages passed, although {}", describe_failures(failures))
        }
        _ => describe_end(end),
    }
}

fn describe_soak(record: &RolloutRecord, now: UnixMillis) -> String {
    format!("the stage continues for at least another {}", roughly(record.soak_end().since(now)))
}

fn name_edges(edges: &[NodeName]) -> String {
    join_first(&edges.iter().map(ToString::to_string).collect::<Vec<_>>(), EDGES_NAMED)
}

fn add_failures(described: String, record: &RolloutRecord) -> String {
    match &record.failures {
        Some(failures) => format!("{described}; {}", describe_failures(failures)),
        None => described,
    }
}

pub(crate) fn describe_end(end: &RolloutEnd) -> String {
    match end {
        RolloutEnd::Completed => "all stages were healthy".to_owned(),
        RolloutEnd::Untried { consumers } => {
            format!(
                "no stage failed, but the value is untried by {}: it was only written to files, or used by short-lived processes",
                consumers.join(", ")
            )
        }
        RolloutEnd::Promoted { note } => add_note("promoted by an operator", note),
        RolloutEnd::Aborted { note } => add_note("aborted by an operator", note),
        RolloutEnd::Failed(failures) => describe_failures(failures),
        RolloutEnd::Replaced => "another value was written".to_owned(),
        RolloutEnd::RolledBack => "a secret was rolled back".to_owned(),
        RolloutEnd::Deleted => "the value, a secret or the store was deleted".to_owned(),
        RolloutEnd::Moved => "the store was moved to another key domain".to_owned(),
    }
}

/// Describes an event for the audit log.
pub(crate) fn describe_event(event: &RolloutEvent) -> String {
    let list = |texts: Vec<String>| if texts.is_empty() { "none".to_owned() } else { texts.join(",") };
    match event {
        RolloutEvent::Reached { rollout, stage, of, edges } => {
            format!("rollout {rollout} reached stage {stage} of {of} ({edges})")
        }
        RolloutEvent::Paused { rollout, note } => add_note(&format!("rollout {rollout} was paused"), note),
        RolloutEvent::Resumed { rollout, note } => add_note(&format!("rollout {rollout} was resumed"), note),
        RolloutEvent::Ended { rollout, end } if end.is_promotion() => {
            format!("rollout {rollout} is complete: {}", describe_end(end))
        }
        RolloutEvent::Ended { rollout, end } => format!("rollout {rollout} was taken back: {}", describe_end(end)),
        RolloutEvent::DefaultSet { plan } => {
            format!("default stages: {}", list(plan.stages.iter().map(ToString::to_string).collect()))
        }
        RolloutEvent::Labelled { labels } => {
            format!("labels: {}", list(labels.iter().map(|(key, value)| format!("{key}={value}")).collect()))
        }
    }
}

fn describe_failures(Failures { edges, node, consumer, reason }: &Failures) -> String {
    let first = add_note(&format!("{}/{} failed at {node}", consumer.kind, consumer.name), reason);
    if *edges > 1 { format!("{first} (failures at {edges} edges)") } else { first }
}

fn add_note(text: &str, note: &str) -> String {
    if note.is_empty() { text.to_owned() } else { format!("{text}: {note}") }
}
