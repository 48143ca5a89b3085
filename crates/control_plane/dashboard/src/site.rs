//! A [`Site`] is the dashboard's single origin. It checks the host and origin of requests, and manages cookies.
//!
//! Cookies are shared across ports, and Workers may listen on another port of the same host. A POST must therefore
//! carry the dashboard's exact origin, which replaces CSRF tokens. Over plain HTTP on loopback, each session's pages
//! are also served under a random path, and its cookie is scoped to that path.

use axum::{Router, extract::Request, response::Response};
use http::{HeaderMap, HeaderValue, header};
use runtime::OsEntropy;
use wire::ErrorKind;

use crate::{api::Api, problem::Problem};

pub(crate) const SESSION_COOKIE: &str = "cinnabar-session";
/// Ends the session cookie if the dashboard has made the login. One that the CLI has made must survive a sign-out.
pub(crate) const OWN_LOGIN_MARK: &str = ".login";
/// The cookie that remembers which account the user last opened. The navigation links lead to that account.
pub(crate) const ACCOUNT_COOKIE: &str = "cinnabar-account";
/// Holds the state of an SSO sign-in while the browser is at the provider.
pub(crate) const SIGN_IN_COOKIE: &str = "cinnabar-sign-in";

pub(crate) struct Site {
    pub(crate) origin: String,
    pub(crate) is_secure: bool,
    operations: Router,
}

impl Site {
    pub(crate) fn new(origin: &str, operations: Router) -> Self {
        Self { origin: origin.to_owned(), is_secure: origin.starts_with("https://"), operations }
    }

    pub(crate) fn check_host_and_origin(&self, request: &Request) -> Result<(), Problem> {
        let read = |name| request.headers().get(name).and_then(|value: &HeaderValue| value.to_str().ok());
        let host = read(header::HOST)
            .or_else(|| request.uri().authority().map(http::uri::Authority::as_str))
            .unwrap_or_default();
        let host = host.strip_suffix(if self.is_secure { ":443" } else { ":80" }).unwrap_or(host);

        // Over HTTPS, also accept the host without its port, because many proxies drop the port from `Host`.
        let is_own = |own: &str| {
            own.eq_ignore_ascii_case(host)
                || self.is_secure && own.rsplit_once(':').is_some_and(|(name, _)| name.eq_ignore_ascii_case(host))
        };
        // Guard against DNS rebinding: another name that resolves to this address may belong to someone else.
        if !self.origin.split_once("://").is_some_and(|(_, own)| is_own(own)) {
            let message = format!(
                "This dashboard is served only at {}, but the request has Host: {host:.100}. A proxy must forward \
                 that header.",
                self.origin
            );
            return Err(Problem::new(ErrorKind::Denied, message));
        }

        if !request.method().is_safe() && read(header::ORIGIN) != Some(&self.origin) {
            return Err(Problem::new(ErrorKind::Denied, "Cross-site request rejected. No changes were made."));
        }
        Ok(())
    }

    pub(crate) fn open_api(&self, extensions: &http::Extensions) -> Api {
        Api::new(self.operations.clone(), extensions.get().cloned())
    }

    /// Returns the path prefix for a new session's pages.
    pub(crate) fn choose_base(&self) -> String {
        if self.is_secure { String::new() } else { format!("/s/{}", types::to_hex(&OsEntropy::bytes::<12>())) }
    }

    /// Returns the first cookie with this name. Browsers send the cookie with the longest path first, so a cookie that
    /// a server on another port set for `/` cannot shadow ours.
    pub(crate) fn read_cookie<'a>(&self, headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
        let prefix = format!("{}{name}=", if self.is_secure { "__Host-" } else { "" });
        let lines = headers.get_all(header::COOKIE).iter().flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
        lines.filter_map(|cookie| str::from_utf8(cookie).ok()).find_map(|cookie| cookie.trim().strip_prefix(&prefix))
    }

    /// Sets a cookie that expires after `seconds`, or when the browser closes if `seconds` is `None`.
    pub(crate) fn set_cookie(
        &self,
        response: &mut Response,
        base: &str,
        name: &str,
        value: &str,
        seconds: Option<u64>,
    ) {
        // `Secure` is set only for HTTPS, because Safari drops such cookies on plain loopback. `SameSite` is `Lax`,
        // because with `Strict` a user who follows a link from another site would appear signed out.
        let (prefix, secure) = if self.is_secure { ("__Host-", "; Secure") } else { ("", "") };
        let max_age = seconds.map(|seconds| format!("; Max-Age={seconds}")).unwrap_or_default();
        if let Ok(cookie) = HeaderValue::try_from(format!(
            "{prefix}{name}={value}; Path={base}/; HttpOnly; SameSite=Lax{secure}{max_age}"
        )) {
            response.headers_mut().append(header::SET_COOKIE, cookie);
        }
    }
}
