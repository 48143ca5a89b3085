//! Restores a control node of a [`Fleet`].

use std::fs;

use crate::{
    process::{Fleet, Run, until},
    support::fleet::{contexts, text},
};

/// Kills `node`, moves its data to `NODE.old`, and starts it on hold from a restore with these arguments.
pub async fn restore_on_hold(fleet: &mut Fleet, node: &str, arguments: &[&str]) -> Run {
    fleet.kill(node);
    let old = fleet.data(node).with_extension("old");
    if old.exists() {
        fs::remove_dir_all(&old).unwrap();
    }
    if fleet.data(node).exists() {
        fs::rename(fleet.data(node), old).unwrap();
    }

    let [config, key] = [fleet.config(node), fleet.recovery_key()].map(|path| text(&path));
    let run = fleet
        .cli
        .ok(&[&["backup", "restore", "--config", &config, "--recovery-key-file", &key], arguments].concat())
        .await;
    fleet.launch(node);
    fleet.until_health(node, "/livez", 200).await;
    run
}

/// Runs `cluster take-over` once, with its plan as JSON.
pub async fn try_take_over(fleet: &Fleet, node: &str, options: &[&str]) -> Run {
    let [config, key] = [fleet.config(node), fleet.recovery_key()].map(|path| text(&path));
    let command =
        ["--format", "json", "cluster", "take-over", "--config", &config, "--recovery-key-file", &key, "--yes"];
    fleet.cli.try_run(&[&command, options].concat()).await
}

/// Takes over as soon as the edges have stopped hearing from the former cluster.
pub async fn take_over(fleet: &mut Fleet, node: &str, options: &[&str]) -> Run {
    let run = until("the take-over", async || {
        let run = try_take_over(fleet, node, options).await;
        if run.code == 0 { Ok(run) } else { Err(format!("{run:?}")) }
    })
    .await;
    fleet.until_health(node, "/readyz", 200).await;
    run
}

/// Restores `node` with these arguments and takes over, with operator access confirmed. Returns the take-over's output.
pub async fn restore_node(fleet: &mut Fleet, node: &str, arguments: &[&str]) -> Run {
    restore_on_hold(fleet, node, arguments).await;
    take_over(fleet, node, &["--confirm-access"]).await
}

/// Continues in a new generation from `node`'s own data, as the guide on rollbacks does.
pub async fn restore_from_data(fleet: &mut Fleet, node: &str) -> Run {
    let old = text(&fleet.data(node).with_extension("old"));
    restore_node(fleet, node, &["--from-data", &old]).await
}

/// Waits until `node` issues with the CA of this number, drops all others, and makes the operator trust it.
pub async fn drop_former_authorities(fleet: &Fleet, node: &str, number: u64) {
    until("only the new CA to be trusted", async || {
        let mut stored = cli_core::Contexts::load(&contexts(fleet)).unwrap();
        let bundle = fs::read_to_string(fleet.data(node).join("identity/ca.pem")).unwrap();
        for context in stored.contexts.values_mut() {
            context.ca.clone_from(&bundle);
        }
        stored.save(&contexts(fleet)).unwrap();

        let run = async |arguments: &[&str]| {
            fleet.cli.try_run(&[&["--format", "json", "cluster", "ca"], arguments].concat()).await
        };
        let shown = run(&["show"]).await;
        if shown.code != 0 || shown.json()["authorities"][0]["number"] != number {
            return Err(format!("{shown:?}"));
        }
        if shown.json()["authorities"][1].is_null() {
            let current = fleet.cli.try_run(&["cluster", "ca", "export"]).await;
            let is_in_use = current.stdout.matches("BEGIN").count() == bundle.matches("BEGIN").count()
                && bundle.contains(current.stdout.trim());
            return if is_in_use { Ok(()) } else { Err(format!("{current:?}, but the node has {bundle}")) };
        }
        Err(format!("{:?}", run(&["finish", "--force", "--yes"]).await))
    })
    .await;
}
