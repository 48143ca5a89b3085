//! The line that connects a machine to a cluster. `cluster ca export --command` writes it, and anyone may read it:
//!
//! ```text
//! cinnabar context add prod --control a.example:7400 --ca-fingerprint 9f2c… --no-token && cinnabar context use prod
//! ```

use std::{net::SocketAddr, time::Duration};

use cli_core::{Failure, Session, failed, read_proxy, system::quote_for_shell};
use client::{Client, Config, PinError, Proxy, Tls};
use futures::{StreamExt, stream::FuturesUnordered};
use rustls::pki_types::{CertificateDer, pem::PemObject};
use types::Hash;
use wire::{ErrorKind, reason, v1};

use super::fetch;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const RENEWAL_POLL_INTERVAL: Duration = Duration::from_millis(500);
const RENEWAL_POLLS_MAX: usize = 40;

/// The CAs of a context that is being added.
pub(super) struct NewTrust {
    pub(super) ca: String,
    pub(super) source: TrustSource,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum TrustSource {
    File,
    /// A fingerprint for which the CAs of the context with the same name vouch.
    KnownCluster,
    NewCluster,
}

/// Composes the line for the session's cluster, and tries it. The proxy is left out, because it may have a password.
pub(super) async fn compose(session: &Session, trusted: &v1::ShowAuthorityReply) -> Result<String, Failure> {
    let context = session.context()?;
    let issuing = trusted.authorities.iter().find(|authority| authority.issuing);
    let fingerprint = issuing.map_or("", |authority| &authority.fingerprint).parse().map_err(failed)?;

    let mut addresses = list_addresses(session).await?;
    let proxy = read_proxy(context.proxy.as_deref())?;

    // After a rotation, the nodes need a few seconds to present the new CA.
    let mut polls_left = if trusted.authorities.len() > 1 { RENEWAL_POLLS_MAX } else { 0 };
    while let Err(failure) = fetch_from_any(session, &addresses, fingerprint, proxy.clone()).await {
        if polls_left == 0 || failure.kind() == Some(ErrorKind::Unavailable) {
            return Err(failure);
        }
        polls_left -= 1;
        #[expect(clippy::disallowed_methods, reason = "a command is never simulated")]
        tokio::time::sleep(RENEWAL_POLL_INTERVAL).await;
    }

    if addresses.iter().all(|address| is_loopback(address)) {
        session.out.warn("these addresses work only on this machine: replace them before you share the line");
    } else {
        addresses.retain(|address| !is_loopback(address));
    }

    let own_name = if session.uses_variables() { "default".to_owned() } else { session.context_name()? };
    let name = quote_if_needed(choose_name(&own_name, &addresses[0]));
    let control = quote_if_needed(&addresses.join(","));
    let mut line = format!("cinnabar context add {name} --control {control} --ca-fingerprint {fingerprint}");
    for (option, value) in [("--account", session.account()?), ("--edge", context.edge_urls.join(","))] {
        if !value.is_empty() {
            line += &format!(" {option} {}", quote_if_needed(&value));
        }
    }
    Ok(format!("{line} --no-token && cinnabar context use {name}\n"))
}

/// Lists the context's addresses, and then those of any other control nodes.
async fn list_addresses(session: &Session) -> Result<Vec<String>, Failure> {
    let context = session.context()?;
    let mut addresses = context.addresses();
    if context.token.is_empty() {
        return Ok(addresses);
    }

    for address in fetch::control_addresses(&session.control()?).await?.unwrap_or_default() {
        if !address.is_empty() && !addresses.contains(&address) {
            addresses.push(address);
        }
    }
    Ok(addresses)
}

/// `init` calls every cluster's context `default`, so the lines of two clusters would collide.
fn choose_name<'a>(context: &'a str, address: &'a str) -> &'a str {
    if context == "default" { address.strip_suffix(":7400").unwrap_or(address) } else { context }
}

fn is_loopback(address: &str) -> bool {
    address.starts_with("localhost:") || address.parse().is_ok_and(|address: SocketAddr| address.ip().is_loopback())
}

fn quote_if_needed(word: &str) -> String {
    let is_plain = word.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.,:/".contains(&byte));
    if is_plain { word.to_owned() } else { quote_for_shell(word) }
}

/// Fetches all CAs that the cluster trusts, for the context `name`. The pinned one is not enough during a rotation.
pub(super) async fn fetch_trust(
    session: &Session,
    name: &str,
    addresses: &[String],
    fingerprint: Hash,
) -> Result<NewTrust, Failure> {
    let known = session.contexts()?.contexts.remove(name).unwrap_or_default();
    let proxy = read_proxy(session.global.proxy.as_deref().or(known.proxy.as_deref()))?;
    let pinned = fetch_from_any(session, addresses, fingerprint, proxy.clone()).await?;
    let ca = fetch_bundle(session, addresses, &pinned, proxy.clone()).await?;

    // `ca` proves nothing here: any server can list another cluster's CA, in order to get the context's token.
    let mut is_known = share_authority(&known.ca, &pinned);
    if !is_known && client::find_cluster(&known.ca) == client::find_cluster(&pinned) {
        match fetch_bundle(session, addresses, &known.ca, proxy).await {
            Ok(vouched) => is_known = share_authority(&vouched, &pinned),
            Err(failure) if matches!(failure.reason(), Some(reason::ISSUER_UNKNOWN | reason::CERTIFICATE_INVALID)) => {}
            Err(failure) => return Err(failure),
        }
    }

    Ok(NewTrust { ca, source: if is_known { TrustSource::KnownCluster } else { TrustSource::NewCluster } })
}

/// Fetches the list of CAs, as PEM, from a control node that `trusted` verifies.
async fn fetch_bundle(
    session: &Session,
    addresses: &[String],
    trusted: &str,
    proxy: Option<Proxy>,
) -> Result<String, Failure> {
    let config = Config::tls(addresses.to_vec(), Tls { ca_pem: trusted.to_owned(), ..Tls::default() }).proxy(proxy);
    let config = session.with_retries_until_timeout(config.control_only(), "the control node".to_owned());
    let client = Client::new(config).map_err(cli_core::misused)?;

    Ok(client::merge_authorities(trusted, &client.show_trust(v1::ShowTrustRequest {}).await?))
}

/// Whether two PEM bundles have a certificate in common. Text outside the certificates is ignored.
pub(super) fn share_authority(one: &str, other: &str) -> bool {
    let read = |text: &str| CertificateDer::pem_slice_iter(text.as_bytes()).flatten().collect::<Vec<_>>();
    let others = read(other);
    read(one).iter().any(|certificate| others.contains(certificate))
}

/// Asks all addresses at once, so that a node that is down causes no delay.
async fn fetch_from_any(
    session: &Session,
    addresses: &[String],
    fingerprint: Hash,
    proxy: Option<Proxy>,
) -> Result<String, Failure> {
    let timeout = session.global.timeout.min(CONNECT_TIMEOUT);
    let mut attempts = FuturesUnordered::new();
    for address in addresses {
        let fetch = client::fetch_pinned_authority(address, *fingerprint.as_bytes(), proxy.clone(), timeout);
        attempts.push(async move { fetch.await.map_err(|error| (address, error)) });
    }

    let mut message = "cannot get the cluster's CA by its fingerprint".to_owned();
    let mut has_mismatch = false;
    while let Some(attempt) = attempts.next().await {
        match attempt {
            Ok(authority) => return Ok(authority),
            Err((_, PinError::Config(error))) => return Err(cli_core::misused(error)),
            Err((address, error)) => {
                has_mismatch |= matches!(error, PinError::Mismatch);
                message += &format!("\n  {address}: {}", types::with_causes(&error));
            }
        }
    }

    if !has_mismatch {
        return Err(Failure::with_kind(ErrorKind::Unavailable, message));
    }
    Err(Failure::failed(format!(
        "{message}\n  After a CA rotation, an administrator prints a new line with `cinnabar cluster ca export \
         --command`. Behind a proxy that terminates TLS, use `context add --ca FILE`"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_context_is_named_after_its_address() {
        assert_eq!(choose_name("default", "a.example:7400"), "a.example");
        assert_eq!(choose_name("prod", "a.example:7400"), "prod");
    }

    #[test]
    fn words_that_a_shell_would_expand_are_quoted() {
        let words = ["a.example:7400,b:1", "[fd00::1]:7400", "my $(work)"];
        assert_eq!(words.map(quote_if_needed), ["a.example:7400,b:1", "'[fd00::1]:7400'", "'my $(work)'"]);
    }
}
