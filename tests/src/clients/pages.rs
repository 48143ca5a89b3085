//! A plain HTTP client that fetches dashboard pages and submits forms, like a browser without JavaScript.

use std::{
    hash::{BuildHasher, RandomState},
    net::SocketAddr,
};

use tokio::{
    io::{AsyncWriteExt, BufStream},
    net::TcpStream,
    time::timeout,
};

use super::rest::{RESPONSE_TIMEOUT, RestResponse, read_response};
use crate::support::apps::assert_contains;

/// A dashboard session. Each request opens a new connection.
#[derive(Clone)]
pub struct Pages {
    address: SocketAddr,
    /// The dashboard's `url`. Behind a proxy, it differs from `address`.
    pub origin: String,
    /// The session's path prefix.
    pub base: String,
    cookie: String,
}

impl Pages {
    pub fn unauthenticated(address: SocketAddr, origin: &str) -> Self {
        Self { address, origin: origin.to_owned(), base: String::new(), cookie: String::new() }
    }

    /// Submits the sign-in form with `token`.
    pub async fn sign_in(address: SocketAddr, origin: &str, token: &str) -> Self {
        Self::unauthenticated(address, origin).start_session(&[("token", token)]).await
    }

    /// Submits the sign-in form with a `token` or a `code`.
    pub async fn start_session(self, fields: &[(&str, &str)]) -> Self {
        let response = self.post("/sign-in", fields).await;
        assert_eq!(response.status, 303, "{}", response.text());

        let cookie =
            response.header("set-cookie").and_then(|line| line.split(';').next()).expect("a cookie").to_owned();
        Self {
            base: response.header("location").expect("a first page").trim_end_matches('/').to_owned(),
            cookie,
            ..self
        }
    }

    /// Returns the same session at another node.
    #[must_use]
    pub fn at(&self, address: SocketAddr) -> Self {
        Self { address, ..self.clone() }
    }

    pub async fn get(&self, path: &str) -> RestResponse {
        self.send("GET", path, &[("Host", self.host())], &[]).await
    }

    /// Submits a form. Like every form on a page, it has a request id.
    pub async fn post(&self, path: &str, fields: &[(&str, &str)]) -> RestResponse {
        let id = make_request_id();
        let mut fields = fields.to_vec();
        if !fields.iter().any(|(name, _)| *name == "request_id") {
            fields.push(("request_id", &id));
        }
        self.send("POST", path, &[("Host", self.host()), ("Origin", &self.origin)], &fields).await
    }

    /// Submits a form that must stop at a question with all of `warnings`, and then goes ahead.
    pub async fn post_past(&self, path: &str, fields: &[(&str, &str)], warnings: &[&str]) -> RestResponse {
        let id = make_request_id();
        let fields = &[fields, &[("request_id", &id)]].concat()[..];
        let question = self.post(path, fields).await.text();
        assert_contains(&question, &[&["Nothing is saved yet"], warnings].concat());
        let accepted = Self::find_values(&question, "accepted").concat();
        self.post(path, &[fields, &[("accepted", &accepted)]].concat()).await
    }

    /// Finds the values of a page's hidden fields and buttons with this name.
    pub fn find_values(page: &str, name: &str) -> Vec<String> {
        let start = format!("name=\"{name}\" value=\"");
        let values = page.split(&start).skip(1).filter_map(|rest| rest.split('"').next());
        let entities = [("&quot;", "\""), ("&#39;", "'"), ("&lt;", "<"), ("&gt;", ">"), ("&amp;", "&")];
        values
            .map(|value| entities.iter().fold(value.to_owned(), |text, (entity, plain)| text.replace(entity, plain)))
            .collect()
    }

    pub fn host(&self) -> &str {
        self.origin.split_once("://").expect("an origin has a scheme").1
    }

    /// Submits a form with the session cookie. Adds only the cookie and content headers to `headers`.
    pub async fn send(
        &self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        fields: &[(&str, &str)],
    ) -> RestResponse {
        let encode = |text: &str| text.bytes().map(|byte| format!("%{byte:02X}")).collect::<Vec<_>>().concat();
        let body = fields.iter().map(|(name, value)| format!("{name}={}", encode(value))).collect::<Vec<_>>().join("&");

        let length = body.len().to_string();
        let base_headers = [
            ("Cookie", &*self.cookie),
            ("Content-Type", "application/x-www-form-urlencoded"),
            ("Content-Length", &*length),
        ];
        let head = headers
            .iter()
            .chain(&base_headers)
            .map(|(name, value)| format!("{name}: {value}\r\n"))
            .collect::<Vec<_>>()
            .concat();
        let request = format!("{method} {}{path} HTTP/1.1\r\n{head}\r\n{body}", self.base);

        let exchange = async {
            let mut stream = BufStream::new(TcpStream::connect(self.address).await?);
            stream.write_all(request.as_bytes()).await?;
            stream.flush().await?;
            read_response(&mut stream, false).await
        };
        timeout(RESPONSE_TIMEOUT, exchange)
            .await
            .expect("a response in time")
            .unwrap_or_else(|error| panic!("{method} {path}: {error}"))
    }
}

fn make_request_id() -> String {
    format!("{:032x}", RandomState::new().hash_one(()))
}
