use std::{fs, os::unix::fs::PermissionsExt};

use seams::Clock;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::UnixStream,
    runtime::Handle,
};
use tokio_stream::StreamExt;
use types::{ClusterId, NodeId};

use super::*;
use crate::{
    RealClock,
    config::{FileMode, HostPort, UnixListen},
    test_pki::TestPki,
    tls::{ClientCertificates, ClientTls, Expect},
};

fn tasks() -> TokioSpawn {
    TokioSpawn::new(Handle::current(), CancellationToken::new())
}

fn limits(connections_max: usize) -> AcceptLimits {
    AcceptLimits {
        connections_max,
        handshakes_max: 2,
        handshake_timeout: Duration::from_secs(60),
        listener_health: ListenerHealth::default(),
    }
}

fn unix_listen(dir: &tempfile::TempDir) -> UnixListen {
    UnixListen { path: dir.path().join("edge.sock"), mode: FileMode::new(0o660) }
}

#[tokio::test]
async fn unix_socket_has_configured_mode_and_reports_peer_uid() {
    let temporary = tempfile::tempdir().unwrap();
    let listen = unix_listen(&temporary);
    let tasks = tasks();
    let mut stream = accept_unix(bind_unix(&listen).unwrap(), &limits(8), &tasks);
    assert_eq!(fs::metadata(&listen.path).unwrap().permissions().mode() & 0o777, 0o660);

    let mut client = UnixStream::connect(&listen.path).await.unwrap();
    let mut connection = stream.next().await.unwrap().unwrap();
    assert_eq!(connection.peer().uid(), Some(rustix::process::getuid().as_raw()));
    assert!(connection.peer().identity().is_none());

    connection.write_all(b"hello").await.unwrap();
    let mut bytes = [0; 5];
    client.read_exact(&mut bytes).await.unwrap();
    assert_eq!(&bytes, b"hello");

    tasks.drain(Duration::from_secs(60)).await.unwrap();
    assert!(stream.next().await.is_none(), "the stream ends");
    assert!(!listen.path.exists(), "the socket is gone");
}

#[tokio::test]
async fn full_unix_listener_rejects_connections_until_one_closes() {
    let temporary = tempfile::tempdir().unwrap();
    let listen = unix_listen(&temporary);
    let tasks = tasks();
    let mut stream = accept_unix(bind_unix(&listen).unwrap(), &limits(1), &tasks);
    let _first = UnixStream::connect(&listen.path).await.unwrap();
    let held = stream.next().await.unwrap().unwrap();
    held.peer().keep_slot();

    let mut second = UnixStream::connect(&listen.path).await.unwrap();
    assert_eq!(second.read(&mut [0; 1]).await.unwrap(), 0, "closed at once");

    drop(held);
    let _third = UnixStream::connect(&listen.path).await.unwrap();
    assert!(stream.next().await.unwrap().is_ok());
}

#[tokio::test]
async fn aborted_connection_fails_reads_and_writes() {
    let temporary = tempfile::tempdir().unwrap();
    let listen = unix_listen(&temporary);
    let tasks = tasks();
    let abort = tokio_util::sync::CancellationToken::new();
    let mut stream = accept_unix(bind_unix(&listen).unwrap(), &limits(1), &tasks);
    let mut client = UnixStream::connect(&listen.path).await.unwrap();
    client.write_all(b"request").await.unwrap();
    let mut connection = stream.next().await.unwrap().unwrap().abort_on(abort.clone());
    connection.write_all(b"fits").await.unwrap();

    let writing = tokio::spawn(async move {
        let written = connection.write_all(&vec![0; 16 << 20]).await;
        [written, connection.read(&mut [0; 1]).await.map(drop), connection.read(&mut [0; 1]).await.map(drop)]
    });
    // This test has one thread, so the write is blocked by the time its first byte is read.
    client.read_exact(&mut [0; 5]).await.unwrap();
    abort.cancel();

    assert_eq!(
        writing.await.unwrap().map(|result| result.unwrap_err().kind()),
        [std::io::ErrorKind::ConnectionAborted; 3]
    );
}

#[tokio::test]
async fn shutdown_serves_or_resets_every_unix_connection() {
    // With one slot, the second connection waits for a slot. With many slots, the last connections wait because the
    // queue of accepted connections is full.
    for (slots, handed_out) in [(1, 1), (2 * READY_MAX, READY_MAX)] {
        let temporary = tempfile::tempdir().unwrap();
        let listen = unix_listen(&temporary);
        let tasks = tasks();
        let mut stream = accept_unix(bind_unix(&listen).unwrap(), &limits(slots), &tasks);
        let clients: Vec<_> =
            (0..handed_out + 2).map(|_| std::os::unix::net::UnixStream::connect(&listen.path).unwrap()).collect();
        while stream.as_ref().len() < handed_out {
            tokio::task::yield_now().await;
        }

        tasks.drain(Duration::from_secs(60)).await.unwrap();
        while let Some(connection) = stream.next().await {
            connection.unwrap().write_all(b"x").await.unwrap();
        }

        for mut client in clients {
            let read = io::Read::read(&mut client, &mut [0]).map_err(|error| error.kind());
            assert!(matches!(read, Ok(1) | Err(io::ErrorKind::ConnectionReset)), "{slots} slots: {read:?}");
        }
    }
}

#[tokio::test]
async fn bind_unix_replaces_only_stale_sockets() {
    let temporary = tempfile::tempdir().unwrap();
    let listen = unix_listen(&temporary);
    drop(std::os::unix::net::UnixListener::bind(&listen.path).unwrap());
    assert!(listen.path.exists(), "left behind");

    let socket = bind_unix(&listen).unwrap();
    let error = bind_unix(&listen).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::AddrInUse, "{error}");

    drop(socket);
    fs::write(&listen.path, b"a file").unwrap();
    let error = bind_unix(&listen).unwrap_err().to_string();
    assert!(error.ends_with("exists and is not a socket; remove it or choose another path"), "{error}");
}

#[tokio::test]
async fn bind_unix_fails_fast_on_socket_with_full_backlog() {
    let temporary = tempfile::tempdir().unwrap();
    let listen = unix_listen(&temporary);
    let server = std::os::unix::net::UnixListener::bind(&listen.path).unwrap();
    // Shrink the backlog to one connection.
    rustix::net::listen(&server, 0).unwrap();
    let _queued = UnixStream::connect(&listen.path).await.unwrap();

    assert_eq!(bind_unix(&listen).unwrap_err().kind(), io::ErrorKind::AddrInUse);
}

#[tokio::test]
async fn removed_unix_socket_file_is_recreated() {
    let temporary = tempfile::tempdir().unwrap();
    let listen = unix_listen(&temporary);
    let tasks = tasks();
    let limits = limits(8);
    let mut stream = accept_unix(bind_unix(&listen).unwrap(), &limits, &tasks);

    fs::remove_file(&listen.path).unwrap();
    let listener_health = limits.listener_health.clone();
    // Another file has taken the name of the socket. It must not be removed.
    fs::write(&listen.path, b"").unwrap();
    while !listener_health.is_lost() {
        seams::Clock::sleep(&RealClock::new(), Duration::from_millis(50)).await;
    }

    fs::remove_file(&listen.path).unwrap();
    let _client = loop {
        match UnixStream::connect(&listen.path).await {
            Ok(client) => break client,
            Err(_) => seams::Clock::sleep(&RealClock::new(), Duration::from_millis(50)).await,
        }
    };
    assert!(stream.next().await.unwrap().is_ok() && !listener_health.is_lost());

    tasks.drain(Duration::from_secs(60)).await.unwrap();
    assert!(!listen.path.exists(), "the new one goes with the server, too");
}

#[tokio::test]
async fn systemd_socket_is_reused_until_its_file_is_replaced() {
    let temporary = tempfile::tempdir().unwrap();
    let listen = unix_listen(&temporary);
    let held = std::os::unix::net::UnixListener::bind(&listen.path).unwrap();
    held.set_nonblocking(true).unwrap();

    drop(adopt_unix(held.try_clone().unwrap(), &listen).unwrap());
    assert_eq!(fs::metadata(&listen.path).unwrap().permissions().mode() & 0o777, 0o660);
    assert_eq!(
        held.accept().unwrap_err().kind(),
        io::ErrorKind::WouldBlock,
        "the check of the file left no connection behind"
    );

    // Simulate a server that recreated the file and was then killed.
    fs::remove_file(&listen.path).unwrap();
    drop(std::os::unix::net::UnixListener::bind(&listen.path).unwrap());
    let _socket = adopt_unix(held, &listen).unwrap();
    UnixStream::connect(&listen.path).await.unwrap();
}

#[tokio::test]
async fn tls_connection_is_yielded_only_after_handshake() {
    let temporary = tempfile::tempdir().unwrap();
    let cluster = ClusterId::from_bytes([1; 16]);
    let pki = TestPki::ensure(&temporary.path().join("pki"), cluster, RealClock::new().wall()).unwrap();
    let server = ServerTls::load(&pki.node(NodeId::new(1)).unwrap(), ClientCertificates::Optional).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let to: HostPort = listener.local_addr().unwrap().into();
    let tasks = tasks();
    let mut stream = accept_tls(listener, server, limits(4), &tasks);

    // A silent client and one that does not speak TLS delay nobody.
    let _silent = TcpStream::connect((to.host(), to.port())).await.unwrap();
    let mut plaintext = TcpStream::connect((to.host(), to.port())).await.unwrap();
    plaintext.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
    let mut rest = Vec::new();
    let _ = plaintext.read_to_end(&mut rest).await;
    assert!(!rest.starts_with(b"HTTP"), "{rest:?}");

    let nodes = Expect::Node { cluster, node: NodeId::new(1) };
    let client = ClientTls::load(&pki.node(NodeId::new(101)).unwrap(), nodes).unwrap();
    let mut connected = client.connect(&to).await.unwrap();
    let mut connection = stream.next().await.unwrap().unwrap();
    assert_eq!(connection.peer().identity().unwrap().node(), Some(NodeId::new(101)));

    connected.write_all(b"ping").await.unwrap();
    let mut bytes = [0; 4];
    connection.read_exact(&mut bytes).await.unwrap();
    assert_eq!(&bytes, b"ping");

    // The silent client does not hold up the shutdown either.
    tasks.drain(Duration::from_secs(30)).await.unwrap();
    assert!(stream.next().await.is_none());
}

#[tokio::test]
async fn tls_handshake_timeout_closes_connection() {
    let temporary = tempfile::tempdir().unwrap();
    let pki = TestPki::ensure(&temporary.path().join("pki"), ClusterId::from_bytes([1; 16]), RealClock::new().wall())
        .unwrap();
    let server = ServerTls::load(&pki.node(NodeId::new(1)).unwrap(), ClientCertificates::Optional).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let bounds = AcceptLimits { handshakes_max: 1, handshake_timeout: Duration::from_millis(1), ..limits(1) };
    let _stream = accept_tls(listener, server, bounds, &tasks());

    let mut silent = TcpStream::connect(address).await.unwrap();
    assert_eq!(silent.read(&mut [0; 1]).await.unwrap(), 0, "closed");
}
