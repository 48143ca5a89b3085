//! Compares the project and the environment of an app or a store.

use std::fmt::Display;

use wire::v1::access_step::Request;

use super::Diff;
use crate::{
    model::Place,
    problem::Line,
    step::{Phase, Step},
};

/// `build` makes the request from the new project and environment, and the consent to leave an environment. `None`
/// leaves a part as it is.
pub(super) fn compare(
    diff: &mut Diff<'_>,
    line: Line,
    object: impl Display,
    wanted: &Place,
    current: &Place,
    build: impl Fn(Option<String>, Option<String>, bool) -> Request,
) {
    let name_project = |place: &Place| place.project.clone().map(String::from);
    let label = format!("project of {object}");
    diff.steps.extend(compare_part(line, &label, name_project(wanted), name_project(current), |new| {
        build(Some(new), None, false)
    }));

    if wanted.environment == current.environment {
        return;
    }
    let is_left_open = wanted.name_environment().is_none();
    if let Some(name) =
        current.environment.as_ref().filter(|name| is_left_open && diff.cluster.environments.contains(*name))
    {
        let message = format!("{object} is in the environment {name}: set `environment` to that, or to \"*\" for all");
        return diff.report(line, message);
    }

    let label = format!("environment of {object}");
    let is_boundary = [wanted, current]
        .iter()
        .flat_map(|place| &place.environment)
        .any(|name| diff.cluster.environments.contains(name));
    let step = compare_part(line, &label, wanted.name_environment(), current.name_environment(), |new| {
        build(None, Some(new), is_boundary)
    });
    let caution = is_boundary.then(|| "this changes which edges can decrypt its values".to_owned());
    diff.steps.extend(step.map(|step| step.with_caution(caution)));
}

fn compare_part(
    line: Line,
    label: &str,
    wanted: Option<String>,
    current: Option<String>,
    build: impl Fn(String) -> Request,
) -> Option<Step> {
    match (wanted, current) {
        (Some(value), current) if current.as_ref() != Some(&value) => {
            Some(Step::add(Phase::Configure, line, format!("{label}: {value}"), build(value)).replacing(current))
        }
        (None, Some(value)) => {
            Some(Step::remove(Phase::RemoveAccess, format!("{label}: {value}"), build(String::new())))
        }
        _ => None,
    }
}
