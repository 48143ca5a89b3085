//! The planned procedures of `docs/operations`. Each test runs some of them on its own cluster.

use std::fs;

use tests::{
    process::{Fleet, FleetOptions, Role, until},
    support::fleet::{log, other_controls, text, until_diagnosed, until_healthy},
};

use super::{EDGES, Site, edit, json, log_in, log_in_as_new, troubleshooting, until_certified, with_held_sockets};

#[tokio::test(flavor = "multi_thread")]
async fn heavy_documented_routine_procedures_work_under_load() {
    let mut site = Site::start(2, with_held_sockets()).await;
    site.run("Reload rules", reload_rules).await;
    site.run_with_edge_restarts("Restart nodes", restart_nodes).await;
    site.run("Back up, and verify the backup", back_up).await;
    site.run("Replace a control node", replace_control_node).await;
    site.run("The certificate authority", replace_authority).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_documented_revocation_procedures_work_under_load() {
    let fleet = Fleet::start(3, 3).await;
    // The writer needs its own token, because the test will revoke the first operator's token as stolen.
    let (_, first) = fleet.credentials();
    log_in_as_new(&fleet, "writer").await;
    let mut site = Site::start_writer(fleet).await;
    log_in(&site.fleet, &first).await;

    site.run("Remove an edge", async |site| remove_edge(&mut site.fleet).await).await;
    site.run("An edge rejects lookups", troubleshooting::rejoin_revoked_edge).await;
    site.run("A node cannot join", troubleshooting::replace_used_join_token).await;
    site.run("After a theft", revoke_stolen_credentials).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_documented_certificate_renewal_works_under_load() {
    const LIFETIME: &str = "lifetime = \"20s\"\n";
    let mut site =
        Site::start(2, FleetOptions { control: format!("\n[certificates]\n{LIFETIME}"), ..FleetOptions::default() })
            .await;

    let steps = async |site: &mut Site| {
        let read = |node: &String| fs::read(site.fleet.data(node).join("identity/node.pem")).unwrap();
        let nodes = [site.fleet.names(Role::Control), site.fleet.names(Role::Edge)].concat();
        // After two renewals, each node's first certificate has expired.
        for _ in 0..2 {
            let before: Vec<_> = nodes.iter().map(read).collect();
            for (node, before) in nodes.iter().zip(before) {
                until(
                    &format!("{node} to renew"),
                    async || {
                        if read(node) != before { Ok(()) } else { Err(String::new()) }
                    },
                )
                .await;
            }
        }

        edit(&site.fleet.config("control-2"), |file| {
            file.replace(LIFETIME, &format!("{LIFETIME}names = [\"second.example\"]\n"))
        });
        site.restart("control-2").await;
    };
    site.run("Certificates", steps).await;
}

async fn reload_rules(site: &mut Site) {
    let rule = format!("\n[[peer]]\nuid = 4242\naccount = \"{}\"\nconsumers = [\"worker/*\"]\n", Fleet::ACCOUNT);
    for edge in EDGES {
        let good = fs::read_to_string(site.fleet.config(edge)).unwrap() + &rule;
        for (file, message) in
            [(good.replace("uid = ", "user = "), "the old rules remain in effect"), (good, "reloaded the rules")]
        {
            fs::write(site.fleet.config(edge), file).unwrap();
            site.fleet.server(edge).reload();
            until(
                message,
                async || {
                    if log(&site.fleet, edge).contains(message) { Ok(()) } else { Err(log(&site.fleet, edge)) }
                },
            )
            .await;
        }
    }
}

async fn restart_nodes(site: &mut Site) {
    site.fleet.cli.ok(&["key", "status"]).await;
    let leader = site.fleet.leader().await;
    for node in [other_controls(&site.fleet, &leader), vec![leader], site.fleet.names(Role::Edge)].concat() {
        site.restart(&node).await;
    }
    until_healthy(&site.fleet).await;
}

async fn back_up(site: &mut Site) {
    let backup = text(&site.fleet.dir().join("monday.cbsnap"));
    let recovery = text(&site.fleet.recovery_key());
    site.fleet.cli.ok(&["backup", "save", &backup]).await;
    let verified = json(&site.fleet, &["backup", "verify", &backup, "--recovery-key-file", &recovery]).await;
    assert_eq!(verified["origin"], "proven by the recovery key");
}

async fn replace_control_node(site: &mut Site) {
    let fleet = &mut site.fleet;
    let lost = fleet.leader().await;
    fleet.kill(&lost);
    fleet.lose_disk(&lost);
    until_diagnosed(fleet, &[("control_silent", &lost), ("no_spare_voter", "")]).await;

    fleet.cli.ok(&["cluster", "remove", &lost, "--yes"]).await;
    fleet.cli.ok(&["node", "revoke", &lost, "--yes"]).await;
    until_certified(fleet).await;
    fleet.add_voter_in_place_of(&lost, "control-4").await;
    until_healthy(fleet).await;
}

async fn replace_authority(site: &mut Site) {
    let fleet = &site.fleet;
    until("the authority before the last one to be dropped", async || {
        let shown = json(fleet, &["cluster", "ca", "show"]).await;
        if shown["authorities"].as_array().unwrap().len() == 1 { Ok(()) } else { Err(shown.to_string()) }
    })
    .await;

    fleet.cli.ok(&["cluster", "ca", "rotate", "--keep", "24h", "--yes"]).await;
    until_certified(fleet).await;
    fleet.cli.ok(&["cluster", "ca", "finish", "--yes"]).await;
}

pub(super) async fn remove_edge(fleet: &mut Fleet) {
    fleet.cli.ok(&["node", "remove", "edge-3", "--yes"]).await;
    fleet.until_health("edge-3", "/readyz", 503).await;
}

/// Revokes everything that a stolen machine held: an edge, a consumer's token and the first operator's token.
async fn revoke_stolen_credentials(site: &mut Site) {
    let fleet = &mut site.fleet;
    let (token, _) = fleet.operator().consumer_token().await;
    log_in_as_new(fleet, "ops").await;

    fleet.cli.ok(&["token", "revoke", "first-operator"]).await;
    fleet.cli.ok(&["consumer", "token", "revoke", "worker/web", &token]).await;
    fleet.cli.ok(&["node", "revoke", "edge-3", "--yes"]).await;
    fleet.until_health("edge-3", "/readyz", 503).await;

    fleet.cli.ok(&["audit", "list", "--principal", "first-operator", "--since", "2d"]).await;
    fleet.cli.ok(&["backup", "save", &text(&fleet.dir().join("after.cbsnap"))]).await;
    fleet.cli.ok(&["node", "exposure", "edge-3"]).await;
}
