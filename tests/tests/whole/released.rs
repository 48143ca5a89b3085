//! This build must open the data of every release. Of the names that programs could use in the last release, it must keep
//! those that the changelog does not mention.
//!
//! `tests/released` has a directory for each release. The README there says what the files are, and how the next
//! release adds its own.

mod cluster;
mod requirements;
mod responses;
mod surface;
mod voters;
mod workers;

use std::{
    fs,
    path::{Path, PathBuf},
};

use gateway::GatewayConfig;
use runtime::config::{self, ControlConfig, EdgeConfig, WorkersConfig};
use serde_json::{Value, json};
use state::FEATURE_LEVEL_MIN;
use tests::{
    process::{Ports, until},
    support::dev::Dev,
};
use types::FeatureLevel;

use self::{
    cluster::{Cluster, RELEASED_KEEPER},
    responses::parse_responses,
    workers::check_workers,
};

const RELEASES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/released");

/// A directory of `tests/released`.
struct Release {
    dir: PathBuf,
}

/// Whether this is the oldest release, whose data passes through every migration.
fn is_oldest(release: &Release) -> bool {
    release.dir.ends_with("fc36c43")
}

fn last_release() -> Release {
    Release { dir: Path::new(RELEASES).join(include_str!("../../released/last").trim()) }
}

/// All releases, sorted by name. Each directory is printed as it is yielded, so a failed test shows which release
/// failed.
#[allow(clippy::print_stdout, reason = "it is shown when a test fails")]
fn releases() -> impl Iterator<Item = Release> {
    let entries = fs::read_dir(RELEASES).unwrap();
    let mut dirs: Vec<_> = entries.map(|entry| entry.unwrap().path()).filter(|path| path.is_dir()).collect();
    dirs.sort();
    assert!(!dirs.is_empty(), "tests/released has no release");

    dirs.into_iter().map(|dir| Release { dir }).inspect(|release| {
        println!(
            "The release in {} must keep working.\nIf it does not, upgrades break for users \
             (docs/operations/upgrade.md): fix the product, and leave that directory unchanged.",
            release.dir.display()
        );
    })
}

impl Release {
    fn read(&self, file: &str) -> String {
        let path = self.dir.join(file);
        fs::read_to_string(&path)
            .unwrap_or_else(|error| panic!("{}: {error}; `tests/released/make` writes it", path.display()))
    }

    fn read_level(&self) -> FeatureLevel {
        FeatureLevel::new(self.read("level").trim().parse().unwrap())
    }

    /// Older data raises itself to the minimum level.
    fn find_level_after_upgrade(&self) -> FeatureLevel {
        self.read_level().max(FEATURE_LEVEL_MIN)
    }

    /// Whether this release supports Workers. The first release did not.
    fn has_workers(&self) -> bool {
        self.dir.join("workers.txt").exists()
    }

    fn unpack(&self, file: &str, to: &Path) {
        let tarball = fs::File::open(self.dir.join(file)).unwrap();
        tar::Archive::new(flate2::read::GzDecoder::new(tarball)).unpack(to).unwrap();
    }
}

/// A node that is limited to a lower level stands for one that was not upgraded.
#[tokio::test]
async fn data_below_the_minimum_level_serves_lookups_and_revocations() {
    for release in releases().filter(|release| release.read_level() < FEATURE_LEVEL_MIN) {
        let cluster = Cluster::unpack(&release);
        let _control = cluster.start_control_below_minimum().await;
        let _edge = cluster.start_edge().await;
        wait_for_old_values(&release, &cluster).await;

        let rejected = cluster.cli.pipe(b"four", &["secret", "set", "web/DB"]).await;
        assert!(rejected.code != 0 && rejected.stderr.contains("control-1 (level 10)"), "{rejected:?}");
        let doctor = cluster.cli.try_run(&["doctor", "--format", "json"]).await;
        assert!(doctor.stdout.contains("node_too_old"), "{doctor:?}");
        until("the advice to raise the level", async || {
            let config = cluster.path_string("control.toml");
            let run = cluster.cli.ok(&["server", "config", "check", "--role", "control", &config]).await;
            if run.stderr.contains("raise the cluster to level 11") { Ok(()) } else { Err(run.stderr) }
        })
        .await;

        for revocation in ["token revoke ci", "consumer unbind worker/shop DB --wait"] {
            cluster.cli.ok(&Vec::from_iter(revocation.split(' '))).await;
        }
        assert_ne!(cluster.cli.try_run(&["get", "worker/shop", "DB"]).await.code, 0);
        for revocation in ["consumer delete container/api --yes", "node revoke edge-1 --yes"] {
            cluster.cli.ok(&Vec::from_iter(revocation.split(' '))).await;
        }
    }
}

/// Migrations run when the feature level rises. Their result has to survive a restart and a backup.
#[tokio::test]
async fn old_data_survives_raising_the_feature_level() {
    for release in releases() {
        let cluster = Cluster::unpack(&release);
        let control = cluster.start_control().await;
        let edge = cluster.start_edge().await;
        assert_eq!(cluster.read_level().await, release.find_level_after_upgrade());
        compare_responses(&release, &cluster).await;

        cluster.raise_to_highest_level().await;
        edge.kill();
        control.kill();
        let control = cluster.start_control().await;
        let _edge = cluster.start_edge().await;
        compare_responses(&release, &cluster).await;
        write_and_undelete(&cluster).await;

        // Restoring the release's backup returns the cluster to its first level and the older value, and the edge must follow.
        control.kill();
        let control = cluster.restore_backup("state.cbsnap").await;
        assert_eq!(cluster.read_level().await, release.find_level_after_upgrade());
        wait_for_old_values(&release, &cluster).await;

        cluster.raise_to_highest_level().await;
        cluster.save_backup("raised.cbsnap").await;
        write_and_undelete(&cluster).await;
        control.kill();
        let _restored = cluster.restore_backup("raised.cbsnap").await;
        wait_for_old_values(&release, &cluster).await;
    }
}

#[tokio::test]
async fn data_from_oldest_release_survives_key_rotation() {
    add_keeper_and_rotate([releases().find(is_oldest).unwrap()]).await;
}

#[tokio::test]
async fn heavy_data_from_newer_releases_survives_key_rotation() {
    add_keeper_and_rotate(releases().filter(|release| !is_oldest(release))).await;
}

async fn add_keeper_and_rotate(releases: impl IntoIterator<Item = Release>) {
    for release in releases {
        let cluster = Cluster::unpack(&release);
        let mut control = cluster.start_control().await;
        let edge = cluster.start_edge().await;

        let old_roots = if cluster.has_released_keeper() {
            cluster.raise_to_highest_level().await;
            vec![RELEASED_KEEPER]
        } else {
            // The edge starts without a keeper, and gets its first one during the rotation.
            control.kill();
            cluster.set_keeper("old");
            control = cluster.start_control().await;
            wait_for_keys(&cluster, |status| status["root"]["root_key_epochs"] == 0).await;
            assert!(cluster.cli.ok(&["key", "status"]).await.stdout.contains("destroy it on control-1"));
            vec!["old", "control/identity/root.key"]
        };

        cluster.set_keeper("new");
        let rotated = cluster.cli.ok(&["key", "rotate", "root", "--format", "json"]).await.json();
        assert_eq!(rotated["keepers"]["in_use"], json!({"new": 2}));
        cluster.cli.ok(&["key", "rotate", "kek", "--reseal"]).await;
        let after = cluster.cli.ok(&["key", "status", "--format", "json"]).await.json();
        assert_eq!(after["root"]["root_key_epochs"], 0, "the new epoch is not sealed for the root key");

        edge.kill();
        control.kill();
        for old_root in old_roots {
            fs::remove_file(cluster.path(old_root)).unwrap();
        }
        let control = cluster.start_control().await;
        let _edge = cluster.start_edge().await;
        compare_responses(&release, &cluster).await;
        write_and_undelete(&cluster).await;

        control.kill();
        let _recovered = cluster.start_control_by_recovery_key().await;
        until("the start by the recovery key to be in the audit log", async || {
            let entries = cluster.cli.try_run(&["audit", "list", "--format", "json"]).await.stdout;
            if entries.contains("nodes.start_by_recovery_key") { Ok(()) } else { Err(entries) }
        })
        .await;
    }
}

async fn wait_for_keys(cluster: &Cluster, is_done: impl Fn(&Value) -> bool) -> Value {
    until("the status of the keys", async || {
        let status = cluster.cli.ok(&["key", "status", "--format", "json"]).await.json();
        if is_done(&status) { Ok(status) } else { Err(status.to_string()) }
    })
    .await
}

async fn compare_responses(release: &Release, cluster: &Cluster) {
    let mut differences = String::new();
    for response in parse_responses(&release.read("answers.txt")) {
        differences.extend(response.check(&cluster.cli).await.err());
    }
    differences.extend(check_workers(release, &cluster.socket()).err());
    assert!(differences.is_empty(), "clients see something else than before:{differences}");
}

async fn write_and_undelete(cluster: &Cluster) {
    let written = cluster.cli.pipe(b"four", &["secret", "set", "web/DB", "--wait"]).await;
    assert_eq!(written.code, 0, "writing to the old data failed: {written:?}");
    assert_eq!(cluster.cli.ok(&["get", "worker/shop", "DB", "--raw"]).await.stdout, "four");
    cluster.cli.ok(&["secret", "undelete", "ops/DELETED"]).await;
}

async fn wait_for_old_values(release: &Release, cluster: &Cluster) {
    for lookup in parse_responses(&release.read("answers.txt")).iter().filter(|response| response.is_lookup()) {
        until("the edge to serve the backup's values", async || lookup.check(&cluster.cli).await).await;
    }
    until("the edge to serve the backup's workers", async || check_workers(release, &cluster.socket())).await;
}

#[tokio::test]
async fn dev_cluster_keeps_its_secret_after_upgrade() {
    for release in releases() {
        let mut dev = Dev::new();
        let unpacked = tempfile::tempdir().unwrap();
        release.unpack("data.tar.gz", unpacked.path());
        fs::rename(unpacked.path().join("dev"), dev.path("data")).unwrap();
        fs::rename(unpacked.path().join("dev.toml"), dev.path("contexts.toml")).unwrap();

        let mut ports = Ports::default();
        for file in ["data/control.toml", "data/edge-1.toml"] {
            reassign_ports(Path::new(&dev.path(file)), &mut ports);
        }

        dev.serve().await;
        assert_eq!(dev.cli().ok(&["get", "worker/web", "KEPT", "--raw"]).await.stdout, "kept");

        let authority = runtime::tls::first_certificate(Path::new(&dev.path("data/tls/ca.pem"))).unwrap();
        let remaining =
            x509_parser::parse_x509_certificate(&authority).unwrap().1.validity().time_to_expiration().unwrap();
        assert!(remaining.whole_days() > 3650, "curl would reject the CA after its first 90 days: {remaining}");
    }
}

/// Gives a node new ports. Those in its configuration were free when it was written, and may be taken now.
fn reassign_ports(file: &Path, ports: &mut Ports) {
    let reassign_port = |line: &str| match line.split_once(" = ") {
        Some((key @ ("grpc" | "health"), _)) => format!("{key} = \"{}\"\n", ports.claim().unwrap()),
        _ => format!("{line}\n"),
    };
    let text: String = fs::read_to_string(file).unwrap().lines().map(reassign_port).collect();
    fs::write(file, text).unwrap();
}

#[test]
fn config_files_from_each_release_are_still_accepted() {
    for release in releases() {
        for set_optional_keys in [false, true] {
            let errors = [
                check_sample::<ControlConfig>(&release, "control.toml", set_optional_keys),
                check_sample::<EdgeConfig>(&release, "edge.toml", set_optional_keys),
                check_sample::<EdgeConfig>(&release, "relay.toml", set_optional_keys),
                check_sample::<WorkersConfig>(&release, "workers.toml", set_optional_keys),
                check_sample::<GatewayConfig>(&release, "gateway.toml", set_optional_keys),
                check_sample::<agent::RenderConfig>(&release, "render.toml", set_optional_keys),
                check_sample::<rotator::RotatorConfig>(&release, "rotator.toml", set_optional_keys),
            ];

            let rejections: Vec<_> = errors.into_iter().flatten().collect();
            assert!(rejections.is_empty(), "nodes do not start with the old configuration: {}", rejections.join("; "));
        }
    }
}

/// Returns the error, if the release has this sample and it no longer parses.
fn check_sample<C: config::Checks>(release: &Release, file: &str, set_optional_keys: bool) -> Option<String> {
    if !release.dir.join(file).exists() {
        return None;
    }

    let sample = release.read(file);
    let text = if set_optional_keys { uncomment(&sample) } else { sample };
    if set_optional_keys && text.contains("[[keeper]]") {
        // The settings of different keeper kinds are mutually exclusive, so check only their names and types.
        return C::from_toml(&text).err().map(|error| format!("{file}: {error}"));
    }
    config::parse::<C>(Path::new(file), &text).err().map(|error| error.to_string())
}

/// Enables the optional keys of a sample, which are comments without a space after the `#`.
fn uncomment(sample: &str) -> String {
    let line = |line: &str| match line.strip_prefix('#') {
        Some(key) if !key.is_empty() && !key.starts_with(' ') => format!("{key}\n"),
        _ => format!("{line}\n"),
    };
    sample.lines().map(line).collect()
}

#[test]
fn changelog_names_everything_that_the_last_release_had_and_this_build_lacks() {
    let offered = surface::list_surface();
    let changes = include_str!("../../../CHANGELOG.md").split("\n## ").nth(1).unwrap();

    for release in releases().filter(|release| release.read_level() >= last_release().read_level()) {
        let file = release.dir.join("surface.txt");
        if !file.exists() && std::env::var_os("CINNABAR_REGENERATE").is_some() {
            fs::write(&file, offered.iter().map(|line| format!("{line}\n")).collect::<String>()).unwrap();
        }

        let released = release.read("surface.txt");
        let removed = released.lines().filter(|line| !offered.contains(*line));
        let missing: Vec<&str> = removed.filter(|line| !surface::is_announced(line, &offered, changes)).collect();
        assert!(
            missing.is_empty(),
            "programs may depend on these. Put them back, or give the upgrade step in the changelog:\n  {}",
            missing.join("\n  ")
        );
    }
}
