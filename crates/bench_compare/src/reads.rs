//! Measures point reads, one at a time and pipelined.

use std::{path::Path, sync::Arc};

use tokio::sync::Mutex;

use crate::{
    callers::{Case, all_at_once},
    etcd::Etcd,
    ours::{Framed, Ours, Pipelined, PlainHttp},
    plan::{CONNECTIONS, Plan, key, people},
    redis::Redis,
    report::{By, Row, Section},
};

/// A pipelining caller has this many lookups on their way.
const DEPTH: u32 = 32;

/// Chooses the next key for a caller. The callers start at different keys.
struct Turn {
    next: u32,
    keys: u32,
}

impl Turn {
    fn new(number: u32, callers: u32, keys: u32) -> Self {
        Self { next: number * (keys / callers.max(1)), keys }
    }

    fn number(&mut self) -> u32 {
        self.next = (self.next + 1) % self.keys;
        self.next
    }

    fn numbers(&mut self) -> Vec<u32> {
        (0..DEPTH).map(|_| self.number()).collect()
    }

    fn key(&mut self) -> String {
        key(self.number())
    }

    fn some(&mut self) -> Vec<String> {
        (0..DEPTH).map(|_| self.key()).collect()
    }
}

pub(crate) async fn measure(plan: &Plan, said: &impl Fn(&str)) -> [Section; 2] {
    let mut unary = Vec::new();
    let mut pipelined = Vec::new();
    for round in 1..=plan.rounds {
        said(&format!("reads, round {round}: Redis"));
        let (mut one, mut many) = redis_reads(plan).await;
        said(&format!("reads, round {round}: etcd"));
        let (etcd_one, etcd_many) = etcd_reads(plan).await;
        one.extend(etcd_one);
        many.extend(etcd_many);
        for (system, program) in plan.builds() {
            said(&format!("reads, round {round}: {system}"));
            let (our_one, our_many) = our_reads(plan, system, program).await;
            one.extend(our_one);
            many.extend(our_many);
        }
        unary.push(one);
        pipelined.push(many);
    }
    let keys = plan.keys;
    let note = format!(
        "{keys} keys in turn. Redis, frames and plain HTTP: a connection for each caller. Over HTTP/2, callers \
         share {CONNECTIONS} connections."
    );
    let unary = Section::of("Point reads, one at a time", &note, By::Rate, "Redis", &unary);
    let note = format!(
        "{keys} keys in turn, {DEPTH} on their way for each caller; the next {DEPTH} go when all have come. Times \
         are those of {DEPTH} together. Redis: one pipeline of {DEPTH}. etcd, which has no such call: {DEPTH} \
         calls at once."
    );
    [unary, Section::of("Point reads, pipelined", &note, By::Rate, "Redis", &pipelined)]
}

async fn redis_reads(plan: &Plan) -> (Vec<Row>, Vec<Row>) {
    let dir = plan.dir();
    let redis = Redis::start(&plan.programs, dir.path(), false).await;
    let mut connection = redis.connection().await;
    for number in 0..plan.keys {
        connection.set(key(number), plan.value()).await;
    }
    let pids = redis.pids();
    let bytes = plan.value_bytes as usize;
    let mut one = Vec::new();
    let mut many = Vec::new();
    for &readers in &plan.readers {
        let mut connections = Vec::new();
        for _ in 0..readers {
            connections.push(redis.connection().await);
        }
        let promise = "UNIX socket, plain text, no access rules";
        let case = Case { case: people(readers, "caller"), system: "Redis", promise, pids: &pids };
        let row = case.measure(plan, |span| {
            all_at_once(span, readers, 1, |number| {
                let connection = connections[number as usize].clone();
                let mut turn = Turn::new(number, readers, plan.keys);
                move || {
                    let mut connection = connection.clone();
                    let key = turn.key();
                    async move { assert_eq!(connection.get(key).await, bytes) }
                }
            })
        });
        one.push(row.await);
        let row = case.measure(plan, |span| {
            all_at_once(span, readers, DEPTH, |number| {
                let connection = connections[number as usize].clone();
                let mut turn = Turn::new(number, readers, plan.keys);
                move || {
                    let mut connection = connection.clone();
                    let keys = turn.some();
                    async move { assert_eq!(connection.get_all(keys).await, bytes * DEPTH as usize) }
                }
            })
        });
        many.push(row.await);
    }
    (one, many)
}

async fn etcd_reads(plan: &Plan) -> (Vec<Row>, Vec<Row>) {
    let dir = plan.dir();
    let etcd = Etcd::start(&plan.programs, dir.path(), false).await;
    let client = etcd.client(CONNECTIONS);
    for first in (0..plan.keys).step_by(DEPTH as usize) {
        let some = (first..plan.keys.min(first + DEPTH)).map(|number| client.put(number, key(number), plan.value()));
        futures::future::join_all(some).await;
    }
    let pids = etcd.pids();
    let bytes = plan.value_bytes as usize;
    let mut one = Vec::new();
    let mut many = Vec::new();
    for &readers in &plan.readers {
        let client = etcd.client(readers.min(CONNECTIONS));
        let promise = "serializable, TCP, no TLS, plain text, no access rules";
        let case = Case { case: people(readers, "caller"), system: "etcd", promise, pids: &pids };
        let row = case.measure(plan, |span| {
            all_at_once(span, readers, 1, |number| {
                let client = client.clone();
                let mut turn = Turn::new(number, readers, plan.keys);
                move || {
                    let client = client.clone();
                    let key = turn.key();
                    async move { assert_eq!(client.get(number, key).await, bytes) }
                }
            })
        });
        one.push(row.await);
        let row = case.measure(plan, |span| {
            all_at_once(span, readers, DEPTH, |number| {
                let client = client.clone();
                let mut turn = Turn::new(number, readers, plan.keys);
                move || {
                    let client = client.clone();
                    let keys = turn.some();
                    async move {
                        let all = keys.into_iter().map(|key| client.get(number, key));
                        assert_eq!(futures::future::join_all(all).await.iter().sum::<usize>(), bytes * DEPTH as usize);
                    }
                }
            })
        });
        many.push(row.await);
    }
    (one, many)
}

async fn our_reads(plan: &Plan, system: &str, program: &Path) -> (Vec<Row>, Vec<Row>) {
    let mut ours = Ours::start(plan, program, plan.keys).await;
    let pids = [ours.add_edge(plan.keys).await];
    let bytes = plan.value_bytes as usize;
    let mut one = Vec::new();
    let mut many = Vec::new();
    for &readers in &plan.readers {
        let reader = ours.reader(readers.min(CONNECTIONS));
        let promise = "UNIX socket, gRPC; caller, binding and scope checked, value decrypted";
        let case = Case { case: people(readers, "caller"), system: &format!("{system}, gRPC"), promise, pids: &pids };
        let row = case.measure(plan, |span| {
            all_at_once(span, readers, 1, |number| {
                let reader = reader.clone();
                let mut turn = Turn::new(number, readers, plan.keys);
                move || {
                    let reader = reader.clone();
                    let key = turn.number();
                    async move { assert_eq!(reader.get(key).await, bytes) }
                }
            })
        });
        one.push(row.await);
        let mut streams = Vec::new();
        for _ in 0..readers {
            streams.push(Arc::new(Mutex::new(Pipelined::open(&reader, DEPTH).await)));
        }
        let row = case.measure(plan, |span| {
            all_at_once(span, readers, DEPTH, |number| {
                let stream = streams[number as usize].clone();
                let mut turn = Turn::new(number, readers, plan.keys);
                move || {
                    let stream = stream.clone();
                    let keys = turn.numbers();
                    async move { assert_eq!(stream.lock().await.get_all(keys).await, bytes * DEPTH as usize) }
                }
            })
        });
        many.push(row.await);
        drop(streams);
        let mut connections = Vec::new();
        for _ in 0..readers {
            connections.push(Arc::new(Mutex::new(PlainHttp::open(&ours).await)));
        }
        let promise = "UNIX socket, HTTP/1.1; caller, binding and scope checked, value decrypted";
        let case =
            Case { case: people(readers, "caller"), system: &format!("{system}, plain HTTP"), promise, pids: &pids };
        let row = case.measure(plan, |span| {
            all_at_once(span, readers, 1, |number| {
                let connection = connections[number as usize].clone();
                let mut turn = Turn::new(number, readers, plan.keys);
                move || {
                    let connection = connection.clone();
                    let key = turn.number();
                    async move { assert_eq!(connection.lock().await.get(key).await, bytes) }
                }
            })
        });
        one.push(row.await);
        drop(connections);
        let mut frames = Vec::new();
        for _ in 0..readers {
            frames.push(Arc::new(Mutex::new(Framed::open(&ours).await)));
        }
        let promise = "UNIX socket, frames; caller, binding and scope checked, value decrypted";
        let case = Case { case: people(readers, "caller"), system: &format!("{system}, frames"), promise, pids: &pids };
        let row = case.measure(plan, |span| {
            all_at_once(span, readers, 1, |number| {
                let frames = frames[number as usize].clone();
                let mut turn = Turn::new(number, readers, plan.keys);
                move || {
                    let frames = frames.clone();
                    let key = turn.number();
                    async move { assert_eq!(frames.lock().await.get(key).await, bytes) }
                }
            })
        });
        one.push(row.await);
        let row = case.measure(plan, |span| {
            all_at_once(span, readers, DEPTH, |number| {
                let frames = frames[number as usize].clone();
                let mut turn = Turn::new(number, readers, plan.keys);
                move || {
                    let frames = frames.clone();
                    let keys = turn.numbers();
                    async move { assert_eq!(frames.lock().await.get_all(keys).await, bytes * DEPTH as usize) }
                }
            })
        });
        many.push(row.await);
    }
    (one, many)
}
