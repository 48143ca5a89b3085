//! Detects retries from clients that send no request id.
//!
//! Some REST clients retry automatically and send only an attempt counter. For them, this module derives a request id
//! from the operation, its target, the names in the request, and a sequence number:
//!
//! - A first attempt takes the lowest unused number.
//! - A retry takes the number of an identical request that was applied within the last [`WINDOW`], if its [`Effect`]
//!   still holds: what it created still exists, and what it deleted is still gone.
//!
//! Two first attempts are two requests, even if they are identical. The second is evaluated independently, and is
//! rejected because the name is taken or the target is gone.
//!
//! The id never depends on a secret value. Ids are not secret, so a caller could brute-force the value. Instead, the
//! keyed fingerprint of each recorded request shows whether a retry carries the same value.
//!
//! Some writes depend on the current state of a secret: a rollback, a value with an expected version, an undelete.
//! Applied twice, such a write would undo itself or fail, so it is recorded in the same way. If the secret has changed
//! since, a retry is indistinguishable from a new request, and is rejected without any effect.
//!
//! **Not covered**: idempotent writes. Setting the same value twice is harmless. With derived ids, the last write in
//! the sequence A, B, A would be mistaken for a retry of the first.

use std::{sync::Arc, time::Duration};

use seams::mutation::{self, Mutation};
use sha2::{Digest, Sha256};
use state::{
    ReplyBody, State,
    limits::{ITEMS_MAX, REQUEST_AGE},
    record::RequestRecord,
};
use types::{BindingName, RequestId, SecretId, StoreId, UnixMillis, Version, to_millis};
use wire::{
    ErrorKind,
    parse::{self, ConsumerTarget, IdOrName, SecretTarget, StoreTarget},
    v1,
};

use crate::{
    core::Core,
    error::ApiError,
    operations::operation::{Need, Operation},
    request::{
        call::Call,
        caller::Caller,
        resolve::{self, parse_required},
    },
};

/// How many identical requests from one caller can be recorded at a time. Further ones are not recorded.
const IDENTICAL_REQUESTS_MAX: u32 = 64;
/// How long after a request its retry is recognised. This covers a client that times out after a minute and retries
/// twice.
const WINDOW: Duration = Duration::from_secs(4 * 60);

/// A request that has a retry count instead of a request id.
pub(crate) struct CountedRequest {
    /// The operation, its target and the names in the request.
    pub(crate) what: Vec<String>,
    /// True if the client has sent the request before.
    pub(crate) again: bool,
    /// What the request does to the state. A retry gets the recorded response only if this effect has not been undone
    /// since.
    pub(crate) effect: Effect,
}

pub(crate) enum Effect {
    /// The created store still exists (`None`), or the created secrets still exist in this store (`Some`).
    Created(Option<v1::StoreRef>),
    /// The copy still exists, and this source has not changed since it was made.
    Copied(v1::SecretRef),
    /// The store exists, and none of these secrets is in it. A secret that was created again under the same name does
    /// not count as deleted.
    Deleted(v1::StoreRef, Vec<String>),
    /// No store has this name.
    StoreDeleted(v1::StoreRef),
    /// Nothing is bound to the consumer under this name.
    Unbound(v1::ConsumerRef, String),
    /// The secret has the same versions as right after the request.
    Versions(v1::SecretRef),
    /// This version of the secret is gone. Version 0 means that the deleted secret itself can no longer be restored.
    Destroyed(v1::SecretRef, u64),
    /// The request has used up an etag. That cannot be undone.
    EtagUsed,
}

/// The part of the state that decides whether an [`Effect`] holds.
enum Evidence {
    /// The store that must contain the created secrets, or `None` if it is gone.
    Created(Option<StoreId>),
    /// The store that must contain the copy, and when its source last changed. `None` if the source is gone.
    Copied(StoreId, Option<UnixMillis>),
    /// True if everything that the request deleted is still gone.
    Gone(bool),
    /// The current and previous versions of a secret, or `None` if it is gone.
    Versions(Option<(Version, Option<Version>)>),
    Permanent,
}

impl CountedRequest {
    /// Derives the candidate request ids, one for each sequence number. The request may be long, so it is hashed only
    /// once.
    fn ids(&self) -> impl Iterator<Item = (u32, RequestId)> + use<> {
        let mut hash = Sha256::new_with_prefix(b"cinnabar counted request v1\0");
        for part in &self.what {
            hash.update((part.len() as u64).to_be_bytes());
            hash.update(part);
        }

        (0..IDENTICAL_REQUESTS_MAX).map(move |number| {
            let mut id = [0; 16];
            id.copy_from_slice(&hash.clone().chain_update(number.to_be_bytes()).finalize()[..16]);
            (number, RequestId::from_bytes(id))
        })
    }
}

pub(crate) static FIND_REQUEST_ID: Operation<CountedRequest, Option<RequestId>> =
    Operation::read("requests.find", Need::Known, &find_request_id);

/// Returns the id under which the request is or will be recorded, or `None` if it is not to be recorded.
async fn find_request_id(core: Arc<Core>, call: Call, counted: CountedRequest) -> Result<Option<RequestId>, ApiError> {
    let (caller, state) = &core.identify_on_newest(&call).await?;
    // If the target does not exist, the operation itself rejects the request.
    let Ok(evidence) = counted.effect.read_evidence(state, caller) else { return Ok(None) };

    let mut unused_id = None;
    let mut latest_match = None;
    let mut is_superseded = false;
    for (number, id) in counted.ids() {
        let Some(record) = state.request(caller.owner(), id)? else {
            unused_id = unused_id.or(Some(id));
            continue;
        };

        let time = recorded_at(&record);
        let again = counted.again && !mutation::is_on(Mutation::RepetitionUnseen);
        if !again || state.last_time().since(time) > WINDOW {
            continue;
        }

        if effect_holds(state, &evidence, &record)? {
            latest_match = latest_match.max(Some((time, number, id)));
        } else {
            is_superseded |= record.result.is_ok() && matches!(evidence, Evidence::Versions(_));
        }
    }

    if latest_match.is_none() && is_superseded {
        let message = "an identical request succeeded a moment ago, and the secret has changed since. This may be a \
             retry, so it was not applied: check the secret, and send a new request if needed";
        return Err(ApiError::new(ErrorKind::Precondition, message));
    }
    Ok(latest_match.map(|(.., id)| id).or(unused_id))
}

impl Effect {
    fn read_evidence(&self, state: &State, caller: &Caller) -> Result<Evidence, ApiError> {
        let is_not_found = |error: ApiError| error.kind == ErrorKind::NotFound;
        let parse_store = |named: &v1::StoreRef| parse_required::<StoreTarget, _>("store", Some(named.clone()));

        Ok(match self {
            Self::EtagUsed => Evidence::Permanent,
            Self::Created(None) => Evidence::Created(None),
            Self::Created(Some(named)) => {
                Evidence::Created(resolve::store(state, caller, &parse_store(named)?).ok().map(|store| store.id))
            }
            Self::Copied(source) => {
                let store = v1::StoreRef { account: source.account.clone(), store: source.store.clone() };
                let source = resolve::secret(state, caller, &parse_required("source", Some(source.clone()))?).ok();
                let changed = source.map(|source| source.record.modified);
                Evidence::Copied(resolve::store(state, caller, &parse_store(&store)?)?.id, changed)
            }
            Self::Deleted(named, secrets) => {
                // Do not look up a list that is too long for one command, because the operation will reject it anyway.
                if secrets.len() > ITEMS_MAX {
                    return Ok(Evidence::Gone(false));
                }
                let Ok(store) = resolve::store(state, caller, &parse_store(named)?) else {
                    return Ok(Evidence::Gone(false));
                };

                for text in secrets {
                    let secret = IdOrName::parse("secret", text.clone())?;
                    if !resolve::id_in_store(state, &store, &secret).is_err_and(is_not_found) {
                        return Ok(Evidence::Gone(false));
                    }
                }
                Evidence::Gone(true)
            }
            Self::StoreDeleted(named) => {
                let target = parse_store(named)?;
                let account = resolve::account(state, caller, target.account.as_ref());
                Evidence::Gone(account.is_ok() && resolve::store(state, caller, &target).is_err_and(is_not_found))
            }
            Self::Unbound(consumer, name) => {
                let target: ConsumerTarget = parse_required("consumer", Some(consumer.clone()))?;
                let name: BindingName = parse::name("name", name.clone())?;
                let Ok(consumer) = resolve::consumer(state, caller, &target) else { return Ok(Evidence::Gone(false)) };
                Evidence::Gone(state.binding(&consumer, &name)?.is_none())
            }
            Self::Versions(named) => {
                let target: SecretTarget = parse_required("secret", Some(named.clone()))?;
                let found = resolve::secret(state, caller, &target).ok();
                Evidence::Versions(found.map(|secret| (secret.record.current, secret.record.previous)))
            }
            Self::Destroyed(named, version) => {
                let target: SecretTarget = parse_required("secret", Some(named.clone()))?;
                Evidence::Gone(match version {
                    0 => resolve::deleted(state, caller, &target).is_err_and(is_not_found),
                    version => match resolve::secret(state, caller, &target) {
                        Ok(secret) => state.version(secret.id, &secret.record, Version::new(*version))?.is_none(),
                        Err(error) => is_not_found(error),
                    },
                })
            }
        })
    }
}

fn is_staged(state: &State, secret: SecretId, version: Version) -> Result<bool, ApiError> {
    Ok(state.staged(secret)?.is_some_and(|staged| staged.version == version))
}

fn recorded_at(record: &RequestRecord) -> UnixMillis {
    UnixMillis::new(record.expires.get().saturating_sub(to_millis(REQUEST_AGE)))
}

/// Whether a recorded request's effect is still in place. Returns false for a rejected request, which had no effect, so
/// that its retry runs again.
fn effect_holds(state: &State, evidence: &Evidence, record: &RequestRecord) -> Result<bool, ApiError> {
    let Ok(reply) = &record.result else { return Ok(false) };

    match (&reply.body, evidence) {
        (_, Evidence::Permanent) => Ok(true),
        (ReplyBody::StoreCreated { store }, Evidence::Created(_)) => Ok(state.store(*store)?.is_some()),
        (_, Evidence::Copied(_, changed)) if *changed > Some(reply.time) => Ok(false),
        (ReplyBody::SecretsCreated { secrets }, Evidence::Created(Some(store)) | Evidence::Copied(store, _)) => {
            let Some((first, _)) = secrets.first() else { return Ok(false) };
            Ok(state.secret(*store, *first)?.is_some())
        }
        (
            ReplyBody::SecretsDeleted { .. }
            | ReplyBody::StoreDeleted { .. }
            | ReplyBody::Unbound
            | ReplyBody::SecretDestroyed,
            Evidence::Gone(gone),
        ) => Ok(*gone),
        (ReplyBody::PointersMoved { current, previous, .. }, Evidence::Versions(now)) => {
            Ok(*now == Some((*current, *previous)))
        }
        (ReplyBody::ValueSet { version }, Evidence::Versions(now)) => {
            Ok(now.is_some_and(|(current, _)| current == *version))
        }
        (
            ReplyBody::RolloutStarted { values, .. } | ReplyBody::ValuesSet { values, .. },
            Evidence::Versions(Some((current, _))),
        ) => {
            let Some((secret, version)) = values.first() else { return Ok(false) };
            Ok(current == version || is_staged(state, *secret, *version)?)
        }
        (ReplyBody::SecretsWritten { secrets, .. }, Evidence::Versions(Some((current, _)))) => {
            let Some(written) = secrets.first() else { return Ok(false) };
            Ok(*current == written.version || is_staged(state, written.id, written.version)?)
        }
        (ReplyBody::SecretUndeleted { .. }, Evidence::Versions(now)) => Ok(now.is_some()),
        _ => Ok(false),
    }
}
