//! Finds apps that do not get all their variables, and supervisors that cannot restart their commands.

use std::collections::BTreeSet;

use state::{RecordError, State, limits::PAGE_MAX, read_all_pages};
use types::{
    join_first,
    variables::{Status, Variable},
};
use wire::v1::FindingKind;

use crate::core::Core;

const NAMED_MAX: usize = 5;

pub(super) fn list_findings(core: &Core, state: &State) -> Result<Vec<(FindingKind, String)>, RecordError> {
    let mut cases = Vec::new();
    for account in read_all_pages(|after| state.accounts(after, PAGE_MAX, |_| true)) {
        let (account, owner) = account?;
        for app in read_all_pages(|after| state.apps(account, after, PAGE_MAX, |_| true)) {
            let (consumer, app) = app?;
            let name = format!("{consumer} in account {}", owner.name);
            if state.store(app.store)?.is_none() {
                cases.push((FindingKind::AppStoreDeleted, format!("{name} has lost its store")));
            }

            let mut contested = state.variables(&consumer)?;
            contested.retain(Variable::is_contested);
            for (status, outcome) in
                [(Status::Conflict, ""), (Status::Passed, ", and uses the store that had it first")]
            {
                let names = contested.iter().filter(|variable| variable.status == status);
                let names: Vec<_> = names.map(|variable| variable.name.clone()).collect();
                if !names.is_empty() {
                    let seen = format!("{name} has several secrets for {}{outcome}", join_first(&names, NAMED_MAX));
                    cases.push((FindingKind::VariableConflict, seen));
                }
            }
        }
    }

    cases.extend(list_blocked_restarts(core, state)?.into_iter().map(|seen| (FindingKind::RestartBlocked, seen)));
    Ok(cases)
}

fn list_blocked_restarts(core: &Core, state: &State) -> Result<BTreeSet<String>, RecordError> {
    let mut blocked = BTreeSet::new();
    for (node, report) in core.usage.holders.list() {
        let Some(node) = state.node(node)? else { continue };
        if core.clock.monotonic() >= report.expires {
            continue;
        }

        let holders = report.content.holders.iter().filter_map(|entry| entry.holder.as_ref());
        for holder in holders.filter(|holder| holder.restart_blocked) {
            blocked.insert(format!("{} on {} keeps its old values", holder.consumer, node.name));
        }
    }
    Ok(blocked)
}
