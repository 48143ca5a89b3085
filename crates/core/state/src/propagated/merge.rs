//! Merges the sorted entries of several layers.

use std::{cmp::Reverse, collections::BinaryHeap, mem};

use bytes::Bytes;

use super::layers::{Entries, ReadError};
use crate::Key;

/// Returns the records that `sources` amount to, in key order. For equal keys, the earlier source wins. Nothing follows
/// an error, because the failed source might have hidden it.
pub fn merge_entries<'a>(sources: Vec<Entries<'a>>) -> impl Iterator<Item = Result<(Key, Bytes), ReadError>> + 'a {
    let mut merge = Merge { heads: BinaryHeap::with_capacity(sources.len()), unread: 0..sources.len(), sources };
    std::iter::from_fn(move || merge.next_record().inspect_err(|_| merge.heads.clear()).transpose())
}

struct Merge<'a> {
    sources: Vec<Entries<'a>>,
    /// The next entry of each source, with the source's index.
    heads: BinaryHeap<Reverse<(Key, usize, Option<Bytes>)>>,
    /// The sources whose next entry is not in `heads`. It is read only on demand, because that may need the disk.
    unread: std::ops::Range<usize>,
}

impl Merge<'_> {
    fn next_record(&mut self) -> Result<Option<(Key, Bytes)>, ReadError> {
        loop {
            for source in mem::take(&mut self.unread) {
                self.read_head(source)?;
            }
            let Some(Reverse((key, source, value))) = self.heads.pop() else { return Ok(None) };

            while self.heads.peek().is_some_and(|Reverse((other, ..))| *other == key)
                && let Some(Reverse((_, hidden, _))) = self.heads.pop()
            {
                self.read_head(hidden)?;
            }
            self.unread = source..source + 1;
            if let Some(value) = value {
                return Ok(Some((key, value)));
            }
        }
    }

    fn read_head(&mut self, source: usize) -> Result<(), ReadError> {
        if let Some((key, value)) = self.sources[source].next().transpose()? {
            self.heads.push(Reverse((key, source, value)));
        }
        Ok(())
    }
}
