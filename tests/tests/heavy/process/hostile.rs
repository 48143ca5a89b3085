//! Strangers who mean harm. They open thousands of connections, stop in the middle of handshakes, send one byte at a
//! time, never read their replies, and use up a server's file descriptors. All this time honest clients must be served,
//! the memory of the servers must stay bounded, and nothing may panic.

use std::{
    fs,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit, setrlimit};
use tests::{
    process::{Cluster, Fleet, Server, raw, until},
    support::fleet::{clients, go_on, judge, until_diagnosed},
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

/// The memory that a process uses now, in bytes.
fn resident(server: &Server) -> u64 {
    memory(server, "VmRSS:")
}

/// The most memory that it has used since its start, in bytes.
fn peak(server: &Server) -> u64 {
    memory(server, "VmHWM:")
}

fn memory(server: &Server, which: &str) -> u64 {
    let status = fs::read_to_string(format!("/proc/{}/status", server.pid())).expect("the process runs");
    let line = status.lines().find_map(|line| line.strip_prefix(which)).expect("its memory");
    line.trim().trim_end_matches(" kB").parse::<u64>().expect("a number") * 1024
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
    let grown = resident(server).saturating_sub(before);
    assert!(grown < GROWTH_MAX, "it grew by {} MiB", grown >> 20);
    let log = server.log();
    assert!(!log.contains("panicked"), "{log}");
}

/// Opens `count` connections, sends `first` on each, and returns them open.
async fn open(address: SocketAddr, count: usize, first: &'static [u8]) -> Vec<TcpStream> {
    let mut opening = JoinSet::new();
    let mut held = Vec::new();
    for _ in 0..count {
        opening.spawn(async move {
            let mut stream = TcpStream::connect(address).await.ok()?;
            stream.write_all(first).await.ok()?;
            Some(stream)
        });
        // The kernel's queue takes no more than this at a time.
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
async fn heavy_strangers_who_flood_stall_and_send_garbage_hold_up_no_honest_client() {
    // Raise the limit of open files as far as this process may. The servers inherit it.
    let files = getrlimit(Resource::Nofile).maximum;
    assert!(
        files.is_none_or(|files| files >= 12_000),
        "10,000 connections need a hard limit of 12,000 open files or more, not {files:?}"
    );
    setrlimit(Resource::Nofile, Rlimit { current: files, maximum: files }).unwrap();
    let mut cluster = Cluster::start(1).await;
    let operator = cluster.operator();
    operator.found().await;
    operator.live(operator.create_bound("API_KEY", b"s3cret").await).await;
    let before = (resident(cluster.control()), resident(cluster.edge(1)));
    idle_connections_displace_each_other(&cluster, before).await;
    floods_and_slow_writers_are_survived(&cluster).await;
    readers_that_never_read_are_held_to_their_share(&cluster).await;
    announced_messages_take_no_room(&cluster).await;
    garbage_and_oversize_are_answered_or_closed(&cluster).await;
    assert_unharmed(cluster.edge_mut(1), before.1);
    assert_unharmed(cluster.control_mut(), before.0);
}

/// New honest clients connect, write and read while strangers fill all places.
async fn idle_connections_displace_each_other(cluster: &Cluster, before: (u64, u64)) {
    let control = cluster.control_config().listen.grpc;
    let edge = cluster.edge_config(1).listen.grpc;
    let places = cluster.edge_config(1).connections.connections_max;
    assert!(places < 5000 && cluster.servers().all(|server| displaced(server) == 0), "{places}");

    let mut held = Vec::new();
    for (address, first) in [(control, &b""[..]), (edge, b""), (control, HALF_HELLO), (edge, HALF_HELLO)] {
        held.extend(open(address, IDLE / 4, first).await);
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
        until("the strangers that came first to make room", async || match displaced(server) {
            0 => Err("nobody was displaced".to_owned()),
            _ => Ok(()),
        })
        .await;
    }
    for (server, before) in [(cluster.control(), before.0), (cluster.edge(1), before.1)] {
        let grown = peak(server).saturating_sub(before);
        assert!(grown < IDLE_GROWTH_MAX, "it had grown by {} MiB", grown >> 20);
    }
}

/// Some attackers make handshakes as fast as they can, and others send a byte at a time.
async fn floods_and_slow_writers_are_survived(cluster: &Cluster) {
    let address = cluster.control_config().listen.grpc;
    let over = Arc::new(AtomicBool::new(false));
    let mut attackers = JoinSet::new();
    for _ in 0..32 {
        let over = over.clone();
        let ca = cluster.ca_pem();
        attackers.spawn(async move {
            let mut made = 0;
            while !over.load(Ordering::Relaxed) {
                // One full handshake, and a call that is rejected.
                let mut channel = raw::connect(address, &ca, None);
                let response = raw::try_call(&mut channel, "/cinnabar.v1.Secrets/List", None, raw::framed(b"")).await;
                made += usize::from(response.is_ok_and(|response| response.code != 0));
            }
            made
        });
    }
    for _ in 0..64 {
        let over = over.clone();
        attackers.spawn(async move {
            let mut sent = 0;
            while !over.load(Ordering::Relaxed) {
                let Ok(mut stream) = TcpStream::connect(address).await else { continue };
                for byte in HALF_HELLO.iter().chain(&[0; 500]) {
                    if over.load(Ordering::Relaxed) || stream.write_all(&[*byte]).await.is_err() {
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
    over.store(true, Ordering::Relaxed);
    let done: usize = attackers.join_all().await.into_iter().sum();
    assert!(done > 100, "the attack did hardly anything: {done}");
}

/// Asks for replies of 16 MiB and never reads them. The server must limit what it holds for one caller, and must still
/// answer others.
async fn readers_that_never_read_are_held_to_their_share(cluster: &Cluster) {
    let operator = cluster.operator();
    operator.live(operator.set("API_KEY", &[b'v'; 65_000]).await.1).await;
    let reader = cluster.reader(1);
    let wanted = vec![v1::Wanted { binding: "API_KEY".into(), ..Default::default() }; 256];
    let many = v1::GetManyRequest { consumer: reader.request("").consumer, wanted, freshness: None };
    let message = raw::framed(&prost::Message::encode_to_vec(&many));

    // Four connections with 15 calls each. Their unread answers would take 1 GB in all.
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
    assert_eq!(cluster.reader(1).get("API_KEY").await.expect("one small lookup is answered").value.len(), 65_000);
    for number in 0..20 {
        operator.set("API_KEY", format!("value {number}").as_bytes()).await;
    }
    operator.live(operator.set("API_KEY", b"last").await.1).await;
    assert_eq!(cluster.reader(1).get("API_KEY").await.unwrap().value, b"last");
    drop(unread);
}

/// Lowers a server's limit of file descriptors until strangers take the last ones. Returns their open connections, and
/// the limit that the test must set again afterwards.
async fn without_descriptors(server: &Server, address: SocketAddr) -> (Vec<TcpStream>, Rlimit) {
    let pid = Pid::from_raw(i32::try_from(server.pid()).unwrap());
    // Only root may list the descriptors of a hardened process, so ask the server. It has inherited this process's hard
    // limit.
    let open_files = read_metric(server, "process_open_fds").expect("it counts its descriptors");
    let few = Rlimit { current: Some(open_files + 6), ..getrlimit(Resource::Nofile) };
    let old = prlimit(pid, Resource::Nofile, few).unwrap();
    let held = open(address, 100, b"").await;
    until("the server to notice", async || {
        if server.log().contains("cannot accept a connection") { Ok(()) } else { Err("nothing yet".to_owned()) }
    })
    .await;
    (held, old)
}

fn with_descriptors_again(server: &Server, limit: Rlimit) {
    prlimit(Pid::from_raw(i32::try_from(server.pid()).unwrap()), Resource::Nofile, limit).unwrap();
}

/// An edge and then the leader have only a handful of file descriptors left, and strangers take them. Clients that are
/// already connected must be served, and new ones as soon as there is room.
#[tokio::test(flavor = "multi_thread")]
async fn heavy_edge_and_leader_without_descriptors_serve_who_is_connected_lose_nothing_and_recover() {
    let mut fleet = Fleet::start(3, 1).await;
    let (mut writers, readers) = clients(&fleet).await;
    let reader = fleet.reader("edge-1");
    reader.get("COUNTER_0").await.unwrap();
    let before = resident(fleet.server("edge-1"));
    let address = fleet.address("edge-1");
    let socket = fleet.socket("edge-1");
    let (held, limit) = without_descriptors(fleet.server("edge-1"), address).await;
    let mut local = Vec::new();
    for _ in 0..100 {
        local.extend(UnixStream::connect(&socket).await);
    }
    let position = fleet.operator().create_bound("API_KEY", b"written meanwhile").await;
    assert_eq!(reader.get_at("API_KEY", position).await.unwrap().value, b"written meanwhile");
    until_diagnosed(&fleet, &[("callers_refused", "edge-1")]).await;
    drop((held, local));
    with_descriptors_again(fleet.server("edge-1"), limit);
    until("a fresh client to be served", async || {
        fleet.reader("edge-1").get("API_KEY").await.map(drop).map_err(|error| error.error.to_string())
    })
    .await;
    assert_unharmed(fleet.server("edge-1"), before);

    let leader = fleet.leader().await;
    let address = fleet.address(&leader);
    let before = resident(fleet.server(&leader));
    let (held, limit) = without_descriptors(fleet.server(&leader), address).await;
    // The cluster must take writes, through this node or through another.
    go_on(&mut writers, &format!("no descriptors at {leader}")).await;
    until_diagnosed(&fleet, &[("callers_refused", &leader)]).await;
    drop(held);
    with_descriptors_again(fleet.server(&leader), limit);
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
    judge(&fleet, writers, readers).await;
}

/// Strangers announce the largest message that is allowed, and send nothing of it. They must be rejected at once, so
/// that no memory is reserved for it.
async fn announced_messages_take_no_room(cluster: &Cluster) {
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
            async move { raw::begin_only(&mut channel, path, None, announced).await.unwrap() }
        });
        for response in futures::future::join_all(calls).await {
            let status = tonic::Status::from_header_map(response.headers()).expect("a refusal");
            assert_ne!(status.code(), tonic::Code::Ok, "{path}");
        }
    }
}

/// Sends bytes that are no message, and messages that are far too large. The callers show no token, so the server must
/// keep nothing of it.
async fn garbage_and_oversize_are_answered_or_closed(cluster: &Cluster) {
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
            // The server may send a TLS alert, reset the connection or close it, but must not answer in HTTP.
            let _ = stream.read_to_end(&mut rest).await;
            assert!(rest.len() < 64 && !rest.starts_with(b"HTTP"), "{rest:?}");
        }
    }
    let socket = cluster.edge_config(1).listen.unix.path;
    for (address, path) in [
        (control, "/cinnabar.v1.Secrets/SetValue"),
        (control, "/cinnabar.internal.v1.Enrol/Join"),
        (control, "/cinnabar.internal.v1.Raft/Call"),
        (control, "/cinnabar.internal.v1.Peers/Watermarks"),
        (edge, "/cinnabar.v1.Lookup/Get"),
    ] {
        for (what, body) in [
            ("64 MiB", raw::framed(&vec![0x0a; 64 << 20])),
            ("groups a hundred thousand deep", raw::framed(&vec![0x0b; 100_000])),
            ("messages ten thousand deep", raw::framed(&nested(10_000))),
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
fn nested(depth: usize) -> Vec<u8> {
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
