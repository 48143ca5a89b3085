//! Prepares a caller's request for the hop to a worker. The worker must see exactly the address that the request was
//! routed by.

use std::net::IpAddr;

use hyper::{
    HeaderMap, Request, Uri, Version,
    header::{self, HeaderName, HeaderValue},
    http::uri::Authority,
};

/// The header from which `workerd` takes `request.cf`. It is always set, because `workerd` would otherwise expose the
/// runner's pid and uid to scripts.
pub(crate) const CF_HEADER: &str = "cinnabar-cf";
/// The header that gives scripts the client's IP address.
const CONNECTING_IP: HeaderName = HeaderName::from_static("cf-connecting-ip");
const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
/// `workerd` uses this header as the scheme of `request.url`.
const FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
/// Hop-by-hop headers, which a proxy must not forward.
const HOP_BY_HOP: [HeaderName; 8] = [
    header::CONNECTION,
    HeaderName::from_static("keep-alive"),
    HeaderName::from_static("proxy-connection"),
    header::PROXY_AUTHORIZATION,
    header::TE,
    header::TRAILER,
    header::TRANSFER_ENCODING,
    header::UPGRADE,
];

/// The normalised address of a request.
pub(super) struct Address {
    pub(super) host: String,
    pub(super) path: String,
    /// The host with its port.
    authority: HeaderValue,
    /// The path and query to request from the worker. The URI's host is irrelevant, because the connection goes to a
    /// UNIX socket.
    uri: Uri,
}

impl Address {
    /// Returns `None` unless the request has exactly one valid host. An absolute target takes precedence over `Host`
    /// (RFC 9112, 3.2.2).
    pub(super) fn read<B>(request: &Request<B>) -> Option<Self> {
        let mut hosts = request.headers().get_all(header::HOST).iter();
        let authority = match (request.uri().authority(), hosts.next(), hosts.next()) {
            (Some(authority), _, None) => authority.clone(),
            (None, Some(host), None) => Authority::try_from(host.as_bytes()).ok()?,
            _ => return None,
        };

        let host = authority.host().trim_end_matches('.').to_ascii_lowercase();
        if host.is_empty() || authority.as_str().contains(['@', '%']) {
            return None;
        }

        let port = authority.port_u16().map(|port| format!(":{port}")).unwrap_or_default();
        let path = types::normalise_path(request.uri().path());
        let query = request.uri().query().map(|query| format!("?{query}")).unwrap_or_default();
        let uri = format!("http://worker{path}{query}").parse().ok()?;
        Some(Self { authority: format!("{host}{port}").try_into().ok()?, host, path, uri })
    }
}

pub(super) fn rewrite_request<B>(request: &mut Request<B>, address: &Address, from: IpAddr) {
    *request.uri_mut() = address.uri.clone();
    *request.version_mut() = Version::HTTP_11;
    let headers = request.headers_mut();

    // Any client can forge `X-Forwarded-For` and `X-Forwarded-Proto`, so trust them only from a proxy on this machine.
    let forwarded = |name| if from.is_loopback() { read_last_entry(headers, name) } else { None };
    let caller = forwarded(FORWARDED_FOR).and_then(|entry| entry.parse().ok()).unwrap_or(from);
    let is_https = forwarded(FORWARDED_PROTO).is_some_and(|entry| entry.eq_ignore_ascii_case("https"));

    let upgrade = headers.get(header::UPGRADE).cloned();
    remove_hop_headers(headers);
    if let Some(protocol) = upgrade {
        headers.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
        headers.insert(header::UPGRADE, protocol);
    }

    headers.insert(header::HOST, address.authority.clone());
    headers.insert(FORWARDED_PROTO, HeaderValue::from_static(if is_https { "https" } else { "http" }));
    headers.insert(CF_HEADER, HeaderValue::from_static("{}"));
    if let Ok(caller) = HeaderValue::try_from(caller.to_string()) {
        headers.insert(CONNECTING_IP, caller);
    }
}

/// Removes the hop-by-hop headers, including those that `Connection` names (RFC 9110, 7.6.1).
pub(super) fn remove_hop_headers(headers: &mut HeaderMap) {
    let named =
        headers.get_all(header::CONNECTION).iter().flat_map(|value| value.as_bytes().split(|byte| *byte == b','));
    let named: Vec<HeaderName> = named.filter_map(|name| HeaderName::from_bytes(name.trim_ascii()).ok()).collect();
    for name in named.into_iter().chain(HOP_BY_HOP) {
        headers.remove(name);
    }
}

/// Returns the last entry of a comma-separated header, which is the one that the nearest proxy wrote.
fn read_last_entry(headers: &HeaderMap, name: HeaderName) -> Option<&str> {
    Some(headers.get_all(name).iter().next_back()?.to_str().ok()?.rsplit(',').next()?.trim())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rewrite(from: &str, target: &str, headers: &[(&str, &str)]) -> Option<Request<()>> {
        let request = headers.iter().fold(Request::get(target), |request, (name, value)| request.header(*name, *value));
        let mut request = request.body(()).unwrap();
        let address = Address::read(&request)?;
        rewrite_request(&mut request, &address, from.parse().unwrap());
        Some(request)
    }

    #[test]
    fn worker_receives_the_normalised_url() {
        let seen = |target, hosts: &[&str]| {
            let request = rewrite("::1", target, &hosts.iter().map(|host| ("host", *host)).collect::<Vec<_>>())?;
            Some(format!("{}{}", request.headers()["host"].to_str().unwrap(), request.uri().path_and_query().unwrap()))
        };

        assert_eq!(
            seen("/public/../%61dmin?a=/../%61", &["Example.COM.:8787"]).unwrap(),
            "example.com:8787/admin?a=/../%61"
        );
        assert_eq!(seen("http://one.example/a", &["other.example"]).unwrap(), "one.example/a");
        assert_eq!(seen("/", &["[::1]:80"]).unwrap(), "[::1]:80/");

        for hosts in [&[][..], &[""], &["a", "b"], &["shop.localhost@other"], &["shop.localhost/admin?"], &["shop.%61"]]
        {
            assert_eq!(seen("/", hosts), None, "{hosts:?}");
        }
    }

    #[test]
    fn forwarded_headers_are_trusted_only_from_loopback() {
        let seen = |from, caller, scheme| {
            let headers = [
                ("host", "a"),
                ("x-forwarded-for", "203.0.113.1"),
                ("x-forwarded-for", caller),
                ("x-forwarded-proto", scheme),
            ];
            let request = rewrite(from, "/", &headers).unwrap();
            [CONNECTING_IP, FORWARDED_PROTO].map(|name| request.headers()[name].to_str().unwrap().to_owned())
        };

        assert_eq!(seen("127.0.0.1", "10.0.0.1, 2001:db8::7", "https"), ["2001:db8::7", "https"]);
        assert_eq!(seen("198.51.100.4", "10.0.0.1", "https"), ["198.51.100.4", "http"]);
        assert_eq!(seen("::1", "unknown", "https://other.example/x?"), ["::1", "http"]);
    }

    #[test]
    fn connection_header_cannot_remove_headers_that_the_proxy_sets() {
        let headers = [
            ("host", "a"),
            ("connection", "X-Hop, host, cinnabar-cf"),
            ("x-hop", "1"),
            ("proxy-authorization", "x"),
            ("accept", "*"),
        ];
        let request = rewrite("::1", "/", &headers).unwrap();

        let mut names: Vec<&str> = request.headers().keys().map(HeaderName::as_str).collect();
        names.sort_unstable();
        assert_eq!(names, ["accept", "cf-connecting-ip", "cinnabar-cf", "host", "x-forwarded-proto"]);
    }
}
