//! Reads the audit log with a filter, page by page or as one stream.

mod export;

use std::sync::Arc;

use state::{Right, State};
use wire::{PAGE_MAX, PAGE_USUAL, parse::FieldError, v1};

use crate::{
    audit::{Filter, Page, Span, Visibility, filter, read_log, scan, show},
    core::Core,
    error::ApiError,
    operations::operation::{Need, Operation},
    request::{call::Call, caller::Caller},
};
pub(crate) use export::EXPORT;

/// An audit log query, with its names resolved in the newest state.
pub(crate) struct AuditQuery {
    pub(crate) visibility: Visibility,
    pub(crate) filter: Filter,
    pub(crate) state: State,
}

/// Identifies the caller, and looks up the names in the filter.
pub(crate) async fn resolve_query(
    core: &Core,
    call: &Call,
    filter: Option<v1::AuditFilter>,
) -> Result<AuditQuery, ApiError> {
    let unresolved = filter::UnresolvedFilter::read(filter.unwrap_or_default())?;
    let (caller, state) = &core.identify_on_newest(call).await?;
    let visibility = require_visibility(caller)?;
    let filter = unresolved.resolve(state, caller)?;

    // A misspelt name must not look like a store that nobody has touched.
    if filter.has_unknown_name {
        let warning =
            "you can see no store or secret of this name in this account, so it is matched only as it was recorded";
        call.warn(wire::reason::REPLY_INCOMPLETE, warning);
    }
    Ok(AuditQuery { visibility, filter, state: state.clone() })
}

/// Returns the part of the log that the caller may read. Denies a caller who may read none of it.
pub(crate) fn require_visibility(caller: &Caller) -> Result<Visibility, ApiError> {
    let visibility = Visibility::for_caller(caller);
    if visibility.is_empty() {
        caller.require_somewhere()?;
    }
    Ok(visibility)
}

pub(crate) static LIST: Operation<v1::ListAuditRequest, v1::ListAuditReply> =
    Operation::read("audit.list", Need::Somewhere(Right::ReadAudit), &list);

/// Returns a page of the log.
async fn list(core: Arc<Core>, call: Call, message: v1::ListAuditRequest) -> Result<v1::ListAuditReply, ApiError> {
    let cursor = match message.cursor.as_str() {
        "" => None,
        text => Some(
            text.parse().map_err(|_| FieldError::new("cursor", "must be a cursor returned with an earlier page"))?,
        ),
    };
    let limit = match message.limit as usize {
        0 => PAGE_USUAL,
        limit => limit.min(PAGE_MAX),
    };

    let AuditQuery { visibility, filter, state } = resolve_query(&core, &call, message.filter).await?;
    let head = state.audit_head()?;
    let span = Span { since: filter.since, before: filter.before, cursor, newest_first: !message.oldest_first, limit };
    let skipper = crate::audit::Skipper::new(&core.audit.parts, &filter.list_wanted_marks());
    let Page { items, next, held_from, missing } = read_log(&core, move |log| {
        scan(log, &span, skipper, |entry, stored| {
            filter
                .pick(&visibility, entry)
                .map(|entry| show::with_names(&state, &entry, show::entry(&entry, stored, false)))
        })
    })
    .await?;

    Ok(v1::ListAuditReply {
        entries: items,
        next_cursor: next.map(|next| next.to_string()).unwrap_or_default(),
        held_from,
        missing: missing.into_iter().map(|(first, last)| v1::AuditGap { first, last }).collect(),
        head: Some(v1::AuditHead { sequence: head.sequence, hash: head.hash.to_string() }),
        ..Default::default()
    })
}
