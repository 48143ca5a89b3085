//! Scans the audit log from either end, in bounded steps.

use std::sync::Arc;

use bytes::Bytes;
use consensus::AuditLog;
use state::AuditEntry;
use storage::LogError;
use types::UnixMillis;

use super::Skipper;

/// This many entries are read from the disk at a time.
const STEP: u64 = 64;
/// The maximum number of stored bytes that one scan reads. `KEPT_BYTES_MAX` limits the bytes that it returns. An entry
/// is about twice as large in a response as on disk.
const SEEN_BYTES_MAX: usize = 4 << 20;
const KEPT_BYTES_MAX: usize = 1 << 20;

/// The range and direction of a scan.
#[derive(Clone, Debug)]
pub(crate) struct Span {
    /// Entries of this time or later.
    pub(crate) since: Option<UnixMillis>,
    /// Entries before this time.
    pub(crate) before: Option<UnixMillis>,
    /// The sequence number at which the previous scan stopped. This scan starts with the next entry in its direction.
    pub(crate) cursor: Option<u64>,
    pub(crate) newest_first: bool,
    /// At most this many items are returned.
    pub(crate) limit: usize,
}

pub(crate) struct Page<T> {
    pub(crate) items: Vec<T>,
    /// The cursor for the next page, or `None` on the last page.
    pub(crate) next: Option<u64>,
    /// The first sequence number that this node has, or 0 if it has no entries.
    pub(crate) held_from: u64,
    /// The gaps that this node has in the scanned range, as inclusive bounds.
    pub(crate) missing: Vec<(u64, u64)>,
}

/// Scans entries until `select` has produced enough items, or a byte limit is reached. Blocks.
pub(crate) fn scan<T>(
    log: &AuditLog,
    span: &Span,
    mut skipper: Skipper,
    mut select: impl FnMut(AuditEntry, &Bytes) -> Option<T>,
) -> Result<Page<T>, Arc<LogError>> {
    log.flush_pending().map_err(|error| LogError::Corrupt {
        file: "audit".into(),
        offset: 0,
        detail: error.to_string(),
    })?;

    let (first, end) = log.bounds();
    skipper.forget_before(first);
    let held_from = if first < end { first } else { 0 };
    let mut page = Page { items: Vec::new(), next: None, held_from, missing: Vec::new() };

    // `low..high` is the range of sequence numbers left to scan.
    let mut low = span.since.map_or(Ok(first), |since| log.seek(since))?.max(first);
    let mut high =
        span.before.filter(|before| log.is_sorted_at(*before)).map_or(Ok(end), |before| log.seek(before))?.min(end);
    match span.cursor {
        Some(cursor) if span.newest_first => high = high.min(cursor),
        Some(cursor) => low = low.max(cursor.saturating_add(1)),
        None => {}
    }

    let mut seen_bytes = 0;
    let mut kept_bytes = 0;
    while low < high {
        if let Some(part) = skipper.find_useless_part(if span.newest_first { high - 1 } else { low }) {
            (low, high) = if span.newest_first { (low, part.start) } else { (part.end, high) };
            continue;
        }

        let mut entries = match span.newest_first {
            true => log.read_last(low..high, STEP)?,
            false => log.read(low..high.min(low.saturating_add(STEP)), usize::MAX)?,
        };
        if entries.is_empty() && !span.newest_first {
            // This node lacks every entry in the batch, so find the first entry after the gap.
            entries = log.read(low..high, 1)?;
        }
        if entries.is_empty() {
            page.missing.push((low, high - 1));
            break;
        }
        if span.newest_first {
            entries.reverse();
        }

        for (sequence, stored) in entries {
            // Record any skipped entries, and move past this one.
            let gap = if span.newest_first { sequence + 1..high } else { low..sequence };
            if !gap.is_empty() {
                page.missing.push((gap.start, gap.end - 1));
            }
            match span.newest_first {
                true => high = sequence,
                false => low = sequence + 1,
            }

            seen_bytes += stored.len();
            let entry = AuditEntry::decode(&stored).map_err(|error| LogError::Corrupt {
                file: "audit".into(),
                offset: 0,
                detail: format!("entry {sequence}: {error}"),
            })?;
            skipper.note(sequence, &entry);
            let is_in_span = span.since <= Some(entry.time) && span.before.is_none_or(|before| entry.time < before);
            if is_in_span && let Some(item) = select(entry, &stored) {
                kept_bytes += stored.len();
                page.items.push(item);
            }

            if page.items.len() >= span.limit || seen_bytes >= SEEN_BYTES_MAX || kept_bytes >= KEPT_BYTES_MAX {
                page.next = (low < high).then_some(sequence);
                return Ok(page);
            }
        }
    }

    Ok(page)
}
