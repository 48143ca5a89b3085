//! Compares the variables that two apps get, wherever they come from.

use std::{collections::BTreeMap, sync::Arc};

use state::{BoundSecret, Right, State};
use types::variables::{Source, Status};
use wire::{
    parse::ConsumerTarget,
    v1::{self, VariableRelation},
};

use super::{
    inspect::VARIABLES_MAX,
    view::{SourceView, resolve_pair},
};
use crate::{
    core::Core,
    error::ApiError,
    operations::{
        lists::run_scan,
        operation::{Need, Operation},
        secrets::{comparison::Comparer, promotion::compare_values},
    },
    request::{
        call::Call,
        caller::Caller,
        resolve::{ResolvedApp, parse_required},
    },
};

pub(crate) static COMPARE: Operation<v1::CompareAppsRequest, v1::CompareAppsReply> =
    Operation::read("apps.compare", Need::Of(Right::ReadMetadata), &compare);

async fn compare(
    core: Arc<Core>,
    call: Call,
    message: v1::CompareAppsRequest,
) -> Result<v1::CompareAppsReply, ApiError> {
    let source: ConsumerTarget = parse_required("source", message.source)?;
    let target: ConsumerTarget = parse_required("target", message.target)?;
    let (caller, state) = core.identify_on_newest(&call).await?;
    let (source, target) = resolve_pair(&state, &caller, &source, &target)?;

    run_scan(move || compare_variables(&core, &state, &caller, [&source, &target])).await
}

/// The secrets that supply one name to the source and to the target.
type Pair = [Option<Source<BoundSecret>>; 2];

fn compare_variables(
    core: &Core,
    state: &State,
    caller: &Caller,
    apps: [&ResolvedApp; 2],
) -> Result<v1::CompareAppsReply, ApiError> {
    let mut by_name = BTreeMap::<String, Pair>::new();
    for (side, app) in apps.iter().enumerate() {
        for variable in state.variables(&app.consumer)?.into_iter().filter(|found| found.status == Status::Passed) {
            by_name.entry(variable.name).or_default()[side] = Some(variable.source);
        }
    }

    let views =
        apps.map(|app| SourceView { state, caller, consumer: &app.consumer, own_store: Some(app.record.store) });
    let comparer = Comparer::new(core, state, caller);
    let mut reply = v1::CompareAppsReply::default();
    for (name, pair) in by_name {
        let is_visible =
            views.iter().zip(&pair).any(|(view, source)| source.iter().any(|found| view.sees_source(found)));
        if !is_visible || reply.variables.len() == VARIABLES_MAX {
            reply.left_out += 1;
            continue;
        }

        let show = |side: usize| pair[side].as_ref().map(|source| views[side].show_source(source)).transpose();
        let relation = relate(state, &comparer, &pair)?.into();
        reply.variables.push(v1::ComparedVariable { name, relation, source: show(0)?, target: show(1)? });
    }
    Ok(reply)
}

fn relate(state: &State, comparer: &Comparer<'_>, pair: &Pair) -> Result<VariableRelation, ApiError> {
    let (source, target) = match pair {
        [Some(source), Some(target)] => (&source.secret, &target.secret),
        [Some(_), None] => return Ok(VariableRelation::OnlyInSource),
        [None, _] => return Ok(VariableRelation::OnlyInTarget),
    };

    Ok(match compare_values(state, comparer, source, target.id, &target.record)? {
        _ if source.id == target.id => VariableRelation::SameSecret,
        Some(true) => VariableRelation::Equal,
        Some(false) => VariableRelation::Different,
        None => VariableRelation::NotCompared,
    })
}
