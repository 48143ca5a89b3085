//! Measures point reads, one at a time and pipelined.

use std::{path::Path, sync::Arc};

use tokio::sync::Mutex;

use crate::{
    callers::{Case, run_callers},
    cinnabar::{Cinnabar, Framed, Pipelined, PlainHttp, Reader},
    etcd::Etcd,
    plan::{CONNECTIONS, Plan, key, pluralise},
    redis::Redis,
    report::{RatioBasis, Row, Section},
};

/// The number of lookups that a pipelining caller has in flight.
const DEPTH: u32 = 32;

/// Chooses the next key for a caller. The callers start at different keys.
struct KeyCursor {
    next: u32,
    keys: u32,
}

impl KeyCursor {
    fn new(number: u32, callers: u32, keys: u32) -> Self {
        Self { next: number * (keys / callers.max(1)), keys }
    }

    fn next_number(&mut self) -> u32 {
        self.next = (self.next + 1) % self.keys;
        self.next
    }

    fn next_numbers(&mut self) -> Vec<u32> {
        (0..DEPTH).map(|_| self.next_number()).collect()
    }

    fn next_key(&mut self) -> String {
        key(self.next_number())
    }

    fn next_keys(&mut self) -> Vec<String> {
        (0..DEPTH).map(|_| self.next_key()).collect()
    }
}

struct ReadRows {
    unary: Vec<Row>,
    pipelined: Vec<Row>,
}

impl ReadRows {
    fn append(&mut self, other: Self) {
        self.unary.extend(other.unary);
        self.pipelined.extend(other.pipelined);
    }
}

pub(crate) async fn measure(plan: &Plan, progress: &impl Fn(&str)) -> [Section; 2] {
    let mut unary = Vec::new();
    let mut pipelined = Vec::new();
    for round in 1..=plan.rounds {
        progress(&format!("reads, round {round}: Redis"));
        let mut rows = redis_reads(plan).await;
        progress(&format!("reads, round {round}: etcd"));
        rows.append(etcd_reads(plan).await);
        for (system, program) in plan.builds() {
            progress(&format!("reads, round {round}: {system}"));
            rows.append(cinnabar_reads(plan, system, program).await);
        }

        unary.push(rows.unary);
        pipelined.push(rows.pipelined);
    }

    let keys = plan.keys;
    let note = format!(
        "{keys} keys in turn. Redis, frames and plain HTTP: a connection for each caller. Over HTTP/2, callers \
         share {CONNECTIONS} connections."
    );
    let unary = Section::from_rounds("Point reads, one at a time", &note, RatioBasis::Rate, "Redis", &unary);

    let note = format!(
        "{keys} keys in turn, {DEPTH} on their way for each caller; the next {DEPTH} go when all have come. Times \
         are those of {DEPTH} together. Redis: one pipeline of {DEPTH}. etcd, which has no such call: {DEPTH} \
         calls at once."
    );
    [unary, Section::from_rounds("Point reads, pipelined", &note, RatioBasis::Rate, "Redis", &pipelined)]
}

async fn redis_reads(plan: &Plan) -> ReadRows {
    let dir = plan.dir();
    let redis = Redis::start(&plan.programs, dir.path(), false).await;
    let mut connection = redis.connection().await;
    for number in 0..plan.keys {
        connection.set(key(number), plan.value()).await;
    }

    let pids = redis.pids();
    let bytes = plan.value_bytes as usize;
    let mut unary = Vec::new();
    let mut pipelined = Vec::new();
    for &readers in &plan.readers {
        let mut connections = Vec::new();
        for _ in 0..readers {
            connections.push(redis.connection().await);
        }
        let promise = "UNIX socket, plain text, no access rules";
        let case = Case { case: pluralise(readers, "caller"), system: "Redis", promise, pids: &pids };

        let row = case.measure(plan, |span| {
            run_callers(span, readers, 1, |number| {
                let connection = connections[number as usize].clone();
                let mut cursor = KeyCursor::new(number, readers, plan.keys);
                move || {
                    let mut connection = connection.clone();
                    let key = cursor.next_key();
                    async move { assert_eq!(connection.get(key).await, bytes) }
                }
            })
        });
        unary.push(row.await);

        let row = case.measure(plan, |span| {
            run_callers(span, readers, DEPTH, |number| {
                let connection = connections[number as usize].clone();
                let mut cursor = KeyCursor::new(number, readers, plan.keys);
                move || {
                    let mut connection = connection.clone();
                    let keys = cursor.next_keys();
                    async move { assert_eq!(connection.get_all(keys).await, bytes * DEPTH as usize) }
                }
            })
        });
        pipelined.push(row.await);
    }
    ReadRows { unary, pipelined }
}

async fn etcd_reads(plan: &Plan) -> ReadRows {
    let dir = plan.dir();
    let etcd = Etcd::start(&plan.programs, dir.path(), false).await;
    let client = etcd.client(CONNECTIONS);
    for first in (0..plan.keys).step_by(DEPTH as usize) {
        let puts = (first..plan.keys.min(first + DEPTH)).map(|number| client.put(number, key(number), plan.value()));
        futures::future::join_all(puts).await;
    }

    let pids = etcd.pids();
    let bytes = plan.value_bytes as usize;
    let mut unary = Vec::new();
    let mut pipelined = Vec::new();
    for &readers in &plan.readers {
        let client = etcd.client(readers.min(CONNECTIONS));
        let promise = "serializable, TCP, no TLS, plain text, no access rules";
        let case = Case { case: pluralise(readers, "caller"), system: "etcd", promise, pids: &pids };

        let row = case.measure(plan, |span| {
            run_callers(span, readers, 1, |number| {
                let client = client.clone();
                let mut cursor = KeyCursor::new(number, readers, plan.keys);
                move || {
                    let client = client.clone();
                    let key = cursor.next_key();
                    async move { assert_eq!(client.get(number, key).await, bytes) }
                }
            })
        });
        unary.push(row.await);

        let row = case.measure(plan, |span| {
            run_callers(span, readers, DEPTH, |number| {
                let client = client.clone();
                let mut cursor = KeyCursor::new(number, readers, plan.keys);
                move || {
                    let client = client.clone();
                    let keys = cursor.next_keys();
                    async move {
                        let reads = keys.into_iter().map(|key| client.get(number, key));
                        assert_eq!(
                            futures::future::join_all(reads).await.iter().sum::<usize>(),
                            bytes * DEPTH as usize
                        );
                    }
                }
            })
        });
        pipelined.push(row.await);
    }
    ReadRows { unary, pipelined }
}

async fn cinnabar_reads(plan: &Plan, system: &str, program: &Path) -> ReadRows {
    let mut cinnabar = Cinnabar::start(plan, program, plan.keys).await;
    let pids = [cinnabar.add_edge(plan.keys).await];

    let reads = CinnabarReads { plan, system, cinnabar: &cinnabar, pids: &pids };
    let mut rows = ReadRows { unary: Vec::new(), pipelined: Vec::new() };
    for &readers in &plan.readers {
        let reader = cinnabar.reader(readers.min(CONNECTIONS));
        reads.measure_grpc(&reader, readers, &mut rows).await;
        reads.measure_http(readers, &mut rows).await;
        reads.measure_frames(readers, &mut rows).await;
    }
    rows
}

/// Measures each of an edge's transports.
struct CinnabarReads<'a> {
    plan: &'a Plan,
    system: &'a str,
    cinnabar: &'a Cinnabar,
    pids: &'a [u32],
}

impl CinnabarReads<'_> {
    async fn measure_grpc(&self, reader: &Reader, readers: u32, rows: &mut ReadRows) {
        let Self { plan, system, pids, .. } = *self;
        let bytes = plan.value_bytes as usize;

        let promise = "UNIX socket, gRPC; caller, binding and scope checked, value decrypted";
        let case = Case { case: pluralise(readers, "caller"), system: &format!("{system}, gRPC"), promise, pids };
        let row = case.measure(plan, |span| {
            run_callers(span, readers, 1, |number| {
                let reader = reader.clone();
                let mut cursor = KeyCursor::new(number, readers, plan.keys);
                move || {
                    let reader = reader.clone();
                    let key = cursor.next_number();
                    async move { assert_eq!(reader.get(key).await, bytes) }
                }
            })
        });
        rows.unary.push(row.await);

        // Pipelined gRPC streams.
        let mut streams = Vec::new();
        for _ in 0..readers {
            streams.push(Arc::new(Mutex::new(Pipelined::open(reader, DEPTH).await)));
        }
        let row = case.measure(plan, |span| {
            run_callers(span, readers, DEPTH, |number| {
                let stream = streams[number as usize].clone();
                let mut cursor = KeyCursor::new(number, readers, plan.keys);
                move || {
                    let stream = stream.clone();
                    let keys = cursor.next_numbers();
                    async move { assert_eq!(stream.lock().await.get_all(keys).await, bytes * DEPTH as usize) }
                }
            })
        });
        rows.pipelined.push(row.await);
    }

    async fn measure_http(&self, readers: u32, rows: &mut ReadRows) {
        let Self { plan, system, cinnabar, pids } = *self;
        let bytes = plan.value_bytes as usize;
        let mut connections = Vec::new();
        for _ in 0..readers {
            connections.push(Arc::new(Mutex::new(PlainHttp::open(cinnabar).await)));
        }

        let promise = "UNIX socket, HTTP/1.1; caller, binding and scope checked, value decrypted";
        let case = Case { case: pluralise(readers, "caller"), system: &format!("{system}, plain HTTP"), promise, pids };
        let row = case.measure(plan, |span| {
            run_callers(span, readers, 1, |number| {
                let connection = connections[number as usize].clone();
                let mut cursor = KeyCursor::new(number, readers, plan.keys);
                move || {
                    let connection = connection.clone();
                    let key = cursor.next_number();
                    async move { assert_eq!(connection.lock().await.get(key).await, bytes) }
                }
            })
        });
        rows.unary.push(row.await);
    }

    async fn measure_frames(&self, readers: u32, rows: &mut ReadRows) {
        let Self { plan, system, cinnabar, pids } = *self;
        let bytes = plan.value_bytes as usize;
        let mut frames = Vec::new();
        for _ in 0..readers {
            frames.push(Arc::new(Mutex::new(Framed::open(cinnabar).await)));
        }

        let promise = "UNIX socket, frames; caller, binding and scope checked, value decrypted";
        let case = Case { case: pluralise(readers, "caller"), system: &format!("{system}, frames"), promise, pids };
        let row = case.measure(plan, |span| {
            run_callers(span, readers, 1, |number| {
                let frames = frames[number as usize].clone();
                let mut cursor = KeyCursor::new(number, readers, plan.keys);
                move || {
                    let frames = frames.clone();
                    let key = cursor.next_number();
                    async move { assert_eq!(frames.lock().await.get(key).await, bytes) }
                }
            })
        });
        rows.unary.push(row.await);

        // Pipelined frames.
        let row = case.measure(plan, |span| {
            run_callers(span, readers, DEPTH, |number| {
                let frames = frames[number as usize].clone();
                let mut cursor = KeyCursor::new(number, readers, plan.keys);
                move || {
                    let frames = frames.clone();
                    let keys = cursor.next_numbers();
                    async move { assert_eq!(frames.lock().await.get_all(keys).await, bytes * DEPTH as usize) }
                }
            })
        });
        rows.pipelined.push(row.await);
    }
}
