//! Lookups from edges on other machines. Unlike a UNIX socket, a list of addresses or a load balancer leads to several
//! replicas.
//!
//! **Invariants**
//! 1. The client stays with one edge until that edge fails. Edges serve different values during a rollout, and only
//!    the edge that served a value accepts reports on it.
//! 2. Every lookup requires the newest position seen so far, so a failover never goes back in time.
//! 3. Every new connection rereads the CA bundle. A bundle is never taken from an edge.

use std::{io, sync::Arc};

use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};
use http::uri::Authority;
use parking_lot::Mutex;
use rustls::pki_types::{CertificateDer, pem::PemObject};
use types::{ClusterId, prefixes};
use wire::v1;
use zeroize::Zeroizing;

use crate::{Client, Config, Tls, Token, config::Remote, connect::read_subject};

/// Returns the cluster that a PEM CA bundle belongs to.
pub fn find_cluster(ca_pem: &str) -> Option<ClusterId> {
    let mut subjects = CertificateDer::pem_slice_iter(ca_pem.as_bytes())
        .flatten()
        .filter_map(|certificate| read_subject(&certificate));
    subjects.find_map(|subject| subject.strip_prefix("CN=cinnabar ")?.split(' ').find_map(|word| word.parse().ok()))
}

/// Parses a comma-separated list of `https://HOST:PORT` into addresses for [`Config::edges`].
///
/// # Errors
/// Returns a message that does not quote the input.
pub fn parse_edge_urls(urls: &str) -> Result<Vec<String>, &'static str> {
    let parse = |url: &str| {
        let authority: Authority = url.trim().strip_prefix("https://")?.trim_end_matches('/').parse().ok()?;
        let is_valid = authority.port_u16()? != 0 && !authority.host().is_empty() && !url.contains('@');
        is_valid.then(|| authority.to_string())
    };

    let addresses: Option<Vec<_>> = urls.split([',', '\n']).filter(|url| !url.trim().is_empty()).map(parse).collect();
    addresses
        .filter(|all| !all.is_empty())
        .ok_or("write each edge as https://HOST:PORT, and separate several with commas")
}

impl Config {
    /// Reads from remote edges, each given as `HOST:PORT`. The client stays with one edge until it fails, and never
    /// accepts an older position than it has seen, except on [`Client::stream`]. It calls `read_ca` for the PEM CA
    /// bundle whenever it connects.
    ///
    /// # Errors
    /// Returns the error of the first call to `read_ca`.
    pub fn edges(
        addresses: Vec<String>,
        read_ca: impl Fn() -> io::Result<String> + Send + Sync + 'static,
    ) -> io::Result<Self> {
        let config = Self::tls(addresses, Tls { ca_pem: read_ca()?, ..Tls::default() });
        Ok(Self { remote: Some(Arc::new(Remote { read_ca: Box::new(read_ca), newest: Mutex::default() })), ..config })
    }
}

impl Token {
    /// Accepts only a consumer token or a JWT for lookups. A compromised edge could replay any other credential
    /// elsewhere.
    ///
    /// # Errors
    /// Returns a message that does not quote the input.
    pub fn for_edge(text: &str) -> Result<Self, &'static str> {
        let claims =
            text.split('.').nth(1).and_then(|claims| BASE64_URL_SAFE_NO_PAD.decode(claims).ok()).unwrap_or_default();
        let is_for_lookups =
            text.trim().starts_with(prefixes::CONSUMER_TOKEN) || String::from_utf8_lossy(&claims).contains(":lookup\"");

        if is_for_lookups && let Ok(token) = Self::new(Zeroizing::new(text.to_owned())) {
            return Ok(token);
        }
        Err("the token was not sent: an edge takes a consumer token, or a JWT with the audience \
             cinnabar:CLUSTER_ID:lookup")
    }
}

impl Client {
    /// Makes all later lookups require at least this position. This applies only to a client of [`Config::edges`].
    pub fn require_position(&self, position: Option<v1::Position>) {
        if let Some(remote) = self.remote() {
            let mut newest = remote.newest.lock();
            *newest = (*newest).max(position.map(Into::into));
        }
    }

    /// Lets later lookups succeed after a restore has discarded the position that they would require.
    pub(crate) fn forget_position(&self) {
        if let Some(remote) = self.remote() {
            *remote.newest.lock() = None;
        }
    }

    pub(crate) fn raise_freshness(&self, freshness: &mut Option<v1::Freshness>) {
        if let Some(newest) = self.remote().and_then(|remote| *remote.newest.lock()) {
            let wanted = &mut freshness.get_or_insert_default().min_position;
            *wanted = Some(wanted.map_or(newest, |wanted| newest.max(wanted.into())).into());
        }
    }
}
