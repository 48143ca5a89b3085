//! Converts plans between requests and the state. `apply` checks their bounds.

use state::record::{PlanStage, RolloutPlan};
use wire::{defaults, parse::FieldError, v1};

pub(crate) fn parse_plan(message: v1::RolloutPlan) -> Result<RolloutPlan, FieldError> {
    let mut stages = Vec::new();
    for (index, text) in message.stages.iter().enumerate() {
        let Some(stage) = parse_stage(text) else {
            let problem = "must be a label such as canary=true, or a percentage such as 10%";
            return Err(FieldError::new(format!("plan.stages[{index}]"), problem));
        };
        stages.push(stage);
    }

    // Reject a plan that has settings, such as a soak time, but no stages. The value would reach every edge
    // immediately, which the caller cannot have intended.
    if stages.is_empty() && message != v1::RolloutPlan::default() {
        return Err(FieldError::new("plan.stages", "is empty, but the plan has other settings: specify the stages"));
    }

    let soak_ms = if message.soak_ms == 0 { defaults::SOAK_MS } else { message.soak_ms };
    Ok(RolloutPlan {
        stages,
        soak_ms,
        failures: message.failures.max(1),
        silent_edges: message.silent_edges,
        is_strict: message.strict,
    })
}

fn parse_stage(text: &str) -> Option<PlanStage> {
    match text.split_once('=') {
        Some((key, value)) => Some(PlanStage::Label { key: key.to_owned(), value: value.to_owned() }),
        None => Some(PlanStage::Share { percent: text.strip_suffix('%')?.parse().ok()? }),
    }
}

pub(crate) fn show_plan(plan: &RolloutPlan) -> v1::RolloutPlan {
    let RolloutPlan { stages, soak_ms, failures, silent_edges, is_strict } = plan;
    let stages = stages.iter().map(ToString::to_string).collect();
    v1::RolloutPlan { stages, soak_ms: *soak_ms, failures: *failures, silent_edges: *silent_edges, strict: *is_strict }
}
