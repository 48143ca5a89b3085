//! Filters a list of secrets by the time since their last use.

use std::time::Duration;

use parking_lot::Mutex;
use state::{
    RecordError, State,
    record::{ReaderRecord, SecretRecord},
};
use types::{SecretId, UnixMillis, join_first};
use wire::{ErrorKind, v1};

use crate::{
    cluster::holders::{HeldSecrets, HolderSurvey, Use},
    core::Core,
    error::ApiError,
};

const UNKNOWN_NAMED_MAX: usize = 100;
const REASONS_MAX: usize = 20;

/// Matches secrets that nobody holds, and that nobody has read or changed since `time`.
pub(super) struct UnusedSince {
    time: UnixMillis,
    /// A service may read a value once, and then use it for months.
    held: HeldSecrets,
    /// The secrets that did not match only for lack of evidence.
    unknown: Mutex<v1::UnknownUse>,
}

impl UnusedSince {
    /// Creates the filter. Fails if reads have been recorded for less than `unused_for_ms`, because secrets in use
    /// could then be listed as unused, and an operator might delete them.
    pub(super) fn new(core: &Core, state: &State, unused_for_ms: u64) -> Result<Self, ApiError> {
        let time = UnixMillis::new(core.now().get().saturating_sub(unused_for_ms));
        let message = match state.readers_since()? {
            Some(since) if since <= time => {
                let survey = HolderSurvey::take(core, state)?.since(time);
                let unknown = v1::UnknownUse { caveat: describe_earlier_losses(&survey), ..Default::default() };
                return Ok(Self { time, held: HeldSecrets::new(survey), unknown: Mutex::new(unknown) });
            }
            Some(since) => format!(
                "this cluster has recorded reads only since {}: specify a shorter period",
                runtime::date(since.get())
            ),
            None => "this cluster has not begun to record reads".into(),
        };
        Err(ApiError::new(ErrorKind::Precondition, message))
    }

    pub(super) fn matches(&self, state: &State, id: SecretId, record: &SecretRecord) -> Result<bool, RecordError> {
        // The cluster records only the day of a read, so assume that the read happened at the end of that day.
        const DAY: Duration = Duration::from_secs(24 * 60 * 60);
        let is_recent = |reader: &ReaderRecord| reader.last_read().plus(DAY) >= self.time;
        if record.modified >= self.time || state.readers(record.store, id)?.iter().any(is_recent) {
            return Ok(false);
        }

        match self.held.judge(state, id, record)? {
            Use::Used(_) => Ok(false),
            Use::Unused => Ok(true),
            Use::Unknown(reason) => self.note_unknown(state, record, reason).map(|()| false),
        }
    }

    fn note_unknown(&self, state: &State, record: &SecretRecord, reason: String) -> Result<(), RecordError> {
        let mut unknown = self.unknown.lock();
        unknown.count += 1;
        if unknown.secrets.len() < UNKNOWN_NAMED_MAX
            && let Some(store) = state.store(record.store)?
        {
            unknown.secrets.push(format!("{}/{}", store.name, record.name));
        }
        if unknown.reasons.len() < REASONS_MAX && !unknown.reasons.contains(&reason) {
            let is_last = unknown.reasons.len() + 1 == REASONS_MAX;
            unknown.reasons.push(if is_last { "further reasons are left out".to_owned() } else { reason });
        }
        Ok(())
    }

    /// Describes the secrets that [`Self::matches`] has rejected for lack of evidence, and any other gap.
    pub(super) fn describe_unknown(&self) -> Option<v1::UnknownUse> {
        Some(self.unknown.lock().clone()).filter(|unknown| unknown.count > 0 || !unknown.caveat.is_empty())
    }
}

fn describe_earlier_losses(survey: &HolderSurvey) -> String {
    let describe = |(node, time): (&str, UnixMillis)| format!("{node} on {}", runtime::date(time.get()));
    let losses: Vec<_> = survey.list_earlier_losses().map(describe).collect();
    if losses.is_empty() {
        return String::new();
    }
    format!(
        "nodes have lost reads before this period, so a service that has been running since then may be missed: {}",
        join_first(&losses, REASONS_MAX)
    )
}
