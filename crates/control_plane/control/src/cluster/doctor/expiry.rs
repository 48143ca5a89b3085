//! Finds tokens that expire soon. Tokens are not renewed automatically, so an operator must replace them in time.

use std::time::Duration;

use state::{GrantScope, RecordError, Right, State, limits::PAGE_MAX, read_all_pages};
use types::{UnixMillis, roughly};

pub(super) const NOTICE_MAX: Duration = Duration::from_secs(14 * 86_400);
/// Tokens with this lifetime or less are meant to be temporary, so there is no warning before they expire.
const SHORT_LIVED: Duration = Duration::from_secs(86_400);

/// A description of each expiring token.
#[derive(Clone, Default)]
pub(super) struct ExpiringTokens {
    /// The long-lived tokens that expire soon, most urgent first.
    pub(super) long_lived: Vec<String>,
    pub(super) last_administrator: Option<String>,
}

/// Returns the time left if a long-lived token is due for replacement.
pub(crate) fn check_long_lived(created: UnixMillis, expires: Option<UnixMillis>, now: UnixMillis) -> Option<Duration> {
    let expires = expires?;
    if expires.since(created) > SHORT_LIVED { check_expiry(created, expires, now) } else { None }
}

fn check_expiry(created: UnixMillis, expires: UnixMillis, now: UnixMillis) -> Option<Duration> {
    let left = expires.since(now);
    let notice = NOTICE_MAX.min(expires.since(created) / 3);
    (!left.is_zero() && left < notice).then_some(left)
}

pub(super) fn find_expiring_tokens(state: &State, now: UnixMillis) -> Result<ExpiringTokens, RecordError> {
    let mut due = Vec::new();
    let mut administrators = Vec::new();

    for operator in read_all_pages(|after| state.operators(after, PAGE_MAX, |_| true)) {
        let state::Operator { token, rights, .. } = operator?;
        if state.is_login(token.token_id)? {
            continue;
        }

        let name = format!("the token {} ({})", token.name, token.token_id);
        if let Some(left) = check_long_lived(token.created, token.expires, now) {
            due.push((left, name.clone()));
        }
        if rights.allows(Right::ManageTokens, &GrantScope::Cluster, state) {
            administrators.push((token.expires.unwrap_or(UnixMillis::new(u64::MAX)), token.created, name));
        }
    }

    for token in read_all_pages(|after| state.all_consumer_tokens(after, PAGE_MAX)) {
        let token = token?;
        if let Some(left) = check_long_lived(token.created, token.expires, now)
            && let Some(account) = state.account(token.consumer.account)?
        {
            due.push((left, format!("the token {} of {} in account {}", token.token_id, token.consumer, account.name)));
        }
    }

    for token in read_all_pages(|after| state.join_tokens(after, PAGE_MAX)) {
        let token = token?;
        if let Some(left) = check_long_lived(token.created, Some(token.expires), now)
            && token.is_usable(now)
        {
            due.push((left, format!("the join token {}", token.token_id)));
        }
    }

    due.sort();
    let last = administrators
        .into_iter()
        .max()
        .and_then(|(expires, created, name)| Some((check_expiry(created, expires, now)?, name)));
    let describe = |(left, name)| format!("{name} expires in {}", roughly(left));
    Ok(ExpiringTokens { long_lived: due.into_iter().map(describe).collect(), last_administrator: last.map(describe) })
}
