//! Finds values that were written but have not taken effect, because their rollout did not complete.

use std::collections::BTreeSet;

use state::{
    RecordError, State,
    record::{RolloutEnd, SecretRecord},
};
use types::roughly;
use wire::v1::FindingKind;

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
        let secret = state
            .secret(dropped.store, id)?
            .filter(|secret| secret.newest == version && secret.version(version).is_some());
        let Some((secret, (rollout, _))) = secret.zip(dropped.rollout) else { continue };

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

fn describe_secret(state: &State, secret: &SecretRecord) -> Result<String, RecordError> {
    let store = state.store(secret.store)?.map(|store| store.name.to_string()).unwrap_or_default();
    let account = state.account(secret.account)?.map(|account| account.name.to_string()).unwrap_or_default();
    Ok(format!("{store}/{} in account {account}", secret.name))
}
