//! Combines a table of small records with files of large values.

use std::{collections::BTreeSet, sync::Arc};

use seams::{Table, TableBatch, TableError, TableRead};

use super::ValueFiles;
use crate::table::{check_sizes, failed};

/// A table that keeps its large values in separate files. The keys of large values all start with one reserved byte,
/// and must sort after all other keys.
///
/// It meets the contract of [`Table`], with three exceptions. A deleted value stays readable until the next flush. A
/// flush makes only the records durable, not the values; see [`crate::values`]. A failed batch may leave unreferenced
/// values behind.
pub struct SplitTable {
    records: Box<dyn Table>,
    values: ValueFiles,
    /// Values to remove at the next flush, once the records that referred to them are durably deleted.
    pending_removals: BTreeSet<Vec<u8>>,
}

impl SplitTable {
    pub fn new(records: Box<dyn Table>, values: ValueFiles) -> Self {
        Self { records, values, pending_removals: BTreeSet::new() }
    }
}

struct SplitReader {
    records: Arc<dyn TableRead>,
    values: ValueFiles,
}

impl TableRead for SplitReader {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, TableError> {
        if self.values.owns(key) { self.values.get(key) } else { self.records.get(key) }
    }
}

impl Table for SplitTable {
    fn scan(&self, visit: &mut dyn FnMut(&[u8], &[u8]) -> Result<(), TableError>) -> Result<(), TableError> {
        self.records.scan(visit)?;
        self.values.scan(visit)
    }

    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, TableError> {
        if self.values.owns(key) { self.values.get(key) } else { self.records.get(key) }
    }

    fn reader(&self) -> Arc<dyn TableRead> {
        Arc::new(SplitReader { records: self.records.reader(), values: self.values.clone() })
    }

    fn write(&mut self, batch: &TableBatch) -> Result<(), TableError> {
        check_sizes(batch)?;
        if batch.writes.iter().any(|(key, _)| key.first() > Some(&self.values.first)) {
            return Err(failed("write", "a key would sort after the values"));
        }

        let mut records = TableBatch::default();
        for (key, value) in &batch.writes {
            match value {
                _ if !self.values.owns(key) => records.writes.push((key.clone(), value.clone())),
                Some(value) => {
                    self.values.put(key, value)?;
                    self.pending_removals.remove(key);
                }
                None => {
                    self.pending_removals.insert(key.clone());
                }
            }
        }

        self.records.write(&records)
    }

    fn flush(&mut self) -> Result<(), TableError> {
        self.records.flush()?;
        std::mem::take(&mut self.pending_removals).iter().try_for_each(|key| self.values.remove(key))
    }

    /// The size of the small records only. Value files are left out, because they never hold space that could be
    /// reclaimed.
    fn disk_bytes(&self) -> u64 {
        self.records.disk_bytes()
    }
}
