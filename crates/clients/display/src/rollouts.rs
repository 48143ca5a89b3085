//! Describes rollouts and their plans.

use wire::v1::{self, RolloutState};

use crate::format_duration;

pub fn name_state(state: RolloutState) -> &'static str {
    match state {
        RolloutState::Soaking => "soaking",
        RolloutState::Waiting => "waiting",
        RolloutState::Paused => "paused",
        RolloutState::Promoted => "promoted",
        RolloutState::Failed => "failed",
        RolloutState::Aborted => "aborted",
        RolloutState::Overtaken => "overtaken",
        RolloutState::Unspecified => "unknown",
    }
}

/// Describes a plan, as in `canary=true, 10%; 5m each`.
pub fn describe_plan(plan: &v1::RolloutPlan) -> String {
    let mut parts = vec![plan.stages.join(", "), format!("{} each", format_duration(plan.soak_ms))];
    if plan.failures > 1 {
        parts.push(format!("rolls back when {} edges fail", plan.failures));
    }
    if plan.silent_edges > 0 {
        parts.push(format!("silent edges allowed: {}", plan.silent_edges));
    }
    if plan.strict {
        parts.push("strict".to_owned());
    }
    parts.join("; ")
}

pub fn list_stages(rollout: &v1::Rollout) -> &[String] {
    rollout.plan.as_ref().map_or(&[], |plan| plan.stages.as_slice())
}

/// Describes the last stage that was reached, as in `2 of 3 (10%)`.
pub fn describe_stage(rollout: &v1::Rollout) -> String {
    let stages = list_stages(rollout);
    let name = stages.get((rollout.stage as usize).saturating_sub(1)).map_or("", String::as_str);
    format!("{} of {} ({name})", rollout.stage, stages.len())
}

/// Describes the progress of a running rollout, as in `3 of 10 edges, 1 healthy`.
pub fn describe_edges(rollout: &v1::Rollout) -> String {
    let add_up = |count: fn(&v1::RolloutStage) -> u32| rollout.stages.iter().map(count).sum::<u32>();
    let failed = match add_up(|stage| stage.failed) {
        0 => String::new(),
        failed => format!(", {failed} failed"),
    };

    format!(
        "{} of {} edges, {} healthy{failed}",
        add_up(|stage| stage.edges),
        rollout.edges,
        add_up(|stage| stage.healthy)
    )
}

/// Names the first secret, as in `default/DB and others`.
pub fn name_secrets(rollout: &v1::Rollout) -> String {
    let first = rollout.secrets.first().map_or("", |secret| secret.name.as_str());
    format!("{}/{first}{}", rollout.store_name, if rollout.secrets.len() > 1 { " and others" } else { "" })
}

/// Lists the secrets of a rollout whose new version is not known to have been used yet. Example:
/// `DB (worker/pay), API_KEY (no known reader)`.
pub fn describe_untried(rollout: &v1::Rollout) -> Option<String> {
    if rollout.gathering {
        return None;
    }

    let mut untried = Vec::new();
    for secret in rollout.secrets.iter().filter(|secret| secret.untried) {
        let total = secret.untried_by.len() + secret.untried_by_left_out as usize;
        let readers = if total == 0 {
            "no known reader".to_owned()
        } else {
            types::join_first_of(&secret.untried_by, total, total)
        };
        untried.push(format!("{} ({readers})", secret.name));
    }
    if untried.is_empty() { None } else { Some(untried.join(", ")) }
}
