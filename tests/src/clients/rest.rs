//! A REST client that writes raw HTTP/1.1 over TLS and reuses its connection.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use rustls::{
    ClientConfig, RootCertStore,
    crypto::aws_lc_rs,
    pki_types::{CertificateDer, ServerName, pem::PemObject},
};
use serde_json::Value;
use tokio::{
    io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufStream},
    net::TcpStream,
    time::timeout,
};
use tokio_rustls::{TlsConnector, client::TlsStream};

use crate::canary::record_client_output;

/// How long to wait for a response. It is long enough to cover a leader failover.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
const RESPONSE_BYTES_MAX: u64 = 16 << 20;

#[derive(Clone, Debug)]
pub struct RestResponse {
    pub status: u16,
    /// In the order received, with lower-case names.
    pub headers: Vec<(String, String)>,
    pub body: Vec<u8>,
}

impl RestResponse {
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(header, _)| header == name).map(|(_, value)| value.as_str())
    }

    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    /// Returns the JSON envelope. Panics if it is malformed or contradicts the status.
    pub fn envelope(&self) -> Value {
        let text = String::from_utf8_lossy(&self.body);
        let envelope: Value =
            serde_json::from_slice(&self.body).unwrap_or_else(|error| panic!("{error}: {}: {text}", self.status));

        let is_success = (200..300).contains(&self.status);
        assert_eq!(envelope["success"], is_success, "{}: {text}", self.status);
        assert!(envelope["messages"].is_array() && envelope.get("result").is_some(), "{text}");
        assert_eq!(envelope["errors"].as_array().map(Vec::is_empty), Some(is_success), "{text}");
        assert!(self.header("cf-ray").is_some(), "no cf-ray header: {:?}", self.headers);
        envelope
    }

    /// Returns the `result` in the envelope. Panics if the request was rejected.
    pub fn result(&self) -> Value {
        let envelope = self.envelope();
        assert_eq!(envelope["success"], true, "{}: {envelope}", self.status);
        envelope["result"].clone()
    }

    /// Returns the status, and the code and message of the first error. Panics if there is no error.
    pub fn rejection(&self) -> (u16, i64, String) {
        let envelope = self.envelope();
        let error = &envelope["errors"][0];
        let code = error["code"].as_i64().unwrap_or_else(|| panic!("{}: no code: {envelope}", self.status));
        (self.status, code, error["message"].as_str().expect("a message").to_owned())
    }
}

/// A client of one control node. A clone opens its own connection.
pub struct Rest {
    address: SocketAddr,
    tls: Arc<ClientConfig>,
    credentials: Vec<(String, String)>,
    stream: Option<BufStream<TlsStream<TcpStream>>>,
}

impl Clone for Rest {
    fn clone(&self) -> Self {
        Self { address: self.address, tls: self.tls.clone(), credentials: self.credentials.clone(), stream: None }
    }
}

impl Rest {
    /// Creates a client that trusts the CA `ca_pem` and authenticates with `token`.
    pub fn new(address: SocketAddr, ca_pem: &str, token: &str) -> Self {
        let mut roots = RootCertStore::empty();
        for certificate in CertificateDer::pem_slice_iter(ca_pem.as_bytes()) {
            roots.add(certificate.expect("a certificate")).expect("a CA");
        }

        let builder = ClientConfig::builder_with_provider(aws_lc_rs::default_provider().into());
        let builder = builder.with_protocol_versions(&[&rustls::version::TLS13]).expect("TLS 1.3");
        let mut config = builder.with_root_certificates(roots).with_no_client_auth();
        config.alpn_protocols = vec![b"http/1.1".to_vec()];

        Self { address, tls: Arc::new(config), credentials: Vec::new(), stream: None }.token(token)
    }

    /// Returns the same client with another token.
    #[must_use]
    pub fn token(&self, token: &str) -> Self {
        self.with_credentials(&[("Authorization", &format!("Bearer {token}"))])
    }

    /// Returns the same client with these headers instead of the token.
    #[must_use]
    pub fn with_credentials(&self, headers: &[(&str, &str)]) -> Self {
        let credentials = headers.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        Self { credentials, ..self.clone() }
    }

    /// Returns the same client for another node.
    #[must_use]
    pub fn at(&self, address: SocketAddr) -> Self {
        Self { address, ..self.clone() }
    }

    /// Sends a GET request. Panics if there is no response.
    pub async fn get(&mut self, path: &str) -> RestResponse {
        self.drop_closed_connection();
        self.send("GET", path, &[], b"").await.unwrap_or_else(|error| panic!("GET {path}: {error}"))
    }

    /// Sends a request with a JSON body. Panics if there is no response.
    pub async fn request(&mut self, method: &str, path: &str, body: &Value) -> RestResponse {
        self.drop_closed_connection();
        let sent = self.send(method, path, &[("Content-Type", "application/json")], body.to_string().as_bytes()).await;
        sent.unwrap_or_else(|error| panic!("{method} {path}: {error}"))
    }

    /// Discards the cached connection if the node has closed it. A node closes idle connections, for example while the
    /// test waits for a slow program.
    fn drop_closed_connection(&mut self) {
        self.stream
            .take_if(|stream| futures::FutureExt::now_or_never(stream.get_ref().get_ref().0.peek(&mut [0])).is_some());
    }

    /// Sends a request without retrying. Fails if no complete response arrives.
    pub async fn send(
        &mut self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: &[u8],
    ) -> io::Result<RestResponse> {
        self.send_bytes(method.as_bytes(), path.as_bytes(), headers, body).await
    }

    /// Does the same as `send`, but method and path need not be UTF-8.
    pub async fn send_bytes(
        &mut self,
        method: &[u8],
        path: &[u8],
        headers: &[(&str, &str)],
        body: &[u8],
    ) -> io::Result<RestResponse> {
        let mut request = [method, b" ", path, b" HTTP/1.1\r\nHost: "].concat();
        request.extend_from_slice(format!("{}\r\n", self.address).as_bytes());
        let credentials = self.credentials.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        for (name, value) in credentials.chain(headers.iter().copied()) {
            request.extend_from_slice(format!("{name}: {value}\r\n").as_bytes());
        }
        if !body.is_empty() || method != b"GET" {
            request.extend_from_slice(format!("Content-Length: {}\r\n", body.len()).as_bytes());
        }
        request.extend_from_slice(b"\r\n");
        request.extend_from_slice(body);

        // Take the connection out of `self`, so that it is not reused if this future is cancelled.
        let idle_stream = self.stream.take();
        let exchange = async {
            let mut stream = match idle_stream {
                Some(stream) => stream,
                None => self.connect().await?,
            };
            stream.write_all(&request).await?;
            stream.flush().await?;
            let response = read_response(&mut stream, method == b"HEAD").await?;
            Ok::<_, io::Error>((response, stream))
        };
        let (response, stream) = timeout(RESPONSE_TIMEOUT, exchange).await.map_err(io::Error::other)??;

        if response.status >= 400 {
            record_client_output(&format!("{:?} {}", response.headers, String::from_utf8_lossy(&response.body)));
        }
        let closes = response.header("connection").is_some_and(|value| value.eq_ignore_ascii_case("close"));
        self.stream = (!closes).then_some(stream);
        Ok(response)
    }

    async fn connect(&self) -> io::Result<BufStream<TlsStream<TcpStream>>> {
        let stream = TcpStream::connect(self.address).await?;
        stream.set_nodelay(true)?;
        let stream = TlsConnector::from(self.tls.clone()).connect(ServerName::from(self.address.ip()), stream).await?;
        Ok(BufStream::new(stream))
    }
}

/// Reads one response. With `head_only`, no body is read regardless of the headers.
pub(super) async fn read_response(
    stream: &mut (impl AsyncBufRead + Unpin),
    head_only: bool,
) -> io::Result<RestResponse> {
    let malformed = |what: &str| io::Error::other(what.to_owned());
    let line = read_line(stream).await?;
    let status = line
        .split(' ')
        .nth(1)
        .and_then(|status| status.parse().ok())
        .ok_or_else(|| malformed(&format!("no response: {line:?}")))?;

    let mut response = RestResponse { status, headers: Vec::new(), body: Vec::new() };
    loop {
        let line = read_line(stream).await?;
        let Some((name, value)) = line.split_once(':') else { break };
        response.headers.push((name.to_ascii_lowercase(), value.trim().to_owned()));
    }
    if head_only || status == 204 {
        return Ok(response);
    }

    if let Some(length) = response.header("content-length") {
        let length: u64 = length.parse().map_err(io::Error::other)?;
        read_exactly(stream, length, &mut response.body).await?;
    } else if response.header("transfer-encoding") == Some("chunked") {
        loop {
            let length = u64::from_str_radix(&read_line(stream).await?, 16).map_err(io::Error::other)?;
            read_exactly(stream, length, &mut response.body).await?;
            read_line(stream).await?;
            if length == 0 {
                break;
            }
        }
    } else {
        stream.take(RESPONSE_BYTES_MAX).read_to_end(&mut response.body).await?;
        response.headers.push(("connection".to_owned(), "close".to_owned()));
    }
    Ok(response)
}

async fn read_exactly(stream: &mut (impl AsyncBufRead + Unpin), length: u64, into: &mut Vec<u8>) -> io::Result<()> {
    if length > RESPONSE_BYTES_MAX {
        return Err(io::Error::other(format!("a response of {length} bytes")));
    }
    let read = stream.take(length).read_to_end(into).await?;
    if read as u64 == length { Ok(()) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
}

async fn read_line(stream: &mut (impl AsyncBufRead + Unpin)) -> io::Result<String> {
    let mut line = Vec::new();
    stream.take(64 << 10).read_until(b'\n', &mut line).await?;
    if line.pop() != Some(b'\n') {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(String::from_utf8_lossy(&line).trim_end_matches('\r').to_owned())
}
