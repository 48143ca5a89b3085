//! A recording proxy in front of a control node. It accepts plain HTTP, forwards over TLS, and can drop responses.

use std::{
    io,
    net::SocketAddr,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicUsize, Ordering},
    },
};

use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufStream},
    net::{TcpListener, TcpStream},
    task::JoinSet,
};

use super::Rest;

/// Connection-specific headers, which are not forwarded.
const HOP_BY_HOP_HEADERS: [&str; 5] = ["host", "connection", "content-length", "transfer-encoding", "accept-encoding"];

#[derive(Clone, Debug)]
pub struct RecordedRequest {
    pub method: String,
    /// The path with its query.
    pub path: String,
    /// The names are in lower case.
    pub headers: Vec<(String, String)>,
    pub body: Vec<u8>,
    /// The status of the node's response, even if the proxy dropped it.
    pub status: u16,
}

impl RecordedRequest {
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(header, _)| header == name).map(|(_, value)| value.as_str())
    }
}

/// A proxy that records requests to a control node. It listens on loopback until dropped.
pub struct RecordingProxy {
    address: SocketAddr,
    requests: Arc<Mutex<Vec<RecordedRequest>>>,
    responses_to_drop: Arc<AtomicUsize>,
    _tasks: JoinSet<()>,
}

impl RecordingProxy {
    /// Starts a proxy for the node behind `rest`. The token of `rest` is unused, because clients send their own.
    pub async fn open(rest: &Rest) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address");
        let requests: Arc<Mutex<Vec<RecordedRequest>>> = Arc::default();
        let responses_to_drop: Arc<AtomicUsize> = Arc::default();

        let mut tasks = JoinSet::new();
        tasks.spawn(accept_connections(
            listener,
            rest.with_credentials(&[]),
            requests.clone(),
            responses_to_drop.clone(),
        ));
        Self { address, requests, responses_to_drop, _tasks: tasks }
    }

    /// Returns the base URL for clients.
    pub fn base(&self) -> String {
        format!("http://{}/client/v4", self.address)
    }

    /// Drops this many upcoming responses. The node executes each request, but the client's connection just closes.
    pub fn drop_responses(&self, responses: usize) {
        self.responses_to_drop.store(responses, Ordering::SeqCst);
    }

    /// Returns the requests received since the last call.
    pub fn take_requests(&self) -> Vec<RecordedRequest> {
        std::mem::take(&mut self.requests.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

async fn accept_connections(
    listener: TcpListener,
    rest: Rest,
    requests: Arc<Mutex<Vec<RecordedRequest>>>,
    responses_to_drop: Arc<AtomicUsize>,
) {
    let mut connections = JoinSet::new();
    while let Ok((stream, _)) = listener.accept().await {
        let rest = rest.clone();
        let requests = requests.clone();
        let responses_to_drop = responses_to_drop.clone();
        connections.spawn(async move {
            // A client may disconnect at any time, so ignore errors.
            let _ = forward_requests(BufStream::new(stream), rest, &requests, &responses_to_drop).await;
        });
    }
}

async fn forward_requests(
    mut client: BufStream<TcpStream>,
    mut rest: Rest,
    requests: &Mutex<Vec<RecordedRequest>>,
    responses_to_drop: &AtomicUsize,
) -> io::Result<()> {
    loop {
        let mut request = read_request(&mut client).await?;
        let headers: Vec<_> =
            request.headers.iter().filter(|(name, _)| !HOP_BY_HOP_HEADERS.contains(&name.as_str())).cloned().collect();
        let headers: Vec<_> = headers.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
        let response = rest.send(&request.method, &request.path, &headers, &request.body).await?;

        request.status = response.status;
        requests.lock().unwrap_or_else(PoisonError::into_inner).push(request);
        if responses_to_drop.try_update(Ordering::SeqCst, Ordering::SeqCst, |left| left.checked_sub(1)).is_ok() {
            return Ok(());
        }

        let mut head = format!("HTTP/1.1 {} Answer\r\ncontent-length: {}\r\n", response.status, response.body.len());
        for (name, value) in response.headers.iter().filter(|(name, _)| !HOP_BY_HOP_HEADERS.contains(&name.as_str())) {
            head += &format!("{name}: {value}\r\n");
        }
        client.write_all(format!("{head}\r\n").as_bytes()).await?;
        client.write_all(&response.body).await?;
        client.flush().await?;
    }
}

async fn read_request(client: &mut BufStream<TcpStream>) -> io::Result<RecordedRequest> {
    let line = read_line(client).await?;
    let mut words = line.split(' ').map(str::to_owned);
    let (method, path) = words.next().zip(words.next()).ok_or_else(|| io::Error::other(line.clone()))?;
    let mut request = RecordedRequest { method, path, headers: Vec::new(), body: Vec::new(), status: 0 };

    loop {
        let line = read_line(client).await?;
        let Some((name, value)) = line.split_once(':') else { break };
        request.headers.push((name.to_ascii_lowercase(), value.trim().to_owned()));
    }

    let length: usize = request.header("content-length").map_or(Ok(0), str::parse).map_err(io::Error::other)?;
    request.body = vec![0; length];
    client.read_exact(&mut request.body).await?;
    Ok(request)
}

async fn read_line(client: &mut BufStream<TcpStream>) -> io::Result<String> {
    let mut line = String::new();
    if client.take(64 << 10).read_line(&mut line).await? == 0 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(line.trim_end().to_owned())
}
