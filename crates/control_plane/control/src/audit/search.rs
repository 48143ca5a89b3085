//! Some clients treat an empty page as the end of the log. For them, a search repeats the bounded [`scan`] until it has
//! results or reaches the end.
//!
//! **Concurrency**: a search that needs more than one scan takes one of the few permits for long readers, so that it
//! cannot starve short ones.
//!
//! **Failure**: a search that times out returns an error with the position that it reached. It never returns a page
//! that looks like the last one.

use std::{sync::Arc, time::Duration};

use consensus::AuditLog;
use state::AuditEntry;
use wire::ErrorKind;

use super::{
    Skipper, acquire_reader_permit, read_log, read_log_with_permit,
    scan::{Page, Span, scan},
};
use crate::{core::Core, error::ApiError, request::call::Call};

/// The search timeout. It is long enough to search a log of 1 GiB, the default limit, and shorter than clients'
/// timeouts.
const TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct SearchResult<T> {
    pub(crate) items: Vec<T>,
    /// The cursor for the next search, or `None` at the end of the log.
    pub(crate) next: Option<u64>,
}

/// Searches the span until it has `count_min` items or runs out of entries. `select` converts an entry to items. The
/// items of one entry are never split across results.
pub(crate) async fn search<T: Send + 'static>(
    core: &Arc<Core>,
    call: &Call,
    span: Span,
    count_min: usize,
    select: impl Fn(AuditEntry) -> Vec<T> + Clone + Send + 'static,
) -> Result<SearchResult<T>, ApiError> {
    let timeout = TIMEOUT.min(call.time_left(core) / 4 * 3);
    let mut search =
        Search { span, count_min, deadline: core.clock.monotonic().saturating_add(timeout), items: Vec::new() };
    let mut permits = None;

    loop {
        let select = select.clone();
        let span = search.span.clone();
        let work = move |log: &AuditLog| {
            scan(log, &span, Skipper::default(), |entry, _| Some(select(entry)).filter(|items| !items.is_empty()))
        };
        let page = match &permits {
            None => read_log(core, work).await?,
            Some(permits) => read_log_with_permit(core, Arc::clone(permits), work).await?,
        };
        if let Some(found) = search.add_page(page, core.clock.monotonic())? {
            return Ok(found);
        }

        // From the second scan on, the search needs one of the permits for long-running readers.
        if permits.is_none() {
            permits =
                Some(Arc::new((acquire_reader_permit(&core.audit.long)?, acquire_reader_permit(&core.audit.readers)?)));
        }
    }
}

struct Search<T> {
    span: Span,
    count_min: usize,
    /// When the search times out, on the monotonic clock.
    deadline: Duration,
    items: Vec<T>,
}

impl<T> Search<T> {
    /// Adds the results of one scan. Returns the final result, or `None` if the search must continue.
    fn add_page(&mut self, page: Page<Vec<T>>, now: Duration) -> Result<Option<SearchResult<T>>, ApiError> {
        let before = self.items.len();
        self.items.extend(page.items.into_iter().flatten());

        let next = match page.next {
            Some(next) if self.items.len() < self.count_min => next,
            next => return Ok(Some(SearchResult { items: std::mem::take(&mut self.items), next })),
        };
        if now >= self.deadline {
            return Err(ApiError::new(
                ErrorKind::DeadlineExceeded,
                format!(
                    "the audit log search timed out at entry {next}, before the end of the log: narrow `since` \
                     and `before`, retry, or continue with `cursor={next}` at logs/audit"
                ),
            ));
        }

        self.span.cursor = Some(next);
        self.span.limit = self.span.limit.saturating_sub(self.items.len() - before).max(1);
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn search(count_min: usize, limit: usize) -> Search<u32> {
        let span = Span { since: None, before: None, cursor: None, newest_first: true, limit };
        Search { span, count_min, deadline: Duration::from_secs(1), items: Vec::new() }
    }

    fn page(items: &[&[u32]], next: Option<u64>) -> Page<Vec<u32>> {
        Page { items: items.iter().map(|items| items.to_vec()).collect(), next, held_from: 1, missing: Vec::new() }
    }

    #[test]
    fn search_continues_until_it_has_enough_items() {
        let now = Duration::ZERO;
        let mut one = search(1, 10);
        assert_eq!(one.add_page(page(&[], Some(90)), now).unwrap(), None);
        assert_eq!(one.span.cursor, Some(90), "the next scan resumes after the last one");
        assert_eq!(one.add_page(page(&[], Some(80)), now).unwrap(), None);
        assert_eq!(
            one.add_page(page(&[&[7, 8]], Some(70)), now).unwrap(),
            Some(SearchResult { items: vec![7, 8], next: Some(70) })
        );

        let mut several = search(4, 4);
        assert_eq!(several.add_page(page(&[&[1], &[2]], Some(50)), now).unwrap(), None);
        assert_eq!(several.add_page(page(&[&[3]], Some(40)), now).unwrap(), None);
        assert_eq!((several.span.cursor, several.span.limit), (Some(40), 1), "only the missing items are requested");
        assert_eq!(
            several.add_page(page(&[], None), now).unwrap(),
            Some(SearchResult { items: vec![1, 2, 3], next: None }),
            "the search stops at the end of the log"
        );
    }

    #[test]
    fn search_timeout_returns_retryable_error() {
        let late = Duration::from_secs(1);
        let error = search(1, 10).add_page(page(&[], Some(90)), late).unwrap_err();
        assert!(error.kind.retryable(), "{error}");
        assert!(error.message.contains("cursor=90"), "{error}");
        search(2, 10).add_page(page(&[&[1]], Some(90)), late).expect_err("a partial page also times out");

        assert!(
            search(1, 10).add_page(page(&[&[1]], Some(90)), late).unwrap().is_some(),
            "a complete page is returned even after the deadline"
        );
        assert!(
            search(1, 10).add_page(page(&[], None), late).unwrap().is_some(),
            "the last page is returned even after the deadline"
        );
    }
}
