//! Checks a release's deployed Workers as a runner sees them at the edge. `workers.txt` has one line per Worker, with
//! all its per-Worker secrets:
//!
//! ```text
//! till OWN=own ROTATED=second
//! ```

use std::{collections::BTreeSet, path::Path};

use serde_json::Value;
use tests::support::workers::fetch;

use super::Release;

/// Checks that each Worker is in the edge's plan and reachable, and that its script and secrets can be read.
///
/// # Errors
/// Describes the first thing that differs from the release.
pub(super) fn check_workers(release: &Release, socket: &Path) -> Result<(), String> {
    if !release.has_workers() {
        return Ok(());
    }

    let plan: Value = serde_json::from_str(&fetch(socket, "/v1/workers")?).unwrap();
    for line in release.read("workers.txt").lines() {
        let (name, recorded) = line.split_once(' ').unwrap();
        let mut workers = elements(&plan["accounts"]).flat_map(|account| elements(&account["workers"]));
        let worker = workers.find(|worker| worker["name"] == name && worker["private"] != true);
        let worker = worker.ok_or_else(|| format!("\nthe plan lets nobody reach the worker {name}: {plan}"))?;
        let deployed = elements(&worker["versions"]).find(|version| version["id"] == worker["shares"][0]["version"]);
        let deployed = deployed.ok_or_else(|| format!("\nthe plan lacks the deployed version: {worker}"))?;

        let own = read_own_secrets(socket, deployed)?;
        if own != recorded.split(' ').map(str::to_owned).collect() {
            return Err(format!("\nthe own secrets of {name} are {own:?}, and were {recorded}"));
        }
    }
    Ok(())
}

/// Fetches everything that a version needs to run, and returns its own secrets as `NAME=VALUE`.
fn read_own_secrets(socket: &Path, version: &Value) -> Result<BTreeSet<String>, String> {
    for module in elements(&version["modules"]) {
        fetch(socket, &format!("/v1/workers/modules/{}", module["hash"].as_str().unwrap()))?;
    }

    let mut own = BTreeSet::new();
    for binding in elements(&version["bindings"]) {
        let Some(path) = binding["path"].as_str() else { continue };
        let value = fetch(socket, path)?;
        if binding["type"] == "own_secret" && binding["withdrawn"] != true {
            own.insert(format!("{}={value}", binding["name"].as_str().unwrap()));
        }
    }
    Ok(own)
}

fn elements(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}
