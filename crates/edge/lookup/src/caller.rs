//! Authenticates callers by token, certificate or uid, and maps that credential to a consumer in a given state.
//!
//! Only [`Authenticator::verify_caller`] creates a [`Caller`]. A `Caller` stores the credential, and each lookup maps
//! it to a consumer again. A token therefore stops working as soon as it expires, or as soon as this node learns that
//! it was revoked or that its consumer was deleted.
//!
//! **Invariants**
//! 1. The identity in a certificate and the uid come from the transport ([`ProvenPeer`]), and never from the data of
//!    the peer.
//! 2. Only the hash of a consumer's token is kept. A pod's token is kept whole, because it is checked again when a rule
//!    changes.
//! 3. The uid rules can be replaced at any time. Code that holds a [`Caller`] across a wait must call
//!    [`Authenticator::confirm_caller`] afterwards.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    hash::{Hash, Hasher},
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use arc_swap::ArcSwap;
use seal::ConsumerToken;
use seams::mutation::{self, Mutation};
use state::{Propagated, record::ConsumerTokenRecord};
use tokio::sync::watch;
use types::{AccountId, ConsumerName, ConsumerRef, UnixMillis, prefixes};
use wire::{
    ReaderKind,
    parse::{ConsumerTarget, IdOrName},
};

use crate::{
    LocalUserRule, LookupError, Origin, Reader, Serving,
    inference::InferenceCache,
    local_users::{LocalUser, check_life},
    pods::PodToken,
    prepared::hash_key,
};

/// The peer's identity, as authenticated by TLS or the UNIX socket. The server puts it into the extensions of each
/// request. A request without it has no transport identity.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProvenPeer {
    /// The consumer in the peer's verified certificate (`spiffe://CLUSTER/account/A/KIND/NAME`).
    pub identity: Option<ConsumerRef>,
    /// When the peer's certificate expires. The connection may stay open longer, but the certificate then no longer
    /// authenticates it.
    pub not_after: Option<UnixMillis>,
    /// The uid of the process at the other end of a UNIX socket, as the kernel reports it.
    pub uid: Option<u32>,
    /// True if an earlier call on this connection succeeded. The connection then gets a higher request size limit. Each
    /// call is still authenticated.
    pub has_called: bool,
    pub pid: Option<i32>,
    pub address: Option<IpAddr>,
}

impl ProvenPeer {
    pub fn origin(&self) -> Origin {
        Origin { uid: self.uid, pid: self.pid, address: self.address, ..Origin::default() }
    }
}

/// Verifies callers. Clones share the rules.
#[derive(Clone, Debug, Default)]
pub struct Authenticator(Arc<SharedRules>);

#[derive(Debug, Default)]
struct SharedRules {
    /// The `[[peer]]` rules for callers on the UNIX socket, in configuration order. Without a rule, a uid grants no
    /// access.
    peers: ArcSwap<BTreeMap<u32, Arc<[LocalUserRule]>>>,
    /// Incremented whenever the rules are replaced. A stream checks it at each lookup, which is cheaper than loading
    /// the rules.
    edition: AtomicU64,
    replaced: watch::Sender<()>,
    inferred: InferenceCache,
}

/// A verified caller. Only [`Authenticator::verify_caller`] creates it.
#[derive(Clone, PartialEq, Eq)]
pub struct Caller {
    /// A hash of the other fields.
    hash: u64,
    proof: Proof,
    wanted: Option<ConsumerTarget>,
    origin: Origin,
}

#[derive(Clone, PartialEq, Eq, Hash)]
enum Proof {
    /// The SHA-256 hash of the caller's token.
    Token([u8; 32]),
    Pod(PodToken),
    /// A consumer that a client certificate or a `[[unit]]` rule names.
    Consumer {
        consumer: ConsumerRef,
        not_after: Option<UnixMillis>,
        /// See [`LocalUserRule::created`].
        created: Option<UnixMillis>,
    },
    User(LocalUser),
}

impl Hash for Caller {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        hasher.write_u64(self.hash);
    }
}

/// Omits the credential, to keep token hashes out of logs.
impl fmt::Debug for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.proof {
            Proof::Token(_) | Proof::Pod(_) => f.write_str("Caller(token)"),
            Proof::Consumer { consumer, .. } => write!(f, "Caller({consumer})"),
            Proof::User(user) => write!(f, "Caller(uid {})", user.uid),
        }
    }
}

impl Authenticator {
    pub fn new(peers: Vec<LocalUserRule>) -> Self {
        Self(Arc::new(SharedRules { peers: ArcSwap::from_pointee(group_by_uid(peers)), ..SharedRules::default() }))
    }

    /// Replaces the rules for this authenticator and all its clones.
    pub fn replace_rules(&self, peers: Vec<LocalUserRule>) {
        self.0.peers.store(Arc::new(group_by_uid(peers)));
        self.0.edition.fetch_add(1, Ordering::Release);
        self.0.replaced.send_replace(());
    }

    /// Returns a number that changes with the rules. Read it before verifying a caller, and verify again when it has
    /// changed.
    pub fn edition(&self) -> u64 {
        self.0.edition.load(Ordering::Acquire)
    }

    /// Returns a receiver that wakes whenever the rules are replaced.
    pub fn watch_rules(&self) -> watch::Receiver<()> {
        self.0.replaced.subscribe()
    }

    /// Fails if the caller was admitted by a uid rule, and the current rules no longer admit it.
    pub fn confirm_caller(&self, caller: &Caller, serving: &Serving) -> Result<(), LookupError> {
        let Proof::User(before) = &caller.proof else { return Ok(()) };
        let user = self.find_user(before.uid);
        if user == *before {
            return Ok(());
        }

        // Without a replica, nothing can be served under the old rules either.
        let view = serving.view();
        let state = &view.as_deref().ok_or(LookupError::NotSynced)?.state;
        let consumer = before.find_consumer(caller.wanted.as_ref(), state)?;
        let account = Some(IdOrName { id: Some(consumer.account), name: None });
        user.find_consumer(Some(&ConsumerTarget { account, kind: consumer.kind, name: consumer.name }), state).map(drop)
    }

    /// Authenticates a caller by the first credential present: a token, then a certificate, then a uid. `bearer` is the
    /// text after `Bearer `. A token takes precedence even if it is invalid, because falling back to another identity
    /// would hide the mistake. Each lookup later checks that the credential belongs to `wanted`.
    pub fn verify_caller(
        &self,
        connection: &ProvenPeer,
        bearer: Option<&str>,
        wanted: Option<ConsumerTarget>,
    ) -> Result<Caller, LookupError> {
        let proof = match (bearer, &connection.identity, connection.uid) {
            (Some(text), _, _) if text.starts_with(prefixes::SIGNED_TOKEN) => Proof::Pod(PodToken::new(text)),
            (Some(text), _, _) => Proof::Token(hash_token(text)?),
            (None, Some(identity), _) => {
                Proof::Consumer { consumer: identity.clone(), not_after: connection.not_after, created: None }
            }
            (None, None, Some(uid)) => {
                let user = self.find_user(uid);
                user.check_rules(wanted.as_ref())?;
                Proof::User(user)
            }
            (None, None, None) => return Err(LookupError::Unauthenticated),
        };

        let hash = hash_key((&proof, &wanted, connection.pid, connection.address));
        Ok(Caller { hash, proof, wanted, origin: connection.origin() })
    }

    pub(crate) fn find_user(&self, uid: u32) -> LocalUser {
        LocalUser { uid, rules: self.0.peers.load().get(&uid).cloned().unwrap_or_default() }
    }

    pub(crate) fn inferred(&self) -> &InferenceCache {
        &self.0.inferred
    }

    /// Returns the accounts in which processes of `uid` are allowed to act as any Worker. A runner needs this
    /// permission to run an account's Workers.
    pub fn accounts_of_workers(&self, uid: u32) -> BTreeSet<AccountId> {
        let user = self.find_user(uid);
        user.rules.iter().filter(|rule| rule.pattern.has_all_workers()).map(|rule| rule.account).collect()
    }
}

fn group_by_uid(peers: Vec<LocalUserRule>) -> BTreeMap<u32, Arc<[LocalUserRule]>> {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for rule in peers {
        groups.entry(rule.uid).or_default().push(rule);
    }
    groups.into_iter().map(|(uid, rules)| (uid, rules.into())).collect()
}

impl Caller {
    /// Limits a named consumer to the one that was created at this time. See [`LocalUserRule::created`].
    #[must_use]
    pub fn created_at(mut self, time: Option<UnixMillis>) -> Self {
        if let Proof::Consumer { created, .. } = &mut self.proof {
            *created = time;
        }
        self
    }

    /// Adds the client's self-reported kind and instance.
    #[must_use]
    pub fn with_mark(mut self, kind: ReaderKind, instance: Option<Arc<str>>) -> Self {
        self.hash ^= kind as u64 ^ instance.as_ref().map_or(0, hash_key);
        self.origin.kind = kind;
        self.origin.instance = instance;
        self
    }

    /// Identifies the credential's owner for the access log, even if it has expired. An unknown token is not recorded.
    pub(crate) fn describe(&self, serving: &Serving, state: Option<&Propagated>) -> Reader {
        let mut origin = self.origin.clone();
        let (consumer, token) = match &self.proof {
            // Log the consumer only if it exists. A uid rule may admit any name, including a secret value pasted by
            // mistake.
            Proof::User(_) => (state.and_then(|state| self.consumer(serving, state).ok()), None),
            Proof::Consumer { consumer, .. } => (Some(consumer.clone()), None),
            Proof::Token(hash) if let Some(Ok(Some(login))) = state.map(|state| state.read_token(*hash)) => {
                (Some(login.token.consumer), Some(format!("login:{}", login.subject).into()))
            }
            Proof::Token(hash) => {
                let token = state.and_then(|state| state.consumer_by_token(*hash).ok()?);
                token.map(|token| (token.consumer, token.token_id.to_string().into())).unzip()
            }
            Proof::Pod(token) => match serving.pod_tokens.find(token) {
                Some(known) => {
                    origin.instance = origin.instance.take().or_else(|| known.pod.clone());
                    let consumer = state.and_then(|state| self.choose_consumer(&known.consumers, state).ok()?);
                    (consumer, Some(known.subject.clone()))
                }
                None => (None, None),
            },
        };

        if consumer.is_none() {
            origin.instance = None;
        }
        Reader { consumer, token, origin }
    }

    /// Returns a number that is the same for equal callers.
    pub(crate) const fn cached_hash(&self) -> u64 {
        self.hash
    }

    /// Clones the caller, sharing a pod's token with the token cache. Otherwise each of the pod's cached lookups would
    /// hold its own copy.
    pub(crate) fn clone_for_cache(&self, serving: &Serving) -> Self {
        let Proof::Pod(token) = &self.proof else { return self.clone() };
        Self {
            hash: self.hash,
            proof: Proof::Pod(serving.pod_tokens.share(token)),
            wanted: self.wanted.clone(),
            origin: self.origin.clone(),
        }
    }

    /// Resolves the caller's credential to a consumer in `state`.
    pub(crate) fn consumer(&self, serving: &Serving, state: &Propagated) -> Result<ConsumerRef, LookupError> {
        let now = serving.now();
        let revoked = |what: String| LookupError::Revoked { what, position: state.position() };

        // Find the credential's owner, and check its expiry.
        let consumer = match &self.proof {
            Proof::User(user) => user.find_consumer(self.wanted.as_ref(), state)?,
            Proof::Consumer { consumer, not_after, created } => {
                if not_after.is_some_and(|end| end <= now) {
                    return Err(LookupError::Expired { what: "the client certificate" });
                }
                let consumer = state.follow_rename(consumer.clone())?;
                check_life(&consumer, *created, state)?;
                consumer
            }
            Proof::Token(hash) => {
                let ignored = mutation::is_on(Mutation::RevocationIgnored);
                let Some(token) = find_token(state, *hash)? else {
                    if ignored && let Some(named) = self.named() {
                        return Ok(named);
                    }
                    return Err(revoked("this token is unknown or revoked".to_owned()));
                };
                if token.expires.is_some_and(|expires| expires <= now) && !ignored {
                    return Err(LookupError::Expired { what: "this token" });
                }
                token.consumer
            }
            Proof::Pod(token) => {
                let accepted = serving.pod_tokens.accept(token, state, now)?;
                self.choose_consumer(&accepted.consumers, state)?
                    .ok_or_else(|| revoked("no issuer rule maps this token to a consumer".to_owned()))?
            }
        };

        // If the request names a consumer, the credential must belong to that consumer.
        if let Some(wanted) = &self.wanted
            && !is_same_consumer(wanted, &consumer, state)?
        {
            return Err(LookupError::OtherConsumer { proven: consumer, wanted: Box::new(wanted.clone()) });
        }

        // The consumer must still exist.
        match state.consumer(&consumer)? {
            Some(_) => Ok(consumer),
            None => Err(LookupError::NoConsumer { consumer, position: state.position() }),
        }
    }

    /// Returns the consumer to which the issuer rule named `rule` maps the caller's JWT.
    pub fn find_consumer_of_rule(&self, serving: &Serving, rule: &str) -> Result<ConsumerTarget, LookupError> {
        let Proof::Pod(token) = &self.proof else {
            return Err(LookupError::NotAToken { reason: "not a JWT".to_owned() });
        };

        let view = serving.view();
        let state = &view.as_deref().ok_or(LookupError::NotSynced)?.state;
        let accepted = serving.pod_tokens.accept(token, state, serving.now())?;

        let names: Vec<_> = accepted.rules.iter().map(|name| name.as_str()).collect();
        let Some((_, consumer)) = names.iter().zip(&accepted.consumers).find(|(name, _)| **name == rule) else {
            let what = format!("the role must name an issuer rule that this token matches: {}", names.join(", "));
            return Err(LookupError::Revoked { what, position: state.position() });
        };

        Ok(ConsumerTarget {
            account: Some(IdOrName { id: Some(consumer.account), name: None }),
            kind: consumer.kind,
            name: consumer.name.clone(),
        })
    }

    /// Chooses from `consumers` the one that the request names. If it names none of them, chooses the first.
    fn choose_consumer(
        &self,
        consumers: &[ConsumerRef],
        state: &Propagated,
    ) -> Result<Option<ConsumerRef>, LookupError> {
        if let Some(wanted) = &self.wanted {
            for consumer in consumers {
                if is_same_consumer(wanted, consumer, state)? {
                    return Ok(Some(consumer.clone()));
                }
            }
        }
        Ok(consumers.first().cloned())
    }

    /// Returns the caller's consumer without checking it against the state. The consumer comes from the certificate or
    /// uid, or otherwise from the request. Used only by deliberate bugs that test the simulation.
    pub(crate) fn named(&self) -> Option<ConsumerRef> {
        if let Proof::Consumer { consumer, .. } = &self.proof {
            return Some(consumer.clone());
        }
        let wanted = self.wanted.as_ref()?;
        Some(ConsumerRef { account: wanted.account.as_ref()?.id?, kind: wanted.kind, name: wanted.name.clone() })
    }

    /// Returns the time when the credential expires, if it does.
    pub(crate) fn expires(&self, serving: &Serving, state: &Propagated) -> Result<Option<UnixMillis>, LookupError> {
        match &self.proof {
            Proof::Consumer { not_after, .. } => Ok(*not_after),
            Proof::User(_) => Ok(None),
            Proof::Token(hash) => Ok(find_token(state, *hash)?.and_then(|token| token.expires)),
            Proof::Pod(token) => Ok(Some(serving.pod_tokens.accept(token, state, serving.now())?.expires)),
        }
    }
}

/// Whether `wanted` refers to `consumer`, by its present name or a former one.
pub fn is_same_consumer(
    wanted: &ConsumerTarget,
    consumer: &ConsumerRef,
    state: &Propagated,
) -> Result<bool, LookupError> {
    Ok(wanted.kind == consumer.kind
        && is_name_of(&wanted.name, consumer, state)?
        && is_in_account(wanted, consumer.account, state)?)
}

/// Whether a consumer has or had this name.
pub(crate) fn is_name_of(name: &ConsumerName, consumer: &ConsumerRef, state: &Propagated) -> Result<bool, LookupError> {
    Ok(*name == consumer.name
        || state.follow_rename(ConsumerRef { name: name.clone(), ..consumer.clone() })? == *consumer)
}

pub(crate) fn is_in_account(wanted: &ConsumerTarget, id: AccountId, state: &Propagated) -> Result<bool, LookupError> {
    let Some(account) = &wanted.account else { return Ok(true) };
    if account.id.is_some() || account.name.is_none() {
        return Ok(account.id == Some(id));
    }
    Ok(state.account(id)?.is_some_and(|record| Some(&record.name) == account.name.as_ref()))
}

fn find_token(state: &Propagated, hash: [u8; 32]) -> Result<Option<ConsumerTokenRecord>, LookupError> {
    Ok(match state.consumer_by_token(hash)? {
        None => state.read_token(hash)?.map(|login| login.token),
        found => found,
    })
}

fn hash_token(text: &str) -> Result<[u8; 32], LookupError> {
    let token = ConsumerToken::parse(text).map_err(|error| LookupError::NotAToken { reason: error.to_string() })?;
    Ok(token.hash())
}
