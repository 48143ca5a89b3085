//! Some clients take an empty page for the end of the log. For them, a search calls the bounded [`scan`] again and
//! again, until there is something to show or the log ends.
//!
//! **Concurrency**: a search that needs more than one scan takes one of the few places for long readers, so that others
//! find room for theirs.
//!
//! **Failure**: a search that takes too long fails with an error that says how far it came. It never returns a page
//! that looks like the end.

use std::{sync::Arc, time::Duration};

use consensus::AuditLog;
use state::AuditEntry;
use wire::{ErrorKind, PublicError};

use super::{
    acquire_reader_permit, read_log, read_log_at,
    scan::{Page, Span, scan},
};
use crate::{api::call::Call, core::Core};

/// A search goes on for this long. That is enough for a log of 1 GiB, the usual bound, and clients wait for longer.
const TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct SearchResult<T> {
    pub(crate) items: Vec<T>,
    /// The next search takes this as its cursor. There is none at the end.
    pub(crate) next: Option<u64>,
}

/// Searches the span until there are `least` items, or no more entries. `select` makes items of an entry, and the
/// result has either all items of an entry or none.
pub(crate) async fn search<T: Send + 'static>(
    core: &Arc<Core>,
    call: &Call,
    span: Span,
    least: usize,
    select: impl Fn(AuditEntry) -> Vec<T> + Clone + Send + 'static,
) -> Result<SearchResult<T>, PublicError> {
    let within = TIMEOUT.min(call.time_left(core) / 4 * 3);
    let mut search = Search { span, least, end: core.clock.monotonic().saturating_add(within), items: Vec::new() };
    let mut places = None;
    loop {
        let select = select.clone();
        let span = search.span.clone();
        let work =
            move |log: &AuditLog| scan(log, &span, |entry, _| Some(select(entry)).filter(|items| !items.is_empty()));
        let page = match &places {
            None => read_log(core, work).await?,
            Some(places) => read_log_at(core, Arc::clone(places), work).await?,
        };
        if let Some(found) = search.take(page, core.clock.monotonic())? {
            return Ok(found);
        }
        if places.is_none() {
            places =
                Some(Arc::new((acquire_reader_permit(&core.audit.long)?, acquire_reader_permit(&core.audit.readers)?)));
        }
    }
}

struct Search<T> {
    span: Span,
    least: usize,
    /// The search must end at this time of the monotonic clock.
    end: Duration,
    items: Vec<T>,
}

impl<T> Search<T> {
    /// Adds what one scan has found. Returns the result, or `None` if the search has to go on.
    fn take(&mut self, page: Page<Vec<T>>, now: Duration) -> Result<Option<SearchResult<T>>, PublicError> {
        let before = self.items.len();
        self.items.extend(page.items.into_iter().flatten());
        let Some(next) = page.next.filter(|_| self.items.len() < self.least) else {
            return Ok(Some(SearchResult { items: std::mem::take(&mut self.items), next: page.next }));
        };
        if now >= self.end {
            return Err(PublicError::new(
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

    fn search(least: usize, limit: usize) -> Search<u32> {
        let span = Span { since: None, before: None, cursor: None, newest_first: true, limit };
        Search { span, least, end: Duration::from_secs(1), items: Vec::new() }
    }

    fn page(items: &[&[u32]], next: Option<u64>) -> Page<Vec<u32>> {
        Page { items: items.iter().map(|items| items.to_vec()).collect(), next, held_from: 1, missing: Vec::new() }
    }

    #[test]
    fn search_goes_on_over_empty_looks_until_there_is_enough_or_the_end() {
        let now = Duration::ZERO;
        let mut one = search(1, 10);
        assert_eq!(one.take(page(&[], Some(90)), now).unwrap(), None);
        assert_eq!(one.span.cursor, Some(90), "it goes on where the last look ended");
        assert_eq!(one.take(page(&[], Some(80)), now).unwrap(), None);
        assert_eq!(
            one.take(page(&[&[7, 8]], Some(70)), now).unwrap(),
            Some(SearchResult { items: vec![7, 8], next: Some(70) })
        );

        let mut several = search(4, 4);
        assert_eq!(several.take(page(&[&[1], &[2]], Some(50)), now).unwrap(), None);
        assert_eq!(several.take(page(&[&[3]], Some(40)), now).unwrap(), None);
        assert_eq!((several.span.cursor, several.span.limit), (Some(40), 1), "no more than is missing still");
        assert_eq!(
            several.take(page(&[], None), now).unwrap(),
            Some(SearchResult { items: vec![1, 2, 3], next: None }),
            "the end is the end"
        );
    }

    #[test]
    fn search_that_takes_too_long_is_an_error_worth_repeating_and_no_empty_page() {
        let late = Duration::from_secs(1);
        let error = search(1, 10).take(page(&[], Some(90)), late).unwrap_err();
        assert!(error.kind.retryable(), "{error}");
        assert!(error.message.contains("cursor=90"), "{error}");
        search(2, 10).take(page(&[&[1]], Some(90)), late).expect_err("less than was asked for is no answer either");
        assert!(
            search(1, 10).take(page(&[&[1]], Some(90)), late).unwrap().is_some(),
            "what is there is shown, however late"
        );
        assert!(
            search(1, 10).take(page(&[], None), late).unwrap().is_some(),
            "at the end there is nothing to go on with"
        );
    }
}
