//! Keeps the client's CA bundle current when the cluster rotates its CA.
//!
//! When a response reports another version of the bundle than the client has, the client takes three steps:
//!
//! 1. It fetches the bundle over a connection verified by the old one.
//! 2. It opens a connection verified only by the new bundle, and fetches it again.
//! 3. If both responses match, it [switches](crate::contact) to the new bundle.
//!
//! Edges do not report the bundle, so their clients get a new one from the [`Config::trust_file`], which they poll if
//! [`Config::trust_asked_every`] is set.
//!
//! **Invariants**
//! 1. A bundle from a server is accepted only if it is returned both by a server that the old bundle verifies and by
//!    one that the new bundle verifies. A newer bundle in the file is trusted like configuration.
//! 2. The cluster's bundle replaces one with a higher version too. That one predates a restore, or was forged with a
//!    stolen CA key, and would otherwise stay forever.
//! 3. Only one update runs at a time. After a failure, the next waits [`RETRY_AFTER`].
//!
//! **Limits**
//! - The holder of a former CA's key can impersonate a server and return any bundle, until the client has learned of
//!   the rotation.

use std::{pin::Pin, sync::atomic::Ordering, time::Duration};

use rustls::pki_types::{CertificateDer, pem::PemObject};
use wire::v1;

use crate::{Client, ClientError, Config, ConfigError, Update, find_cluster, retry};

/// Prefixes the bundle's version, on the line before the first certificate. PEM parsers skip that line (RFC 7468,
/// section 2). Nodes write the same format.
const VERSION_PREFIX: &str = "cinnabar-trust-version: ";
/// The timeout for fetching a bundle, and again for verifying it.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay before retrying a failed CA bundle update.
const RETRY_AFTER: Duration = Duration::from_secs(2);

/// Returns the version of a PEM CA bundle. It is 0 if the CA has never been rotated.
pub fn trust_version(text: &str) -> u32 {
    text.lines().find_map(|line| line.strip_prefix(VERSION_PREFIX)?.trim().parse().ok()).unwrap_or(0)
}

/// Encodes a reply's CA bundle as PEM, in the format that nodes use.
pub fn trust_pem(reply: &v1::ShowAuthorityReply) -> String {
    let blocks = reply.authorities.iter().map(|authority| encode_certificate(&authority.certificate));
    std::iter::once(format!("{VERSION_PREFIX}{}\n", reply.version)).chain(blocks).collect()
}

pub(crate) fn encode_certificate(der: &[u8]) -> String {
    let lines = pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF);
    pem::encode_config(&pem::Pem::new("CERTIFICATE", der), lines)
}

/// Returns the cluster's CAs from `reply`, followed by the user's own from `held`. A reply cannot add to the latter,
/// because they are never replaced, and the reply may be forged with a stolen CA key.
pub fn merge_authorities(held: &str, reply: &v1::ShowAuthorityReply) -> String {
    let mut authorities = reply.authorities.clone();
    authorities.retain(|authority| find_cluster(&encode_certificate(&authority.certificate)).is_some());
    let own = trust_pem(&v1::ShowAuthorityReply { version: reply.version, authorities, ..Default::default() });
    own + &select_foreign_authorities(held)
}

/// Returns the certificates that no Cinnabar cluster created, such as the CA of a proxy that terminates TLS.
fn select_foreign_authorities(pem: &str) -> String {
    let certificates = CertificateDer::pem_slice_iter(pem.as_bytes()).flatten();
    certificates.map(|der| encode_certificate(&der)).filter(|block| find_cluster(block).is_none()).collect()
}

impl Client {
    /// Fetches the cluster's CAs. This also works without a token.
    pub async fn fetch_authorities(&self) -> Result<v1::ShowAuthorityReply, ClientError> {
        if self.has_token() {
            Box::pin(self.show_authority(v1::ShowAuthorityRequest {})).await
        } else {
            Box::pin(self.show_trust(v1::ShowTrustRequest {})).await
        }
    }

    /// Waits until no update is running.
    #[cfg(test)]
    pub(crate) async fn wait_for_update(&self) {
        while self.contact().is_updating.load(Ordering::Acquire) {
            tokio::task::yield_now().await;
        }
    }

    /// Fetches the cluster's bundle, and switches to it if it differs.
    async fn update_from_cluster(&self) -> Result<(), UpdateError> {
        let offered = self.limit_for_update().fetch_authorities().await.map_err(UpdateError::NotSent)?;
        if offered.version == self.trust_held() {
            return Ok(());
        }

        // Check that the new bundle works, by fetching it again over a connection that trusts only the new bundle.
        let config = self.contact().config();
        let bundle = merge_authorities(config.bundle(), &offered);
        let config = Config {
            follows_bundle: false,
            trust_file: None,
            trust_asked_every: None,
            on_update: None,
            ..config.with_bundle(&bundle)
        };
        let test_client = self.reconnect_with(config).map_err(UpdateError::Unusable)?;
        let confirmed = test_client.limit_for_update().fetch_authorities().await.map_err(UpdateError::NotProven)?;
        if trust_pem(&confirmed) != trust_pem(&offered) {
            return Err(UpdateError::BundlesDiffer);
        }

        self.contact().switch_bundle(&bundle).map_err(UpdateError::Unusable)?;
        self.save(Update::Authorities(&bundle));
        Ok(())
    }

    fn limit_for_update(&self) -> Self {
        self.impatient().timeout(REQUEST_TIMEOUT)
    }
}

#[derive(Debug, thiserror::Error)]
enum UpdateError {
    #[error("the cluster did not return the CA bundle")]
    NotSent(#[source] ClientError),
    #[error("the new CA bundle is invalid")]
    Unusable(#[source] ConfigError),
    #[error("no server has a certificate from a CA in the new bundle")]
    NotProven(#[source] ClientError),
    #[error("two servers returned different CA bundles")]
    BundlesDiffer,
}

/// Runs one CA bundle update. The future is boxed because it is recursive: it makes calls, and any call can start an
/// update.
pub(crate) fn run_update(client: Client) -> Pin<Box<dyn Future<Output = ()> + Send>> {
    Box::pin(async move {
        let Err(error) = client.update_from_cluster().await else {
            return client.contact().is_updating.store(false, Ordering::Release);
        };

        client.warn(&format!("cannot verify the cluster's new CA yet: {}", types::with_causes(&error)));
        // A call may be waiting for this task.
        tokio::spawn(async move {
            retry::wait(RETRY_AFTER).await;
            client.contact().is_updating.store(false, Ordering::Release);
        });
    })
}

/// Polls the file and the cluster for changes, until the client is dropped.
pub(crate) async fn poll_for_updates(interval: Duration, client: impl Fn() -> Option<Client>) {
    loop {
        retry::wait(interval).await;
        let Some(client) = client() else { return };

        let contact = client.contact();
        if !contact.is_updating.swap(true, Ordering::AcqRel) {
            if let Err(error) = contact.update_from_file() {
                client.warn(&format!("cannot load the CA bundle file: {}", types::with_causes(&error)));
            }
            contact.is_updating.store(false, Ordering::Release);
        }

        // Only the response's metadata is needed.
        let _ = client.timeout(REQUEST_TIMEOUT).show_authority(v1::ShowAuthorityRequest {}).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn foreign_ca_is_kept_from_the_configuration_but_not_taken_from_a_reply() {
        let proxy = encode_certificate(b"the proxy's");
        let planted = v1::Authority { certificate: b"planted".to_vec().into(), ..Default::default() };
        let reply = v1::ShowAuthorityReply { version: 2, authorities: vec![planted], ..Default::default() };

        assert_eq!(
            merge_authorities(&format!("{VERSION_PREFIX}1\n{proxy}"), &reply),
            format!("{VERSION_PREFIX}2\n{proxy}")
        );
    }
}
