//! Joins a server to its cluster before it starts, if it has no certificate yet.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use cli::{Failure, failed};
use enrol::{JoinOptions, Layout};
use feed::SigningKey;
use runtime::{
    DataLock, OsEntropy, RealClock, RealDisk,
    config::{ControlConfig, EdgeConfig, HostPort},
};
use seal::JoinToken;
use seams::{Clock, Disk};
use state::record::NodeRole;
use types::Backoff;
use zeroize::Zeroizing;

/// This variable names the file of the join token. It overrides `join.token_file`.
const TOKEN_FILE_VARIABLE: &str = "CINNABAR_JOIN_TOKEN_FILE";
/// Pauses between two looks for the token's file. Each is twice as long as the one before.
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// A token that is being written is whole after this time.
const WRITTEN_WITHIN: Duration = Duration::from_secs(1);

/// Joins a control node to its cluster, unless it is a member already.
pub async fn control(config: &ControlConfig) -> Result<(), Failure> {
    let layout = Layout::control(config);
    check_visible(&layout.tls.cert)?;
    if layout.is_enrolled() {
        return Ok(());
    }
    let token = token_file(config.join.token_file.as_deref(), &config.join.endpoints, &layout, "control")?;
    let token = wait_for_token(&token).await?;
    let _lock = lock(&config.node.data_dir)?;
    layout.make_folders(&RealDisk).map_err(failed)?;
    let options = JoinOptions {
        layout: &layout,
        token: &token,
        endpoints: &config.join.endpoints,
        role: NodeRole::Control,
        name: &config.node.name,
        names: &config.certificate_names(),
        address: Some(&config.advertise()),
        signing_key: Some(signing_key(&config.keys.signing)?),
        clock: &RealClock::new(),
        entropy: &OsEntropy,
        disk: &RealDisk,
    };
    Box::pin(enrol::join(&options)).await.map(drop).map_err(failed)
}

/// Joins an edge to its cluster, unless it is a member already.
pub async fn edge(config: &EdgeConfig) -> Result<(), Failure> {
    let layout = Layout::edge(config);
    check_visible(&layout.tls.cert)?;
    if layout.is_enrolled() {
        return Ok(());
    }
    let token = token_file(config.join.token_file.as_deref(), config.join_endpoints(), &layout, "edge")?;
    edge_with_token(config, &wait_for_token(&token).await?).await
}

pub async fn edge_with_token(config: &EdgeConfig, token: &JoinToken) -> Result<(), Failure> {
    let _lock = lock(&config.node.data_dir)?;
    let options = JoinOptions {
        layout: &Layout::edge(config),
        token,
        endpoints: config.join_endpoints(),
        role: NodeRole::Edge,
        name: &config.node.name,
        names: &config.certificate_names(),
        address: None,
        signing_key: None,
        clock: &RealClock::new(),
        entropy: &OsEntropy,
        disk: &RealDisk,
    };
    Box::pin(enrol::join(&options)).await.map(drop).map_err(failed)
}

/// Fails if nobody can tell whether the certificate exists. The node may be a member that another user has set up. It must not join again.
fn check_visible(certificate: &Path) -> Result<(), Failure> {
    certificate.try_exists().map(drop).map_err(|error| {
        Failure::failed(format!(
            "cannot access {}: {error}; the data folder has to belong to the user that runs the node (`chown -R`)",
            certificate.display()
        ))
    })
}

/// Returns the file of the join token. The error says what to do if none is named.
fn token_file(configured: Option<&Path>, endpoints: &[HostPort], layout: &Layout, role: &str) -> Result<PathBuf, Failure> {
    let file = runtime::variable(TOKEN_FILE_VARIABLE).map(PathBuf::from).or_else(|| configured.map(Path::to_owned));
    let no_certificate = format!("this node has no certificate yet ({} does not exist)", layout.tls.cert.display());
    let Some(file) = file else {
        let first = if role == "control" {
            "run `cinnabar cluster init --config FILE` only if this is the first node of a new cluster. To join an existing cluster, even to replace a node that lost its disk, "
        } else {
            ""
        };
        return Err(Failure::failed(format!(
            "{no_certificate}: {first}make a join token with `cinnabar node token create {role}`, put it into a file of mode 0600, and name that file in join.token_file or {TOKEN_FILE_VARIABLE}"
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
        let message = "join.token_file and CINNABAR_JOIN_TOKEN_FILE take the path of a file, not the token itself: put the token into a file of mode 0600";
        return Err(Failure::usage(message));
    }
    if file.is_dir() {
        // Docker makes a folder where the file to mount is missing.
        return Err(Failure::usage(format!("{} is a folder, but has to be a file with a join token", file.display())));
    }
    let (clock, mut backoff, mut was_wrong) = (RealClock::new(), Backoff::new(PAUSE_MIN, PAUSE_MAX), false);
    loop {
        let is_missing = match std::fs::read(file) {
            Ok(found) => Zeroizing::new(found).trim_ascii().is_empty(),
            Err(error) => error.kind() == std::io::ErrorKind::NotFound,
        };
        if !is_missing {
            match enrol::read_token(file) {
                // Somebody may be writing the file right now, so look twice.
                Err(_) if !was_wrong => {
                    was_wrong = true;
                    clock.sleep(WRITTEN_WITHIN).await;
                    continue;
                }
                read => return read.map_err(failed),
            }
        }
        tracing::warn!(file = %file.display(), "waiting for the join token: make one with `cinnabar node token create`, and write it to this file");
        clock.sleep(backoff.next_pause()).await;
    }
}

/// Locks the data folder. Otherwise two processes could join from it, and would be two nodes with one folder.
fn lock(data: &Path) -> Result<DataLock, Failure> {
    RealDisk.create_dir_all(data).map_err(|error| Failure::failed(format!("cannot create {}: {error}", data.display())))?;
    DataLock::acquire(data).map_err(failed)
}

/// Returns the public half of the signing key in the file. Creates the key if there is no file.
fn signing_key(path: &Path) -> Result<[u8; 32], Failure> {
    if !path.exists() {
        runtime::write_secret_file(path, &SigningKey::generate(&OsEntropy).to_file_bytes()).map_err(failed)?;
    }
    let bytes = Zeroizing::new(runtime::read_secret_file(path).map_err(failed)?);
    let key = SigningKey::from_file_bytes(&bytes).map_err(|error| Failure::failed(format!("{}: {error}", path.display())))?;
    Ok(key.public())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificate_that_cannot_be_looked_at_is_not_taken_for_absent() {
        let folder = tempfile::tempdir().unwrap();
        check_visible(&folder.path().join("node.pem")).unwrap();
        let file = folder.path().join("file");
        std::fs::write(&file, "").unwrap();
        let failure = check_visible(&file.join("node.pem")).unwrap_err();
        assert!(failure.to_string().contains("chown"), "{failure}");
    }
}
