//! Finds values that were written but have not taken effect, because their rollout did not complete, and plans that
//! cannot work.

use std::collections::BTreeSet;

use state::{
    RecordError, State,
    limits::PAGE_MAX,
    read_all_pages,
    record::{RolloutEnd, SecretRecord},
};
use types::roughly;
use wire::v1::FindingKind;

use crate::{cluster::plan_faults, core::Core};

pub(super) fn list_unfinished(state: &State) -> Result<Vec<(FindingKind, String)>, RecordError> {
    let now = state.last_time();
    let mut cases = Vec::new();

    for (account, id) in state.list_running_rollouts() {
        if let Some(rollout) = state.rollout(account, id)?.filter(|rollout| rollout.is_stuck(now))
            && let Some((first, _)) = rollout.secrets.first()
            && let Some(secret) = state.secret(rollout.store, *first)?
        {
            let name = describe_secret(state, &secret)?;
            let stage = rollout.reach.stage();
            let time = roughly(now.since(rollout.stage_began));
            cases.push((
                FindingKind::RolloutStuck,
                format!("the rollout of {name} has been at stage {stage} for {time}"),
            ));
        }
    }

    let mut reported = BTreeSet::new();
    for (id, version, dropped) in state.list_dropped()? {
        let secret = state.secret(dropped.store, id)?.filter(|secret| secret.newest == version);
        let Some((secret, (rollout, _))) = secret.zip(dropped.rollout) else { continue };
        if state.version(id, &secret, version)?.is_none() {
            continue;
        }

        // An aborted rollout is not a finding, because the operator already knows about it.
        let was_aborted = matches!(
            state.rollout(secret.account, rollout)?.and_then(|it| it.end),
            Some((_, RolloutEnd::Aborted { .. }))
        );
        if !was_aborted && reported.insert(rollout) {
            cases.push((
                FindingKind::RolloutDropped,
                format!("version {version} of {} was rolled back", describe_secret(state, &secret)?),
            ));
        }
    }
    Ok(cases)
}

pub(super) fn list_unusable_plans(core: &Core, state: &State) -> Result<Vec<(FindingKind, String)>, RecordError> {
    let mut cases = Vec::new();
    for store in state.list_stores_with_plan() {
        let Some((record, plan)) = state.store(store)?.zip(state.default_plan(store)?) else { continue };
        let secrets =
            read_all_pages(|after| state.secrets_where(store, after, PAGE_MAX, |id, _| Ok(!state.is_plan_exempt(id))));
        let account = state.account(record.account)?.map(|account| account.name.to_string()).unwrap_or_default();
        for fault in plan_faults::list_faults(core, state, store, &plan, secrets)? {
            cases.push(format!("the default plan of {} in account {account}: {fault}", record.name));
        }
    }

    for (account, id) in state.list_running_rollouts() {
        let Some(rollout) = state.rollout(account, id)? else { continue };
        if state.default_plan(rollout.store)?.as_ref() != Some(&rollout.plan) {
            let faults = plan_faults::list_faults_of_rollout(core, state, &rollout)?;
            cases.extend(faults.into_iter().map(|fault| format!("the plan of rollout {id}: {fault}")));
        }
    }
    Ok(cases.into_iter().map(|seen| (FindingKind::RolloutPlanUnusable, seen)).collect())
}

fn describe_secret(state: &State, secret: &SecretRecord) -> Result<String, RecordError> {
    let store = state.store(secret.store)?.map(|store| store.name.to_string()).unwrap_or_default();
    let account = state.account(secret.account)?.map(|account| account.name.to_string()).unwrap_or_default();
    Ok(format!("{store}/{} in account {account}", secret.name))
}
