//! Dashboard sessions. A token holder requests a one-time code, which is put into a link. The browser exchanges the
//! code for a session, so neither the link nor the browser ever holds the token.
//!
//! **Invariants**
//! 1. A code starts at most one session, because one command removes the code and stores the session.
//! 2. A session has no permissions of its own. It acts as its token, and is removed with it.
//! 3. A token has at most [`SESSIONS_PER_TOKEN_MAX`] sessions. The same limit applies separately to its sign-in codes.

use std::time::Duration;

use types::{TokenId, UnixMillis};

use crate::{
    Keyspace, Prefix, Reason, RecordError, ReplyBody, State,
    apply::{Halt, Identity, Verdict, View, reject},
    key,
    limits::{SESSION_AGE, SESSIONS_PER_TOKEN_MAX, SESSIONS_SWEPT_MAX, SIGN_IN_CODE_AGE},
    record::{OperatorTokenRecord, SessionRecord, SessionStage},
};

pub(crate) fn create_code(view: &mut View<'_>, identity: &Identity, code: [u8; 32]) -> Verdict<ReplyBody> {
    let expires = insert(view, require_token(identity)?, SessionStage::Code, code, SIGN_IN_CODE_AGE)?;
    Ok(ReplyBody::SignInCodeCreated { expires })
}

pub(crate) fn start(view: &mut View<'_>, identity: &Identity, code: [u8; 32], session: [u8; 32]) -> Verdict<ReplyBody> {
    let token = require_token(identity)?;
    let is_valid = |found: SessionRecord| {
        found.stage == SessionStage::Code && found.token == token.token_id && view.time < found.expires
    };
    if !view.read(key::Session { hash: code })?.is_some_and(is_valid) {
        return reject(Reason::SignInCodeInvalid);
    }

    remove(view, code)?;
    let expires = insert(view, token, SessionStage::SignedIn, session, SESSION_AGE)?;
    Ok(ReplyBody::SessionStarted { expires })
}

pub(crate) fn end(view: &mut View<'_>, identity: &Identity, session: [u8; 32]) -> Verdict<ReplyBody> {
    let token = require_token(identity)?;
    if view.read(key::Session { hash: session })?.is_some_and(|found| found.token == token.token_id) {
        remove(view, session)?;
    }
    Ok(ReplyBody::SessionEnded)
}

/// Removes all dashboard sessions and sign-in codes of a token.
pub(crate) fn remove_all(view: &mut View<'_>, token: TokenId) -> Result<(), Halt> {
    for (hash, _) in list_of_token(view, token)? {
        remove(view, hash)?;
    }
    Ok(())
}

/// Removes a bounded number of expired sessions and sign-in codes.
pub(crate) fn sweep(view: &mut View<'_>) -> Result<(), Halt> {
    let all = Prefix::keyspace(Keyspace::SessionUntil);
    let state = view.state;
    let now = view.time;

    for key in state.keys_of::<key::SessionUntil>(&all).take(SESSIONS_SWEPT_MAX).take_while(|key| key.until <= now) {
        remove(view, key.hash)?;
    }
    Ok(())
}

fn require_token(identity: &Identity) -> Verdict<&OperatorTokenRecord> {
    match identity {
        Identity::Operator(operator) => Ok(&operator.token),
        Identity::Node(_) | Identity::System => reject(Reason::SessionNeedsToken),
    }
}

/// Stores a session or a sign-in code, and returns its expiry. If the token already has the maximum number, its oldest
/// session or code is evicted. So abandoned sessions cannot prevent a new sign-in.
fn insert(
    view: &mut View<'_>,
    token: &OperatorTokenRecord,
    stage: SessionStage,
    hash: [u8; 32],
    lifetime: Duration,
) -> Result<UnixMillis, Halt> {
    // A command may be in the log twice. Remove the records that its first run wrote.
    remove(view, hash)?;

    let mut held = list_of_token(view, token.token_id)?;
    held.retain(|(_, record)| record.stage == stage);
    for (oldest, _) in held.iter().rev().skip(SESSIONS_PER_TOKEN_MAX - 1) {
        remove(view, *oldest)?;
    }

    let max_expiry = view.time.plus(lifetime);
    let record = SessionRecord {
        stage,
        token: token.token_id,
        made: view.index,
        expires: token.expires.map_or(max_expiry, |end| end.min(max_expiry)),
    };

    view.put(key::Session { hash }, &record);
    view.put(key::SessionOf { token: record.token, made: record.made }, &hash);
    view.put(key::SessionUntil { until: record.expires, hash }, &());
    Ok(record.expires)
}

pub(crate) fn remove(view: &mut View<'_>, hash: [u8; 32]) -> Result<(), Halt> {
    let Some(record) = view.read(key::Session { hash })? else { return Ok(()) };
    view.delete(key::Session { hash });
    view.delete(key::SessionOf { token: record.token, made: record.made });
    view.delete(key::SessionUntil { until: record.expires, hash });
    Ok(())
}

/// Lists a token's sessions and sign-in codes, oldest first. Omits any that the current command has added or removed.
fn list_of_token(view: &View<'_>, token: TokenId) -> Result<Vec<([u8; 32], SessionRecord)>, Halt> {
    let mut found = Vec::new();
    for key in view.state.keys_of::<key::SessionOf>(&Prefix::sessions_of(token)) {
        let Some(hash) = view.read(key)? else { continue };
        found.extend(view.read(key::Session { hash })?.map(|record| (hash, record)));
    }
    Ok(found)
}

impl State {
    /// Returns the hash of the operator token that a session or sign-in code belongs to. Returns `None` if the session
    /// or code is unknown, or has expired by the later of `now` and log time. The caller must check that the token
    /// itself is still valid.
    pub fn token_of_session(
        &self,
        stage: SessionStage,
        hash: [u8; 32],
        now: UnixMillis,
    ) -> Result<Option<[u8; 32]>, RecordError> {
        match self.read_control(key::Session { hash })? {
            Some(found) if found.stage == stage && now.max(self.last_time()) < found.expires => {
                self.read_control(key::OperatorTokenId { token: found.token })
            }
            _ => Ok(None),
        }
    }
}
