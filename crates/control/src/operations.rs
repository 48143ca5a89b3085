//! Each operation of the public API is one function for every protocol, with its [declaration](crate::api::operation)
//! above it. gRPC and REST parse a request, run the operation, and show its result. Most requests and replies are the
//! messages of gRPC.
//!
//! Each gRPC service has the module of its name. `CONTRIBUTING.md` has the steps for adding an operation.

pub(crate) mod accounts;
pub(crate) mod audit;
pub(crate) mod bindings;
pub(crate) mod browse;
pub(crate) mod cluster;
pub(crate) mod consumers;
pub(crate) mod doctor;
pub(crate) mod exclusions;
pub(crate) mod fleet;
pub(crate) mod identity;
pub(crate) mod issuers;
pub(crate) mod keys;
mod legacy;
pub(crate) mod levels;
pub(crate) mod lists;
pub(crate) mod logins;
pub(crate) mod members;
pub(crate) mod nodes;
mod outcome;
pub(crate) mod receipts;
pub(crate) mod resolve;
pub(crate) mod retries;
pub(crate) mod rollouts;
pub(crate) mod rotators;
pub(crate) mod search;
pub(crate) mod secrets;
pub(crate) mod sessions;
pub(crate) mod show;
pub(crate) mod snapshots;
pub(crate) mod sorted;
pub(crate) mod status;
pub(crate) mod stores;
pub(crate) mod tokens;
pub(crate) mod usage;
pub(crate) mod workers;
pub(crate) mod write;

use std::time::Duration;

use state::Key;
use tokio::sync::mpsc;
use types::{UnixMillis, from_hex, to_hex};
use wire::{
    PublicError,
    parse::{FieldError, PageTarget},
    v1,
};

use crate::core::Core;

/// A token that expires lives at most this long. A token that never expires is made without a lifetime.
const LIFETIME_MAX: Duration = Duration::from_secs(100 * 365 * 86_400);

/// Computes when a token or a grace period ends. With a lifetime of 0 it never does.
fn compute_end(field: &str, now: UnixMillis, lifetime_ms: u64) -> Result<Option<UnixMillis>, FieldError> {
    let lifetime = Duration::from_millis(lifetime_ms);
    if lifetime > LIFETIME_MAX {
        return Err(FieldError::new(field, "is longer than 100 years; omit it for a token that never expires"));
    }
    Ok((lifetime_ms > 0).then(|| now.plus(lifetime)))
}

/// Returns the key after which a page starts, and the size of the page. The key is in the token that the page before it
/// returned.
fn parse_page(page: Option<v1::Page>) -> Result<(Option<Key>, usize), PublicError> {
    let PageTarget { size, token } = page.into();
    let Some(token) = token else { return Ok((None, size)) };
    let key = Key::from_bytes(from_hex::<Vec<u8>>(&token).ok_or_else(bad_page_token)?);
    key.decode().map(|_| (Some(key), size)).map_err(|_| bad_page_token())
}

fn bad_page_token() -> PublicError {
    FieldError::new("page.token", "must be the token returned with an earlier page").into()
}

/// Returns the token of the next page, or an empty text after the last one.
fn page_token(key: Option<Key>) -> String {
    key.map(|key| to_hex(key.as_bytes())).unwrap_or_default()
}

/// A receiver that leaves a part of a stream unread for this long loses the stream.
const TAKE_TIMEOUT: Duration = Duration::from_secs(60);

/// Sends a part of a stream from one of tokio's threads for blocking work. Returns false if the receiver has gone or is
/// too slow, or if the node stops while the part waits.
fn send_part<T>(core: &Core, stream: &mpsc::Sender<T>, part: T) -> bool {
    let part = match stream.try_send(part) {
        Err(mpsc::error::TrySendError::Full(part)) => part,
        sent => return sent.is_ok(),
    };
    tokio::runtime::Handle::current().block_on(async {
        tokio::select! {
            biased;
            sent = stream.send(part) => sent.is_ok(),
            _ = core.pause(TAKE_TIMEOUT) => false,
        }
    })
}
