//! The recovery procedures of `docs/operations`. Each injects its fault first, and runs `doctor` if the page does.

use std::{fs, os::unix::fs::PermissionsExt};

use tests::{
    process::{Fleet, FleetOptions, Ports, Role, WallClock, until},
    support::{
        fleet::{log, other_controls, restore_disk_image, save_disk_image, text, until_diagnosed, until_healthy},
        restores::{restore_from_data, restore_node},
    },
};

use super::{
    Drill, EDGES, Site, edit, json, log_in, log_in_as_new, operating::remove_edge, until_certified, with_held_sockets,
};

#[tokio::test(flavor = "multi_thread")]
async fn heavy_runbooks_fix_token_disk_and_clock_problems() {
    let mut site = Site::start(2, FleetOptions::default()).await;
    site.run("No token works", recover_token).await;
    site.run("Verification failures: a voter with an older disk", start_voter_with_older_disk).await;

    let nodes = [other_controls(&site.fleet, &site.fleet.leader().await).remove(0), "edge-2".to_owned()];
    let clocks = nodes.each_ref().map(|node| WallClock::new(site.fleet.dir(), node));
    for (node, clock) in nodes.iter().zip(&clocks) {
        site.fleet.set_environment(&clock.environment().each_ref().map(|(name, value)| (*name, value.as_str())));
        site.restart(node).await;
    }
    site.fleet.cli.ok(&["cluster", "transfer", &nodes[0]]).await;

    let skew_clocks = async |site: &mut Site| {
        for clock in &clocks {
            clock.set_ahead(3600);
        }
        until_diagnosed(&site.fleet, &[("clock_wrong", &nodes[0]), ("clock_wrong", &nodes[1])]).await;
        site.writers.until_acknowledged(5).await;

        for clock in &clocks {
            clock.set_ahead(0);
        }
        until_healthy(&site.fleet).await;
    };
    site.run("Clock skew", skew_clocks).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_documented_recovery_from_temporary_outages_works() {
    let mut site = Site::start(2, FleetOptions::default()).await;
    site.run("A control node is down", restart_lost_leader).await;
    site.run("No quorum", restart_lost_quorum).await;
    site.run("An edge is disconnected, and waiting for it times out", reconnect_edge).await;
    site.run("A node does not start", fix_key_permissions).await;
    site.run("Find a call in the logs", find_call).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_runbooks_fix_keeper_and_address_problems() {
    let roots = tempfile::tempdir().unwrap();
    for node in ["control-1", "control-2", "control-3"].into_iter().chain(EDGES) {
        runtime::write_secret_file(&roots.path().join(node), &[7; 32]).unwrap();
    }
    let keeper =
        format!("\n[[keeper]]\nname = \"file\"\nkind = \"file\"\npath = \"{}/{{node}}\"\n", roots.path().display());
    let mut site =
        Site::start(2, FleetOptions { control: keeper.clone(), edge: keeper, direct: true, ..with_held_sockets() })
            .await;

    let fix_keeper = async |site: &mut Site| {
        let root = roots.path().join("control-2");
        let away = roots.path().join("away");
        fs::rename(&root, &away).unwrap();
        // A rotation makes the node call its keeper now, instead of at the hourly test.
        site.fleet.cli.ok(&["key", "rotate", "root", "--no-wait"]).await;
        until_diagnosed(&site.fleet, &[("keeper_fails", "control-2")]).await;

        fs::rename(&away, &root).unwrap();
        site.fleet.cli.ok(&["server", "keeper", "test", "--config", &text(&site.fleet.config("control-2"))]).await;
        until_healthy(&site.fleet).await;
    };
    site.run("A keeper fails", fix_keeper).await;

    let mut ports = Ports::default();
    site.run_with_edge_restarts("Control nodes have new addresses", async |site| move_quorum(site, &mut ports).await)
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_documented_recovery_from_quorum_loss_works() {
    let mut site = Site::start(2, FleetOptions::default()).await;
    let steps = async |site: &mut Site| {
        let fleet = &mut site.fleet;
        let leader = fleet.leader().await;
        let [follower, survivor] = other_controls(fleet, &leader).try_into().unwrap();

        // Kill the other follower first, so that every acknowledged write must have reached the survivor.
        fleet.kill(&follower);
        site.writers.until_acknowledged(10).await;
        fleet.kill(&leader);
        fleet.lose_disk(&follower);
        fleet.lose_disk(&leader);
        until_diagnosed(
            fleet,
            &[("no_majority", &survivor), ("control_silent", &follower), ("control_silent", &leader)],
        )
        .await;

        fleet.stop(&survivor).await;
        restore_from_data(fleet, &survivor).await;
        finish_recovery(fleet).await;
    };
    site.run("Recover from quorum loss: two of three control nodes destroyed", steps).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_documented_restore_of_a_lost_control_plane_works() {
    let Site { mut fleet, mut writers } = Site::start(2, FleetOptions::default()).await;
    let drill = Drill::begin("Restore a lost control plane: all three destroyed", &fleet, &writers);
    writers.until_acknowledged(10).await;
    let backup = text(&fleet.dir().join("last.cbsnap"));
    fleet.cli.ok(&["backup", "save", &backup]).await;
    writers.until_acknowledged(20).await;

    for node in fleet.names(Role::Control) {
        fleet.kill(&node);
    }
    restore_node(&mut fleet, "control-1", &[&backup]).await;
    finish_recovery(&mut fleet).await;

    let lost = drill.end_with_losses(&fleet, &mut writers).await;
    assert!(lost <= 1, "only a write on its way to the edges may be lost, but {lost} were");
}

/// Adds two control nodes to the restored one.
async fn finish_recovery(fleet: &mut Fleet) {
    fleet.cli.ok(&["whoami"]).await;
    until_certified(fleet).await;

    fleet.add_all(&["control-4", "control-5"].map(str::to_owned), &[]).await;
    until_healthy(fleet).await;
}

async fn recover_token(site: &mut Site) {
    let fleet = &site.fleet;
    log_in_as_new(fleet, "lost").await;
    fleet.cli.ok(&["token", "revoke", "lost"]).await;
    assert_ne!(fleet.cli.try_run(&["whoami"]).await.code, 0);

    let recovered = json(fleet, &["token", "recover", "--recovery-key-file", &text(&fleet.recovery_key())]).await;
    log_in(fleet, recovered["token"].as_str().unwrap()).await;
    log_in_as_new(fleet, "ops").await;
}

/// Restarts a voter from an old disk image. The leader changes meanwhile, so only the voter's earlier status reports
/// reveal the disk rollback.
async fn start_voter_with_older_disk(site: &mut Site) {
    let fleet = &mut site.fleet;
    let [node, next] = other_controls(fleet, &fleet.leader().await).try_into().unwrap();
    fleet.stop(&node).await;
    save_disk_image(fleet, &node);
    fleet.start_node(&node).await;
    until_healthy(fleet).await;

    // These writes take three seconds, long enough for several of the voter's once-a-second status reports.
    site.writers.until_acknowledged(30).await;
    restore_disk_image(fleet, &node);
    fleet.cli.ok(&["cluster", "transfer", &next]).await;
    fleet.start_node(&node).await;
    assert!(log(fleet, &node).contains("its Raft log was rolled back"));
    until_healthy(fleet).await;
}

async fn restart_lost_leader(site: &mut Site) {
    let leader = site.fleet.leader().await;
    site.fleet.kill(&leader);
    until_diagnosed(&site.fleet, &[("control_silent", &leader)]).await;
    site.writers.until_acknowledged(10).await;
    site.fleet.start_node(&leader).await;
    until_healthy(&site.fleet).await;
}

async fn restart_lost_quorum(site: &mut Site) {
    let fleet = &mut site.fleet;
    let survivor = fleet.leader().await;
    let lost = other_controls(fleet, &survivor);
    for node in &lost {
        fleet.kill(node);
    }
    until_diagnosed(fleet, &[("no_majority", &survivor), ("control_silent", &lost[0]), ("control_silent", &lost[1])])
        .await;
    fleet.until_health(&survivor, "/readyz", 503).await;

    for node in &lost {
        fleet.start_node(node).await;
    }
    until_healthy(fleet).await;
}

async fn reconnect_edge(site: &mut Site) {
    let fleet = &site.fleet;
    fleet.operator().create_bound("AWAITED", b"one").await;

    fleet.net.isolate("edge-1");
    let waited = fleet.cli.pipe(b"two", &["secret", "set", "default/AWAITED", "--wait", "--timeout", "5s"]).await;
    assert!(waited.code == 7 && waited.stderr.contains("behind: edge-1"), "{waited:?}");
    until_diagnosed(fleet, &[("edge_silent", "edge-1")]).await;
    assert!(log(fleet, "edge-1").contains("the stream was lost"));

    fleet.net.heal();
    until_healthy(fleet).await;
}

async fn fix_key_permissions(site: &mut Site) {
    let fleet = &mut site.fleet;
    let key = fleet.data("control-2").join("identity/node.key");
    fleet.stop("control-2").await;
    fs::set_permissions(&key, fs::Permissions::from_mode(0o644)).unwrap();

    fleet.launch("control-2");
    assert!(!fleet.server("control-2").until_exit().await.success());
    assert!(log(fleet, "control-2").lines().last().unwrap().contains("chmod 600"));
    until_diagnosed(fleet, &[("control_silent", "control-2")]).await;

    fs::set_permissions(&key, fs::Permissions::from_mode(0o600)).unwrap();
    fleet.start_node("control-2").await;
}

async fn find_call(site: &mut Site) {
    let first_write = format!("{:032x}", 1);
    let found = site.fleet.cli.ok(&["audit", "list", "--request", &first_write]).await;
    assert!(found.stdout.contains("set-value"), "{found:?}");
}

async fn move_quorum(site: &mut Site, ports: &mut Ports) {
    let moves = ["control-2", "control-3"]
        .map(|node| (node, site.fleet.address(node).to_string(), ports.claim().unwrap().to_string()));
    let rewrite = |file: String| moves.iter().fold(file, |file, (_, old, new)| file.replace(old, new));

    let controls = site.fleet.names(Role::Control);
    for node in controls.iter().rev() {
        site.fleet.stop(node).await;
    }

    for node in &controls {
        let moved: Vec<_> = moves
            .iter()
            .filter(|(other, ..)| other != node)
            .map(|(other, _, new)| format!("{other} = {new:?}"))
            .collect();
        edit(&site.fleet.config(node), |file| {
            format!("{}\n[voters]\nmoved = {{ {} }}\n", rewrite(file), moved.join(", "))
        });
        site.fleet.launch(node);
    }

    until("the members to know the new addresses", async || {
        let shown = site.fleet.cli.try_run(&["cluster", "status"]).await;
        if moves.iter().all(|(.., new)| shown.stdout.contains(new)) { Ok(()) } else { Err(format!("{shown:?}")) }
    })
    .await;

    for edge in EDGES {
        edit(&site.fleet.config(edge), rewrite);
        site.restart(edge).await;
    }
    until_healthy(&site.fleet).await;
}

pub(super) async fn rejoin_revoked_edge(site: &mut Site) {
    let fleet = &mut site.fleet;
    assert!(fleet.server("edge-3").health("/readyz").unwrap().1.contains("this node is revoked"));
    fleet.stop("edge-3").await;
    fleet.lose_disk("edge-3");
    fleet.token("edge-3", Role::Edge).await;
    fleet.start_node("edge-3").await;
}

pub(super) async fn replace_used_join_token(site: &mut Site) {
    const REJECTION: &str = "the join token is not valid";
    let fleet = &mut site.fleet;
    remove_edge(fleet).await;
    fleet.stop("edge-3").await;
    fleet.lose_disk("edge-3");

    fleet.launch("edge-3");
    until(
        REJECTION,
        async || {
            if log(fleet, "edge-3").contains(REJECTION) { Ok(()) } else { Err(log(fleet, "edge-3")) }
        },
    )
    .await;

    fleet.kill("edge-3");
    fleet.token("edge-3", Role::Edge).await;
    fleet.start_node("edge-3").await;
}
