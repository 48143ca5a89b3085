//! Finds the old versions that a client reports by their tags.
//!
//! A secret's record has only the versions that are served, so a search reads values from disk. A client repeats its
//! report every few seconds, and therefore the edge remembers each search's result.

use std::{cmp::Reverse, collections::BTreeMap, time::Duration};

use parking_lot::Mutex;
use state::{
    Propagated, RecordError,
    record::{SecretRecord, VersionEntry},
};
use types::{ConsumerRef, SecretId, UnixMillis, Version};

/// After this time, a search starts afresh, because a new binding or an undelete may have brought back a version.
const RESULT_LIFETIME: Duration = Duration::from_secs(600);
/// With more results than this, the edge forgets them all.
const RESULTS_MAX: usize = 16_384;

pub(crate) type TaggedVersion = (SecretId, SecretRecord, VersionEntry);

#[derive(Clone, Copy)]
enum SearchResult {
    Found(SecretId, Version),
    /// No version had the tag at this log time.
    Absent(UnixMillis),
}

#[derive(Default)]
pub(crate) struct OldTags(Mutex<BTreeMap<(ConsumerRef, u64), (SearchResult, UnixMillis)>>);

impl OldTags {
    /// Finds the versions with these tags among `secrets`, which the consumer may read.
    pub(crate) fn find(
        &self,
        state: &Propagated,
        consumer: &ConsumerRef,
        tags: impl IntoIterator<Item = u64>,
        mut secrets: Vec<(SecretId, SecretRecord)>,
        now: UnixMillis,
    ) -> Result<Vec<TaggedVersion>, RecordError> {
        let mut found = Vec::new();
        // For each tag to search for: the log time before which no secret can have it, and when its result expires.
        let mut missing = BTreeMap::new();
        for tag in tags {
            let known = self.0.lock().get(&(consumer.clone(), tag)).copied().filter(|(_, expires)| now < *expires);
            match known {
                Some((SearchResult::Found(id, version), _)) => {
                    if let Some((_, record)) = secrets.iter().find(|(other, _)| *other == id) {
                        let entry = state.version(id, record, version)?.filter(|entry| entry.value_id.tag() == tag);
                        found.extend(entry.map(|entry| (id, record.clone(), entry)));
                    }
                }
                Some((SearchResult::Absent(searched), expires)) => drop(missing.insert(tag, (searched, expires))),
                None => drop(missing.insert(tag, (UnixMillis::default(), now.plus(RESULT_LIFETIME)))),
            }
        }

        // A client that is behind mostly has its values from the secrets that changed last.
        secrets.sort_by_key(|(_, record)| Reverse(record.modified));
        for (id, record) in secrets {
            if missing.values().all(|(searched, _)| record.modified < *searched) {
                break;
            }
            for entry in state.versions(id, &record)? {
                if let Some((tag, (_, expires))) = missing.remove_entry(&entry.value_id.tag()) {
                    self.remember(consumer, tag, SearchResult::Found(id, entry.version), expires);
                    found.push((id, record.clone(), entry));
                }
            }
        }

        for (tag, (_, expires)) in missing {
            self.remember(consumer, tag, SearchResult::Absent(state.head().time), expires);
        }
        Ok(found)
    }

    fn remember(&self, consumer: &ConsumerRef, tag: u64, result: SearchResult, expires: UnixMillis) {
        let mut results = self.0.lock();
        if results.len() >= RESULTS_MAX {
            results.clear();
        }
        results.insert((consumer.clone(), tag), (result, expires));
    }
}
