//! Writes an app's secrets, and waits until they are promoted and live.

use std::time::Duration;

use tokio::time::Instant;
use types::to_millis;
use wire::{reason, v1};

use crate::{
    AppError, Client, ClientError,
    environment::{PATIENCE, read_variable},
};

const WAIT_STEP: Duration = Duration::from_secs(5);

/// Sets secrets of an app: all of them, or none. It returns once the values are promoted and live on every edge.
///
/// For conditions, deletions or many writes, keep a [`Client::from_environment`]. Its [`Client::write_and_wait`] waits as
/// this does, and its [`Client::write_secrets`] does not.
pub async fn write(
    app: &str,
    values: impl IntoIterator<Item = (impl Into<String>, impl Into<Vec<u8>>)>,
) -> Result<v1::WriteSecretsReply, AppError> {
    let store = v1::StoreRef { account: read_variable("CINNABAR_ACCOUNT").unwrap_or_default(), store: app.to_owned() };
    let put = values.into_iter().map(|(name, value)| v1::SecretPut {
        name: name.into(),
        value: value.into(),
        ..Default::default()
    });
    let request = v1::WriteSecretsRequest { store: Some(store), put: put.collect(), ..Default::default() };
    Client::from_environment()?.write_and_wait(request).await
}

impl Client {
    /// Commits a write, and waits until its values are promoted and live. It waits for a rollout as long as that runs,
    /// and for anything else up to a minute.
    pub async fn write_and_wait(&self, request: v1::WriteSecretsRequest) -> Result<v1::WriteSecretsReply, AppError> {
        let store = request.store.clone();
        let mut reply = self.write_secrets(request).await?;
        // A dry run has nothing to wait for.
        let Some(position) = reply.receipt.and_then(|receipt| receipt.position) else { return Ok(reply) };

        let deadline_ms = to_millis(WAIT_STEP);
        let wait = v1::WaitLiveRequest { position: Some(position), deadline_ms, store, rollout: reply.rollout };
        let live = self.keep_waiting(wait).await;
        let live = live.map_err(|error| AppError::Committed { position: position.into(), error: error.into() })?;
        for secret in &mut reply.secrets {
            if let Some(etag) = live.etags.get(&secret.id) {
                secret.etag.clone_from(etag);
            }
        }
        reply.live = Some(live);
        Ok(reply)
    }

    async fn keep_waiting(&self, request: v1::WaitLiveRequest) -> Result<v1::WaitLiveReply, ClientError> {
        let client = self.timeout(2 * WAIT_STEP);
        let mut deadline = Instant::now() + PATIENCE;
        loop {
            let error = match client.wait_live_once(request.clone()).await {
                Ok(reply) => return Ok(reply),
                Err(error) => error,
            };

            let is_outage = error.kind().retryable();
            let may_pass = error.error.reason == reason::COMMITTED_NOT_LIVE || is_outage;
            // A rollout outlasts an outage of the control plane.
            if error.error.reason == reason::ROLLOUT_RUNNING || request.rollout.is_some() && is_outage {
                deadline = Instant::now() + PATIENCE;
            } else if !may_pass || Instant::now() >= deadline {
                return Err(error);
            }
            crate::retry::wait(Duration::from_millis(100)).await;
        }
    }
}
