//! Tests one voter as in production, with tokio, threads and real files.

use std::{path::Path, sync::Arc, time::Duration};

use disk::RealDisk;
use futures::future::BoxFuture;
use seams::{Clock, Disk};
use types::{NodeId, UnixMillis};

use super::commands::{account_id, create_account, init};
use crate::{AuditLog, AuditOptions, Bootstrap, Consensus, Drive, Limits, Options, Timing, Unconnected};

/// A clock whose ticks never come due.
struct FrozenClock;

impl Clock for FrozenClock {
    fn wall(&self) -> UnixMillis {
        UnixMillis::new(1_700_000_000_000)
    }

    fn monotonic(&self) -> Duration {
        Duration::ZERO
    }

    fn sleep(&self, _duration: Duration) -> BoxFuture<'static, ()> {
        Box::pin(std::future::pending())
    }
}

async fn start(dir: &Path) -> Consensus {
    let disk: Arc<dyn Disk> = Arc::new(RealDisk);
    let audit = AuditLog::open(disk.clone(), AuditOptions::new(dir.join("audit"))).unwrap();
    let voter = Consensus::start(Options {
        node: NodeId::new(1),
        disk,
        dir: dir.to_owned(),
        drive: Drive::Thread,
        clock: Arc::new(FrozenClock),
        transport: Arc::new(Unconnected),
        applied: Arc::new(()),
        audit: Arc::new(audit),
        bootstrap: Some(Bootstrap::alone(NodeId::new(1), "127.0.0.1:0")),
        integrity: crate::IntegrityOptions::new(dir.join("voter")),
        timing: Timing::default(),
        limits: Limits { snapshot_entries: 100, keep_entries: 20, ..Limits::default() },
    });

    let voter = voter.await.unwrap();
    voter.recovered().await.unwrap();
    voter
}

fn corrupt_newest(dir: &Path) {
    let file = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).max().unwrap();
    let mut bytes = std::fs::read(&file).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(&file, bytes).unwrap();
}

#[test]
fn state_on_real_files_survives_restarts_and_corrupt_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    for round in 0..4_u64 {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
        runtime.block_on(async {
            let voter = start(dir.path()).await;
            if round == 0 {
                voter.propose(init(&[1])).await.unwrap();
            }
            for number in 1..=round * 200 {
                assert!(
                    voter.local_state().account(account_id(number)).unwrap().is_some(),
                    "round {round}: account {number}"
                );
            }

            let writers = (1..=200).map(|number| voter.propose(create_account(round * 200 + number)));
            for result in futures::future::join_all(writers).await {
                result.unwrap();
            }
            assert_eq!(voter.linearizable().await.unwrap().state_root(), voter.local_state().state_root());

            // Otherwise the newest file may be one that is still being written.
            voter.snapshot().await.unwrap();
            voter.shutdown().await;
        });

        if round > 0 {
            corrupt_newest(&dir.path().join("snapshots"));
        }
    }
}

#[test]
fn seeded_voter_continues_from_given_state() {
    let before = tempfile::tempdir().unwrap();
    let dir = tempfile::tempdir().unwrap();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();

    runtime.block_on(async {
        let voter = start(before.path()).await;
        voter.propose(init(&[1])).await.unwrap();
        voter.propose(create_account(1)).await.unwrap();
        let state = voter.local_state();
        voter.shutdown().await;

        let seed = || crate::seed(Arc::new(RealDisk), dir.path(), NodeId::new(1), "127.0.0.1:0", &state);
        seed().unwrap();
        assert_eq!(seed().unwrap_err().kind(), std::io::ErrorKind::AlreadyExists);

        for account in 2..=3 {
            let voter = start(dir.path()).await;
            assert!(voter.local_state().applied_index() >= state.applied_index());
            for existing in 1..account {
                assert!(voter.local_state().account(account_id(existing)).unwrap().is_some(), "account {existing}");
            }
            voter.propose(create_account(account)).await.unwrap();
            voter.shutdown().await;
        }
    });
}
