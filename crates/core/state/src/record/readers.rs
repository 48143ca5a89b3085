//! The consumers that recently read a secret. Control only, since feature level 6.
//!
//! Reads are recorded per day, so a constantly read secret causes one change a day instead of one a second.

use serde::{Deserialize, Serialize};
use types::{ConsumerKind, ConsumerName, NodeId, UnixMillis};

use crate::{
    ReportedRead,
    format::stored,
    limits::{READER_NODES_MAX, READERS_MAX},
};

const DAY_MS: u64 = 86_400_000;

/// The readers of a secret, stored under its store and id.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadersRecord {
    /// At most [`READERS_MAX`] readers. A new one replaces the reader whose last read is the oldest.
    pub readers: Vec<ReaderRecord>,
}
stored!(ReadersRecord, "a readers record");

/// A consumer that has read a secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReaderRecord {
    pub kind: ConsumerKind,
    pub name: ConsumerName,
    /// The last day on which a node reported a read. Days are counted from 1970, in UTC.
    pub day: u32,
    /// The first nodes that reported a read on that day, at most [`READER_NODES_MAX`].
    pub nodes: Vec<NodeId>,
}

/// The time since which readers are recorded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadersSinceRecord {
    /// When read tracking began, in log time.
    pub since: UnixMillis,
}
stored!(ReadersSinceRecord, "a read tracking start record");

impl ReaderRecord {
    pub fn may_have_more_nodes(&self) -> bool {
        self.nodes.len() >= READER_NODES_MAX
    }

    /// The beginning of the last day on which the consumer read the secret.
    pub fn last_read(&self) -> UnixMillis {
        UnixMillis::new(u64::from(self.day) * DAY_MS)
    }
}

impl ReadersRecord {
    /// Records a read at time `at`. Returns whether the record changed.
    pub fn add(&mut self, read: &ReportedRead, at: UnixMillis) -> bool {
        let day = u32::try_from(at.get() / DAY_MS).unwrap_or(u32::MAX);

        let known = self.readers.iter_mut().find(|reader| reader.kind == read.kind && reader.name == read.name);
        if let Some(reader) = known {
            if reader.day < day {
                reader.day = day;
                reader.nodes = vec![read.node];
                return true;
            }

            let is_new = reader.nodes.len() < READER_NODES_MAX && !reader.nodes.contains(&read.node);
            if is_new {
                reader.nodes.push(read.node);
            }
            return is_new;
        }

        // If the list is full, evict the least recent reader.
        if self.readers.len() >= READERS_MAX
            && let Some((oldest, _)) = self.readers.iter().enumerate().min_by_key(|(_, reader)| reader.day)
        {
            self.readers.remove(oldest);
        }

        self.readers.push(ReaderRecord { kind: read.kind, name: read.name.clone(), day, nodes: vec![read.node] });
        true
    }
}
