//! Turns a state into a list of records and back, for snapshots and backups.

use bytes::Bytes;

use super::State;
use crate::{
    ChainHead, Content, FEATURE_LEVEL_MAX, FormatError, Key, KeyError, Propagated, RecordError, TypedKey,
    map::Keyspaces, record::HeadRecord, request_cache::RequestCache,
};

/// The records are corrupt, incomplete or too new for this build. Load the state from another source.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LoadError {
    #[error("loading a state: unrecognised key")]
    Key(#[from] KeyError),
    #[error("the saved state is incomplete: the head is missing among its {records} records")]
    NoHead { records: usize },
    #[error("the saved state is corrupt: it has {records} records, but its head shows no applied commands")]
    Unapplied { records: usize },
    #[error("loading a state: the head cannot be decoded")]
    Head(#[from] FormatError),
    #[error("loading a state: a record cannot be decoded")]
    Record(#[from] RecordError),
    #[error("the saved state at {position} is corrupt: its records do not have the expected hash")]
    StateRoot { position: types::Position },
    #[error(
        "loading a state of feature level {got}; this build supports up to {}: upgrade this node",
        FEATURE_LEVEL_MAX
    )]
    Level { got: types::FeatureLevel },
}

impl State {
    /// All records in key order, including the head. The inverse of [`State::from_records`].
    pub fn records(&self) -> impl Iterator<Item = (Key, Bytes)> {
        let has_head = self.applied.get() > 0;
        let head = if has_head { Some((TypedKey::Head.encode(), self.head_record().encode())) } else { None };

        let to_owned = |record: &Content| (record.key().clone(), record.to_bytes());
        let propagated = self.propagated.records().map(move |(_, record)| to_owned(record));
        propagated.chain(head).chain(self.list_control_records().map(move |record| to_owned(&record)))
    }

    /// How many records [`State::records`] returns. Comparing this count detects a lost control-only record, which the
    /// state root does not cover.
    pub fn record_count(&self) -> usize {
        self.propagated.len() + self.count_control_records() + usize::from(self.applied.get() > 0)
    }

    /// Builds a state from records in any order, copying each as it arrives. The propagated records must match the
    /// head's state root.
    pub fn from_records(records: impl IntoIterator<Item = (Key, Bytes)>) -> Result<Self, LoadError> {
        Self::load(&mut records.into_iter(), true)
    }

    /// Builds a state that lacks some records, to read the others. The caller must have authenticated them.
    pub fn from_some_records(records: Vec<(Key, Bytes)>) -> Result<Self, LoadError> {
        Self::load(&mut records.into_iter(), false)
    }

    fn load(records: &mut dyn Iterator<Item = (Key, Bytes)>, is_complete: bool) -> Result<Self, LoadError> {
        // Stream the propagated records into their map, and set the others aside.
        let mut head = None;
        let mut count = 0_usize;
        let mut control = Vec::new();
        let mut requests = Vec::new();
        let mut key_error = None;
        let propagated = records.filter_map(|(key, value)| {
            count += 1;
            match key.decode() {
                Err(error) => key_error = Some(error),
                Ok(TypedKey::Head) => head = Some(HeadRecord::decode(&value)),
                Ok(_) if key.is_propagated() => return Some((key, value)),
                Ok(typed) if RequestCache::KEYSPACES.contains(&typed.keyspace()) => {
                    requests.push(Content::new(key, &value))
                }
                Ok(_) => control.push(Content::new(key, &value)),
            }
            None
        });
        let mut propagated = Propagated::from_records(ChainHead::default(), propagated);
        if let Some(error) = key_error {
            return Err(error.into());
        }

        let head = match head.transpose()? {
            Some(head) => head,
            None if count == 0 => return Ok(Self::empty()),
            None => return Err(LoadError::NoHead { records: count }),
        };
        // A head record exists only after the first command, so an applied index of 0 is invalid.
        if head.applied.get() == 0 {
            return Err(LoadError::Unapplied { records: count });
        }
        if is_complete && propagated.state_root() != head.state_root {
            return Err(LoadError::StateRoot { position: head.position });
        }

        propagated.set_head(ChainHead {
            chain: head.chain,
            position: head.position,
            hash: head.chain_hash,
            time: head.changed,
        });

        let level = propagated.settings()?.map(|settings| settings.feature_level).unwrap_or_default();
        if level > FEATURE_LEVEL_MAX {
            return Err(LoadError::Level { got: level });
        }

        let (requests, unreferenced) = RequestCache::from_records(requests)?;
        control.extend(unreferenced);
        Ok(Self {
            propagated,
            control: Keyspaces::from_records(control),
            requests,
            applied: head.applied,
            time: head.time,
        })
    }
}
