//! The second phase of startup, after the port is open. The node waits for the log, bootstraps or verifies the cluster,
//! unlocks its keys, and registers the configured nodes.
//!
//! The port must be open first: other voters need to reach this one to confirm its log, and a joining node needs to
//! learn that it was added. Until startup completes, public services return `unavailable`, and `/readyz` reports what
//! the node is waiting for.

use std::{sync::Arc, time::Duration};

use consensus::ReadError;
use runtime::{
    config::{ControlConfig, NewCluster},
    health::Check,
    jobs::Job,
    listen::ListenerHealth,
};
use seal::{FileRoot, NodePublicKey, RootProvider};
use state::{
    NewNode, State,
    record::{NodeRole, SettingsRecord},
};
use types::NodeId;

use crate::{
    backups, clock,
    cluster::{
        bootstrap::{self, BootstrapOptions},
        elections, former, integrity, issuers, membership, progress, quorum, rollouts,
    },
    core::Core,
    keys::{self, epochs},
    node::{chain_points, error::ControlError, housekeeping},
};

/// The node's membership and other conditions are checked this often.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// What [`bring_up`] needs in addition to [`Core`].
pub(crate) struct Startup {
    pub(crate) config: ControlConfig,
    /// `None` on a node without a root key.
    pub(crate) root: Option<FileRoot>,
    pub(crate) signing_key: [u8; 32],
    pub(crate) register: Vec<NewNode>,
    pub(crate) checks: Checks,
}

/// `/readyz` shows these conditions.
pub(crate) struct Checks {
    pub(crate) member: Check,
    pub(crate) quorum: Check,
    pub(crate) progress: Check,
    pub(crate) clock: Check,
    pub(crate) accepting: Check,
    /// Tracks rejected connections, for the `accepting` check.
    pub(crate) listener_health: ListenerHealth,
    pub(crate) snapshot_file: Check,
    pub(crate) replayed: Check,
    pub(crate) unlocked: Check,
    pub(crate) serving: Check,
}

/// Brings the node up, waiting for its peers for as long as necessary. Fails only if waiting cannot help.
pub(crate) async fn bring_up(core: &Arc<Core>, parts: Startup) -> Result<(), ControlError> {
    let Startup { config, root, signing_key, register, checks } = parts;
    let Checks {
        member,
        quorum,
        progress,
        clock,
        accepting,
        listener_health,
        snapshot_file,
        replayed,
        unlocked,
        serving,
    } = checks;

    membership::watch(core, member.clone());
    quorum::watch(core, quorum.clone());
    progress::watch(core, progress);
    clock::watch(core.clone(), clock);
    watch_resources(core.clone(), accepting, listener_health, snapshot_file);

    wait_for_replay(core, &replayed).await?;

    // A quorum has just confirmed a leader.
    replayed.ready();
    quorum.ready();
    if core.consensus.membership().is_member(core.node) {
        member.ready();
    }

    // Verify the existing cluster, or bootstrap a new one.
    match core.consensus.local_state().settings()? {
        Some(settings) => {
            verify_cluster(core, &config, &settings)?;
            core.node_keys.forget_bootstrap().await?;
        }
        None => {
            let settings = initial_settings(core, &config.cluster);
            let root = root.as_ref().map(|root| root as &dyn RootProvider);
            let data = &config.node.data_dir;
            bootstrap::bootstrap_cluster(
                core,
                BootstrapOptions { signing_key, settings, root, nodes: &register, data },
            )
            .await?;
        }
    }
    elections::watch(core);
    add_recovery_slot(core).await;

    unlock_keys(core, root.as_ref(), &unlocked);
    // Drop the root key as soon as the node is unlocked (guarantee P10, external root of trust).
    drop(root);

    if core.hold.is_some() {
        let _ = housekeeping::report_address_and_level(core).await;
        core.open();
        serving.ready();
        return Ok(());
    }

    register_configured_nodes(core, &register, &serving).await?;
    // If these fail, jobs retry them and log the error.
    let _ = housekeeping::report_address_and_level(core).await;
    let _ = crate::cluster::level::raise_to_minimum(core).await;
    core.publisher.acks().expect_nodes(list_subscribers(&core.consensus.local_state())?);
    crate::cluster::absences::recall(core, &core.consensus.local_state())?;

    start_jobs(core, &config, unlocked);
    core.open();
    serving.ready();
    Ok(())
}

/// Waits until the log is replayed and confirmed by a quorum.
async fn wait_for_replay(core: &Core, replayed: &Check) -> Result<(), ControlError> {
    loop {
        match core.consensus.recovered().await {
            Ok(()) => return Ok(()),
            Err(ReadError::Unavailable { reason }) => replayed.not_ready(reason),
            Err(error @ ReadError::Stopped(_)) => return Err(error.into()),
        }
    }
}

/// Checks that the stored state belongs to the cluster in this node's certificate, and warns about ignored
/// settings.
fn verify_cluster(core: &Core, config: &ControlConfig, settings: &SettingsRecord) -> Result<(), ControlError> {
    if settings.cluster != core.cluster {
        let path = config.node.data_dir.clone();
        return Err(ControlError::OtherCluster { path, held: settings.cluster, certificate: core.cluster });
    }

    for (key, in_force) in list_ignored_settings(&config.cluster, settings) {
        tracing::warn!(key, in_force, "this setting is ignored: it applies only when a cluster is created");
    }
    Ok(())
}

fn initial_settings(core: &Core, config: &NewCluster) -> SettingsRecord {
    SettingsRecord {
        edge_offline_max_ms: config.edge_offline_max.duration().map(|duration| duration.as_millis() as u64),
        lease_ms: config.lease.as_millis() as u64,
        // Start at the highest feature level that this node supports, because it is the only node so far. Edges that
        // join later have their feature level checked when they subscribe.
        feature_level: core.level_max,
        ..SettingsRecord::defaults(core.cluster)
    }
}

/// Loads the KEKs into the key ring. A failure does not stop startup, because a locked node still serves metadata and
/// the feed.
fn unlock_keys(core: &Core, root: Option<&FileRoot>, unlocked: &Check) {
    match keys::unlock(core, root.map(|root| root as &dyn RootProvider)) {
        Ok(()) => unlocked.ready(),
        Err(error) => {
            tracing::error!(
                error = &error as &dyn std::error::Error,
                "this node is locked: it cannot encrypt or decrypt values"
            );
            unlocked.not_ready("locked: see the log");
        }
    }
}

async fn register_configured_nodes(core: &Core, nodes: &[NewNode], serving: &Check) -> Result<(), ControlError> {
    while let Err(error) = bootstrap::register(core, nodes).await {
        // Retry only if there are other voters, because an election may be in progress. A single voter gains nothing by
        // waiting.
        if core.consensus.membership().voters.len() < 2 {
            return Err(error.into());
        }

        tracing::warn!(error = &error as &dyn std::error::Error, "configured nodes are not registered yet; retrying");
        serving.not_ready("cannot register the configured nodes yet: see this node's log");
        core.clock.sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Starts the background jobs that need the cluster's state.
fn start_jobs(core: &Arc<Core>, config: &ControlConfig, unlocked: Check) {
    let file = config.node.data_dir.join("marks");
    chain_points::restore(&core.publisher, &file);
    core.publisher.watch_for_fork();
    chain_points::start_job(core, file);

    backups::start_jobs(core, config);
    epochs::start_jobs(core, unlocked);
    keys::jobs::start(core);
    housekeeping::start_jobs(core);
    issuers::start_jobs(core, config);
    crate::cluster::vanished::start_jobs(core);
    crate::cluster::absences::start_job(core);
    crate::cluster::node_labels::start_jobs(core);
    rollouts::start_jobs(core);
    former::start_jobs(core);
    integrity::start_jobs(core, config);
}

/// Lists the `[cluster]` settings in the configuration file that are ignored because the cluster has a different value.
/// Returns each name with the cluster's value. Settings left at their default are skipped.
fn list_ignored_settings(config: &NewCluster, settings: &SettingsRecord) -> Vec<(&'static str, String)> {
    let defaults = NewCluster::default();
    let keys = [
        (
            "cluster.edge_offline_max",
            config.edge_offline_max.duration(),
            defaults.edge_offline_max.duration(),
            settings.edge_offline_max_ms,
        ),
        ("cluster.lease", Some(config.lease), Some(defaults.lease), Some(settings.lease_ms)),
    ];

    let mut ignored = Vec::new();
    for (key, configured, default, effective_ms) in keys {
        if configured != default && configured.map(types::to_millis) != effective_ms {
            let effective = effective_ms.map(Duration::from_millis).map_or("never".to_owned(), types::roughly);
            ignored.push((key, effective));
        }
    }
    ignored
}

/// Makes this node's key file decryptable with the recovery key. Call this after the replicated state is loaded,
/// because a node that has just joined or adopted a keeper can get the public recovery key only from there.
async fn add_recovery_slot(core: &Core) {
    let add = async || -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        let Some(recovery) = core.consensus.local_state().recovery()? else { return Ok(()) };
        Ok(core.node_keys.add_recovery_slot(NodePublicKey::decode(&recovery.envelope_key)?).await?)
    };
    if let Err(error) = Box::pin(add()).await {
        tracing::error!(
            error = types::with_causes(&*error),
            "the recovery key cannot decrypt this node's encrypted key file yet"
        );
    }
}

/// Reports rejected connections and failed snapshot writes in `/readyz`. The node stays ready in both cases.
fn watch_resources(core: Arc<Core>, accepting: Check, listener_health: ListenerHealth, snapshot_file: Check) {
    core.jobs.clone().watch(Job::new("check_resources", POLL_INTERVAL), move || {
        match listener_health.describe_recent_rejections() {
            None => accepting.ready(),
            Some(why) => accepting.ready_with_limits(why),
        }

        match core.consensus.status().snapshot_error {
            None => snapshot_file.ready(),
            Some(trouble) => snapshot_file
                .ready_with_limits(format!("the last snapshot write failed, so the Raft log keeps growing: {trouble}")),
        }
    });
}

/// Lists the edges and relays in the registry that are not revoked.
fn list_subscribers(state: &State) -> Result<Vec<NodeId>, state::RecordError> {
    let nodes: Vec<_> = state.each_node().collect::<Result<_, _>>()?;
    Ok(nodes
        .into_iter()
        .filter(|(_, record)| record.revoked.is_none() && record.role != NodeRole::Control)
        .map(|(node, _)| node)
        .collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ignored_settings_warning_skips_default_values() {
        let settings =
            SettingsRecord { lease_ms: 5000, ..SettingsRecord::defaults(types::ClusterId::from_bytes([1; 16])) };
        let config = NewCluster { edge_offline_max: "30d".parse().unwrap(), ..NewCluster::default() };
        assert_eq!(list_ignored_settings(&config, &settings), [("cluster.edge_offline_max", "7 days".to_owned())]);
    }
}
