//! Reads the names, scopes and comments of secrets from an API that is shaped like Cloudflare's. No such API returns values.
//!
//! Each page is fetched over a new connection, with HTTP/1.1 over TLS 1.3. A page past the end is an empty list, and clients of that API
//! rely on this.
//!
//! **Invariants**
//! 1. The token goes only to the host that was named, over TLS, and never into an error. Redirections are not followed.
//! 2. Everything from the server has a limit: the bytes of a page, the number of pages, and the length of a message that is shown.
//! 3. No text from the server can control a terminal that shows it.

use std::{fmt, path::Path, sync::Arc, time::Duration};

use http_body_util::{BodyExt, Empty, Limited};
use hyper::{Request, StatusCode, Uri, body::Bytes, client::conn::http1, header};
use hyper_util::rt::TokioIo;
use rustls::{
    ClientConfig, RootCertStore,
    pki_types::{CertificateDer, ServerName, pem::PemObject},
};
use serde::Deserialize;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use wire::ErrorKind;
use zeroize::Zeroizing;

use crate::Failure;

/// Ask for this many secrets a page. The API is not known to return more.
const PAGE_SIZE: usize = 100;
/// Ask for at most this many pages.
const PAGES_MAX: usize = 1000;
/// Refuse a page with more bytes.
const PAGE_BYTES_MAX: usize = 4 << 20;
/// Show at most this many characters of a message from the server.
const MESSAGE_CHARS_MAX: usize = 300;
/// This port is used if the address names none.
const HTTPS: u16 = 443;

/// A secret as the API shows it.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub(crate) struct RemoteSecret {
    pub(crate) name: String,
    /// If the answer has no scopes, or null, the secret follows its store.
    pub(crate) scopes: Option<Vec<String>>,
    pub(crate) comment: Option<String>,
}

/// Every answer has this shape.
#[derive(Deserialize)]
struct Envelope {
    #[serde(default)]
    success: bool,
    #[serde(default)]
    errors: Vec<ApiError>,
    result: Option<Vec<RemoteSecret>>,
}

#[derive(Deserialize)]
struct ApiError {
    #[serde(default)]
    code: i64,
    #[serde(default)]
    message: String,
}

impl RemoteSecret {
    /// Checks the name, and removes control characters from the other texts. A comment keeps its line breaks and tabs.
    fn sanitize(self) -> Result<Self, types::NameError> {
        types::SecretName::new(self.name.as_str())?;
        let scopes = self.scopes.map(|scopes| scopes.iter().map(|scope| without_controls(scope)).collect());
        let comment = self.comment.map(|text| text.chars().filter(|c| !c.is_control() || matches!(c, '\n' | '\t')).collect());
        Ok(Self { name: self.name, scopes, comment })
    }
}

/// Returns the host and port of an API's address, as HOST:PORT.
pub(crate) fn host_and_port(url: &str) -> Option<String> {
    let uri: Uri = url.parse().ok()?;
    let authority = uri.authority()?;
    Some(format!("{}:{}", authority.host(), authority.port_u16().unwrap_or(HTTPS)))
}

/// An API, and the token for it.
pub(crate) struct Api {
    host: String,
    port: u16,
    /// The path before `/accounts`, without a slash at its end.
    base: String,
    token: Zeroizing<String>,
    tls: TlsConnector,
}

impl Api {
    /// Prepares calls to the API at `url`, such as `https://HOST/client/v4`. If `ca` is given, only the authorities in that file are
    /// trusted, not the system's.
    ///
    /// # Errors
    /// [`Failure`] with exit code 2 for a URL that is not `https`, and for certificates that cannot be read.
    pub(crate) fn new(url: &str, ca: Option<&Path>, token: Zeroizing<String>) -> Result<Self, Failure> {
        let refuse = || {
            Failure::usage("--from-api is not an API's address: expected https://HOST[:PORT]/client/v4, without user, password or query")
        };
        let uri: Uri = url.parse().map_err(|_| refuse())?;
        let authority = uri.authority().filter(|authority| !authority.as_str().contains('@')).ok_or_else(refuse)?;
        if uri.scheme_str() != Some("https") || uri.query().is_some() {
            return Err(refuse());
        }
        Ok(Self {
            host: authority.host().trim_start_matches('[').trim_end_matches(']').to_owned(),
            port: authority.port_u16().unwrap_or(HTTPS),
            base: uri.path().trim_end_matches('/').to_owned(),
            token,
            tls: TlsConnector::from(Arc::new(make_tls_config(ca)?)),
        })
    }

    /// Lists all secrets of a store.
    pub(crate) async fn secrets(&self, account: &str, store: &str, timeout: Duration) -> Result<Vec<RemoteSecret>, Failure> {
        for (what, id) in [("account", account), ("store", store)] {
            if id.is_empty() || !id.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_')) {
                return Err(Failure::usage(format!("--from-{what} takes an id of letters and digits, not a name")));
            }
        }
        let all = tokio::time::timeout(timeout, self.fetch_pages(account, store)).await;
        all.unwrap_or_else(|_| {
            Err(Failure::with_kind(ErrorKind::DeadlineExceeded, format!("{} did not answer within {timeout:?}", self.host)))
        })
    }

    async fn fetch_pages(&self, account: &str, store: &str) -> Result<Vec<RemoteSecret>, Failure> {
        let mut all: Vec<RemoteSecret> = Vec::new();
        for page in 1..=PAGES_MAX {
            let path = format!("{}/accounts/{account}/secrets_store/stores/{store}/secrets?page={page}&per_page={PAGE_SIZE}", self.base);
            let mut found = self.fetch_page(&path).await?;
            // An API that ignores `page` would return the same secrets for ever. Stop at a page with nothing new.
            if found.is_empty() || found.iter().all(|one| all.iter().any(|seen| seen.name == one.name)) {
                return Ok(all);
            }
            all.append(&mut found);
        }
        Err(Failure::failed(format!("{} has more than {} secrets in that store", self.host, PAGES_MAX * PAGE_SIZE)))
    }

    async fn fetch_page(&self, path: &str) -> Result<Vec<RemoteSecret>, Failure> {
        let (status, body) = self.send_request(path).await?;
        if status.is_redirection() {
            return Err(Failure::failed(format!(
                "{} answers with a redirect ({status}), which is not followed: check the address in --from-api",
                self.host
            )));
        }
        let envelope: Envelope = serde_json::from_slice(&body).map_err(|_| {
            self.make_failure(
                status,
                "this is not a Secrets Store API response; the address must end with the version, as in https://HOST/client/v4",
            )
        })?;
        match envelope.result {
            Some(result) if envelope.success && status.is_success() => {
                let sanitized = result.into_iter().map(RemoteSecret::sanitize).collect::<Result<_, _>>();
                sanitized.map_err(|error| Failure::failed(format!("{} has a secret whose name cannot be used here: {error}", self.host)))
            }
            _ => {
                let complaints: Vec<_> =
                    envelope.errors.iter().map(|one| format!("{} [code {}]", sanitize_message(&one.message), one.code)).collect();
                Err(self.make_failure(status, &complaints.join("; ")))
            }
        }
    }

    async fn send_request(&self, path: &str) -> Result<(StatusCode, Bytes), Failure> {
        let lost = |step: &str, error: &dyn fmt::Display| {
            Failure::with_kind(ErrorKind::Unavailable, format!("{} at {}:{}: {error}", step, self.host, self.port))
        };
        let name = ServerName::try_from(self.host.clone()).map_err(|error| lost("no such host", &error))?;
        let stream = TcpStream::connect((self.host.as_str(), self.port)).await.map_err(|error| lost("cannot connect", &error))?;
        let stream = self.tls.connect(name, stream).await.map_err(|error| {
            lost("cannot make a trusted TLS 1.3 connection (for a private certificate authority, add --ca FILE)", &error)
        })?;
        let (mut sender, connection) =
            http1::handshake(TokioIo::new(stream)).await.map_err(|error| lost("the HTTP handshake failed", &error))?;
        let mut bearer = header::HeaderValue::try_from(format!("Bearer {}", self.token.as_str()))
            .map_err(|_| Failure::usage("the API token contains invalid characters; was it copied whole, without line breaks?"))?;
        bearer.set_sensitive(true);
        let host = if self.port == HTTPS { self.host.clone() } else { format!("{}:{}", self.host, self.port) };
        let request = Request::get(path)
            .header(header::HOST, host)
            .header(header::AUTHORIZATION, bearer)
            .header(header::ACCEPT, "application/json")
            .header(header::USER_AGENT, concat!("cinnabar/", env!("CARGO_PKG_VERSION")))
            .body(Empty::<Bytes>::new())
            .map_err(|error| Failure::usage(format!("not a valid API path: {error}")))?;
        let exchange = async {
            let response = sender.send_request(request).await.map_err(|error| lost("no answer", &error))?;
            let status = response.status();
            let body = Limited::new(response.into_body(), PAGE_BYTES_MAX).collect().await;
            Ok((status, body.map_err(|error| lost("the answer was cut off or too long", &error))?.to_bytes()))
        };
        // hyper makes progress only while the connection is polled. The connection ends with this exchange.
        tokio::select! {
            biased;
            answer = exchange => answer,
            Err(error) = connection => Err(lost("no answer", &error)),
        }
    }

    /// Makes a failure with the exit code that fits the server's status.
    fn make_failure(&self, status: StatusCode, why: &str) -> Failure {
        let kind = match status.as_u16() {
            401 => ErrorKind::Unauthenticated,
            403 => ErrorKind::Denied,
            404 => ErrorKind::NotFound,
            429 | 500.. => ErrorKind::Unavailable,
            _ => ErrorKind::Internal,
        };
        Failure::with_kind(kind, format!("{} answers {status}: {why}", self.host))
    }
}

/// Makes a text from the server safe for a terminal: it removes control characters and limits the length.
fn sanitize_message(text: &str) -> String {
    without_controls(text).chars().take(MESSAGE_CHARS_MAX).collect()
}

fn without_controls(text: &str) -> String {
    text.chars().filter(|c| !c.is_control()).collect()
}

fn make_tls_config(ca: Option<&Path>) -> Result<ClientConfig, Failure> {
    let mut roots = RootCertStore::empty();
    match ca {
        Some(path) => {
            let refuse = |error: &dyn fmt::Display| Failure::usage(format!("cannot read certificates from {}: {error}", path.display()));
            for certificate in CertificateDer::pem_file_iter(path).map_err(|error| refuse(&error))? {
                roots.add(certificate.map_err(|error| refuse(&error))?).map_err(|error| refuse(&error))?;
            }
        }
        None => {
            roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        }
    }
    if roots.is_empty() {
        return Err(Failure::usage("no certificate authority to trust: install the system's, or name a file with --ca"));
    }
    let builder = ClientConfig::builder_with_provider(runtime::tls::provider()).with_protocol_versions(&[&rustls::version::TLS13]);
    let builder = builder.map_err(|error| Failure::failed(format!("cannot set up TLS: {error}")))?;
    Ok(builder.with_root_certificates(roots).with_no_client_auth())
}

#[cfg(test)]
mod tests;
