//! Filters for secret lists: by search text, and by time since last use.

use std::{collections::BTreeSet, time::Duration};

use state::{RecordError, State, record::SecretRecord};
use types::{SecretId, UnixMillis};
use wire::ErrorKind;

use crate::error::ApiError;

/// Matches secrets whose name or comment contains a string, ignoring case. An empty string matches all.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Search(String);

impl Search {
    pub(crate) fn new(text: &str) -> Self {
        Self(text.to_lowercase())
    }

    pub(crate) fn matches_all(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn matches(&self, record: &SecretRecord) -> bool {
        self.matches_all()
            || [record.name.as_str(), record.comment.as_str()].iter().any(|text| text.to_lowercase().contains(&self.0))
    }
}

/// Matches secrets that nobody holds, and that nobody has read or changed since `time`.
pub(super) struct UnusedSince {
    time: UnixMillis,
    /// A service may read a value once, and then use it for months.
    held: BTreeSet<SecretId>,
}

impl UnusedSince {
    /// Creates the filter. Fails if reads have been recorded for less than `unused_for_ms`, because secrets in use
    /// could then be listed as unused, and an operator might delete them.
    pub(super) fn new(
        state: &State,
        now: UnixMillis,
        unused_for_ms: u64,
        held: BTreeSet<SecretId>,
    ) -> Result<Self, ApiError> {
        let time = UnixMillis::new(now.get().saturating_sub(unused_for_ms));
        let message = match state.readers_since()? {
            Some(since) if since <= time => return Ok(Self { time, held }),
            Some(since) => format!(
                "this cluster has recorded reads only since {}: specify a shorter period",
                runtime::date(since.get())
            ),
            None => "recording secret reads needs feature level 6: run `cinnabar cluster level raise`".into(),
        };
        Err(ApiError::new(ErrorKind::Precondition, message))
    }

    pub(super) fn matches(&self, state: &State, id: SecretId, record: &SecretRecord) -> Result<bool, RecordError> {
        // The cluster records only the day of a read, so assume that the read happened at the end of that day.
        const DAY: Duration = Duration::from_secs(24 * 60 * 60);
        Ok(record.modified < self.time
            && !self.held.contains(&id)
            && state.readers(record.store, id)?.iter().all(|reader| reader.last_read().plus(DAY) < self.time))
    }
}
