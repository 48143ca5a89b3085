//! The operations of the public API. Each is one function that all protocols share, with its
//! [declaration](crate::operations::operation) above it. The gRPC and REST front ends parse a request, run the operation, and
//! render its result. Most request and reply types are the gRPC messages.
//!
//! Each gRPC service has a module of the same name. `CONTRIBUTING.md` has the steps for adding an operation.

pub(crate) mod access;
pub(crate) mod accounts;
pub(crate) mod apps;
pub(crate) mod audit;
pub(crate) mod backups;
pub(crate) mod bindings;
pub(crate) mod browse;
pub(crate) mod cluster;
mod consent;
mod consequences;
pub(crate) mod consumers;
mod cut_offs;
mod deletions;
pub(crate) mod doctor;
pub(crate) mod environments;
pub(crate) mod events;
pub(crate) mod exclusions;
pub(crate) mod fleet;
pub(crate) mod identity;
pub(crate) mod issuers;
pub(crate) mod keys;
pub(crate) mod levels;
pub(crate) mod lists;
pub(crate) mod logins;
pub(crate) mod members;
pub(crate) mod nodes;
pub(crate) mod operation;
mod outcome;
mod ownership;
mod planning;
pub(crate) mod proposals;
pub(crate) mod receipts;
pub(crate) mod retries;
pub(crate) mod rollouts;
pub(crate) mod rotators;
pub(crate) mod rpcs;
pub(crate) mod secrets;
pub(crate) mod sessions;
pub(crate) mod show;
pub(crate) mod status;
pub(crate) mod stores;
mod take_over;
mod token_copies;
pub(crate) mod tokens;
pub(crate) mod unused;
pub(crate) mod usage;
pub(crate) mod workers;
pub(crate) mod write;

use std::time::Duration;

use state::Key;
use tokio::sync::mpsc;
use types::{UnixMillis, from_hex, to_hex};
use wire::{
    parse::{FieldError, PageTarget},
    v1,
};

use crate::{core::Core, error::ApiError};

/// The longest lifetime of a token that expires. A token created without a lifetime never expires.
const LIFETIME_MAX: Duration = Duration::from_secs(100 * 365 * 86_400);

/// Computes when a token or a grace period expires. A lifetime of 0 means never.
fn compute_expiry(field: &str, now: UnixMillis, lifetime_ms: u64) -> Result<Option<UnixMillis>, FieldError> {
    let lifetime = Duration::from_millis(lifetime_ms);
    if lifetime > LIFETIME_MAX {
        return Err(FieldError::new(field, "is longer than 100 years; omit it for a token that never expires"));
    }
    Ok((lifetime_ms > 0).then(|| now.plus(lifetime)))
}

/// Returns the key after which a page starts, decoded from the previous page's token, and the page size.
fn parse_page(page: Option<v1::Page>) -> Result<(Option<Key>, usize), ApiError> {
    let PageTarget { size, token } = page.into();
    let Some(token) = token else { return Ok((None, size)) };
    let key = Key::from_bytes(from_hex::<Vec<u8>>(&token).ok_or_else(bad_page_token)?);
    key.decode().map(|_| (Some(key), size)).map_err(|_| bad_page_token())
}

fn bad_page_token() -> ApiError {
    FieldError::new("page.token", "must be the token returned with an earlier page").into()
}

/// Returns the token of the next page, or an empty string after the last page.
fn page_token(key: Option<Key>) -> String {
    key.map(|key| to_hex(key.as_bytes())).unwrap_or_default()
}

/// A stream is closed if its receiver leaves a part unread for this long.
const STREAM_SEND_TIMEOUT: Duration = Duration::from_secs(60);

/// Sends one part of a stream from a `spawn_blocking` thread. Returns false if the receiver has disconnected or is too
/// slow, or if the node shuts down during the wait.
fn send_part<T>(core: &Core, stream: &mpsc::Sender<T>, part: T) -> bool {
    let part = match stream.try_send(part) {
        Err(mpsc::error::TrySendError::Full(part)) => part,
        sent => return sent.is_ok(),
    };

    tokio::runtime::Handle::current().block_on(async {
        tokio::select! {
            biased;
            sent = stream.send(part) => sent.is_ok(),
            _ = core.pause(STREAM_SEND_TIMEOUT) => false,
        }
    })
}
