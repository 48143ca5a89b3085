//! Hostile clients. They open thousands of connections, stall in handshakes, send one byte at a
//! time, never read their responses, and exhaust a server's file descriptors. Throughout, legitimate clients must be
//! served, server memory must stay bounded, and nothing may panic.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit, setrlimit};
use tests::{
    process::{Cluster, Fleet, Server, raw, until},
    support::fleet::{clients, until_diagnosed, until_writes_resume, verify_workload},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpStream, UnixStream},
    task::JoinSet,
};
use wire::v1;

/// Memory that a process may gain under attack. 4,096 connections cost about 50 KiB each when all of them have finished
/// their handshakes.
const GROWTH_MAX: u64 = 512 << 20;

/// The beginning of a TLS record that is never completed. It announces a handshake of 512 bytes and sends one of them.
const HALF_HELLO: &[u8] = &[0x16, 0x03, 0x01, 0x02, 0x00, 0x01];

/// Memory that a process may gain from thousands of connections that send nothing or almost nothing. It holds 4,096 of
/// them at most. About 30 MiB were measured.
const IDLE_GROWTH_MAX: u64 = 128 << 20;

fn resident_bytes(server: &Server) -> u64 {
    server.read_memory_bytes("VmRSS:")
}

/// The peak resident memory since the process started.
fn peak_bytes(server: &Server) -> u64 {
    server.read_memory_bytes("VmHWM:")
}

/// Number of connections that were closed to make room for others.
fn displaced(server: &Server) -> u64 {
    read_metric(server, "cinnabar_connections_refused_total{at=\"crowded\"}").unwrap_or(0)
}

fn read_metric(server: &Server, name: &str) -> Option<u64> {
    let (_, text) = server.health("/metrics").expect("metrics");
    let number = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '))?;
    Some(number.parse().expect("a count"))
}

fn assert_unharmed(server: &mut Server, before: u64) {
    assert!(server.exited().is_none());
    let grown = resident_bytes(server).saturating_sub(before);
    assert!(grown < GROWTH_MAX, "it grew by {} MiB", grown >> 20);
    let log = server.log();
    assert!(!log.contains("panicked"), "{log}");
}

/// Opens `count` connections, sends `first` on each, and returns them open.
async fn open_connections(address: SocketAddr, count: usize, first: &'static [u8]) -> Vec<TcpStream> {
    let mut opening = JoinSet::new();
    let mut held = Vec::new();
    for _ in 0..count {
        opening.spawn(async move {
            let mut stream = TcpStream::connect(address).await.ok()?;
            stream.write_all(first).await.ok()?;
            Some(stream)
        });
        // Stay within the kernel's accept queue.
        if opening.len() >= 256 {
            held.extend(opening.join_next().await.and_then(Result::ok).flatten());
        }
    }

    held.extend(opening.join_all().await.into_iter().flatten());
    held
}

/// Number of connections to both servers together that send nothing, or only the first bytes of a handshake.
const IDLE: usize = 10_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn heavy_floods_and_garbage_do_not_block_legitimate_clients() {
    // Raise the limit of open files as far as this process may. The servers inherit it.
    let files = getrlimit(Resource::Nofile).maximum;
    assert!(
        files.is_none_or(|files| files >= 12_000),
        "10,000 connections need a hard limit of 12,000 open files or more, not {files:?}"
    );
    setrlimit(Resource::Nofile, Rlimit { current: files, maximum: files }).unwrap();

    let mut cluster = Cluster::start(1).await;
    let operator = cluster.operator();
    operator.create_defaults().await;
    operator.until_live(operator.create_bound("API_KEY", b"s3cret").await).await;
    let control_before = resident_bytes(cluster.control());
    let edge_before = resident_bytes(cluster.edge(1));

    check_idle_connections(&cluster, control_before, edge_before).await;
    check_floods_and_slow_writers(&cluster).await;
    check_unread_responses(&cluster).await;
    check_announced_messages(&cluster).await;
    check_malformed_and_oversized_input(&cluster).await;

    assert_unharmed(cluster.edge_mut(1), edge_before);
    assert_unharmed(cluster.control_mut(), control_before);
}

/// New legitimate clients can connect, write and read while idle unauthenticated clients fill all connection slots.
async fn check_idle_connections(cluster: &Cluster, control_before: u64, edge_before: u64) {
    let control = cluster.control_config().listen.grpc;
    let edge = cluster.edge_config(1).listen.grpc;
    let connections_max = cluster.edge_config(1).connections.connections_max;
    assert!(connections_max < 5000 && cluster.servers().all(|server| displaced(server) == 0), "{connections_max}");

    let mut held = Vec::new();
    for (address, first) in [(control, &b""[..]), (edge, b""), (control, HALF_HELLO), (edge, HALF_HELLO)] {
        held.extend(open_connections(address, IDLE / 4, first).await);
        // New clients, because a connection that is already open would prove nothing.
        let fresh = cluster.operator();
        let value = format!("s3cret {}", held.len());
        let (_, position) = fresh.set("API_KEY", value.as_bytes()).await;
        assert_eq!(
            cluster.reader(1).get_at("API_KEY", position).await.expect("the edge serves").value,
            value.as_bytes()
        );
    }
    assert!(held.len() >= IDLE - 100, "{} connections were opened", held.len());

    for server in cluster.servers() {
        assert_eq!(server.health("/livez").unwrap().0, 200);
        assert_eq!(server.health("/readyz").unwrap().0, 200);
        until("the oldest idle connections to be displaced", async || match displaced(server) {
            0 => Err("nobody was displaced".to_owned()),
            _ => Ok(()),
        })
        .await;
    }

    for (server, before) in [(cluster.control(), control_before), (cluster.edge(1), edge_before)] {
        let grown = peak_bytes(server).saturating_sub(before);
        assert!(grown < IDLE_GROWTH_MAX, "it had grown by {} MiB", grown >> 20);
    }
}

/// Some attackers make handshakes as fast as they can, and others send a byte at a time.
async fn check_floods_and_slow_writers(cluster: &Cluster) {
    let address = cluster.control_config().listen.grpc;
    let stopping = Arc::new(AtomicBool::new(false));
    let mut attackers = JoinSet::new();

    for _ in 0..32 {
        let stopping = stopping.clone();
        let ca = cluster.ca_pem();
        attackers.spawn(async move {
            let mut rejected = 0;
            while !stopping.load(Ordering::Relaxed) {
                // One full handshake, and a call that is rejected.
                let mut channel = raw::connect(address, &ca, None);
                let response = raw::try_call(&mut channel, "/cinnabar.v1.Secrets/List", None, raw::framed(b"")).await;
                rejected += usize::from(response.is_ok_and(|response| response.code != 0));
            }
            rejected
        });
    }

    for _ in 0..64 {
        let stopping = stopping.clone();
        attackers.spawn(async move {
            let mut sent = 0;
            while !stopping.load(Ordering::Relaxed) {
                let Ok(mut stream) = TcpStream::connect(address).await else { continue };
                for byte in HALF_HELLO.iter().chain(&[0; 500]) {
                    if stopping.load(Ordering::Relaxed) || stream.write_all(&[*byte]).await.is_err() {
                        break;
                    }
                    sent += 1;
                    tokio::task::yield_now().await;
                }
            }
            sent
        });
    }

    for round in 0..10 {
        let fresh = cluster.operator();
        fresh.set("API_KEY", format!("round {round}").as_bytes()).await;
    }

    stopping.store(true, Ordering::Relaxed);
    let done: usize = attackers.join_all().await.into_iter().sum();
    assert!(done > 100, "the attack did hardly anything: {done}");
}

/// Requests 16 MiB responses and never reads them. The server must limit what it buffers per caller, and keep serving
/// others.
async fn check_unread_responses(cluster: &Cluster) {
    let operator = cluster.operator();
    operator.until_live(operator.set("API_KEY", &[b'v'; 65_000]).await.1).await;
    let reader = cluster.reader(1);
    let wanted = vec![v1::Wanted { binding: "API_KEY".into(), ..Default::default() }; 256];
    let many = v1::GetManyRequest { consumer: reader.request("").consumer, wanted, freshness: None };
    let message = raw::framed(&prost::Message::encode_to_vec(&many));

    // Four connections with 15 calls each. Their unread responses would take 1 GB in total.
    let socket = cluster.edge_config(1).listen.unix.path;
    let mut unread = Vec::new();
    for _ in 0..4 {
        let mut channel = raw::connect_unix(&socket);
        for _ in 0..15 {
            // The head of the response arrives. Its body is never read.
            if let Ok(response) = raw::begin(&mut channel, "/cinnabar.v1.Lookup/GetMany", message.clone()).await {
                unread.push(response);
            }
        }
        // The same connection also gets watches that are never read.
        let watch = raw::framed(&prost::Message::encode_to_vec(&reader.request("API_KEY")));
        for _ in 0..50 {
            if let Ok(response) = raw::begin(&mut channel, "/cinnabar.v1.Lookup/Watch", watch.clone()).await {
                unread.push(response);
            }
        }
    }
    assert!(unread.len() >= 100, "{}", unread.len());

    assert_eq!(cluster.reader(1).get("API_KEY").await.expect("a small lookup is served").value.len(), 65_000);
    for number in 0..20 {
        operator.set("API_KEY", format!("value {number}").as_bytes()).await;
    }
    operator.until_live(operator.set("API_KEY", b"last").await.1).await;
    assert_eq!(cluster.reader(1).get("API_KEY").await.unwrap().value, b"last");
    drop(unread);
}

/// Lowers a server's file descriptor limit, and exhausts it with idle connections. Returns those connections, and
/// the original limit for the test to restore.
async fn exhaust_descriptors(server: &Server, address: SocketAddr) -> (Vec<TcpStream>, Rlimit) {
    let pid = Pid::from_raw(i32::try_from(server.pid()).unwrap());
    // Only root may list the descriptors of a hardened process, so use the server's metric. The server has inherited
    // this process's hard limit.
    let open_files = read_metric(server, "process_open_fds").expect("it counts its descriptors");
    let few = Rlimit { current: Some(open_files + 6), ..getrlimit(Resource::Nofile) };
    let old = prlimit(pid, Resource::Nofile, few).unwrap();

    let held = open_connections(address, 100, b"").await;
    until("the server to notice", async || {
        if server.log().contains("cannot accept a connection") { Ok(()) } else { Err("nothing yet".to_owned()) }
    })
    .await;
    (held, old)
}

fn restore_descriptor_limit(server: &Server, limit: Rlimit) {
    prlimit(Pid::from_raw(i32::try_from(server.pid()).unwrap()), Resource::Nofile, limit).unwrap();
}

/// Unauthenticated clients exhaust the file descriptors of an edge, and then of the leader. Connected clients
/// must still be served, and new ones as soon as descriptors are available.
#[tokio::test(flavor = "multi_thread")]
async fn heavy_edge_and_leader_survive_descriptor_exhaustion() {
    let mut fleet = Fleet::start(3, 1).await;
    let (mut writers, readers) = clients(&fleet).await;
    let reader = fleet.reader("edge-1");
    reader.get("COUNTER_0").await.unwrap();

    let before = resident_bytes(fleet.server("edge-1"));
    let address = fleet.address("edge-1");
    let socket = fleet.socket("edge-1");
    let (held, limit) = exhaust_descriptors(fleet.server("edge-1"), address).await;
    let mut local = Vec::new();
    for _ in 0..100 {
        local.extend(UnixStream::connect(&socket).await);
    }

    let position = fleet.operator().create_bound("API_KEY", b"written meanwhile").await;
    assert_eq!(reader.get_at("API_KEY", position).await.unwrap().value, b"written meanwhile");
    until_diagnosed(&fleet, &[("callers_refused", "edge-1")]).await;

    drop((held, local));
    restore_descriptor_limit(fleet.server("edge-1"), limit);
    until("a fresh client to be served", async || {
        fleet.reader("edge-1").get("API_KEY").await.map(drop).map_err(|error| error.error.to_string())
    })
    .await;
    assert_unharmed(fleet.server("edge-1"), before);

    let leader = fleet.leader().await;
    let address = fleet.address(&leader);
    let before = resident_bytes(fleet.server(&leader));
    let (held, limit) = exhaust_descriptors(fleet.server(&leader), address).await;
    // The cluster must take writes, through this node or through another.
    until_writes_resume(&mut writers, &format!("no descriptors at {leader}")).await;
    until_diagnosed(&fleet, &[("callers_refused", &leader)]).await;

    drop(held);
    restore_descriptor_limit(fleet.server(&leader), limit);
    until("a fresh client to be served there", async || {
        fleet
            .operator_at(&[&leader])
            .client
            .who_am_i(v1::WhoAmIRequest {})
            .await
            .map_err(|error| error.error.to_string())
    })
    .await;
    assert_unharmed(fleet.server(&leader), before);
    verify_workload(&fleet, writers, readers).await;
}

/// Unauthenticated clients announce a message of the maximum size, and never send it. They must be rejected
/// immediately, so that no memory is reserved for it.
async fn check_announced_messages(cluster: &Cluster) {
    const HEALTH: &str = "/grpc.health.v1.Health/Check";
    let control = cluster.control_config().listen.grpc;
    let edge = cluster.edge_config(1).listen.grpc;

    for (address, path, bytes) in [
        (control, HEALTH, 4 << 20),
        (edge, HEALTH, 4 << 20),
        (edge, "/cinnabar.v1.Lookup/Get", 200_000_u32),
        (edge, "/cinnabar.v1.Lookup/GetMany", 200_000),
    ] {
        let channel = raw::connect(address, &cluster.ca_pem(), None);
        let announced = [&[0][..], &bytes.to_be_bytes()].concat();
        let calls = (0..200).map(|_| {
            let mut channel = channel.clone();
            let announced = announced.clone();
            async move { raw::send_partial(&mut channel, path, None, announced).await.unwrap() }
        });
        for response in futures::future::join_all(calls).await {
            let status = tonic::Status::from_header_map(response.headers()).expect("a rejection");
            assert_ne!(status.code(), tonic::Code::Ok, "{path}");
        }
    }
}

/// Sends malformed bytes and oversized messages. The callers have no token, so the server must retain none of the data.
async fn check_malformed_and_oversized_input(cluster: &Cluster) {
    let control = cluster.control_config().listen.grpc;
    let edge = cluster.edge_config(1).listen.grpc;

    for address in [control, edge] {
        for bytes in [
            &b"GET / HTTP/1.1\r\nhost: x\r\n\r\n"[..],
            b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
            &[0xff; 4096],
            &[0x16, 3, 1, 0xff, 0xff],
        ] {
            let mut stream = TcpStream::connect(address).await.unwrap();
            stream.write_all(bytes).await.unwrap();
            stream.shutdown().await.unwrap();

            let mut rest = Vec::new();
            // The server may send a TLS alert, reset the connection or close it, but must not respond in HTTP.
            let _ = stream.read_to_end(&mut rest).await;
            assert!(rest.len() < 64 && !rest.starts_with(b"HTTP"), "{rest:?}");
        }
    }

    let socket = cluster.edge_config(1).listen.unix.path;
    for (address, path) in [
        (control, "/cinnabar.v1.Secrets/Write"),
        (control, "/cinnabar.internal.v1.Enrol/Join"),
        (control, "/cinnabar.internal.v1.Raft/Call"),
        (control, "/cinnabar.internal.v1.Peers/Watermarks"),
        (edge, "/cinnabar.v1.Lookup/Get"),
    ] {
        for (what, body) in [
            ("64 MiB", raw::framed(&vec![0x0a; 64 << 20])),
            ("groups a hundred thousand deep", raw::framed(&vec![0x0b; 100_000])),
            ("messages ten thousand deep", raw::framed(&nested_message(10_000))),
        ] {
            let mut channel = raw::connect(address, &cluster.ca_pem(), None);
            let response = raw::try_call(&mut channel, path, None, body).await;
            assert!(response.as_ref().map_or(true, |response| response.code != 0), "{what} to {path}: {response:?}");
        }

        // A token of 200,000 bytes, far too long for a header.
        let mut channel = raw::connect(address, &cluster.ca_pem(), None);
        let response = raw::try_call(&mut channel, path, Some(&"t".repeat(200_000)), raw::framed(b"")).await;
        assert!(response.as_ref().map_or(true, |response| response.code != 0), "{path}: {response:?}");
    }

    let mut local = UnixStream::connect(&socket).await.unwrap();
    local.write_all(&[0xff; 4096]).await.unwrap();
    drop(local);

    let (_, position) = cluster.operator().set("API_KEY", b"after").await;
    assert_eq!(cluster.reader(1).get_at("API_KEY", position).await.unwrap().value, b"after");
}

/// Encodes messages inside each other: field 1 holds a message, whose field 1 holds a message, and so on. It stops at
/// 60,000 bytes.
fn nested_message(depth: usize) -> Vec<u8> {
    let mut message = Vec::new();
    for _ in 0..depth {
        let mut outer = vec![0x0a];
        prost::encoding::encode_varint(message.len() as u64, &mut outer);
        outer.extend_from_slice(&message);
        message = outer;
        if message.len() > 60_000 {
            break;
        }
    }
    message
}
