//! A raw gRPC client that sends arbitrary bytes to any path, for testing malformed requests.

use std::{net::SocketAddr, sync::Arc};

use futures::{StreamExt, stream};
use http_body_util::{BodyExt, Full, StreamBody};
use hyper_util::rt::TokioIo;
use runtime::config::TlsFiles;
use rustls::{
    ClientConfig, RootCertStore,
    crypto::aws_lc_rs,
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject},
};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tonic::{
    body::Body,
    client::GrpcService,
    codegen::http::{Request, Response, Uri},
    transport::{Channel, Endpoint},
};

use crate::canary::record_client_output;

/// The final status of a call.
#[derive(Debug)]
pub struct RawResponse {
    /// The gRPC status code, or -1 if there is none.
    pub code: i32,
    /// The error details attached to the status.
    pub error: wire::PublicError,
}

/// Creates a lazy TLS channel to a control node or an edge. It trusts `ca_pem` and presents `certificate`.
pub fn connect(address: SocketAddr, ca_pem: &str, certificate: Option<&TlsFiles>) -> Channel {
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(ca_pem.as_bytes()) {
        roots.add(certificate.expect("a certificate")).expect("a CA");
    }

    let builder = ClientConfig::builder_with_provider(aws_lc_rs::default_provider().into());
    let builder = builder.with_protocol_versions(&[&rustls::version::TLS13]).expect("TLS 1.3");
    let builder = builder.with_root_certificates(roots);
    let mut config = match certificate {
        None => builder.with_no_client_auth(),
        Some(files) => {
            let certificate = CertificateDer::from_pem_file(&files.cert).expect("a certificate");
            let key = PrivateKeyDer::from_pem_file(&files.key).expect("a key");
            builder.with_client_auth_cert(vec![certificate], key).expect("a key of this certificate")
        }
    };
    config.alpn_protocols = vec![b"h2".to_vec()];

    let tls = TlsConnector::from(Arc::new(config));
    let connector = tower::service_fn(move |_: Uri| {
        let tls = tls.clone();
        async move {
            let stream = TcpStream::connect(address).await?;
            stream.set_nodelay(true)?;
            Ok::<_, std::io::Error>(TokioIo::new(tls.connect(ServerName::from(address.ip()), stream).await?))
        }
    });
    Endpoint::from_shared(format!("http://{address}")).expect("an address").connect_with_connector_lazy(connector)
}

pub fn connect_unix(path: &std::path::Path) -> Channel {
    tonic::transport::Endpoint::from_shared(format!("unix://{}", path.display())).unwrap().connect_lazy()
}

/// Sends `body` verbatim, so it must include gRPC's five-byte message prefix.
///
/// Panics if the connection breaks, because a server must respond even to a malformed request.
pub async fn call(channel: &mut Channel, path: &str, token: Option<&str>, body: Vec<u8>) -> RawResponse {
    try_call(channel, path, token, body).await.expect("a response")
}

/// Like [`call`], but the server may also close the connection.
pub async fn try_call(
    channel: &mut Channel,
    path: &str,
    token: Option<&str>,
    body: Vec<u8>,
) -> Result<RawResponse, String> {
    let (head, body) = send(channel, path, token, body).await?.into_parts();
    // These streams never end by themselves, and a rejection is in their headers.
    if ["/cinnabar.v1.Secrets/Watch", "/cinnabar.v1.Events/Watch"].contains(&path)
        && !head.headers.contains_key("grpc-status")
    {
        return Ok(RawResponse { code: 0, error: wire::PublicError::from_status(&tonic::Status::ok("")) });
    }

    let trailers = match body.collect().await {
        Ok(body) => body.trailers().cloned().unwrap_or_default(),
        Err(error) => return Err(format!("reading the response failed: {error}")),
    };

    let headers = if head.headers.contains_key("grpc-status") { head.headers } else { trailers };
    let code = headers.get("grpc-status").and_then(|code| code.to_str().ok()?.parse().ok()).unwrap_or(-1);
    let status = tonic::Status::from_header_map(&headers).unwrap_or_else(|| tonic::Status::unknown("no status"));
    record_client_output(&format!("{headers:?} {status:?}"));
    Ok(RawResponse { code, error: wire::PublicError::from_status(&status) })
}

/// Sends a request and waits for the response headers. Reading the body is up to the caller.
pub async fn begin(channel: &mut Channel, path: &str, body: Vec<u8>) -> Result<Response<Body>, String> {
    send(channel, path, None, body).await
}

/// Sends the first bytes of a request that never completes, and waits for the response headers.
pub async fn send_partial(
    channel: &mut Channel,
    path: &str,
    token: Option<&str>,
    first: Vec<u8>,
) -> Result<Response<Body>, String> {
    let first = stream::iter(Full::new(bytes::Bytes::from(first)).frame().await);
    send_body(channel, path, token, "application/grpc", Body::new(StreamBody::new(first.chain(stream::pending()))))
        .await
}

/// Starts a call with the content type `text/plain`, and never sends its body.
pub async fn begin_as_text(channel: &mut Channel, path: &str) -> Result<Response<Body>, String> {
    let never = stream::pending::<Result<hyper::body::Frame<bytes::Bytes>, std::io::Error>>();
    send_body(channel, path, None, "text/plain", Body::new(StreamBody::new(never))).await
}

async fn send(channel: &mut Channel, path: &str, token: Option<&str>, body: Vec<u8>) -> Result<Response<Body>, String> {
    send_body(channel, path, token, "application/grpc", Body::new(Full::new(bytes::Bytes::from(body)))).await
}

async fn send_body(
    channel: &mut Channel,
    path: &str,
    token: Option<&str>,
    content_type: &str,
    body: Body,
) -> Result<Response<Body>, String> {
    let mut request =
        Request::post(format!("http://server{path}")).header("content-type", content_type).header("te", "trailers");
    if let Some(token) = token {
        request = request.header("authorization", format!("Bearer {token}"));
    }
    let request = request.body(body).expect("a request");

    futures::future::poll_fn(|context| GrpcService::<Body>::poll_ready(channel, context))
        .await
        .map_err(|error| types::with_causes(&error))?;
    GrpcService::<Body>::call(channel, request).await.map_err(|error| types::with_causes(&error))
}

/// Wraps a message in a gRPC frame.
pub fn framed(message: &[u8]) -> Vec<u8> {
    let length = u32::try_from(message.len()).expect("a small message");
    [&[0][..], &length.to_be_bytes(), message].concat()
}

/// Encodes a length-delimited protobuf field. The content may be invalid.
///
/// # Panics
/// If the number is above 15, because its tag then needs more than one byte.
pub fn field(number: u8, content: &[u8]) -> Vec<u8> {
    assert!(number < 16, "one byte of tag");
    let mut bytes = vec![number << 3 | 2];
    prost::encoding::encode_varint(content.len() as u64, &mut bytes);
    bytes.extend_from_slice(content);
    bytes
}
