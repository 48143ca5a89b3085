//! Describes an app's variables and instances.

use types::{join_first, variables::NameRisk};
use wire::v1::{self, VariableOrigin, VariableStatus};

use crate::{describe_exclusion, format_consumer, holders::describe_holding};

const NAMED_MAX: usize = 10;

/// Returns an app's name as commands take it: without its kind, if that is `worker`.
pub fn name_app(consumer: &v1::ConsumerRef) -> String {
    match consumer.kind() {
        v1::ConsumerKind::Worker => consumer.name.clone(),
        _ => format_consumer(consumer.kind, &consumer.name),
    }
}

pub const fn name_status(status: VariableStatus) -> &'static str {
    match status {
        VariableStatus::Passed => "passed",
        VariableStatus::Conflict => "conflict",
        VariableStatus::Withheld => "withheld",
        VariableStatus::Denied => "denied",
        VariableStatus::Unspecified => "unknown",
    }
}

pub const fn name_origin(origin: VariableOrigin) -> &'static str {
    match origin {
        VariableOrigin::Binding => "binding",
        VariableOrigin::OwnStore => "own",
        VariableOrigin::SharedStore => "shared",
        VariableOrigin::Unspecified => "unknown",
    }
}

pub fn join_sources(sources: &[v1::VariableSource]) -> String {
    join_first(&Vec::from_iter(sources.iter().map(v1::VariableSource::describe)), NAMED_MAX)
}

/// Whether the app could allow this withheld variable.
pub fn can_be_allowed(variable: &v1::AppVariable) -> bool {
    variable.status() == VariableStatus::Withheld
        && variable.sources.iter().all(|source| source.origin() == VariableOrigin::OwnStore)
        && NameRisk::of(&variable.name) != Some(NameRisk::Reserved)
}

/// Says why `app` does not get a variable, and what to do about it. Returns `None` if the app gets it.
pub fn explain_status(app: &str, variable: &v1::AppVariable) -> Option<String> {
    let name = &variable.name;
    Some(match variable.status() {
        VariableStatus::Conflict => format!(
            "{name} is not passed, because several secrets have this name. Delete one, or choose with `cinnabar \
             consumer bind {app} {name}=STORE/NAME`"
        ),
        VariableStatus::Withheld if can_be_allowed(variable) => format!(
            "{name} is withheld, because it changes how programs run. Allow it with `cinnabar app allow {app} \
             --variable {name}`"
        ),
        VariableStatus::Withheld => {
            format!(
                "{name} is withheld, because it changes how programs run. The app cannot allow it from this source: use `exec --map`"
            )
        }
        VariableStatus::Denied => format!(
            "{name} is denied, because {} lacks the app's scope. Add the scope, or delete that secret to get {}",
            join_sources(&variable.sources),
            join_sources(&variable.hidden)
        ),
        VariableStatus::Passed | VariableStatus::Unspecified => return None,
    })
}

/// Lists the reasons why an app may lack variables or have old values, which its table does not show.
pub fn list_notes(reply: &v1::ShowAppReply) -> Vec<String> {
    let mut notes: Vec<String> = reply.exclusions.iter().map(describe_exclusion).collect();
    if !reply.unreadable.is_empty() {
        notes.push(format!(
            "these bindings supply nothing, because their target was deleted or lacks the app's scope: {}",
            join_first(&reply.unreadable, NAMED_MAX)
        ));
    }
    let outdated = reply.outdated_values.iter().map(|value| format!("{}: write it again", value.describe()));
    notes.extend(outdated.take(NAMED_MAX));
    if reply.outdated_values.len() > NAMED_MAX {
        notes.push(format!("{} more old values are contained in others", reply.outdated_values.len() - NAMED_MAX));
    }
    if reply.left_out > 0 {
        notes.push(format!(
            "variables that are not shown, such as from stores that you may not see: {}",
            reply.left_out
        ));
    }
    notes
}

/// Describes what an outdated instance holds, as in `v2 (old)`.
pub fn describe_outdated(entry: &v1::OutdatedHolder) -> String {
    let holder = entry.holder.clone().unwrap_or_default();
    let source = entry.source.as_ref().map_or_else(|| "a secret".to_owned(), v1::VariableSource::describe);
    let held = if let Some(value) = &entry.outdated_value {
        format!("{} (old{})", value.describe_ingredient(), if holder.certain { "" } else { ", uncertain" })
    } else if entry.current_version == 0 {
        format!("{source} (removed)")
    } else if holder.version == 0 {
        "nothing (added since)".to_owned()
    } else if holder.version == entry.current_version && !holder.lost {
        format!("{source} (hidden)")
    } else {
        describe_holding(holder.version, entry.current_version, holder.certain, holder.lost)
    };
    if holder.is_restart_blocked() { format!("{held}, cannot restart") } else { held }
}

/// Says why the lists of outdated and failing instances may be incomplete.
pub fn describe_unreported(reply: &v1::ShowAppReply) -> Option<String> {
    let mut gaps = Vec::new();
    if reply.instances_left_out > 0 {
        gaps.push(format!("{} more entries are not shown", reply.instances_left_out));
    }
    if !reply.unreported.is_empty() {
        gaps.push(format!("instances on these nodes may be missing: {}", join_first(&reply.unreported, NAMED_MAX)));
    }
    crate::non_empty(gaps.join("; "))
}
