use std::{
    fs,
    sync::{
        Mutex,
        atomic::{AtomicU64, Ordering},
    },
};

use keeper::{KeyName, KeyStore, PrivateKeys};
use runtime::{
    RealClock,
    config::{self, EdgeConfig},
};
use seams::sim::{ManualClock, SimEntropy};
use tempfile::TempDir;
use types::UnixMillis;

use super::*;

/// An edge's keys with file keepers, and their upkeep on a manual clock.
struct Node {
    dir: TempDir,
    upkeep: KeyUpkeep,
    clock: Arc<ManualClock>,
    rotation: Arc<AtomicU64>,
    reports: Arc<Mutex<Vec<KeeperReport>>>,
}

fn write_key(dir: &TempDir, keeper: &str) {
    runtime::write_secret_file(&dir.path().join(keeper), keeper.repeat(32).as_bytes()).unwrap();
}

fn configure(dir: &TempDir, keeper: &str) -> PathBuf {
    let file = dir.path().join("edge.toml");
    let data = dir.path().join("data");
    let key = dir.path().join(keeper);
    let text = format!(
        "[node]\nname = 'e'\ndata_dir = {data:?}\n[[keeper]]\nname = '{keeper}'\nkind = 'file'\npath = {key:?}\n"
    );
    fs::write(&file, text).unwrap();
    file
}

impl Node {
    async fn start() -> Self {
        let dir = TempDir::new().unwrap();
        write_key(&dir, "old");
        let file = configure(&dir, "old");
        fs::create_dir_all(dir.path().join("data/identity")).unwrap();

        let config: EdgeConfig = config::load(&file).unwrap();
        let new_keys = PrivateKeys::default().with(KeyName::Identity, b"one").with(KeyName::Envelope, b"two");
        let keys = KeyStore::edge(&config).with_config_file(&file).with_new_keys(new_keys).open().await.unwrap();

        let clock = Arc::new(ManualClock::at(UnixMillis::new(RealClock::wall_millis())));
        let rotation = Arc::new(AtomicU64::new(0));
        let reports = Arc::new(Mutex::new(Vec::new()));
        let began = rotation.clone();
        let published = reports.clone();

        let upkeep = KeyUpkeep::new(UpkeepParts {
            keys,
            name: config.node.name,
            readiness: Readiness::new(),
            clock: clock.clone(),
            entropy: Arc::new(SimEntropy::new(1)),
            root_key: None,
            read_rotation: Box::new(move || {
                Some(RootRotationRecord { began: UnixMillis::new(began.load(Ordering::Relaxed)) })
            }),
            publish: Box::new(move |report| published.lock().unwrap().push(report)),
        });
        Self { dir, upkeep, clock, rotation, reports }
    }

    /// Advances the clock, runs the due work, and returns the last report.
    async fn advance(&mut self, time: Duration) -> KeeperReport {
        self.clock.advance(time);
        self.upkeep.do_due_work().await;
        self.reports.lock().unwrap().last().unwrap().clone()
    }

    fn read_locked_file(&self) -> Vec<u8> {
        fs::read(self.dir.path().join("data/identity/keys.locked")).unwrap()
    }
}

#[tokio::test]
async fn broken_keeper_is_reported_within_an_hour() {
    let mut node = Node::start().await;
    fs::remove_file(node.dir.path().join("old")).unwrap();
    assert_eq!(node.advance(TEST_INTERVAL / 2).await.problem, "");

    let problem = node.advance(TEST_INTERVAL / 2).await.problem;
    assert!(problem.starts_with("keeper old: "), "{problem}");
    assert_eq!(node.upkeep.parts.readiness.report(), format!("[!] keepers ready, but {problem}\n"));

    write_key(&node.dir, "old");
    assert_eq!(node.advance(RETRY_FIRST).await.problem, "");
    assert_eq!(node.upkeep.parts.readiness.report(), "[+] keepers ready\n");
    assert_eq!(node.reports.lock().unwrap().len(), 3, "only changes are published");
}

#[tokio::test]
async fn root_rotation_retries_until_new_keeper_works() {
    let mut node = Node::start().await;
    configure(&node.dir, "new");
    assert_eq!(node.advance(POLL_INTERVAL).await.keepers, ["old"]);

    node.rotation.store(7, Ordering::Relaxed);
    let report = node.advance(POLL_INTERVAL).await;
    assert!(
        report.rotation_ms == 0 && report.keepers == ["old"] && report.problem.contains("keeper new"),
        "{report:?}"
    );

    fs::remove_file(node.dir.path().join("old")).unwrap();
    write_key(&node.dir, "new");
    let report = node.advance(RETRY_FIRST).await;
    assert!(report.rotation_ms == 7 && report.keepers == ["new"] && report.problem.is_empty(), "{report:?}");
}

#[tokio::test]
async fn key_file_is_re_encrypted_after_thirty_days() {
    let mut node = Node::start().await;
    let first = node.read_locked_file();

    node.advance(RELOCK_INTERVAL / 2).await;
    assert!(node.read_locked_file() == first);

    node.advance(RELOCK_INTERVAL / 2).await;
    assert!(node.read_locked_file() != first);
}
