//! Measures the resident memory that large values use, with real files and sled.

use std::{
    collections::BTreeSet,
    env, fs,
    path::Path,
    process::Command,
    sync::{Arc, Mutex},
};

use feed::{CoreOptions, CoreParts, FollowerCore, NoKeys, Publish, VerifiedCheckpoint};
use runtime::RealDisk;
use seams::{Entropy, sim::SimEntropy};
use state::{BUCKETS, Content, Key, Propagated, ServedState};
use table::{Engine, TableDir, TableOptions};
use types::Hash;

use crate::harness::{self, CLUSTER, CONTROL, TestCluster, anchor, batch, deliver, next_set, put, signing_key};

const VALUES: u64 = 3600;
const VALUE_BYTES: usize = 32 << 10;
const VALUES_PER_SET: u64 = 24;
/// The limit on the growth of resident memory: less than half of the values. It peaks at about 31 MiB in a fold, which
/// has two databases open, each with sled's smallest possible cache.
const GROWTH_KIB_MAX: u64 = 48 << 10;
/// The allocator keeps freed memory for a second, which adds up to 25 MiB, depending on the timing. It reads this
/// variable only at the start of a process.
const PURGE_DELAY_VARIABLE: &str = "MIMALLOC_PURGE_DELAY";

/// Holds the newest state, as readers do.
#[derive(Default)]
struct Newest(Mutex<Option<Arc<ServedState>>>);

impl Newest {
    fn served(&self) -> Arc<ServedState> {
        self.0.lock().unwrap().clone().unwrap()
    }
}

impl Publish for Newest {
    fn restrict(&self, _newer: &Propagated) {
        unreachable!("these tests start no standby");
    }

    fn publish(&self, served: Arc<ServedState>) {
        *self.0.lock().unwrap() = Some(served);
    }

    fn checkpoint(&self, _seen: VerifiedCheckpoint) {}
}

fn open(dir: &Path, cluster: &TestCluster) -> (FollowerCore, Arc<Newest>) {
    let newest = Arc::new(Newest::default());
    let engine = Engine::Sled;
    let parts = CoreParts {
        clock: cluster.clock.clone(),
        disk: Arc::new(RealDisk),
        tables: TableDir::new(Arc::new(RealDisk), TableOptions { engine, ..TableOptions::new(dir.join("table")) }),
        publish: newest.clone(),
        keys: Arc::new(NoKeys),
    };

    // Startup reads one log segment at a time into memory. Keep segments small, so that the values dominate the
    // measurement.
    let options = CoreOptions { segment_bytes: 2 << 20, ..CoreOptions::new(CLUSTER, anchor(), dir.join("feed")) };
    (FollowerCore::open(options, parts).unwrap(), newest)
}

/// The resident memory of this process.
fn resident_kib() -> u64 {
    let status = fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap();
    line.split_whitespace().next().unwrap().parse().unwrap()
}

/// The peak resident memory above a baseline, in KiB.
struct Growth {
    before: u64,
    peak: u64,
}

impl Growth {
    fn sample(&mut self) {
        self.peak = self.peak.max(resident_kib().saturating_sub(self.before));
    }
}

/// Computes the state root without keeping any value.
struct Buckets {
    keys: Vec<BTreeSet<Key>>,
    hashes: Vec<Hash>,
}

impl Buckets {
    fn new() -> Self {
        Self { keys: vec![BTreeSet::new(); BUCKETS.into()], hashes: vec![state::bucket_hash([]); BUCKETS.into()] }
    }

    fn add<'a>(&mut self, state: &Propagated, added: impl Iterator<Item = &'a Key>) -> Hash {
        let read = |key: &Key| Content::new(key.clone(), &state.read_bytes(key).unwrap().unwrap());
        for key in added {
            let bucket = usize::from(state::bucket_of(key));
            self.keys[bucket].insert(key.clone());
            self.hashes[bucket] = state::bucket_hash(&Vec::from_iter(self.keys[bucket].iter().map(read)));
        }
        state::state_root_of_buckets(&self.hashes).unwrap()
    }
}

#[test]
fn large_values_keep_resident_memory_bounded() {
    if env::var_os(PURGE_DELAY_VARIABLE).is_none() {
        let mut again = Command::new(env::current_exe().unwrap());
        again.args(["--exact", "memory::large_values_keep_resident_memory_bounded"]).env(PURGE_DELAY_VARIABLE, "0");
        let output = again.output().unwrap();
        let printed = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success() && printed.contains("1 passed"), "{printed}");
        return;
    }

    let dir = tempfile::tempdir().unwrap();
    let cluster = TestCluster::new();
    let (mut core, newest) = open(dir.path(), &cluster);
    deliver(&mut core, batch(&cluster.sets, Some(&cluster.sign())));

    // Replicate the values.
    let mut growth = Growth { before: resident_kib(), peak: 0 };
    let mut buckets = Buckets::new();
    buckets.add(cluster.propagated(), cluster.propagated().records().map(|(key, _)| key));
    let entropy = SimEntropy::new(1);
    for set_index in 0..VALUES / VALUES_PER_SET {
        let changes = (0..VALUES_PER_SET).map(|index| {
            let mut bytes = vec![0; VALUE_BYTES];
            entropy.fill(&mut bytes);
            put(set_index * VALUES_PER_SET + index, bytes)
        });

        // Build on the edge's own replica, so that nothing else keeps the values in memory.
        let mut state = newest.served().state.clone();
        let set = next_set(&state, harness::START_MS, changes.collect());
        state.accept(&set).unwrap();
        state.assume_root(buckets.add(&state, set.changes.iter().map(|change| &change.key)));
        let signed = signing_key().sign(state.batch_statement(CLUSTER), CONTROL, 1);
        deliver(&mut core, batch(&[Arc::new(set)], Some(&signed)));
        growth.sample();
    }

    let held = newest.served().state.state_root();
    newest.0.lock().unwrap().take();
    core.close().unwrap();
    growth.sample();
    let replicated = growth.peak;

    // Restart.
    let (core, newest) = open(dir.path(), &cluster);
    assert!(matches!(core.base(), feed::Base::Table(_)), "{:?}", core.base());
    growth.sample();
    let started = growth.peak;

    // Read every value.
    let served = newest.served();
    assert_eq!(served.state.state_root(), held);
    for number in 0..VALUES {
        assert_eq!(served.state.read_bytes(&harness::value_key(number)).unwrap().unwrap().len(), VALUE_BYTES);
        growth.sample();
    }

    let peak = growth.peak;
    eprintln!(
        "grown by at most {replicated} KiB while they came, {started} KiB after the start, {peak} KiB when all \
         were read"
    );
    assert!(
        peak < GROWTH_KIB_MAX,
        "{replicated} KiB while they came, {started} KiB after the start, {peak} KiB when all were read"
    );
}
