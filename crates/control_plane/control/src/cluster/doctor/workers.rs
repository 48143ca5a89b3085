//! Finds Workers that are not running their latest code or per-Worker secrets.

use state::{RecordError, State, record::WorkerTarget};
use wire::v1::FindingKind;

use crate::cluster::runners::Runners;

pub(super) fn list_outdated(state: &State, runners: &Runners) -> Result<Vec<(FindingKind, String)>, RecordError> {
    let mut cases = Vec::new();
    for account in state.accounts_with_workers() {
        let runners = runners.of_account(account);
        let owner = state.account(account)?.map(|record| record.name.to_string());

        for (worker, record) in state.workers(account)? {
            let name = format!("Worker {worker} in account {}", owner.as_deref().unwrap_or_default());
            if let Some(edge) = runners.find_stand_in(state, account, &worker)? {
                let edge = state.node(edge)?.map_or_else(|| edge.to_string(), |node| node.name.to_string());
                cases.push((
                    FindingKind::WorkerNotStarting,
                    format!("{name} fails to start on {edge}, so an older version is serving"),
                ));
            }

            for deployed in record.deployed() {
                let Some(found) = state.worker_version(account, &worker, deployed)? else { continue };
                if let Ok(chosen) = state.choose_own_store(account, &worker, &found.content)?
                    && found.content.own_values().any(|(_, (store, ..))| Some(store) != chosen.id)
                    && let Some(environment) = chosen.place.environment
                {
                    let seen = format!("{name} is in the environment {environment}, but its own secrets are not");
                    cases.push((FindingKind::WorkerSecretMisplaced, seen));
                }

                for binding in found.content.bindings {
                    if let WorkerTarget::OwnSecret { store, secret, version } = binding.target
                        && state.secret(store, secret)?.is_some_and(|record| record.current != version)
                    {
                        cases.push((
                            FindingKind::WorkerSecretOutdated,
                            format!("{name} is running with an outdated value of {}", binding.name),
                        ));
                    }
                }
            }
        }
    }
    Ok(cases)
}
