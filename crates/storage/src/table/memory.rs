//! An in-memory table. A simulated crash can lose unflushed batches.

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::{Mutex, MutexGuard};
use seams::{Entropy, Table, TableBatch, TableError, TableRead};

use super::check_sizes;

type Records = BTreeMap<Vec<u8>, Vec<u8>>;

#[derive(Default)]
struct Content {
    visible: Records,
    durable: Records,
    unflushed: Vec<TableBatch>,
}

/// A table in memory, for simulation and tests. Clones share its records. A test keeps one clone as the disk, which
/// survives when the simulated process drops its own.
#[derive(Clone, Default)]
pub struct MemTable(Arc<Mutex<Content>>);

impl MemTable {
    pub fn new() -> Self {
        Self::default()
    }

    /// Simulates a power loss. A random prefix of the unflushed batches survives.
    pub fn crash(&self, entropy: &dyn Entropy) {
        let mut content = self.lock();
        let unflushed = std::mem::take(&mut content.unflushed);
        let kept = entropy.number() as usize % (unflushed.len() + 1);
        for batch in &unflushed[..kept] {
            apply(&mut content.durable, batch);
        }
        content.visible = content.durable.clone();
    }

    fn lock(&self) -> MutexGuard<'_, Content> {
        self.0.lock()
    }
}

fn apply(records: &mut Records, batch: &TableBatch) {
    for (key, value) in &batch.writes {
        match value {
            Some(value) => records.insert(key.clone(), value.clone()),
            None => records.remove(key),
        };
    }
}

struct MemReader(MemTable);

impl TableRead for MemReader {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, TableError> {
        self.0.get(key)
    }
}

impl Table for MemTable {
    fn scan(&self, visit: &mut dyn FnMut(&[u8], &[u8]) -> Result<(), TableError>) -> Result<(), TableError> {
        let records = self.lock().visible.clone();
        records.iter().try_for_each(|(key, value)| visit(key, value))
    }

    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, TableError> {
        Ok(self.lock().visible.get(key).cloned())
    }

    fn reader(&self) -> Arc<dyn TableRead> {
        Arc::new(MemReader(self.clone()))
    }

    fn write(&mut self, batch: &TableBatch) -> Result<(), TableError> {
        check_sizes(batch)?;
        let mut content = self.lock();
        apply(&mut content.visible, batch);
        content.unflushed.push(batch.clone());
        Ok(())
    }

    fn flush(&mut self) -> Result<(), TableError> {
        let mut content = self.lock();
        for batch in std::mem::take(&mut content.unflushed) {
            apply(&mut content.durable, &batch);
        }
        Ok(())
    }

    fn disk_bytes(&self) -> u64 {
        0
    }
}
