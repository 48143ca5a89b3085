//! A background workload for fault injection tests, and the checks on its results.
//!
//! [`Writers`] write values sequentially. Each write has a unique request id, and is retried until it is acknowledged.
//! [`Readers`] poll every edge. At the end, every acknowledged write must exist exactly once, with the version that the
//! server returned, and no lookup may have failed or regressed. [`until_converged`] compares the control nodes with
//! each other.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use runtime::RealClock;
use seams::Clock;
use tokio::task::JoinSet;
use types::Position;
use wire::v1;

use super::{Operator, Reader, until};

/// Delay between a client's requests, so that the workload does not starve the nodes and other tests of CPU time.
const PAUSE: Duration = Duration::from_millis(100);

/// Maps each value that a writer has sent to its version, or to `None` until it is acknowledged.
type Sent = Arc<Mutex<BTreeMap<String, Option<u64>>>>;

/// Concurrent writers, each with its own secret.
pub struct Writers {
    sent: Vec<Sent>,
    bound: Position,
    tasks: JoinSet<()>,
    /// The longest gap between acknowledgements across all writers. Reset when read.
    longest_gap_ms: Arc<AtomicU64>,
    stopping: Arc<AtomicBool>,
}

impl Writers {
    /// Creates and binds the secrets, and starts one writer per operator.
    pub async fn start(operators: Vec<Operator>) -> Self {
        let longest_gap_ms: Arc<AtomicU64> = Arc::default();
        let stopping: Arc<AtomicBool> = Arc::default();
        let gaps = Arc::new(GapTracker {
            clock: RealClock::new(),
            last: Mutex::default(),
            longest_ms: longest_gap_ms.clone(),
        });
        let mut writers =
            Self { sent: Vec::new(), bound: Position::default(), tasks: JoinSet::new(), longest_gap_ms, stopping };

        for (number, operator) in operators.into_iter().enumerate() {
            writers.bound = operator.create_bound(&secret(number), b"0").await;
            let sent = Sent::default();
            writers.sent.push(sent.clone());

            let gaps = gaps.clone();
            let stopping = writers.stopping.clone();
            writers.tasks.spawn(async move { run_writer(&operator, number, &sent, &gaps, &stopping).await });
        }
        writers
    }

    /// The position at which all secrets were bound.
    pub const fn bound(&self) -> Position {
        self.bound
    }

    /// Returns the number of writes acknowledged so far.
    pub fn acknowledged(&self) -> usize {
        self.sent.iter().map(|sent| locked(sent).values().flatten().count()).sum()
    }

    /// Waits until `more` further writes are acknowledged.
    pub async fn until_acknowledged(&mut self, more: usize) {
        let wanted = self.acknowledged() + more;
        until("writes to be acknowledged", async || {
            while let Some(result) = self.tasks.try_join_next() {
                result.expect("a writer goes on");
            }
            let now = self.acknowledged();
            if now >= wanted { Ok(()) } else { Err(format!("{now} of {wanted}")) }
        })
        .await;
    }

    /// Counts the acknowledged writes that were lost, once `reader` returns a new write from each writer. Each write
    /// creates one version, so the loss is the difference between the expected and the actual version number.
    pub async fn count_lost(&self, reader: &Reader) -> u64 {
        let mut lost = 0;
        for (number, sent) in self.sent.iter().enumerate() {
            let sent_count = u64::try_from(locked(sent).len()).expect("a count");
            lost += until("a newer write to reach the edge", async || {
                let found = reader.get(&secret(number)).await.map_err(|error| error.error.to_string())?;
                let count = String::from_utf8_lossy(&found.value)
                    .split_once('-')
                    .and_then(|(_, count)| count.parse::<u64>().ok());
                let count = count
                    .filter(|count| *count > sent_count)
                    .ok_or_else(|| format!("it has version {}", found.version))?;

                // The secret was created with version 1.
                Ok((count + 1).checked_sub(found.version).expect("no write is made twice"))
            })
            .await;
        }
        lost
    }

    /// Returns the longest time between two acknowledgements of any writers since the last call.
    pub fn take_longest_gap(&self) -> Duration {
        Duration::from_millis(self.longest_gap_ms.swap(0, Ordering::Relaxed))
    }

    /// Stops the writers once their in-flight writes complete.
    pub async fn finish(mut self) -> Written {
        self.stopping.store(true, Ordering::Relaxed);
        until("the writers to end", async || {
            while let Some(result) = self.tasks.try_join_next() {
                result.expect("a writer ends in order");
            }
            if self.tasks.is_empty() { Ok(()) } else { Err(format!("{} still write", self.tasks.len())) }
        })
        .await;

        Written(self.sent)
    }
}

/// Measures the time between acknowledgements of all writers together.
struct GapTracker {
    clock: RealClock,
    last: Mutex<Option<Duration>>,
    longest_ms: Arc<AtomicU64>,
}

impl GapTracker {
    fn record_ack(&self) {
        let now = self.clock.monotonic();
        let before = self.last.lock().unwrap_or_else(PoisonError::into_inner).replace(now);
        let gap = before.map_or(Duration::ZERO, |before| now.saturating_sub(before));
        self.longest_ms.fetch_max(u64::try_from(gap.as_millis()).unwrap_or(u64::MAX), Ordering::Relaxed);
    }
}

/// Writes sequential values until `stopping` is set. Each write has a unique request id.
async fn run_writer(operator: &Operator, number: usize, sent: &Sent, gaps: &GapTracker, stopping: &AtomicBool) {
    for count in 1_u64.. {
        if stopping.load(Ordering::Relaxed) {
            return;
        }

        let value = format!("{number}-{count}");
        locked(sent).insert(value.clone(), None);
        let request = v1::WriteSecretsRequest {
            request_id: format!("{number:016x}{count:016x}"),
            ..operator.build_write([super::new_value(&secret(number), value.as_bytes())])
        };

        let version = loop {
            match operator.client.write_secrets(request.clone()).await {
                Ok(reply) => break reply.secrets[0].version,
                Err(error) if error.kind().retryable() => {}
                Err(error) => panic!("{value} was rejected: {error}: {}", error.error),
            }
        };

        locked(sent).insert(value, Some(version));
        gaps.record_ack();
        gaps.clock.sleep(PAUSE).await;
    }
}

/// All values that the writers have sent.
pub struct Written(Vec<Sent>);

impl Written {
    /// Checks that each value was written exactly once despite retries. A secret's versions must be contiguous and in
    /// send order, and every reader must return the right value for every retained version.
    ///
    /// `last` is a position that every reader has reached. `after` lists values that the test itself wrote afterwards,
    /// at most one per writer.
    pub async fn verify(&self, operator: &Operator, readers: &[Reader], last: Position, after: &[(usize, &[u8])]) {
        for (number, sent) in self.0.iter().enumerate() {
            let sent = locked(sent).clone();
            let after = after.iter().find(|(writer, _)| *writer == number).map(|(_, value)| *value);
            let by_version: BTreeMap<u64, &String> =
                sent.iter().filter_map(|(value, version)| version.map(|version| (version, value))).collect();
            let count = u64::try_from(sent.len()).expect("a count");

            assert_eq!(
                by_version.len(),
                sent.len(),
                "writer {number} stopped cleanly, so every value must have been acknowledged with a distinct version"
            );
            // The secret was created with version 1.
            assert!(
                by_version.keys().copied().eq(2..=count + 1),
                "writer {number}: one version for one value, although requests were repeated"
            );
            let mut in_order =
                by_version.iter().map(|(version, value)| (*version, format!("{number}-{}", version - 1) == **value));
            assert_eq!(in_order.find(|(_, right)| !right), None, "writer {number}: values in the order of sending");

            let shown = operator.client.show_secret(show_request(operator, number)).await.expect("the secret is there");
            let newest = count + 1 + u64::from(after.is_some());
            assert_eq!(shown.current_version, newest, "writer {number}");

            let retained = v1::ListVersionsRequest { secret: Some(operator.secret(&secret(number))) };
            let retained = operator.client.list_versions(retained).await.expect("its versions are there");
            for (index, reader) in readers.iter().enumerate() {
                for version in retained.versions.iter().map(|version| version.version).filter(|version| *version > 1) {
                    let mut request = reader.request(&secret(number));
                    request.wanted.as_mut().expect("a binding").which = Some(v1::wanted::Which::Version(version));
                    request.freshness = Some(v1::Freshness { min_position: Some(last.into()), max_age_ms: None });
                    let found = reader.client.get(request).await;
                    let found = found
                        .unwrap_or_else(|error| panic!("reader {index} did not respond: {error}: {}", error.error));

                    let wanted =
                        by_version.get(&version).map(|value| value.as_bytes()).or(after).expect("nobody else writes");
                    assert_eq!(found.value, wanted, "version {version} of writer {number} at reader {index}");
                }
            }
        }
    }
}

/// Waits until all control nodes are at the same position, at or after `last`. Panics immediately if two nodes have
/// different hashes at one position, which is a fork. Each operator in `controls` must connect to its node only.
pub async fn until_converged(controls: &[(String, Operator)], last: Position) {
    until("all control nodes to stand at one position", async || {
        let mut by_position: BTreeMap<Position, (String, Vec<&str>)> = BTreeMap::new();
        for (name, operator) in controls {
            let status = operator
                .client
                .status(v1::ShowStatusRequest {})
                .await
                .map_err(|error| format!("{name}: {}", error.error))?;
            assert_eq!(&status.node_name, name, "each speaks for itself");

            let position = status.position.map(Position::from).expect("a position");
            let (hash, nodes) = by_position.entry(position).or_insert_with(|| (status.chain_hash.clone(), Vec::new()));
            assert_eq!(*hash, status.chain_hash, "{name} and {nodes:?} have different histories at {position}");
            nodes.push(name);
        }

        match by_position.first_key_value() {
            Some((position, _)) if by_position.len() == 1 && *position >= last => Ok(()),
            _ => Err(format!("{by_position:?}, and {last} was written")),
        }
    })
    .await;
}

fn show_request(operator: &Operator, number: usize) -> v1::ShowSecretRequest {
    v1::ShowSecretRequest { secret: Some(operator.secret(&secret(number))) }
}

fn secret(number: usize) -> String {
    format!("COUNTER_{number}")
}

/// One reader per edge, each polling the first writer's secret.
pub struct Readers {
    /// Each task returns the errors of its lookups.
    tasks: JoinSet<Vec<String>>,
    reads: Arc<AtomicU64>,
    stopping: Arc<AtomicBool>,
}

impl Readers {
    /// Starts reading. The test fails if a lookup is rejected, or if a position or version regresses.
    pub fn start(readers: Vec<(String, Reader)>) -> Self {
        let reads: Arc<AtomicU64> = Arc::default();
        let stopping: Arc<AtomicBool> = Arc::default();

        let mut tasks = JoinSet::new();
        for (name, reader) in readers {
            let reads = reads.clone();
            let stopping = stopping.clone();
            tasks.spawn(async move { run_reader(&name, &reader, &reads, &stopping).await });
        }
        Self { tasks, reads, stopping }
    }

    /// Returns the number of successful lookups so far.
    pub fn successes(&self) -> u64 {
        self.reads.load(Ordering::Relaxed)
    }

    /// Stops the readers, and returns the number of successful lookups. Panics if any lookup failed.
    pub async fn finish(self) -> u64 {
        let (successes, failures) = self.finish_with_failures().await;
        assert_eq!(failures.first(), None, "{} lookups have failed", failures.len());
        successes
    }

    /// Stops the readers, and returns the number of successful lookups and the errors of the others.
    pub async fn finish_with_failures(mut self) -> (u64, Vec<String>) {
        self.stopping.store(true, Ordering::Relaxed);
        let mut failures = Vec::new();
        while let Some(result) = self.tasks.join_next().await {
            failures.extend(result.expect("a reader reads on to the end"));
        }
        (self.successes(), failures)
    }
}

/// Polls an edge until `stopping` is set. Returns the errors of failed lookups.
async fn run_reader(name: &str, reader: &Reader, reads: &AtomicU64, stopping: &AtomicBool) -> Vec<String> {
    let mut previous = (Position::default(), 0);
    let clock = RealClock::new();
    let mut failures = Vec::new();

    loop {
        match reader.get(&secret(0)).await {
            Ok(found) => {
                let current = (Position::from(found.position.expect("a position")), found.version);
                assert!(current >= previous, "{name} regressed from {previous:?} to {current:?}");
                previous = current;
                reads.fetch_add(1, Ordering::Relaxed);
            }
            Err(error) => failures.push(format!("{name} did not respond: {error}: {}", error.error)),
        }

        clock.sleep(PAUSE).await;
        if stopping.load(Ordering::Relaxed) {
            return failures;
        }
    }
}

fn locked(sent: &Sent) -> std::sync::MutexGuard<'_, BTreeMap<String, Option<u64>>> {
    sent.lock().unwrap_or_else(PoisonError::into_inner)
}
