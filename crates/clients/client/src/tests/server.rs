//! A scripted server that records the calls it receives.

use std::{
    collections::VecDeque,
    io,
    path::PathBuf,
    pin::Pin,
    sync::{Arc, Mutex},
    task::{Context, Poll},
    time::Duration,
};

use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::{TcpListener, UnixListener, UnixStream},
    sync::{mpsc, watch},
    task::JoinHandle,
};
use tokio_rustls::TlsAcceptor;
use tokio_stream::{Stream, StreamExt, wrappers::ReceiverStream};
use tonic::{
    Request, Response, Status, Streaming,
    service::Routes,
    transport::server::{Connected, Server as Transport},
};
use wire::{
    ErrorKind, PublicError, REQUEST_ID_METADATA,
    rpc::{ByteCodec, Payload, Rpc},
    v1,
};

use crate::Identity;

/// One call as the server saw it.
#[derive(Clone, Debug, Default)]
pub(super) struct Seen {
    pub(super) authorization: String,
    pub(super) correlation: String,
    pub(super) request_id: String,
    pub(super) has_deadline: bool,
    pub(super) certified: bool,
    pub(super) min_revision: Option<u64>,
}

/// The server's behaviour: the next calls fail with `fails`, and later ones succeed. A silent server never responds.
#[derive(Clone, Default)]
pub(super) struct Script {
    fails: Arc<Mutex<VecDeque<Status>>>,
    seen: watch::Sender<Vec<Seen>>,
    silent: bool,
    pub(super) has_shown_token: bool,
    /// If true, the server has the calls that name release 0.5. Otherwise it has the plain ones, as release 0.4 does.
    is_upgraded: bool,
    /// Each call takes this long.
    delay: Duration,
    /// Health probes fail with this error.
    unhealthy: Option<Status>,
    /// The CA bundle. Responses carry its version.
    trust: Arc<Mutex<v1::ShowAuthorityReply>>,
    /// The control nodes that responses list.
    pub(super) members: Arc<Mutex<Vec<String>>>,
    bundle_requests: Arc<std::sync::atomic::AtomicUsize>,
}

impl Script {
    pub(super) fn failing(statuses: impl IntoIterator<Item = Status>) -> Self {
        let script = Self::default();
        script.fails.lock().unwrap().extend(statuses);
        script
    }

    pub(super) fn silent() -> Self {
        Self { silent: true, ..Self::default() }
    }

    pub(super) fn slow(delay: Duration) -> Self {
        Self { delay, ..Self::default() }
    }

    pub(super) fn upgraded(self) -> Self {
        Self { is_upgraded: true, ..self }
    }

    pub(super) fn without_quorum(self) -> Self {
        Self { unhealthy: Some(PublicError::new(ErrorKind::Unavailable, "no quorum").into()), ..self }
    }

    /// Sets the CA bundle that the server reports from now on.
    pub(super) fn set_bundle(&self, version: u32, authorities: &[&Authority]) {
        let authority =
            |one: &&Authority| v1::Authority { certificate: one.issuer.der().to_vec().into(), ..Default::default() };
        *self.trust.lock().unwrap() = v1::ShowAuthorityReply {
            version,
            authorities: authorities.iter().map(authority).collect(),
            ..Default::default()
        };
    }

    /// Creates a response that carries the bundle version and the members.
    fn with_bundle_version<T>(&self, reply: T) -> RpcResult<T> {
        let mut response = Response::new(reply);
        let version = self.trust.lock().unwrap().version;
        if version > 0 {
            response.metadata_mut().insert(wire::TRUST_METADATA, version.into());
        }
        let members = self.members.lock().unwrap().join(",");
        if !members.is_empty() {
            response.metadata_mut().insert(wire::MEMBERS_METADATA, members.parse().unwrap());
        }
        Ok(response)
    }

    pub(super) fn bundle_requests(&self) -> usize {
        self.bundle_requests.load(std::sync::atomic::Ordering::Relaxed)
    }

    pub(super) fn seen(&self) -> Vec<Seen> {
        self.seen.borrow().clone()
    }

    /// Waits until a call has arrived.
    pub(super) async fn called(&self) {
        self.seen.subscribe().wait_for(|seen| !seen.is_empty()).await.unwrap();
    }

    /// Records a call, and then follows the script. Returns the number of calls so far.
    async fn record<T>(
        &self,
        request: &Request<T>,
        request_id: &str,
        freshness: Option<&v1::Freshness>,
    ) -> Result<u64, Status> {
        let text =
            |key: &str| request.metadata().get(key).map(|value| value.to_str().unwrap().to_owned()).unwrap_or_default();
        let seen = Seen {
            authorization: text("authorization"),
            correlation: text(REQUEST_ID_METADATA),
            request_id: request_id.to_owned(),
            has_deadline: request.metadata().contains_key("grpc-timeout"),
            certified: request.extensions().get::<Certified>().is_some_and(|certified| certified.0),
            min_revision: freshness.and_then(|freshness| freshness.min_position).map(|position| position.revision),
        };
        self.seen.send_modify(|all| all.push(seen));

        if self.silent {
            std::future::pending::<()>().await;
        }
        if !self.delay.is_zero() {
            crate::retry::wait(self.delay).await;
        }
        match self.fails.lock().unwrap().pop_front() {
            Some(status) => Err(status),
            None => Ok(self.seen.borrow().len() as u64),
        }
    }
}

/// A running server. It keeps running after it is dropped, until the runtime of the test ends.
pub(super) struct Server {
    pub(super) script: Script,
    pub(super) socket: PathBuf,
    pub(super) address: String,
    dir: Option<tempfile::TempDir>,
    task: JoinHandle<()>,
    connections: mpsc::Receiver<UnixStream>,
    acceptor: Option<Arc<Mutex<TlsAcceptor>>>,
}

impl Server {
    pub(super) async fn unix(script: Script) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut server = Self::unix_at(dir.path().join("server.sock"), script).await;
        server.dir = Some(dir);
        server
    }

    pub(super) async fn unix_at(socket: PathBuf, script: Script) -> Self {
        let _ = std::fs::remove_file(&socket);
        let listener = UnixListener::bind(&socket).unwrap();
        let (sender, connections) = mpsc::channel(64);
        // The test gets a second handle of each connection, so that it can cut the connection.
        let incoming = async_incoming(listener, sender);
        let task = tokio::spawn(serve(script.clone(), incoming));
        Self { script, socket, address: String::new(), dir: None, task, connections, acceptor: None }
    }

    pub(super) async fn tls(authority: &Authority, script: Script) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let acceptor = Arc::new(Mutex::new(authority.acceptor()));
        let present = acceptor.clone();

        let (sender, accepted) = mpsc::channel(16);
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let acceptor = acceptor.lock().unwrap().clone();
                if let Ok(stream) = acceptor.accept(stream).await
                    && sender.send(Ok::<_, io::Error>(Encrypted(stream))).await.is_err()
                {
                    return;
                }
            }
        });

        let task = tokio::spawn(serve(script.clone(), ReceiverStream::new(accepted)));
        Self {
            script,
            socket: PathBuf::new(),
            address,
            dir: None,
            task,
            connections: mpsc::channel(1).1,
            acceptor: Some(present),
        }
    }

    /// Presents another certificate on new connections.
    pub(super) fn use_certificate_from(&self, authority: &Authority) {
        *self.acceptor.as_ref().unwrap().lock().unwrap() = authority.acceptor();
    }

    /// Stops the server and closes its connections. Returns the socket's path and directory.
    pub(super) async fn stop(mut self) -> (PathBuf, Option<tempfile::TempDir>) {
        self.cut();
        self.task.abort();
        let _ = (&mut self.task).await;
        std::fs::remove_file(&self.socket).unwrap();
        (self.socket, self.dir)
    }

    pub(super) fn cut(&mut self) {
        while let Ok(stream) = self.connections.try_recv() {
            let stream = stream.into_std().unwrap();
            stream.shutdown(std::net::Shutdown::Both).unwrap();
        }
    }
}

fn async_incoming(listener: UnixListener, sender: mpsc::Sender<UnixStream>) -> ReceiverStream<io::Result<UnixStream>> {
    let (accepted, incoming) = mpsc::channel(16);
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let stream = stream.into_std().unwrap();
            let second = UnixStream::from_std(stream.try_clone().unwrap()).unwrap();
            sender.try_send(second).unwrap();
            if accepted.send(UnixStream::from_std(stream)).await.is_err() {
                return;
            }
        }
    });
    ReceiverStream::new(incoming)
}

async fn serve<I, C>(script: Script, incoming: I)
where
    I: Stream<Item = io::Result<C>> + Send + 'static,
    C: AsyncRead + AsyncWrite + Connected + Unpin + Send + 'static,
{
    let lookups = v1::lookup_server::LookupServer::new(script.clone());
    let mut routes = Routes::new(lookups.max_encoding_message_size(wire::LOOKUP_REPLY_BYTES_MAX));
    routes = add_rpc(routes, &script, Script::create_store);
    routes = add_rpc(routes, &script, Script::show_store);
    routes = add_rpc(routes, &script, Script::write_secrets);
    routes = add_rpc(routes, &script, Script::create_consumer_token);
    routes = add_rpc(routes, &script, Script::show_authority);
    routes = add_rpc(routes, &script, Script::wait_live);
    routes = add_rpc(routes, &script, Script::who_am_i);

    let _ = Transport::builder().add_routes(routes).serve_with_incoming(incoming).await;
}

/// Serves a single RPC, so that a new one in its service needs no stub here.
fn add_rpc<M: Rpc, F>(routes: Routes, script: &Script, handle: fn(Script, Request<M>) -> F) -> Routes
where
    F: Future<Output = RpcResult<M::Reply>> + Send + 'static,
{
    let path = if script.is_upgraded { format!("{}@0.5", M::PATH) } else { M::PATH.to_owned() };
    let script = script.clone();
    let unary = tower::service_fn(move |request: Request<bytes::Bytes>| {
        let reply = handle(script.clone(), request.map(|message| M::from_bytes(message).unwrap()));
        async move { Ok(reply.await?.map(|reply| bytes::Bytes::from(reply.to_vec()))) }
    });
    let service = tower::service_fn(move |request| {
        let unary = unary.clone();
        async move { Ok(tonic::server::Grpc::new(ByteCodec).unary(unary, request).await) }
    });
    routes.into_axum_router().route_service(&path, service).into()
}

/// Whether the client presented a certificate.
#[derive(Clone)]
struct Certified(bool);

struct Encrypted(tokio_rustls::server::TlsStream<tokio::net::TcpStream>);

impl Connected for Encrypted {
    type ConnectInfo = Certified;
    fn connect_info(&self) -> Certified {
        Certified(self.0.get_ref().1.peer_certificates().is_some())
    }
}

impl AsyncRead for Encrypted {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buffer)
    }
}

impl AsyncWrite for Encrypted {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, bytes)
    }
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}

/// A certificate authority for one test.
pub(super) struct Authority {
    issuer: rcgen::CertifiedIssuer<'static, rcgen::KeyPair>,
}

impl Authority {
    pub(super) fn new() -> Self {
        let mut params = rcgen::CertificateParams::new(Vec::new()).unwrap();
        let name = format!("cinnabar {} {}", types::ClusterId::from_bytes([1; 16]), crate::retry::make_request_id());
        params.distinguished_name.push(rcgen::DnType::CommonName, name);
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        Self { issuer: rcgen::CertifiedIssuer::self_signed(params, rcgen::KeyPair::generate().unwrap()).unwrap() }
    }

    pub(super) fn ca_pem(&self) -> String {
        self.issuer.pem()
    }

    /// Issues a client certificate for a SPIFFE id.
    pub(super) fn identity(&self, uri: &str) -> Identity {
        let mut params = rcgen::CertificateParams::new(Vec::new()).unwrap();
        params.subject_alt_names.push(rcgen::SanType::URI(uri.try_into().unwrap()));
        let key = rcgen::KeyPair::generate().unwrap();
        let certificate = params.signed_by(&key, &self.issuer).unwrap();
        Identity { certificate_pem: certificate.pem(), key_pem: key.serialize_pem().into() }
    }

    fn acceptor(&self) -> TlsAcceptor {
        use rustls::pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};
        let key = rcgen::KeyPair::generate().unwrap();
        let certificate =
            rcgen::CertificateParams::new(vec!["127.0.0.1".into()]).unwrap().signed_by(&key, &self.issuer).unwrap();

        let mut roots = rustls::RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(self.ca_pem().as_bytes()).unwrap()).unwrap();
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let verifier = rustls::server::WebPkiClientVerifier::builder_with_provider(roots.into(), provider.clone());
        let verifier = verifier.allow_unauthenticated().build().unwrap();

        let mut config = rustls::ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])
            .unwrap()
            .with_client_cert_verifier(verifier)
            .with_single_cert(
                vec![certificate.der().clone()],
                PrivateKeyDer::from_pem_slice(key.serialize_pem().as_bytes()).unwrap(),
            )
            .unwrap();
        config.alpn_protocols = vec![b"h2".to_vec()];
        TlsAcceptor::from(Arc::new(config))
    }
}

type RpcResult<T> = Result<Response<T>, Status>;

fn unsupported<T>() -> RpcResult<T> {
    Err(PublicError::new(ErrorKind::Unsupported, "not in this test").into())
}

impl Script {
    async fn create_store(self, request: Request<v1::CreateStoreRequest>) -> RpcResult<v1::CreateStoreReply> {
        self.record(&request, &request.get_ref().request_id, None).await?;
        let store = v1::Store { name: request.into_inner().name, ..Default::default() };
        self.with_bundle_version(v1::CreateStoreReply { store: Some(store), receipt: None })
    }

    async fn write_secrets(self, request: Request<v1::WriteSecretsRequest>) -> RpcResult<v1::WriteSecretsReply> {
        self.record(&request, &request.get_ref().request_id, None).await?;
        Ok(Response::new(v1::WriteSecretsReply::default()))
    }

    async fn show_store(self, request: Request<v1::ShowStoreRequest>) -> RpcResult<v1::Store> {
        self.record(&request, "", None).await?;
        Ok(Response::new(v1::Store::default()))
    }

    async fn create_consumer_token(
        self,
        request: Request<v1::CreateConsumerTokenRequest>,
    ) -> RpcResult<v1::ConsumerTokenReply> {
        self.record(&request, &request.get_ref().request_id, None).await?;
        let token = if self.has_shown_token { "" } else { "cbc_made" };
        Ok(Response::new(v1::ConsumerTokenReply { token: token.into(), token_id: "70ce".into(), ..Default::default() }))
    }

    async fn show_authority(self, _: Request<v1::ShowAuthorityRequest>) -> RpcResult<v1::ShowAuthorityReply> {
        self.bundle_requests.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        let bundle = self.trust.lock().unwrap().clone();
        self.with_bundle_version(bundle)
    }

    async fn wait_live(self, request: Request<v1::WaitLiveRequest>) -> RpcResult<v1::WaitLiveReply> {
        let calls = self.record(&request, "", None).await?;
        let position = request.into_inner().position;
        Ok(Response::new(v1::WaitLiveReply {
            position,
            edges_live: if calls == 1 { 1 } else { 2 },
            edges_known: 2,
            ..Default::default()
        }))
    }
}

/// Serves a fake lookup. Only two bindings exist: `A`, and `LARGE`, whose value has the maximum length.
fn look_up(wanted: Option<v1::Wanted>) -> Result<v1::Found, PublicError> {
    let value = match wanted.unwrap_or_default().binding.as_str() {
        "A" => b"value".to_vec(),
        "LARGE" => vec![7; types::VALUE_BYTES_MAX],
        other => return Err(PublicError::new(ErrorKind::NotBound, format!("no binding {other}"))),
    };
    Ok(v1::Found { value, version: 1, ..Default::default() })
}

#[tonic::async_trait]
impl v1::lookup_server::Lookup for Script {
    async fn report_use(&self, _: Request<v1::ReportUseRequest>) -> Result<Response<v1::ReportUseReply>, Status> {
        Err(Status::unimplemented(""))
    }

    type WatchStream = tokio_stream::Once<Result<v1::WatchReply, Status>>;
    type WatchAllStream = tokio_stream::Iter<std::array::IntoIter<Result<v1::WatchAllReply, Status>, 2>>;
    type StreamStream = Pin<Box<dyn Stream<Item = Result<v1::StreamReply, Status>> + Send>>;

    async fn get(&self, request: Request<v1::GetRequest>) -> RpcResult<v1::Found> {
        self.record(&request, "", None).await?;
        Ok(Response::new(look_up(request.into_inner().wanted)?))
    }

    async fn list(&self, _: Request<v1::ListBoundRequest>) -> RpcResult<v1::ListBoundReply> {
        unsupported()
    }

    async fn get_many(&self, request: Request<v1::GetManyRequest>) -> RpcResult<v1::GetManyReply> {
        self.record(&request, "", None).await?;
        let outcomes = request.into_inner().wanted.into_iter().map(|wanted| look_up(Some(wanted)).into()).collect();
        Ok(Response::new(v1::GetManyReply { outcomes }))
    }

    async fn watch(&self, request: Request<v1::GetRequest>) -> RpcResult<Self::WatchStream> {
        let calls = self.record(&request, "", request.get_ref().freshness.as_ref()).await?;
        let position = Some(v1::Position { generation: 0, revision: calls });
        let found = look_up(request.into_inner().wanted).map(|found| v1::Found { version: calls, position, ..found });
        Ok(Response::new(tokio_stream::once(Ok(v1::WatchReply { outcome: Some(found.into()) }))))
    }

    /// Sends one update, which adds a name, and breaks off in the middle of the next. The resume token counts them.
    async fn watch_all(&self, request: Request<v1::WatchAllRequest>) -> RpcResult<Self::WatchAllStream> {
        let updates = request.get_ref().resume_token.len();
        let part = |name: String| v1::WatchAllReply {
            changed: vec![v1::WatchedValue { name, ..Default::default() }],
            ..Default::default()
        };
        let update = v1::WatchAllReply {
            complete: true,
            resume_token: vec![0; updates + 1].into(),
            ..part(updates.to_string())
        };
        Ok(Response::new(tokio_stream::iter([Ok(update), Ok(part("unfinished".into()))])))
    }

    async fn stream(&self, request: Request<Streaming<v1::StreamRequest>>) -> RpcResult<Self::StreamStream> {
        self.record(&request, "", None).await?;
        let reply = |request: v1::StreamRequest| {
            let outcome = look_up(request.get.and_then(|get| get.wanted));
            v1::StreamReply { tag: request.tag, outcome: Some(outcome.into()), identity: None }
        };
        Ok(Response::new(Box::pin(request.into_inner().map(move |request| request.map(reply)))))
    }
}

impl Script {
    async fn who_am_i(self, _: Request<v1::WhoAmIRequest>) -> RpcResult<v1::WhoAmIReply> {
        match &self.unhealthy {
            Some(status) => Err(status.clone()),
            None if self.silent => std::future::pending().await,
            None => Ok(Response::new(v1::WhoAmIReply::default())),
        }
    }
}
