//! Authenticates pods by their service account tokens. The node verifies a token against the issuer keys and rules in
//! its own replica, so this works without the control plane.
//!
//! Verifying a signature costs as much as many lookups, so accepted tokens are cached.
//!
//! **Invariants**
//! 1. A cached token is valid until it expires, and only while the state has the same [`IssuersEdition`]. Prepared
//!    lookups depend on that record too, so any change to an issuer or a rule invalidates them.
//! 2. Only tokens that match a rule are cached. Unknown clients cannot evict one, even with valid tokens from a public
//!    issuer.
//!
//! **Concurrency**: cached lookups bypass this module. The lock is never held while verifying a signature.

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{BuildHasher, Hash, Hasher, RandomState},
    sync::{Arc, LazyLock},
};

use oidc::{ClusterNames, Purpose, SignedToken, TokenError, ValidToken};
use parking_lot::{Mutex, RwLock};
use state::{
    AccessItem, Propagated, RuleRef,
    record::{IssuersEdition, RuleResult},
};
use types::{ConsumerRef, IssuerName, RuleName, UnixMillis};

use crate::LookupError;

/// The capacity of the token cache. A machine runs a few hundred pods, and each has two tokens during a renewal.
const TOKENS_MAX: usize = 16_384;
/// How many bytes at the end of a token are hashed for the cache key. They all lie within its signature.
const TAIL_BYTES: usize = 64;

/// Hashes tokens for the cache. Randomly keyed, so that the timing of a comparison reveals nothing to a caller.
static HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::new);

/// A pod's JWT, not yet verified. The cache finds it by a hash of its signature and then compares the full text,
/// because a SHA-256 of the whole token would take longer than the lookup. The allocator wipes the text.
#[derive(Clone, Eq)]
pub(crate) struct PodToken {
    hash: u64,
    text: Arc<str>,
}

impl PodToken {
    pub(crate) fn new(text: &str) -> Self {
        Self { hash: HASHER.hash_one(&text.as_bytes()[text.len().saturating_sub(TAIL_BYTES)..]), text: text.into() }
    }
}

impl PartialEq for PodToken {
    fn eq(&self, other: &Self) -> bool {
        // Compare the pointers first, because all lookups on one stream share the same token text.
        self.hash == other.hash && (Arc::ptr_eq(&self.text, &other.text) || self.text == other.text)
    }
}

impl Hash for PodToken {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        hasher.write_u64(self.hash);
    }
}

pub(crate) struct AcceptedToken {
    token: PodToken,
    edition: Option<IssuersEdition>,
    pub(crate) expires: UnixMillis,
    /// The consumers of the matching rules, in the order of the rules' names.
    pub(crate) consumers: Vec<ConsumerRef>,
    /// The name of each consumer's rule.
    pub(crate) rules: Vec<RuleName>,
    /// The issuer and the subject.
    pub(crate) subject: Arc<str>,
    pub(crate) pod: Option<Arc<str>>,
}

#[derive(Default)]
pub(crate) struct PodTokens {
    accepted: RwLock<BTreeMap<u64, Arc<AcceptedToken>>>,
    /// Issuers for which a token with an unknown key was seen.
    pub(crate) outdated_issuers: Mutex<BTreeSet<IssuerName>>,
    /// The rules that a token has matched, for the record of their last use.
    pub(crate) used_rules: Mutex<BTreeSet<AccessItem>>,
}

impl PodTokens {
    pub(crate) fn accept(
        &self,
        token: &PodToken,
        state: &Propagated,
        now: UnixMillis,
    ) -> Result<Arc<AcceptedToken>, LookupError> {
        let edition = state.issuers_edition()?;
        if let Some(known) = self.find(token).filter(|known| known.edition == edition && now < known.expires) {
            return Ok(known);
        }

        let (valid, rules, consumers) = check_token(token, self, state, now)?;
        let name_rule =
            |name: &RuleName| AccessItem::Rule(RuleRef { issuer: valid.issuer.clone(), name: name.clone() });
        self.used_rules.lock().extend(rules.iter().map(name_rule));

        let subject = format!("{}:{}", valid.issuer, valid.describe_holder()).into();
        let pod = valid.describe_pod().map(Into::into);
        let accepted = Arc::new(AcceptedToken {
            token: token.clone(),
            edition,
            expires: valid.expires,
            consumers,
            rules,
            subject,
            pod,
        });

        let mut all = self.accepted.write();
        if all.len() >= TOKENS_MAX {
            // Evict the entry with the lowest hash, which is in effect a random entry.
            all.pop_first();
        }
        all.insert(token.hash, accepted.clone());
        Ok(accepted)
    }

    pub(crate) fn find(&self, token: &PodToken) -> Option<Arc<AcceptedToken>> {
        self.accepted.read().get(&token.hash).filter(|known| known.token == *token).cloned()
    }

    /// Returns an equal token that shares its text with the cached one, if there is one.
    pub(crate) fn share(&self, token: &PodToken) -> PodToken {
        self.find(token).map_or_else(|| token.clone(), |known| known.token.clone())
    }

    pub(crate) fn forget_expired(&self, now: UnixMillis) {
        let expired: Vec<u64> =
            self.accepted.read().iter().filter(|(_, known)| known.expires <= now).map(|(hash, _)| *hash).collect();
        for hash in expired {
            self.accepted.write().remove(&hash);
        }
    }
}

/// Converts a JWT verification error. If an unknown key signed the token, this can also flag the issuer's keys for a
/// refresh.
fn reject_token(
    error: TokenError,
    token: &PodToken,
    seen: &PodTokens,
    state: &Propagated,
    now: UnixMillis,
) -> LookupError {
    match error {
        // Refreshing the issuer's keys can help only if the token is unexpired and was not accepted before. Otherwise
        // the error is `Revoked`, which makes the client reread its token file.
        TokenError::UnknownKey { issuers, claimed_expiry }
            if claimed_expiry > Some(now) && seen.find(token).is_none() =>
        {
            seen.outdated_issuers.lock().extend(issuers);
            LookupError::UnknownSigningKey { is_callers: true }
        }
        TokenError::Expired => LookupError::Expired { what: "this token" },
        // These errors can be temporary: replication may deliver the issuer or key, or the pod may get a new token.
        TokenError::UnknownIssuer { .. } | TokenError::UnknownKey { .. } | TokenError::NotYetValid => {
            LookupError::Revoked { what: error.to_string(), position: state.position() }
        }
        _ => LookupError::NotAToken { reason: format!("invalid: {error}") },
    }
}

/// Verifies a token. Returns it with the names of the matching rules, and their consumers.
fn check_token(
    token: &PodToken,
    seen: &PodTokens,
    state: &Propagated,
    now: UnixMillis,
) -> Result<(ValidToken, Vec<RuleName>, Vec<ConsumerRef>), LookupError> {
    // Verify the signature, the audience and the validity period.
    let reject = |error: TokenError| reject_token(error, token, seen, state, now);
    let signed = SignedToken::verify(&token.text, &state.trusted_issuers()?).map_err(reject)?;
    let cluster = ClusterNames::read(state.settings()?.ok_or(LookupError::NotSynced)?.cluster, state)?;
    let token = signed.accept_for(Purpose::Lookup, &cluster, now).map_err(reject)?;

    // Map the claims to consumers.
    let rules = token.select_rules(state.lookup_rules(&token.issuer)?);
    let consumers = rules.into_iter().filter_map(|(rule, record)| match record.result {
        RuleResult::Consumer(consumer) => Some((rule.name, consumer)),
        RuleResult::Login(_) | RuleResult::Edge(_) => None,
    });
    let (names, consumers): (Vec<_>, Vec<_>) = consumers.unzip();

    if consumers.is_empty() {
        // Include the token's claims in the error. The user needs them to write a matching rule, and cannot easily
        // inspect a CI job's token.
        let claims: Vec<_> = token
            .matchable_claims()
            .iter()
            .map(|(name, value)| format!("{}={value}", state::record::claim_display_name(name)))
            .collect();
        let what = format!("no issuer rule maps this token to a consumer; its claims include {}", claims.join(" "));
        return Err(LookupError::Revoked { what, position: state.position() });
    }
    Ok((token, names, consumers))
}
