//! Prepares a server to start: opens its keys, and joins its cluster if it has no certificate yet. Only a node without
//! a certificate gets new keys.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use cli_core::{Failure, failed};
use enrol::identity::OwnKeys;
use enrol::{JoinOptions, JoinPin, Layout, NodeKey, OPERATOR_TOKEN_FILE, Proof};
use feed::SigningKey;
use keeper::{KeyName, KeyStore, NodeKeys};
use runtime::{
    DataLock, OsEntropy, RealClock, RealDisk,
    config::{ControlConfig, EdgeConfig, HostPort, Join},
    telemetry::Metrics,
};
use seal::{JoinToken, NodeKeyPair, NodePublicKey};
use seams::{Clock, Disk};
use state::record::NodeRole;
use types::Backoff;
use zeroize::Zeroizing;

use crate::{
    opening::{open_keys, warn_if_left_on_disk},
    rejoining,
};

/// The exponential backoff while polling for the token or pin file.
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(10);
/// How long to wait for a partly written token file to be completed.
const WRITE_TIMEOUT: Duration = Duration::from_secs(1);

const JOIN_TOKEN_LEFT: &str = "its join token is still on disk: delete the file, because an attacker could use a \
     token with remaining uses to join and obtain all keys";
const ROOT_KEY_LEFT: &str = "the root key file can decrypt values without the keeper: move it off this machine, and \
     destroy it once `cinnabar key status` shows that it is no longer used";
const OPERATOR_TOKEN_LEFT: &str =
    "the operator token from the restore is still on disk: delete the file once you have logged in";

/// Opens a control node's keys, and joins it to its cluster unless it is a member already.
pub async fn control(config: &ControlConfig, store: KeyStore, metrics: &Metrics) -> Result<NodeKeys, Failure> {
    let layout = Layout::control(config);
    let data = &config.node.data_dir;
    check_accessible(&layout.tls.cert)?;

    let keys = if layout.is_enrolled() {
        let _lock = lock(data)?;
        open_keys(&store, config.listen.health, metrics).await?
    } else {
        let token = wait_for_token(&token_file(&config.join, &config.join.endpoints, &layout, "control")?).await?;
        control_with_token(config, store, metrics, &token).await?
    };

    warn_if_left_on_disk(&keys, config.join.locate_token().as_deref(), JOIN_TOKEN_LEFT);
    warn_if_left_on_disk(&keys, Some(&config.keys.root), ROOT_KEY_LEFT);
    warn_if_left_on_disk(&keys, Some(&data.join(OPERATOR_TOKEN_FILE)), OPERATOR_TOKEN_LEFT);
    Ok(keys)
}

/// Generates any keys that a control node lacks, and joins it to the cluster.
pub async fn control_with_token(
    config: &ControlConfig,
    store: KeyStore,
    metrics: &Metrics,
    token: &JoinToken,
) -> Result<NodeKeys, Failure> {
    let _lock = lock(&config.node.data_dir)?;
    let store = store.with_new_keys(OwnKeys::generate().map_err(failed)?.encode_for_control());
    let keys = open_keys(&store, config.listen.health, metrics).await?;

    let options = JoinOptions {
        layout: &Layout::control(config),
        proof: Proof::JoinToken(token),
        endpoints: &config.join.endpoints,
        role: NodeRole::Control,
        name: &config.node.name,
        names: &config.certificate_names(),
        replace: false,
        address: Some(&config.advertise()),
        key: &identity_key(&keys)?,
        envelope_key: &envelope_key(&keys)?,
        signing_key: Some(parse_key(&keys, KeyName::Signing, SigningKey::from_file_bytes)?.public()),
        clock: &RealClock::new(),
        entropy: &OsEntropy,
        disk: &RealDisk,
    };
    Box::pin(enrol::join(&options)).await.map_err(failed)?;
    Ok(keys)
}

/// Opens an edge's keys, and joins it to its cluster unless it is a member already.
pub async fn edge(config: &EdgeConfig, store: KeyStore, metrics: &Metrics) -> Result<NodeKeys, Failure> {
    let layout = Layout::edge(config);
    check_accessible(&layout.tls.cert)?;

    if rejoining::is_scheduled(config) {
        let _lock = lock(&config.node.data_dir)?;
        rejoining::erase_former_node(config)?;
    }

    let keys = if layout.is_enrolled() {
        let _lock = lock(&config.node.data_dir)?;
        open_keys(&store, config.listen.health, metrics).await?
    } else if let Some((token_file, pin_file)) = choose_pod_files(config) {
        let pin = wait_for_pin(pin_file).await?;
        edge_with_proof(config, store, metrics, Proof::Pod { token_file, pin }).await?
    } else {
        let role = if config.only_relays() { "relay" } else { "edge" };
        let token = wait_for_token(&token_file(&config.join, &config.join_endpoints(), &layout, role)?).await?;
        edge_with_proof(config, store, metrics, Proof::JoinToken(&token)).await?
    };

    warn_if_left_on_disk(&keys, config.join.locate_token().as_deref(), JOIN_TOKEN_LEFT);
    Ok(keys)
}

/// Generates any keys that an edge lacks, and joins it to the cluster.
pub async fn edge_with_proof(
    config: &EdgeConfig,
    store: KeyStore,
    metrics: &Metrics,
    proof: Proof<'_>,
) -> Result<NodeKeys, Failure> {
    let _lock = lock(&config.node.data_dir)?;
    rejoining::record_proof(config, proof)?;
    let store = store.with_new_keys(OwnKeys::generate().map_err(failed)?.encode_for_edge());
    let keys = open_keys(&store, config.listen.health, metrics).await?;

    let options = JoinOptions {
        layout: &Layout::edge(config),
        proof,
        endpoints: &config.join_endpoints(),
        role: if config.only_relays() { NodeRole::Relay } else { NodeRole::Edge },
        name: &config.node.name,
        names: &config.certificate_names(),
        replace: config.join.replace,
        address: None,
        key: &identity_key(&keys)?,
        envelope_key: &envelope_key(&keys)?,
        signing_key: None,
        clock: &RealClock::new(),
        entropy: &OsEntropy,
        disk: &RealDisk,
    };
    Box::pin(enrol::join(&options)).await.map_err(failed)?;
    Ok(keys)
}

/// Fails if the certificate's path is inaccessible, for example because another user set up the node. Treating the
/// certificate as missing would make the node join a second time.
fn check_accessible(certificate: &Path) -> Result<(), Failure> {
    certificate.try_exists().map(drop).map_err(|error| {
        Failure::failed(format!(
            "cannot access {}: {error}; the data directory must be owned by the user that runs the node (`chown -R`)",
            certificate.display()
        ))
    })
}

/// Returns the files for joining with a Kubernetes pod's token, or `None` if the edge must use a join token instead.
/// The fallback lets the same manifest work before the cluster has an issuer rule that admits edges.
fn choose_pod_files(config: &EdgeConfig) -> Option<(&Path, &Path)> {
    let join = &config.join;
    let (token_file, pin_file) = join.pod_token_file.as_deref().zip(join.pin_file.as_deref())?;
    (pin_file.exists() || join.locate_token().is_none() || rejoining::is_possible(config))
        .then_some((token_file, pin_file))
}

async fn wait_for_pin(file: &Path) -> Result<JoinPin, Failure> {
    let clock = RealClock::new();
    let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
    while matches!(file.try_exists(), Ok(false)) {
        tracing::warn!(
            file = %file.display(),
            "waiting for the cluster's pin: get it from `cinnabar issuer audiences` and write it to this file"
        );
        clock.sleep(backoff.next_pause()).await;
    }

    JoinPin::read(file).map_err(failed)
}

/// Returns the path of the join token. If none is configured, the error explains what to do.
fn token_file(join: &Join, endpoints: &[HostPort], layout: &Layout, role: &str) -> Result<PathBuf, Failure> {
    let no_certificate = format!("this node has no certificate yet ({} does not exist)", layout.tls.cert.display());
    let Some(file) = join.locate_token() else {
        let first = if role == "control" {
            "run `cinnabar cluster init --config FILE` only if this is the first node of a new cluster. To join \
             an existing cluster, even to replace a node that lost its disk, "
        } else {
            ""
        };
        return Err(Failure::failed(format!(
            "{no_certificate}: {first}create a join token with `cinnabar node token create {role}`, save it in a \
             file with mode 0600, and set its path in join.token_file or {}",
            Join::TOKEN_FILE_VARIABLE
        )));
    };

    if endpoints.is_empty() {
        return Err(Failure::failed(format!(
            "{no_certificate}, and join.endpoints is empty: list the cluster's control nodes there, as HOST:PORT"
        )));
    }
    Ok(file)
}

/// Waits until the file has a token, and reads it. The node may be started before somebody writes the token.
async fn wait_for_token(file: &Path) -> Result<JoinToken, Failure> {
    if file.to_str().is_some_and(|text| text.starts_with(JoinToken::PREFIX)) {
        let message = "join.token_file and CINNABAR_JOIN_TOKEN_FILE take the path of a file, not the token itself: \
             save the token in a file with mode 0600";
        return Err(Failure::usage(message));
    }
    if file.is_dir() {
        // Docker creates a directory if the file to be mounted is missing.
        return Err(Failure::usage(format!(
            "{} is a directory, but must be a file containing a join token",
            file.display()
        )));
    }

    let clock = RealClock::new();
    let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
    let mut has_retried = false;
    loop {
        let is_missing = match std::fs::read(file) {
            Ok(found) => Zeroizing::new(found).trim_ascii().is_empty(),
            Err(error) => error.kind() == std::io::ErrorKind::NotFound,
        };
        if !is_missing {
            match enrol::read_token(file) {
                // The file may be only partly written, so retry once.
                Err(_) if !has_retried => {
                    has_retried = true;
                    clock.sleep(WRITE_TIMEOUT).await;
                    continue;
                }
                read => return read.map_err(failed),
            }
        }

        tracing::warn!(
            file = %file.display(),
            "waiting for the join token: create one with `cinnabar node token create` and write it to this file"
        );
        clock.sleep(backoff.next_pause()).await;
    }
}

/// Locks the data directory, so that two processes cannot encrypt the node's keys or join the cluster at the same time.
fn lock(data: &Path) -> Result<DataLock, Failure> {
    RealDisk
        .create_dir_all(data)
        .map_err(|error| Failure::failed(format!("cannot create {}: {error}", data.display())))?;
    DataLock::acquire(data).map_err(failed)
}

fn identity_key(keys: &NodeKeys) -> Result<NodeKey, Failure> {
    NodeKey::parse(&keys.path(KeyName::Identity), keys.get(KeyName::Identity).map_err(failed)?.expose()).map_err(failed)
}

fn envelope_key(keys: &NodeKeys) -> Result<NodePublicKey, Failure> {
    Ok(parse_key(keys, KeyName::Envelope, NodeKeyPair::from_file_bytes)?.public().clone())
}

fn parse_key<T, E: std::fmt::Display>(
    keys: &NodeKeys,
    name: KeyName,
    parse: fn(&[u8]) -> Result<T, E>,
) -> Result<T, Failure> {
    parse(keys.get(name).map_err(failed)?.expose())
        .map_err(|error| Failure::failed(format!("{}: {error}", keys.path(name).display())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inaccessible_certificate_is_not_treated_as_missing() {
        let dir = tempfile::tempdir().unwrap();
        check_accessible(&dir.path().join("node.pem")).unwrap();

        let file = dir.path().join("file");
        std::fs::write(&file, "").unwrap();
        let failure = check_accessible(&file.join("node.pem")).unwrap_err();
        assert!(failure.to_string().contains("chown"), "{failure}");
    }
}
