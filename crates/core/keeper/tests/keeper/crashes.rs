//! Kills the process before each disk operation in turn. With or without a power loss, the next start must have all
//! keys.

use std::{
    io,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering},
    },
};

use keeper::{KeeperError, KeyName, KeyStore, PrivateKeys};
use seams::{
    Disk, DiskFile, OpenMode,
    sim::{SimDisk, SimEntropy},
};

use crate::fixture::{Fixture, is_complete, recovery_key};

/// Counts down the disk operations until a simulated kill. After that nothing reaches the disk, not even the process's
/// attempts to clean up.
#[derive(Clone)]
struct StepBudget(Arc<AtomicI64>);

impl StepBudget {
    fn step(&self) -> io::Result<()> {
        if self.0.fetch_sub(1, Ordering::Relaxed) > 0 { Ok(()) } else { Err(io::Error::other("killed")) }
    }
}

struct Crashing<T>(T, StepBudget);

impl Disk for Crashing<SimDisk> {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn DiskFile>> {
        if mode != OpenMode::Read {
            self.1.step()?;
        }
        Ok(Box::new(Crashing(self.0.open(path, mode)?, self.1.clone())))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.0.list(dir)
    }

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.0.create_dir_all(dir)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.1.step().and_then(|()| self.0.rename(from, to))
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.1.step().and_then(|()| self.0.remove_file(path))
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.1.step().and_then(|()| self.0.sync_dir(dir))
    }
}

impl DiskFile for Crashing<Box<dyn DiskFile>> {
    fn len(&self) -> io::Result<u64> {
        self.0.len()
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.0.read_exact_at(buffer, offset)
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.1.step().and_then(|()| self.0.write_all_at(bytes, offset))
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.1.step().and_then(|()| self.0.set_len(bytes))
    }

    fn sync_data(&self) -> io::Result<()> {
        self.1.step().and_then(|()| self.0.sync_data())
    }
}

/// Kills `work` at each of its steps, and returns the number of steps. `work` gets a store with the keeper `old`, whose
/// file is already locked if `is_locked`. The next start has both `old` and `new`, as it would during a keeper
/// rotation.
async fn kill_at_each_step(is_locked: bool, work: impl AsyncFn(&Fixture, KeyStore) -> Result<(), KeeperError>) -> i64 {
    let mut fixture = Fixture::new();
    let old = fixture.file_keeper("old");
    let new = fixture.file_keeper("new");

    for steps in 0.. {
        let mut is_done = false;
        // With seed 0 only the process dies. The other seeds choose what survives a power loss.
        for seed in 0..6 {
            fixture.reset_disk();
            if is_locked {
                fixture.store(&old).open().await.unwrap();
            }

            let crashing = Crashing(fixture.disk.clone(), StepBudget(Arc::new(steps.into())));
            is_done = work(&fixture, fixture.store(&old).with_disk(Arc::new(crashing))).await.is_ok();
            if seed > 0 {
                fixture.disk.crash(&SimEntropy::new(seed));
            }

            // Start twice, with a power loss in between, to check that the first start synced its writes.
            for _ in 0..2 {
                let opened = fixture.store(&format!("{old}{new}")).open().await;
                assert!(is_complete(&opened.unwrap_or_else(|error| panic!("step {steps}, seed {seed}: {error}"))));
                assert_eq!(fixture.clear_files(), Vec::<&Path>::new(), "step {steps}, seed {seed}");
                fixture.disk.crash(&SimEntropy::new(seed));
            }
        }

        if is_done {
            return steps;
        }
    }
    unreachable!("the work ends")
}

#[tokio::test]
async fn keys_survive_a_crash_during_encryption() {
    let steps = kill_at_each_step(false, async |_, store| store.open().await.map(drop)).await;
    assert!(steps >= 14, "one file is written and four are removed, but there were {steps} steps");
}

#[tokio::test]
async fn keys_survive_a_crash_during_reencryption() {
    let relock = async |fixture: &Fixture, store: KeyStore| {
        let keys = store.open().await?;
        keys.forget_bootstrap().await?;
        keys.add_recovery_slot(recovery_key(1).public().opening).await?;
        fixture.configure(&fixture.file_keeper("new"));
        keys.relock(1).await
    };

    let steps = kill_at_each_step(true, relock).await;
    assert!(steps >= 18, "the file is written three times, but there were {steps} steps");
}

#[tokio::test]
async fn keys_survive_a_crash_during_decryption() {
    let steps = kill_at_each_step(true, async |_, store| store.unlock().await.map(drop)).await;
    assert!(steps >= 26, "four files are written and one is removed, but there were {steps} steps");
}

#[tokio::test]
async fn keys_survive_a_crash_during_key_replacement() {
    let mut fixture = Fixture::new();
    let names = [KeyName::Identity, KeyName::Envelope, KeyName::Signing];
    let new = names.into_iter().fold(PrivateKeys::default(), |keys, name| keys.with(name, b"new "));

    for keeper in [fixture.file_keeper("old"), String::new()] {
        let mut is_done = false;
        for (steps, seed) in (0..24).flat_map(|steps| (0..3).map(move |seed| (steps, seed))) {
            fixture.reset_disk();
            let before = fixture.store(&keeper).open().await.unwrap();

            let crashing = Crashing(fixture.disk.clone(), StepBudget(Arc::new(AtomicI64::new(steps))));
            is_done =
                async { fixture.store(&keeper).with_disk(Arc::new(crashing)).open().await?.add_keys(&new, None).await }
                    .await
                    .is_ok();
            if seed > 0 {
                fixture.disk.crash(&SimEntropy::new(seed));
            }

            let after = fixture.store(&keeper).open().await.unwrap();
            assert!(
                names.iter().all(|name| after
                    .get(*name)
                    .unwrap()
                    .expose()
                    .ends_with(before.get(*name).unwrap().expose()))
            );

            let are_new = names.map(|name| after.get(name).unwrap().expose().starts_with(b"new "));
            assert!(are_new == [true; 3] || !is_done && !are_new[0], "step {steps}, seed {seed}: {are_new:?}");
            assert_eq!(after.report().is_protected, are_new[0] && !keeper.is_empty());
        }
        assert!(is_done);
    }
}
