//! Clients that write and read while faults strike a cluster. Afterwards the cluster is judged by what they saw.
//!
//! [`Writers`] write one value after the other. Each write has a request id of its own, and is repeated until it is
//! answered. [`Readers`] ask every edge again and again. In the end, every acknowledged write must be there once, under
//! the version that the server named. No edge may have failed to answer, or gone back. [`agree`] compares the control
//! nodes with each other.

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

/// The pause of a client between two requests. Clients without it would take the cores from the nodes, and from tests
/// that run meanwhile.
const PAUSE: Duration = Duration::from_millis(100);

/// For each value that a writer has sent, the version that the server gave it, or none while there is no response.
type Sent = Arc<Mutex<BTreeMap<String, Option<u64>>>>;

/// Writers, each with a secret of its own.
pub struct Writers {
    sent: Vec<Sent>,
    bound: Position,
    tasks: JoinSet<()>,
    /// The longest time between two acknowledgements since it was last asked for, in milliseconds. It counts the
    /// writers together.
    silence_ms: Arc<AtomicU64>,
    ending: Arc<AtomicBool>,
}

impl Writers {
    /// Creates and binds the secrets, and begins to write. There is one writer for each operator, which serves as its
    /// client.
    pub async fn start(operators: Vec<Operator>) -> Self {
        let silence_ms: Arc<AtomicU64> = Arc::default();
        let ending: Arc<AtomicBool> = Arc::default();
        let heard = Arc::new(Heard { clock: RealClock::new(), last: Mutex::default(), longest_ms: silence_ms.clone() });
        let mut writers =
            Self { sent: Vec::new(), bound: Position::default(), tasks: JoinSet::new(), silence_ms, ending };
        for (number, operator) in operators.into_iter().enumerate() {
            writers.bound = operator.create_bound(&secret(number), b"0").await;
            let sent = Sent::default();
            writers.sent.push(sent.clone());
            let heard = heard.clone();
            let ending = writers.ending.clone();
            writers.tasks.spawn(async move { write_on(&operator, number, &sent, &heard, &ending).await });
        }
        writers
    }

    /// The position at which all secrets were bound.
    pub const fn bound(&self) -> Position {
        self.bound
    }

    /// Returns the number of writes that were acknowledged until now.
    pub fn acknowledged(&self) -> usize {
        self.sent.iter().map(|sent| locked(sent).values().flatten().count()).sum()
    }

    /// Waits until `more` further writes are acknowledged.
    pub async fn go_on(&mut self, more: usize) {
        let wanted = self.acknowledged() + more;
        until("writes to be acknowledged", async || {
            while let Some(ended) = self.tasks.try_join_next() {
                ended.expect("a writer goes on");
            }
            let now = self.acknowledged();
            if now >= wanted { Ok(()) } else { Err(format!("{now} of {wanted}")) }
        })
        .await;
    }

    /// Waits until `reader` shows a newer write of each writer, and counts the acknowledged writes that its history
    /// lacks. A writer sends a value only when the one before is acknowledged, and each makes one version. So a version
    /// that is too low tells the number.
    pub async fn count_lost(&self, reader: &Reader) -> u64 {
        let mut lost = 0;
        for (number, sent) in self.sent.iter().enumerate() {
            let begun = u64::try_from(locked(sent).len()).expect("a count");
            lost += until("a newer write to reach the edge", async || {
                let found = reader.get(&secret(number)).await.map_err(|error| error.error.to_string())?;
                let count = String::from_utf8_lossy(&found.value)
                    .split_once('-')
                    .and_then(|(_, count)| count.parse::<u64>().ok());
                let count =
                    count.filter(|count| *count > begun).ok_or_else(|| format!("it has version {}", found.version))?;
                // The secret was created with version 1.
                Ok((count + 1).checked_sub(found.version).expect("no write is made twice"))
            })
            .await;
        }
        lost
    }

    /// Returns the longest time between two acknowledgements of any writers since the last call.
    pub fn longest_silence(&self) -> Duration {
        Duration::from_millis(self.silence_ms.swap(0, Ordering::Relaxed))
    }

    /// Lets every writer finish the write that it has begun.
    pub async fn end(mut self) -> Written {
        self.ending.store(true, Ordering::Relaxed);
        until("the writers to end", async || {
            while let Some(ended) = self.tasks.try_join_next() {
                ended.expect("a writer ends in order");
            }
            if self.tasks.is_empty() { Ok(()) } else { Err(format!("{} still write", self.tasks.len())) }
        })
        .await;
        Written(self.sent)
    }
}

/// Measures the time between acknowledgements of all writers together.
struct Heard {
    clock: RealClock,
    last: Mutex<Option<Duration>>,
    longest_ms: Arc<AtomicU64>,
}

impl Heard {
    fn acknowledged(&self) {
        let now = self.clock.monotonic();
        let before = self.last.lock().unwrap_or_else(PoisonError::into_inner).replace(now);
        let silent = before.map_or(Duration::ZERO, |before| now.saturating_sub(before));
        self.longest_ms.fetch_max(u64::try_from(silent.as_millis()).unwrap_or(u64::MAX), Ordering::Relaxed);
    }
}

/// Writes one value after the other until `ending` is set. Each write has a request id of its own.
async fn write_on(operator: &Operator, number: usize, sent: &Sent, heard: &Heard, ending: &AtomicBool) {
    for count in 1_u64.. {
        if ending.load(Ordering::Relaxed) {
            return;
        }
        let value = format!("{number}-{count}");
        locked(sent).insert(value.clone(), None);
        let request = v1::SetValueRequest {
            secret: Some(operator.secret(&secret(number))),
            value: value.clone().into_bytes(),
            request_id: format!("{number:016x}{count:016x}"),
            ..Default::default()
        };
        let version = loop {
            match operator.client.set_value(request.clone()).await {
                Ok(reply) => break reply.version,
                Err(error) if error.kind().retryable() => {}
                Err(error) => panic!("{value} was refused: {error}: {}", error.error),
            }
        };
        locked(sent).insert(value, Some(version));
        heard.acknowledged();
        heard.clock.sleep(PAUSE).await;
    }
}

/// All values that the writers have sent.
pub struct Written(Vec<Sent>);

impl Written {
    /// Checks that each value was written exactly once, although requests were repeated. The versions of a secret must
    /// have no gaps, and follow the order in which its values were sent. Each of `readers` must return the right value
    /// for every version that is still kept.
    ///
    /// `last` is a position that every reader has reached. `after` has values that the test itself has written since
    /// then, at most one to each writer's secret.
    pub async fn judge(&self, operator: &Operator, readers: &[Reader], last: Position, after: &[(usize, &[u8])]) {
        for (number, sent) in self.0.iter().enumerate() {
            let sent = locked(sent).clone();
            let after = after.iter().find(|(writer, _)| *writer == number).map(|(_, value)| *value);
            let said: BTreeMap<u64, &String> =
                sent.iter().filter_map(|(value, version)| version.map(|version| (version, value))).collect();
            let count = u64::try_from(sent.len()).expect("a count");
            assert_eq!(
                said.len(),
                sent.len(),
                "writer {number} ended in order, so every value was answered, each with its own version"
            );
            // The secret was created with version 1.
            assert!(
                said.keys().copied().eq(2..=count + 1),
                "writer {number}: one version for one value, although requests were repeated"
            );
            let mut in_order =
                said.iter().map(|(version, value)| (*version, format!("{number}-{}", version - 1) == **value));
            assert_eq!(in_order.find(|(_, right)| !right), None, "writer {number}: values in the order of sending");

            let shown = operator.client.show_secret(show(operator, number)).await.expect("the secret is there");
            let newest = count + 1 + u64::from(after.is_some());
            assert_eq!(shown.current_version, newest, "writer {number}");
            let kept = v1::ListVersionsRequest { secret: Some(operator.secret(&secret(number))) };
            let kept = operator.client.list_versions(kept).await.expect("its versions are there");
            for (place, reader) in readers.iter().enumerate() {
                for version in kept.versions.iter().map(|version| version.version).filter(|version| *version > 1) {
                    let mut request = reader.request(&secret(number));
                    request.wanted.as_mut().expect("a binding").which = Some(v1::wanted::Which::Version(version));
                    request.freshness = Some(v1::Freshness { min_position: Some(last.into()), max_age_ms: None });
                    let found = reader.client.get(request).await;
                    let found =
                        found.unwrap_or_else(|error| panic!("reader {place} did not answer: {error}: {}", error.error));
                    let wanted =
                        said.get(&version).map(|value| value.as_bytes()).or(after).expect("nobody else writes");
                    assert_eq!(found.value, wanted, "version {version} of writer {number} at reader {place}");
                }
            }
        }
    }
}

/// Waits until all control nodes are at the same position, which must be `last` or later. Two nodes with different
/// hashes at one position fail the test at once, because their histories differ. `controls` has an operator for each
/// node, which asks only this node.
pub async fn agree(controls: &[(String, Operator)], last: Position) {
    until("all control nodes to stand at one position", async || {
        let mut stands: BTreeMap<Position, (String, Vec<&str>)> = BTreeMap::new();
        for (name, operator) in controls {
            let status = operator
                .client
                .status(v1::ShowStatusRequest {})
                .await
                .map_err(|error| format!("{name}: {}", error.error))?;
            assert_eq!(&status.node_name, name, "each speaks for itself");
            let position = status.position.map(Position::from).expect("a position");
            let (hash, there) = stands.entry(position).or_insert_with(|| (status.chain_hash.clone(), Vec::new()));
            assert_eq!(*hash, status.chain_hash, "{name} and {there:?} have different histories at {position}");
            there.push(name);
        }
        match stands.first_key_value() {
            Some((position, _)) if stands.len() == 1 && *position >= last => Ok(()),
            _ => Err(format!("{stands:?}, and {last} was written")),
        }
    })
    .await;
}

fn show(operator: &Operator, number: usize) -> v1::ShowSecretRequest {
    v1::ShowSecretRequest { secret: Some(operator.secret(&secret(number))) }
}

fn secret(number: usize) -> String {
    format!("COUNTER_{number}")
}

/// Readers of the first writer's secret, one at each edge. They ask again and again.
pub struct Readers {
    /// Each task returns the errors of its lookups.
    tasks: JoinSet<Vec<String>>,
    reads: Arc<AtomicU64>,
    ending: Arc<AtomicBool>,
}

impl Readers {
    /// Begins to read. The test fails if a reader is rejected, or sees a position or a version go back.
    pub fn start(readers: Vec<(String, Reader)>) -> Self {
        let (reads, ending): (Arc<AtomicU64>, Arc<AtomicBool>) = Default::default();
        let mut tasks = JoinSet::new();
        for (name, reader) in readers {
            let reads = reads.clone();
            let ending = ending.clone();
            tasks.spawn(async move {
                let mut seen = (Position::default(), 0);
                let clock = RealClock::new();
                let mut failures = Vec::new();
                loop {
                    match reader.get(&secret(0)).await {
                        Ok(found) => {
                            let now = (Position::from(found.position.expect("a position")), found.version);
                            assert!(now >= seen, "{name} went back from {seen:?} to {now:?}");
                            seen = now;
                            reads.fetch_add(1, Ordering::Relaxed);
                        }
                        Err(error) => failures.push(format!("{name} did not answer: {error}: {}", error.error)),
                    }
                    clock.sleep(PAUSE).await;
                    if ending.load(Ordering::Relaxed) {
                        return failures;
                    }
                }
            });
        }
        Self { tasks, reads, ending }
    }

    /// Returns the number of answers until now.
    pub fn answers(&self) -> u64 {
        self.reads.load(Ordering::Relaxed)
    }

    /// Stops the readers, and returns the number of their answers. If a reader has failed, the test fails here.
    pub async fn end(self) -> u64 {
        let (answers, failures) = self.end_with_failures().await;
        assert_eq!(failures.first(), None, "{} lookups have failed", failures.len());
        answers
    }

    /// Stops the readers, and returns the number of their answers, and the error of each lookup that has failed.
    pub async fn end_with_failures(mut self) -> (u64, Vec<String>) {
        self.ending.store(true, Ordering::Relaxed);
        let mut failures = Vec::new();
        while let Some(ended) = self.tasks.join_next().await {
            failures.extend(ended.expect("a reader reads on to the end"));
        }
        (self.answers(), failures)
    }
}

fn locked(sent: &Sent) -> std::sync::MutexGuard<'_, BTreeMap<String, Option<u64>>> {
    sent.lock().unwrap_or_else(PoisonError::into_inner)
}
