//! Manual and scheduled backups, and a restore under running edges.

use std::{fs, os::unix::fs::PermissionsExt, path::Path};

use runtime::RealClock;
use seal::RecoveryKey;
use seams::Clock;
use tests::{
    drill_parameter,
    process::{Fleet, FleetOptions, Role, Tier, until},
    support::{
        fleet::{
            client_without_retries, config_value, context, contexts, join_tokens, other_controls, position_of, text,
        },
        restores::{restore_node, restore_on_hold, take_over},
    },
};
use types::{Generation, Position};
use wire::v1;

use super::rotation::{fill_store, make_room, value_of};

/// Number of backups that the schedule keeps.
const BACKUPS_KEPT: usize = 2;

/// The backups that the schedule has left in a directory, oldest first.
fn list_backups(dir: &Path) -> Vec<String> {
    let names = fs::read_dir(dir).into_iter().flatten().flatten().map(|file| file.file_name().into_string().unwrap());
    let mut names: Vec<_> = names.filter(|name| name.ends_with(".cbsnap") && !name.starts_with('.')).collect();
    names.sort();
    names
}

/// Returns the report of `backup verify` with the recovery key, or `None` if retention has already deleted the
/// backup.
async fn verify_backup(fleet: &Fleet, file: &Path) -> Option<serde_json::Value> {
    let file = text(file);
    let recovery = text(&fleet.recovery_key());
    let run =
        fleet.cli.try_run(&["--format", "json", "backup", "verify", &file, "--recovery-key-file", &recovery]).await;
    if run.stderr.contains("cannot open") { None } else { Some(run.json()) }
}

/// Waits until one of `voters` has saved a scheduled backup. Returns that voter.
async fn until_scheduled_backup(fleet: &Fleet, dir: &Path, voters: &[String]) -> String {
    let nodes = fleet.cli.ok(&["--format", "json", "status"]).await.json()["nodes"].take();

    until(&format!("one of {voters:?} to save by schedule"), async || {
        for name in list_backups(dir).into_iter().rev() {
            let Some(report) = verify_backup(fleet, &dir.join(&name)).await else { continue };
            let saver = nodes.as_array().unwrap().iter().find(|node| node["node_id"] == report["saved_by"]).unwrap();
            if let Some(voter) = voters.iter().find(|voter| saver["node"] == voter.as_str()) {
                return Ok(voter.clone());
            }
        }
        Err(format!("{:?}", list_backups(dir)))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_control_plane_restored_from_backup_replicates_to_edges_that_kept_running() {
    let scheduled = tempfile::tempdir().unwrap();
    let dir = scheduled.path().join("archives");
    let control = format!("\n[backups]\nfolder = \"{}\"\nevery = \"1s\"\nkeep = {BACKUPS_KEPT}\n", dir.display());
    let mut fleet = Fleet::start_with(3, 2, FleetOptions { control, ..FleetOptions::default() }).await;
    let operator = fleet.operator();
    operator.create_bound("KEPT", b"as it was saved").await;
    let saved_at = operator.create_bound("CHANGED", b"before").await;
    operator.until_live(saved_at).await;

    // The voters share the directory, so any one of them saves. If it stops, the others save, and delete its backups.
    let saver = until_scheduled_backup(&fleet, &dir, &fleet.names(Role::Control)).await;
    fleet.stop(&saver).await;
    let newest = list_backups(&dir).pop().unwrap();
    until_scheduled_backup(&fleet, &dir, &other_controls(&fleet, &saver)).await;
    until("the oldest backups to be deleted", async || {
        let left = list_backups(&dir);
        if left.len() <= BACKUPS_KEPT && !left.contains(&newest) { Ok(()) } else { Err(format!("{left:?}")) }
    })
    .await;
    fleet.start_node(&saver).await;

    // A manual backup from a follower must contain every write that was acknowledged before it.
    let follower = other_controls(&fleet, &fleet.leader().await).remove(0);
    let mut known = cli_core::Contexts::load(&contexts(&fleet)).unwrap();
    let follower_context =
        cli_core::Context { control: config_value(&fleet, &follower, "grpc"), members: Vec::new(), ..context(&fleet) };
    known.contexts.insert("follower".to_owned(), follower_context);
    known.save(&contexts(&fleet)).unwrap();

    let follower_backup = fleet.dir().join("follower.cbsnap");
    let (_, acknowledged) = operator.set("KEPT", b"as it was saved").await;
    fleet.cli.ok(&["-c", "follower", "backup", "save", &text(&follower_backup)]).await;
    let report = verify_backup(&fleet, &follower_backup).await.unwrap();
    assert!(
        report["position"].as_str().unwrap().parse::<Position>().unwrap() >= acknowledged,
        "{acknowledged} was acknowledged: {report}"
    );

    // A backup file is private, and is overwritten only with `--force`.
    let backup = fleet.dir().join("yesterday.cbsnap");
    let file = text(&backup);
    let recovery = text(&fleet.recovery_key());
    assert_eq!(join_tokens(&fleet).await, 4);
    fleet.cli.ok(&["backup", "save", &file]).await;
    assert_eq!(fs::metadata(&backup).unwrap().permissions().mode() & 0o777, 0o600);
    let again = fleet.cli.expect(2, &["backup", "save", &file]).await;
    assert!(again.stderr.contains("--force"), "{again:?}");
    let saved = fleet.cli.ok(&["--format", "json", "backup", "save", &file, "--force"]).await;

    // A backup can be verified without a cluster: with no key, with the recovery key, or with a node's own key.
    let plain = fleet.cli.ok(&["backup", "verify", &file]).await;
    assert!(plain.stdout.contains("NOT checked") && plain.stdout.contains("recovery key"), "{plain:?}");
    let node_key = text(&fleet.data("control-1").join("identity/envelope.key"));
    for key in [["--recovery-key-file", &recovery], ["--key-file", &node_key]] {
        let run = fleet.cli.ok(&[&["--format", "json", "backup", "verify", &file][..], &key[..]].concat()).await;
        let report = run.json();
        // Two secrets of this test, and the canary.
        assert_eq!(report["contents"]["secrets"], 3, "{report}");
        assert_eq!(report["contents"]["key_epochs_opened"], report["contents"]["key_epochs"], "{report}");
        let proven = report["origin"] == "proven by the recovery key";
        assert!(
            proven == (key[0] == "--recovery-key-file")
                && (proven || report["origin"].as_str().unwrap().starts_with("NOT proven"))
        );
    }

    let signers = saved.json()["signers"].as_str().unwrap().to_owned();
    let by_signers = fleet
        .cli
        .ok(&["--format", "json", "backup", "verify", &file, "--key-file", &node_key, "--signers", &signers])
        .await;
    assert_eq!(by_signers.json()["origin"], "proven by --signers");
    let other = "0".repeat(64);
    let rejected =
        fleet.cli.expect(1, &["backup", "verify", &file, "--key-file", &node_key, "--signers", &other]).await;
    assert!(rejected.stderr.contains("not signed by the cluster's control nodes"), "{rejected:?}");

    let corrupt = fleet.dir().join("damaged.cbsnap");
    let mut bytes = fs::read(&backup).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(&corrupt, &bytes).unwrap();
    let rejected = fleet.cli.expect(1, &["backup", "verify", &text(&corrupt)]).await;
    assert!(rejected.stderr.contains("is corrupt: "), "{rejected:?}");

    // Make changes that the backup lacks, so that the edges will be ahead of the restored control plane. Revoking a
    // node also starts a new key epoch.
    fleet.add_edge("edge-gone").await;
    fleet.cli.ok(&["node", "revoke", "edge-gone", "--yes"]).await;
    fleet.kill("edge-gone");
    let readers = |fleet: &Fleet| fleet.readers().into_iter().filter(|(name, _)| name != "edge-gone");
    let (_, lost) = operator.set("CHANGED", b"after").await;
    operator.until_live(lost).await;

    let config = text(&fleet.config("control-1"));
    let restore = ["backup", "restore", &file, "--config", &config, "--recovery-key-file", &recovery];
    let not_empty = fleet.cli.expect(2, &restore).await;
    assert!(not_empty.stderr.contains("is not empty"), "{not_empty:?}");
    for control in fleet.names(Role::Control) {
        fleet.kill(&control);
        fleet.lose_disk(&control);
    }

    // A restore with the wrong recovery key or from a corrupt backup fails.
    let other = fleet.dir().join("other.key");
    runtime::write_secret_file(&other, RecoveryKey::generate(&runtime::OsEntropy).unwrap().text().expose().as_bytes())
        .unwrap();
    let wrong = ["backup", "restore", &file, "--config", &config, "--recovery-key-file", &text(&other)];
    let rejected = fleet.cli.expect(1, &wrong).await;
    assert!(rejected.stderr.contains("matches none of the backup's"), "{rejected:?}");
    let broken = ["backup", "restore", &text(&corrupt), "--config", &config, "--recovery-key-file", &recovery];
    fleet.cli.expect(1, &broken).await;
    assert!(!fleet.data("control-1").exists(), "a rejected restore leaves nothing behind");

    restore_node(&mut fleet, "control-1", &[&file]).await;
    let token = fs::read_to_string(fleet.data("control-1").join("operator.token")).unwrap();
    let identity =
        client_without_retries(&fleet, "control-1", Some(token.trim())).who_am_i(v1::WhoAmIRequest {}).await.unwrap();
    assert_eq!(
        (identity.name.as_str(), identity.all_accounts),
        ("recovery", true),
        "whoever has the recovery key gets in"
    );
    // A join token that was used up after the backup was saved must not become valid again.
    assert_eq!(join_tokens(&fleet).await, 0);

    let next_generation = Generation::new(saved_at.generation.get() + 1);
    for (name, reader) in readers(&fleet) {
        let found =
            until(&format!("{name} to follow the new generation"), async || match reader.get("CHANGED").await {
                Ok(found) if position_of(&found).generation == next_generation => Ok(found),
                other => Err(format!("{other:?}")),
            })
            .await;
        assert_eq!(found.value, b"after", "{name} keeps what the backup lacks");
        assert_eq!(reader.get("KEPT").await.unwrap().value, b"as it was saved");
    }

    // The old control node could decrypt the CA's key, and its disk may be in anyone's hands. So a new CA must issue
    // certificates to every node.
    until("the new CA to issue certificates to all nodes", async || {
        let shown = fleet.cli.ok(&["--format", "json", "cluster", "ca", "show"]).await.json();
        let done = shown["exposed"] == false
            && shown["authorities"][0]["number"] == 2
            && shown["behind"] == serde_json::json!([]);
        if done { Ok(()) } else { Err(shown.to_string()) }
    })
    .await;

    // The old control node also had the KEK, so new values are sealed under a new key epoch. The revocation made the second.
    let later = text(&fleet.dir().join("begun.cbsnap"));
    fleet.cli.ok(&["backup", "save", &later]).await;
    let report =
        fleet.cli.ok(&["--format", "json", "backup", "verify", &later, "--recovery-key-file", &recovery]).await.json();
    assert_eq!(
        (&report["contents"]["key_epochs"], &report["contents"]["key_epochs_opened"]),
        (&3.into(), &3.into()),
        "{report}"
    );

    // The restored cluster accepts writes and new nodes, and issues receipts.
    let operator = fleet.operator();
    let position = operator.create_bound("NEW", b"written after").await;
    assert_eq!(position.generation, next_generation);
    operator.until_live(position).await;
    fleet.add_all(&["control-4", "control-5"].map(str::to_owned), &["edge-3".to_owned()]).await;
    for (name, reader) in readers(&fleet) {
        assert_eq!(reader.get_at("NEW", position).await.unwrap().value, b"written after", "{name}");
    }

    fleet.cli.ok(&["cluster", "transfer", "control-4"]).await;
    for node in ["control-1", "control-4", "control-5"] {
        let (_, position) = fleet.operator_at(&[node]).set("NEW", node.as_bytes()).await;
        assert_eq!(position.generation, next_generation);
        for (name, reader) in readers(&fleet) {
            assert_eq!(reader.get_at("NEW", position).await.unwrap().value, node.as_bytes(), "{name}");
        }
    }

    // A backup of the new generation can be verified like any other.
    let later = text(&fleet.dir().join("later.cbsnap"));
    let saved = fleet.cli.ok(&["--format", "json", "backup", "save", &later]).await.json();
    fleet.cli.ok(&["backup", "verify", &later, "--recovery-key-file", &recovery]).await;

    // A backup can also be verified against the hash of a signer set. The signers from before the restore must be
    // rejected.
    let node_key = text(&fleet.data("control-1").join("identity/envelope.key"));
    let verify = ["backup", "verify", &later, "--key-file", &node_key, "--signers"];
    fleet.cli.ok(&[&verify[..], &[saved["signers"].as_str().unwrap()]].concat()).await;
    fleet.cli.expect(1, &[&verify[..], &[&signers]].concat()).await;
}

/// The first restore takes the secrets from an edge. The second takes them from the backups.
#[tokio::test(flavor = "multi_thread")]
async fn heavy_large_cluster_is_restored_with_keepers_a_relay_and_a_late_edge() {
    let count = drill_parameter("CINNABAR_DRILL_VALUES", 100_000);
    let keeper_dir = tempfile::tempdir().unwrap();
    runtime::write_secret_file(&keeper_dir.path().join("root"), &[7; 32]).unwrap();
    let keeper = format!("\n[[keeper]]\nname = 'root'\nkind = 'file'\npath = {:?}\n", keeper_dir.path().join("root"));
    let options = FleetOptions { control: keeper.clone(), edge: keeper, ..FleetOptions::default() };
    let mut fleet = Fleet::start_with(1, 1, options).await;
    fleet.add_to_tree("relay", Tier::Relay, &[]).await;
    fleet.add_to_tree("far", Tier::Edge, &["relay"]).await;
    let copy = text(&fleet.dir().join("copy")) + "/";
    let save = async |fleet: &Fleet| {
        until("a current copy", async || {
            let run = fleet.cli.try_run(&["backup", "save", &copy, "--once"]).await;
            if run.code == 0 { Ok(()) } else { Err(format!("{run:?}")) }
        })
        .await;
    };
    make_room(&fleet.operator(), count).await;
    save(&fleet).await;
    fill_store(&fleet.operator(), count).await;

    let clock = RealClock::new();
    for source in ["an edge", "the backups"] {
        fleet.stop("edge-1").await;
        let began = clock.monotonic();
        restore_on_hold(&mut fleet, "control-1", &[&copy]).await;
        let held = clock.monotonic();
        take_over(&mut fleet, "control-1", &["--confirm-access"]).await;
        let taken = clock.monotonic();
        fleet.start_node("edge-1").await;

        let position = fleet.operator().create_bound(&source.replace(' ', "_"), b"written after").await;
        fleet.operator().until_live(position).await;
        println!(
            "{count} secrets from {source}: on hold after {:.1?}, taken over after {:.1?}, live after {:.1?}",
            held - began,
            taken - began,
            clock.monotonic() - began
        );
        for edge in ["edge-1", "far"] {
            let reader = fleet.reader(edge);
            for number in (0..count).step_by(97) {
                let wanted = v1::Wanted { binding: "ALL".into(), secret: format!("S{number}"), ..Default::default() };
                let request = v1::GetRequest { wanted: Some(wanted), ..reader.request("ALL") };
                assert_eq!(reader.client.get(request).await.unwrap().value, value_of(number), "at {edge}");
            }
        }
        save(&fleet).await;
    }
}
