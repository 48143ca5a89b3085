//! Opens the on-disk table of encrypted values. It consists of a sled database, and a directory with one file per large
//! value. A lost table can be rebuilt from the snapshot files and the log.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use feed::OpenTable;
use seams::{Disk, Table, TableError};
use storage::{
    SledOptions, SplitTable, ValueFiles, open_empty, open_or_set_aside,
    table::{Visit, discard_and_open},
};

/// Opens the table in `data/table` and `data/values`. If the table is corrupt, or the process died twice while opening
/// it, the files move to `data/table.damaged-N` for inspection, and an empty table replaces them.
pub(crate) struct SledTables {
    dir: PathBuf,
    options: SledOptions,
    values: ValueFiles,
}

impl SledTables {
    pub(crate) fn new(disk: Arc<dyn Disk>, data: &Path, cache_bytes: u64) -> Self {
        Self {
            dir: data.join("table"),
            options: SledOptions { cache_bytes, ..SledOptions::default() },
            values: ValueFiles::new(disk, data.join("values"), feed::LARGE_VALUE_KEY),
        }
    }
}

impl feed::Tables for SledTables {
    fn open(&mut self, visit: &mut Visit<'_>) -> Result<OpenTable, TableError> {
        // This scans the whole table, to detect corruption and to count the live bytes that decide whether to compact
        // it.
        let opened = open_or_set_aside(&self.dir, self.options.clone(), Some(&self.values), visit)?;
        let table = Box::new(SplitTable::new(Box::new(opened.table), self.values.clone()));
        Ok(OpenTable { table, corruption: opened.set_aside.map(|aside| aside.cause) })
    }

    fn reset(&mut self) -> Result<Box<dyn Table>, TableError> {
        let records = open_empty(&self.dir, self.options.clone(), Some(&self.values))?;
        Ok(Box::new(SplitTable::new(Box::new(records), self.values.clone())))
    }

    fn discard(&mut self) -> Result<Box<dyn Table>, TableError> {
        let records = discard_and_open(&self.dir, self.options.clone(), Some(&self.values))?;
        Ok(Box::new(SplitTable::new(Box::new(records), self.values.clone())))
    }
}

#[cfg(test)]
mod tests {
    use feed::Tables;
    use seams::TableBatch;

    use super::*;

    fn open(tables: &mut SledTables) -> Box<dyn Table> {
        tables.open(&mut |_, _| Ok(())).unwrap().table
    }

    #[test]
    fn discarded_table_leaves_no_copy() {
        let dir = tempfile::tempdir().unwrap();
        let mut tables = SledTables::new(Arc::new(runtime::RealDisk), dir.path(), 1 << 20);
        let keys = [[1; 33], [feed::LARGE_VALUE_KEY; 33]];
        let writes = keys.map(|key| (key.to_vec(), Some(b"old".to_vec())));
        open(&mut tables).write(&TableBatch { writes: writes.into() }).unwrap();

        let table = tables.discard().unwrap();
        assert_eq!(keys.map(|key| table.get(&key).unwrap()), [None, None]);
        assert!(!dir.path().join("table.damaged-1").exists());
    }

    #[test]
    fn sparse_table_is_compacted() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("table");
        let mut tables = SledTables::new(Arc::new(runtime::RealDisk), dir.path(), 1 << 20);
        tables.options.compact_bytes_min = 1;
        let inode = || std::os::unix::fs::MetadataExt::ino(&std::fs::metadata(&path).unwrap());
        let mut table = open(&mut tables);
        let before = inode();

        let mut batch = TableBatch::default();
        batch.put([1], *b"value");
        table.write(&batch).unwrap();
        table.flush().unwrap();

        assert_ne!(inode(), before, "the compacted copy replaces the table");
        assert_eq!(table.get(&[1]).unwrap().as_deref(), Some(&b"value"[..]));
    }

    #[test]
    fn large_value_inside_sled_counts_as_corruption() {
        let dir = tempfile::tempdir().unwrap();
        let mut batch = TableBatch::default();
        batch.put([feed::LARGE_VALUE_KEY, 0xab, 0xcd], *b"large");
        let mut sled = storage::SledTable::open(&dir.path().join("table"), SledOptions::default()).unwrap();
        sled.write(&batch).unwrap();
        sled.flush().unwrap();
        drop(sled);

        let opened =
            SledTables::new(Arc::new(runtime::RealDisk), dir.path(), 1 << 20).open(&mut |_, _| Ok(())).unwrap();
        assert!(opened.corruption.is_some_and(|corruption| corruption.to_string().contains("open")));
    }

    #[test]
    fn table_is_set_aside_after_two_crashes_while_opening() {
        let dir = tempfile::tempdir().unwrap();
        let mut tables = SledTables::new(Arc::new(runtime::RealDisk), dir.path(), 1 << 20);
        let value_key = [feed::LARGE_VALUE_KEY, 0xab, 0xcd];
        let mut batch = TableBatch::default();
        batch.put([1], *b"value");
        batch.put(value_key, *b"large");

        let mut table = open(&mut tables);
        table.write(&batch).unwrap();
        table.flush().unwrap();
        drop(table);
        assert!(dir.path().join("values/ab/abcd").exists());

        std::fs::write(dir.path().join("table.opening"), b"xx").unwrap();
        let table = open(&mut tables);
        assert_eq!((table.get(&[1]).unwrap(), table.get(&value_key).unwrap()), (None, None));
        assert!(dir.path().join("table.damaged-1/values/ab/abcd").exists());

        // The follower calls `reset` when a table has failed in use.
        drop(table);
        let mut table = tables.reset().unwrap();
        table.write(&batch).unwrap();
        assert_eq!(table.get(&value_key).unwrap().as_deref(), Some(&b"large"[..]));
    }
}
