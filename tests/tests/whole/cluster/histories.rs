//! Records concurrent clients against real processes while one leader is killed and the next is partitioned. Control
//! nodes must be linearizable, and each edge must serve a prefix of their history.
//!
//! Eight clients set, check-and-set, delete and read the metadata of the same few secrets through all control nodes.
//! Readers look the secrets up at both edges, with and without a minimum position. Each phase of the load starts only
//! after its fault is injected, so every fault overlaps with operations. [`tests::linear`] then checks the history. It
//! must also reject falsified versions of it: a stale read, an old value at an edge, or swapped writes.
//! Each client also runs a [`StoreWriter`], on other names.

mod store_writer;

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use client::ClientError;
use runtime::RealClock;
use seams::{Clock, Entropy, sim::SimEntropy};
use tests::{
    linear::{History, LookupOutcome, NEVER, Op, Outcome, Recorder, Violation},
    process::{Fleet, Operator, Reader, Role, until},
};
use tokio::{sync::Semaphore, task::JoinSet};
use types::Position;
use wire::{ErrorKind, v1};

use self::store_writer::StoreWriter;

/// Clients of the control nodes. All of them work on the same keys.
const CLIENTS: u32 = 8;
/// Number of secrets. The last one is deleted during the run.
const KEYS: u32 = 4;
/// Readers at each edge.
const READERS: u32 = 2;
/// Total number of operations between two faults.
const PHASE_OPERATIONS: usize = 60;
const EXTRA_PHASES_MAX: usize = 10;
const CREATE_ATTEMPTS_MAX: usize = 20;
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The timeout for one request. It is longer than an election, and shorter than the injected partition.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

fn name(key: u32) -> String {
    format!("KEY_{key}")
}

fn text(value: u64) -> Vec<u8> {
    value.to_string().into_bytes()
}

fn position(receipt: Option<v1::Receipt>) -> Position {
    receipt.and_then(|receipt| receipt.position).map(Position::from).expect("a receipt names a position")
}

/// State that all clients and readers share.
#[derive(Clone)]
struct Fixture {
    recorder: Recorder,
    /// Holds one permit for each operation that may begin.
    permits: Arc<Semaphore>,
    /// The highest position that was acknowledged to any client.
    newest: Arc<Mutex<Position>>,
    is_finished: Arc<AtomicBool>,
}

impl Fixture {
    fn new() -> Self {
        let recorder = Recorder::default();
        Self { recorder, permits: Arc::new(Semaphore::new(0)), newest: Arc::default(), is_finished: Arc::default() }
    }

    fn record_acknowledged(&self, position: Position) {
        let mut newest = self.newest.lock().unwrap_or_else(PoisonError::into_inner);
        *newest = position.max(*newest);
    }

    fn newest(&self) -> Position {
        *self.newest.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Allows `operations` more to start, and waits for them to finish. Each client may still have one that hangs.
    async fn run_phase(&self, operations: usize) {
        let before = self.recorder.calls();
        self.permits.add_permits(operations);

        // Each operation has its own time limit, because all of them may run into `REQUEST_TIMEOUT`.
        for wanted in before + 1..=before + operations - CLIENTS as usize {
            until("an operation to finish", async || match self.recorder.calls() {
                done if done >= wanted => Ok(()),
                done => Err(format!("{done} of {wanted}")),
            })
            .await;
        }
    }
}

struct Caller {
    number: u32,
    operator: Operator,
    fixture: Fixture,
    entropy: SimEntropy,
    /// The last version that this client saw of each key.
    seen: BTreeMap<u32, u64>,
    values: u64,
}

impl Caller {
    fn value(&mut self) -> u64 {
        self.values += 1;
        u64::from(self.number) << 32 | self.values
    }

    /// All clients try to create every key. Only one of them can succeed.
    async fn create_all(mut self) -> Self {
        for key in 0..KEYS {
            // An attempt without a response may have created nothing.
            for _ in 0..CREATE_ATTEMPTS_MAX {
                let value = self.value();
                if self.run_operation(key, Op::Create { value }).await != Outcome::Unknown {
                    break;
                }
            }
        }
        self
    }

    /// Works until no more operations are allowed.
    async fn work(mut self) {
        let mut store_writer = StoreWriter::new(self.number, self.operator.clone(), self.fixture.recorder.clone());
        while let Ok(permit) = self.fixture.permits.clone().acquire_owned().await {
            permit.forget();

            let key = (self.entropy.number() % u64::from(KEYS)) as u32;
            let deletes = key == KEYS - 1 && self.fixture.recorder.calls() > 3 * PHASE_OPERATIONS;
            let op = match self.entropy.number() % 10 {
                0 if deletes => Op::Delete,
                0..=3 => Op::Set { value: self.value(), expect: None },
                4..=6 => Op::Set { value: self.value(), expect: self.seen.get(&key).copied().or(Some(1)) },
                _ => Op::Read,
            };
            tokio::join!(self.run_operation(key, op), store_writer.run_operation());
        }
    }

    /// Runs one operation and records it.
    async fn run_operation(&mut self, key: u32, op: Op) -> Outcome {
        let began = self.fixture.recorder.begin();
        let outcome = self.send(key, op).await.unwrap_or_else(|error| outcome_of_error(&error));
        self.fixture.recorder.record_call(self.number, key, op, began, outcome);

        match outcome {
            Outcome::Written { version, position } => {
                self.seen.insert(key, version);
                self.fixture.record_acknowledged(position);
            }
            Outcome::Deleted { position } => self.fixture.record_acknowledged(position),
            Outcome::Seen(version) => _ = self.seen.insert(key, version),
            _ => {}
        }
        outcome
    }

    async fn send(&self, key: u32, op: Op) -> Result<Outcome, ClientError> {
        let operator = &self.operator;
        let client = &self.operator.client;
        Ok(match op {
            Op::Create { value } => match operator.try_create(&name(key), &text(value)).await {
                Err(error) if error.error.reason == "condition_failed" => Outcome::Exists,
                position => Outcome::Written { version: 1, position: position? },
            },
            Op::Set { value, expect } => {
                let put = v1::SecretPut {
                    secret: name(key),
                    value: text(value),
                    expect_version: expect,
                    ..Default::default()
                };
                let reply = operator.try_write([put]).await?;
                Outcome::Written { version: reply.secrets[0].version, position: position(reply.receipt) }
            }
            Op::Delete => Outcome::Deleted { position: operator.try_delete(&name(key)).await? },
            Op::Read => {
                let request = v1::ShowSecretRequest { secret: Some(operator.secret(&name(key))) };
                Outcome::Seen(client.show_secret(request).await?.current_version)
            }
        })
    }
}

/// Converts an error into an outcome for the key. A request that timed out may or may not have been applied.
fn outcome_of_error(error: &ClientError) -> Outcome {
    match error.kind() {
        ErrorKind::NotFound => Outcome::Missing,
        ErrorKind::AlreadyExists => Outcome::Exists,
        ErrorKind::Precondition => Outcome::Mismatch,
        kind if kind.retryable() || kind == ErrorKind::DeadlineExceeded => Outcome::Unknown,
        _ => panic!("rejected: {error}: {}", error.error),
    }
}

/// Looks up secrets at one edge until the load is over.
async fn run_reader(fixture: Fixture, edge: u32, reader: Reader, seed: u64) {
    let entropy = SimEntropy::new(seed);
    let mut seen = Position::default();
    let clock = RealClock::new();
    while !fixture.is_finished.load(Ordering::Relaxed) {
        let min_position = match entropy.number() % 3 {
            0 => None,
            1 => Some(seen),
            _ => Some(fixture.newest()),
        };
        let key = (entropy.number() % u64::from(KEYS)) as u32;
        seen = seen.max(record_lookup(&fixture, edge, &reader, key, min_position).await.unwrap_or_default());
        clock.sleep(POLL_INTERVAL).await;
    }
}

/// Runs and records one lookup, and returns the position in the response. Errors unrelated to the key are not recorded.
async fn record_lookup(
    fixture: &Fixture,
    edge: u32,
    reader: &Reader,
    key: u32,
    min_position: Option<Position>,
) -> Option<Position> {
    let began = fixture.recorder.begin();
    let found = match min_position {
        Some(position) => reader.get_at(&name(key), position).await,
        None => reader.get(&name(key)).await,
    };

    let shown = match found {
        Ok(found) => LookupOutcome::Value {
            value: String::from_utf8(found.value)
                .ok()
                .and_then(|text| text.parse().ok())
                .expect("a value as it was written"),
            version: found.version,
            position: Position::from(found.position.expect("a position")),
        },
        Err(error) if matches!(error.kind(), ErrorKind::NotBound | ErrorKind::Absent) => LookupOutcome::Absent,
        Err(error)
            if error.kind().retryable()
                || matches!(error.kind(), ErrorKind::NotSynced | ErrorKind::DeadlineExceeded) =>
        {
            return None;
        }
        Err(error) => panic!("edge {edge} rejected a lookup: {error}: {}", error.error),
    };

    fixture.recorder.record_lookup(edge, key, min_position, began, shown);
    match shown {
        LookupOutcome::Value { position, .. } => Some(position),
        LookupOutcome::Absent => Some(Position::default()),
    }
}

/// Runs the load while one leader is killed and the next is partitioned.
async fn record_history_under_faults(fleet: &mut Fleet) -> History {
    let fixture = Fixture::new();
    let controls = fleet.names(Role::Control);
    let callers = (0..CLIENTS).map(|number| {
        let mut order: Vec<&str> = controls.iter().map(String::as_str).collect();
        order.rotate_left(number as usize % controls.len());
        let mut operator = fleet.operator_at(&order);
        operator.client = operator.client.timeout(REQUEST_TIMEOUT);
        let fixture = fixture.clone();
        let entropy = SimEntropy::new(u64::from(number));
        Caller { number, operator, fixture, entropy, seen: BTreeMap::new(), values: 0 }
    });

    let mut creating: JoinSet<Caller> = callers.map(Caller::create_all).collect();
    let mut ready_callers = Vec::new();
    while let Some(caller) = creating.join_next().await {
        ready_callers.push(caller.expect("a client creates its keys"));
    }
    for key in 0..KEYS {
        fixture.recorder.bound(fleet.operator().bind(&name(key), &name(key)).await);
    }

    let mut client_tasks: JoinSet<()> = ready_callers.into_iter().map(Caller::work).collect();
    let mut reader_tasks = JoinSet::new();
    for (edge, name) in (1_u32..).zip(fleet.names(Role::Edge)) {
        for reader in 0..READERS {
            reader_tasks.spawn(run_reader(fixture.clone(), edge, fleet.reader(&name), u64::from(edge << 8 | reader)));
        }
    }

    fixture.run_phase(PHASE_OPERATIONS).await;

    let leader = fleet.leader().await;
    fleet.kill(&leader);
    fixture.run_phase(PHASE_OPERATIONS).await;
    fleet.launch(&leader);
    fixture.run_phase(PHASE_OPERATIONS).await;
    fleet.until_health(&leader, "/readyz", 200).await;

    let leader = fleet.leader().await;
    fleet.net.isolate(&leader);
    fixture.run_phase(PHASE_OPERATIONS).await;
    fleet.net.heal();
    fixture.run_phase(PHASE_OPERATIONS).await;
    fleet.until_health(&leader, "/readyz", 200).await;
    fixture.run_phase(PHASE_OPERATIONS).await;

    // On a slow machine, most operations may have timed out so far.
    for _ in 0..EXTRA_PHASES_MAX {
        if is_eventful(&fixture.recorder.history()) {
            break;
        }
        fixture.run_phase(PHASE_OPERATIONS).await;
    }

    fixture.permits.close();
    while let Some(result) = client_tasks.join_next().await {
        result.expect("no client panics");
    }
    fixture.is_finished.store(true, Ordering::Relaxed);
    while let Some(result) = reader_tasks.join_next().await {
        result.expect("no reader panics");
    }

    // Both edges must converge on the final state.
    let last = fixture.newest();
    for (edge, name) in (1_u32..).zip(fleet.names(Role::Edge)) {
        let reader = fleet.reader(&name);
        for key in 0..KEYS {
            until(&format!("{name} to respond at {last}"), async || {
                record_lookup(&fixture, edge, &reader, key, Some(last))
                    .await
                    .map(drop)
                    .ok_or_else(|| "not synced".to_owned())
            })
            .await;
        }
    }

    fixture.recorder.history()
}

fn count(history: &History, predicate: impl Fn(&Outcome) -> bool) -> usize {
    history.calls.iter().filter(|call| predicate(&call.outcome)).count()
}

/// Guards against a history that passes only because it is trivial.
fn is_eventful(history: &History) -> bool {
    count(history, |outcome| matches!(outcome, Outcome::Written { .. })) >= PHASE_OPERATIONS
        && count(history, |outcome| matches!(outcome, Outcome::Seen(_))) >= PHASE_OPERATIONS / 2
        && count(history, |outcome| *outcome == Outcome::Mismatch) > 0
        && history.lookups.len() >= 100
        && store_writer::is_eventful(history)
}

/// Falsifies one read to be a version too old. The true version was acknowledged before the read began.
fn with_a_stale_read(history: &History) -> History {
    let mut falsified = history.clone();
    let was_acknowledged_before = |key: u32, seen: u64, began: u64| {
        let newer = |outcome: Outcome| matches!(outcome, Outcome::Written { version, .. } if version == seen);
        history.calls.iter().any(|call| call.key == key && newer(call.outcome) && call.ended < began)
    };

    let read = falsified.calls.iter_mut().find(|call| match call.outcome {
        Outcome::Seen(version) => version > 1 && was_acknowledged_before(call.key, version, call.began),
        _ => false,
    });
    let read = read.expect("some read saw a write that was acknowledged before it");

    let Outcome::Seen(version) = &mut read.outcome else { unreachable!("found by its outcome") };
    *version -= 1;
    falsified
}

/// Falsifies one lookup to return the predecessor of the value that was current at its position.
fn with_an_old_value(history: &History) -> History {
    let mut falsified = history.clone();
    let written = |key: u32, wanted: u64| {
        history.calls.iter().find_map(|call| match (call.op, call.outcome) {
            (Op::Create { value } | Op::Set { value, .. }, Outcome::Written { version, .. })
                if call.key == key && version == wanted =>
            {
                Some(value)
            }
            _ => None,
        })
    };

    for lookup in &mut falsified.lookups {
        if let LookupOutcome::Value { version, position, .. } = lookup.shown
            && version > 1
            && written(lookup.key, version).is_some()
            && let Some(value) = written(lookup.key, version - 1)
        {
            lookup.shown = LookupOutcome::Value { value, version: version - 1, position };
            return falsified;
        }
    }
    panic!("no lookup returned an acknowledged write with an acknowledged predecessor");
}

/// Swaps the positions of two writes, although one was acknowledged before the other began.
fn with_writes_out_of_order(history: &History) -> History {
    let mut falsified = history.clone();
    let written: Vec<usize> = (0..falsified.calls.len())
        .filter(|index| matches!(falsified.calls[*index].outcome, Outcome::Written { .. }))
        .collect();
    let first = *written.iter().min_by_key(|index| falsified.calls[**index].ended).expect("something was written");
    let last = *written.iter().max_by_key(|index| falsified.calls[**index].began).expect("something was written");

    let Outcome::Written { position: low, version: old } = falsified.calls[first].outcome else {
        unreachable!("found by its outcome")
    };
    let Outcome::Written { position: high, version: new } = falsified.calls[last].outcome else {
        unreachable!("found by its outcome")
    };

    falsified.calls[first].outcome = Outcome::Written { position: high, version: old };
    falsified.calls[last].outcome = Outcome::Written { position: low, version: new };
    falsified
}

#[tokio::test(flavor = "multi_thread")]
async fn history_is_linearizable_under_leader_kill_and_partition() {
    let mut fleet = Fleet::start(3, 2).await;
    let history = record_history_under_faults(&mut fleet).await;

    let written = count(&history, |outcome| matches!(outcome, Outcome::Written { .. }));
    let seen = count(&history, |outcome| matches!(outcome, Outcome::Seen(_)));
    let mismatches = count(&history, |outcome| *outcome == Outcome::Mismatch);
    let unknown = history.calls.iter().filter(|call| call.ended == NEVER).count();
    println!(
        "{} calls: {written} written, {seen} read, {mismatches} expectations not met, {unknown} unknown",
        history.calls.len()
    );
    println!("{} lookups", history.lookups.len());

    let verdict = history.verify();
    assert_eq!(verdict, Ok(()), "{}", verdict.as_ref().map_or_else(Violation::to_string, |()| String::new()));

    assert!(is_eventful(&history), "too little happened");

    // The checker must reject falsified versions of the same history.
    let stale = with_a_stale_read(&history);
    assert!(
        stale.ordered().is_ok() && stale.linearizable().is_err(),
        "a read that is older than a write acknowledged before it"
    );
    assert!(with_an_old_value(&history).ordered().is_err(), "an edge that shows an older value at its position");
    assert!(with_writes_out_of_order(&history).ordered().is_err(), "writes whose positions contradict real time");
}
