//! Recognises repeated requests of clients that send no request id.
//!
//! Some REST clients retry on their own and send only a counter of their attempts. For them, this module derives a
//! request id from the operation, its target, the names in the request, and a number:
//!
//! - A first attempt takes the lowest number that is free.
//! - A repetition takes the number of an equal request that was done within the last [`WINDOW`], if its effect still
//!   holds ([`Effect`]). What was created must exist, and what was deleted must be gone.
//!
//! Two first attempts are two requests, however equal they are. The second one is judged on its own, and rejected
//! because the name is taken or nothing is there.
//!
//! The id never depends on a value. Ids are not secret, so a caller could find out the value by guessing. The keyed
//! fingerprint of each remembered request shows whether a repetition brings the same value.
//!
//! Some changes depend on the current state of a secret: a rollback, a value with an expected version, an undelete.
//! Done twice, such a change would undo or reject itself. It is remembered in the same way. But if the secret has
//! changed since, nobody can tell a repetition from a new request. It is then rejected, and nothing is done.
//!
//! **Left out**: changes that say what the result should be. Setting the same value twice does no harm. With a derived
//! id, the third of three changes, back to the first value, would be taken for a repetition of the first.

use std::{sync::Arc, time::Duration};

use seams::mutation::{self, Mutation};
use sha2::{Digest, Sha256};
use state::{
    ReplyBody, State,
    limits::{ITEMS_MAX, REQUEST_AGE},
    record::RequestRecord,
};
use types::{BindingName, RequestId, StoreId, UnixMillis, Version, to_millis};
use wire::{
    ErrorKind, PublicError,
    parse::{self, ConsumerTarget, IdOrName, SecretTarget, StoreTarget},
    v1,
};

use crate::{
    api::{
        call::Call,
        caller::Caller,
        operation::{Need, Operation},
    },
    core::Core,
    error::corrupt,
    operations::resolve::{self, parse_required},
};

/// At most this many equal requests of one caller are told apart while requests are remembered. Further ones are not
/// remembered.
const NUMBERS: u32 = 64;
/// A client gives up on a request after a minute, and retries twice.
const WINDOW: Duration = Duration::from_secs(4 * 60);

/// A request whose client counts its attempts.
pub(crate) struct CountedRequest {
    /// The operation, its target and the names in the request.
    pub(crate) what: Vec<String>,
    /// True if the client has sent the request before.
    pub(crate) again: bool,
    /// The effect that must still hold for the first answer to be true.
    pub(crate) effect: Effect,
}

pub(crate) enum Effect {
    /// The created store exists. For secrets, they exist in the named store.
    Created(Option<v1::StoreRef>),
    /// The store exists, and none of these secrets is in it. A secret that was created again under the same name does
    /// not count as deleted.
    Deleted(v1::StoreRef, Vec<String>),
    /// No store has this name.
    StoreDeleted(v1::StoreRef),
    /// Nothing is bound to the consumer under this name.
    Unbound(v1::ConsumerRef, String),
    /// The secret has the same versions as right after the request.
    Versions(v1::SecretRef),
    /// This version of the secret is gone. If it is 0, the deleted secret itself can no longer be brought back.
    Destroyed(v1::SecretRef, u64),
}

/// The part of the state that decides whether a [`Effect`] is true.
enum Evidence {
    /// The created secrets must be in this store. It is none if the store is gone.
    Created(Option<StoreId>),
    /// True if everything is gone.
    Gone(bool),
    /// The current and the previous version of a secret. It is none if the secret is gone.
    Versions(Option<(Version, Option<Version>)>),
}

impl CountedRequest {
    /// Lists the ids of this request, one for each number. Its content may be long, so it is hashed only once.
    fn ids(&self) -> impl Iterator<Item = (u32, RequestId)> + use<> {
        let mut hash = Sha256::new_with_prefix(b"cinnabar counted request v1\0");
        for part in &self.what {
            hash.update((part.len() as u64).to_be_bytes());
            hash.update(part);
        }
        (0..NUMBERS).map(move |number| {
            let mut id = [0; 16];
            id.copy_from_slice(&hash.clone().chain_update(number.to_be_bytes()).finalize()[..16]);
            (number, RequestId::from_bytes(id))
        })
    }
}

pub(crate) static FIND_REQUEST_ID: Operation<CountedRequest, Option<RequestId>> =
    Operation::read("requests.find", Need::Known, &find_request_id);

/// Returns the id under which the request is remembered. It is none if the request is not remembered.
async fn find_request_id(
    core: Arc<Core>,
    call: Call,
    counted: CountedRequest,
) -> Result<Option<RequestId>, PublicError> {
    let (caller, state) = &core.identify_on_newest(&call).await?;
    // If the target does not exist, the operation itself rejects the request.
    let Ok(evidence) = counted.effect.read_evidence(state, caller) else { return Ok(None) };
    let mut free = None;
    let mut done = None;
    let mut overtaken = false;
    for (number, id) in counted.ids() {
        match state.request(caller.owner(), id).map_err(corrupt)? {
            None => free = free.or(Some(id)),
            Some(record) => {
                let since = recorded_at(&record);
                let again = counted.again && !mutation::is_on(Mutation::RepetitionUnseen);
                if !again || state.last_time().since(since) > WINDOW {
                    continue;
                }
                if effect_holds(state, &evidence, &record)? {
                    done = done.max(Some((since, number, id)));
                } else {
                    overtaken |= record.result.is_ok() && matches!(evidence, Evidence::Versions(_));
                }
            }
        }
    }
    if done.is_none() && overtaken {
        let message = "an identical request succeeded a moment ago, and the secret has changed since. This may be a retry, \
             so it was not applied: check the secret, and send a new request if needed";
        return Err(PublicError::new(ErrorKind::Precondition, message));
    }
    Ok(done.map(|(.., id)| id).or(free))
}

impl Effect {
    fn read_evidence(&self, state: &State, caller: &Caller) -> Result<Evidence, PublicError> {
        let store_of = |named: &v1::StoreRef| parse_required::<StoreTarget, _>("store", Some(named.clone()));
        Ok(match self {
            Self::Created(None) => Evidence::Created(None),
            Self::Created(Some(named)) => {
                Evidence::Created(resolve::store(state, caller, &store_of(named)?).ok().map(|store| store.id))
            }
            Self::Deleted(named, secrets) => {
                // This is more than one command takes, so the operation rejects it.
                if secrets.len() > ITEMS_MAX {
                    return Ok(Evidence::Gone(false));
                }
                let Ok(store) = resolve::store(state, caller, &store_of(named)?) else {
                    return Ok(Evidence::Gone(false));
                };
                for text in secrets {
                    let secret = IdOrName::parse("secret", text.clone())?;
                    if !resolve::id_in_store(state, &store, &secret)
                        .is_err_and(|error| error.kind == ErrorKind::NotFound)
                    {
                        return Ok(Evidence::Gone(false));
                    }
                }
                Evidence::Gone(true)
            }
            Self::StoreDeleted(named) => {
                let target = store_of(named)?;
                let account = resolve::account(state, caller, target.account.as_ref());
                let missing = |error: PublicError| error.kind == ErrorKind::NotFound;
                Evidence::Gone(account.is_ok() && resolve::store(state, caller, &target).is_err_and(missing))
            }
            Self::Unbound(consumer, name) => {
                let target: ConsumerTarget = parse_required("consumer", Some(consumer.clone()))?;
                let name: BindingName = parse::name("name", name.clone())?;
                let Ok(consumer) = resolve::consumer(state, caller, &target) else { return Ok(Evidence::Gone(false)) };
                Evidence::Gone(state.binding(&consumer, &name).map_err(corrupt)?.is_none())
            }
            Self::Versions(named) => {
                let target: SecretTarget = parse_required("secret", Some(named.clone()))?;
                let found = resolve::secret(state, caller, &target).ok();
                Evidence::Versions(found.map(|secret| (secret.record.current, secret.record.previous)))
            }
            Self::Destroyed(named, version) => {
                let target: SecretTarget = parse_required("secret", Some(named.clone()))?;
                let missing = |error: PublicError| error.kind == ErrorKind::NotFound;
                Evidence::Gone(match version {
                    0 => resolve::deleted(state, caller, &target).is_err_and(missing),
                    version => match resolve::secret(state, caller, &target) {
                        Ok(secret) => secret.record.version(Version::new(*version)).is_none(),
                        Err(error) => missing(error),
                    },
                })
            }
        })
    }
}

fn recorded_at(record: &RequestRecord) -> UnixMillis {
    UnixMillis::new(record.expires.get().saturating_sub(to_millis(REQUEST_AGE)))
}

/// Returns true if the effect of a remembered request still holds. A request that was rejected is judged again.
fn effect_holds(state: &State, evidence: &Evidence, record: &RequestRecord) -> Result<bool, PublicError> {
    let Ok(reply) = &record.result else { return Ok(false) };
    match (&reply.body, evidence) {
        (ReplyBody::StoreCreated { store }, Evidence::Created(_)) => {
            Ok(state.store(*store).map_err(corrupt)?.is_some())
        }
        (ReplyBody::SecretsCreated { secrets }, Evidence::Created(Some(store))) => {
            let Some((first, _)) = secrets.first() else { return Ok(false) };
            Ok(state.secret(*store, *first).map_err(corrupt)?.is_some())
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
        (ReplyBody::RolloutStarted { values, .. }, Evidence::Versions(Some((current, _)))) => {
            let Some((secret, version)) = values.first() else { return Ok(false) };
            Ok(current == version
                || state.staged(*secret).map_err(corrupt)?.is_some_and(|staged| staged.version == *version))
        }
        (ReplyBody::SecretUndeleted { .. }, Evidence::Versions(now)) => Ok(now.is_some()),
        _ => Ok(false),
    }
}
