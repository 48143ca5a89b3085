//! A gate between clients and a control node. It speaks plain HTTP with the client and TLS with the node, and can lose
//! answers of the node.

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

/// These headers belong to one connection, so the gate does not pass them on.
const OF_CONNECTION: [&str; 5] = ["host", "connection", "content-length", "transfer-encoding", "accept-encoding"];

/// A request that passed the gate.
#[derive(Clone, Debug)]
pub struct Seen {
    /// The method, such as `GET`.
    pub method: String,
    /// The path with its query.
    pub path: String,
    /// The names are in lower case.
    pub headers: Vec<(String, String)>,
    pub body: Vec<u8>,
    /// The status of the node's answer, even if the client never got it.
    pub status: u16,
}

impl Seen {
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(header, _)| header == name).map(|(_, value)| value.as_str())
    }
}

/// The gate listens on this machine until it is dropped.
pub struct Gate {
    address: SocketAddr,
    seen: Arc<Mutex<Vec<Seen>>>,
    losing: Arc<AtomicUsize>,
    _tasks: JoinSet<()>,
}

impl Gate {
    /// Opens a gate to the node that `rest` talks to. The token of `rest` is not used, because clients send their own.
    pub async fn open(rest: &Rest) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address");
        let (seen, losing): (Arc<Mutex<Vec<Seen>>>, Arc<AtomicUsize>) = Default::default();
        let mut tasks = JoinSet::new();
        let rest = rest.showing(&[]);
        let in_seen = seen.clone();
        let in_losing = losing.clone();
        tasks.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((stream, _)) = listener.accept().await {
                let rest = rest.clone();
                let seen = in_seen.clone();
                let losing = in_losing.clone();
                connections.spawn(async move {
                    // A client may hang up at any time, so ignore errors.
                    let _ = pass(BufStream::new(stream), rest, &seen, &losing).await;
                });
            }
        });
        Self { address, seen, losing, _tasks: tasks }
    }

    /// Returns the base URL for clients.
    pub fn base(&self) -> String {
        format!("http://{}/client/v4", self.address)
    }

    /// Loses this many of the next answers. The node does what the client asked, but the connection ends without a
    /// response.
    pub fn lose(&self, responses: usize) {
        self.losing.store(responses, Ordering::SeqCst);
    }

    /// Returns the requests that came since the last call.
    pub fn seen(&self) -> Vec<Seen> {
        std::mem::take(&mut self.seen.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

async fn pass(
    mut client: BufStream<TcpStream>,
    mut rest: Rest,
    seen: &Mutex<Vec<Seen>>,
    losing: &AtomicUsize,
) -> io::Result<()> {
    loop {
        let mut request = read_request(&mut client).await?;
        let headers: Vec<_> =
            request.headers.iter().filter(|(name, _)| !OF_CONNECTION.contains(&name.as_str())).cloned().collect();
        let headers: Vec<_> = headers.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
        let response = rest.send(&request.method, &request.path, &headers, &request.body).await?;
        request.status = response.status;
        seen.lock().unwrap_or_else(PoisonError::into_inner).push(request);
        if losing.fetch_update(Ordering::SeqCst, Ordering::SeqCst, |left| left.checked_sub(1)).is_ok() {
            return Ok(());
        }
        let mut head = format!("HTTP/1.1 {} Answer\r\ncontent-length: {}\r\n", response.status, response.body.len());
        for (name, value) in response.headers.iter().filter(|(name, _)| !OF_CONNECTION.contains(&name.as_str())) {
            head += &format!("{name}: {value}\r\n");
        }
        client.write_all(format!("{head}\r\n").as_bytes()).await?;
        client.write_all(&response.body).await?;
        client.flush().await?;
    }
}

async fn read_request(client: &mut BufStream<TcpStream>) -> io::Result<Seen> {
    let line = read_line(client).await?;
    let mut words = line.split(' ').map(str::to_owned);
    let (method, path) = words.next().zip(words.next()).ok_or_else(|| io::Error::other(line.clone()))?;
    let mut request = Seen { method, path, headers: Vec::new(), body: Vec::new(), status: 0 };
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
