//! Maps a local user to a consumer, by the `[[peer]]` rules of the configuration.

use std::{
    hash::{Hash, Hasher},
    sync::Arc,
};

use state::Propagated;
use types::{AccountId, ConsumerKind, ConsumerName, ConsumerRef, UnixMillis};
use wire::parse::ConsumerTarget;

use crate::{
    LookupError,
    caller::{is_in_account, is_name_of},
};

/// The consumers of an account that a rule allows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerPattern {
    Any,
    Kind(ConsumerKind),
    /// The versions of uploaded Workers, but no app.
    UploadedWorkers,
    One(ConsumerKind, ConsumerName),
}

impl PeerPattern {
    pub(crate) const fn has_all_workers(&self) -> bool {
        matches!(self, Self::Any | Self::Kind(ConsumerKind::Worker) | Self::UploadedWorkers)
    }

    fn has_kind(&self, kind: ConsumerKind) -> bool {
        match self {
            Self::Any => true,
            Self::Kind(own) | Self::One(own, _) => *own == kind,
            Self::UploadedWorkers => kind == ConsumerKind::Worker,
        }
    }

    /// Ignores former names.
    fn matches(&self, consumer: &ConsumerRef) -> bool {
        match self {
            Self::UploadedWorkers => consumer.split_worker_version().is_some(),
            Self::One(_, name) if *name != consumer.name => false,
            _ => self.has_kind(consumer.kind),
        }
    }
}

/// A `[[peer]]` rule of the configuration. Processes of `uid` may act as the consumers of `account` that match
/// `pattern`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalUserRule {
    pub uid: u32,
    pub account: AccountId,
    pub pattern: PeerPattern,
    /// When the consumer was created. A later consumer of the same name may belong to someone else.
    pub created: Option<UnixMillis>,
}

impl LocalUserRule {
    pub const fn new(uid: u32, account: AccountId, pattern: PeerPattern) -> Self {
        Self { uid, account, pattern, created: None }
    }

    fn name_consumer(&self, kind: ConsumerKind, name: &ConsumerName) -> ConsumerRef {
        ConsumerRef { account: self.account, kind, name: name.clone() }
    }

    /// Whether the rule has a present or former name of this consumer, or a wildcard for it.
    fn names(&self, consumer: &ConsumerRef, state: &Propagated) -> Result<bool, LookupError> {
        match &self.pattern {
            PeerPattern::One(kind, name) if *kind == consumer.kind => is_name_of(name, consumer, state),
            pattern => Ok(pattern.matches(consumer)),
        }
    }

    pub(crate) fn admits(&self, consumer: &ConsumerRef, state: &Propagated) -> Result<bool, LookupError> {
        Ok(self.names(consumer, state)? && is_same_life(consumer, self.created, state)?)
    }
}

/// A local user, with its rules at one moment.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct LocalUser {
    pub(crate) uid: u32,
    pub(crate) rules: Arc<[LocalUserRule]>,
}

impl Hash for LocalUser {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        hasher.write_u32(self.uid);
    }
}

impl LocalUser {
    /// Checks what can be told without the state.
    pub(crate) fn check_rules(&self, wanted: Option<&ConsumerTarget>) -> Result<(), LookupError> {
        let Some(wanted) = wanted else { return self.find_only_consumer().map(drop) };
        let account = wanted.account.as_ref().and_then(|account| account.id);
        let possible = || {
            let of_kind = self.rules.iter().filter(|rule| rule.pattern.has_kind(wanted.kind));
            of_kind.filter(|rule| account.is_none_or(|account| account == rule.account))
        };

        let mut matching =
            possible().filter(|rule| rule.pattern.matches(&rule.name_consumer(wanted.kind, &wanted.name)));
        match matching.next() {
            Some(first) if matching.any(|other| other.account != first.account) => Err(self.ambiguous()),
            None if possible().next().is_none() => Err(self.not_mapped(Some(wanted))),
            _ => Ok(()),
        }
    }

    /// If a request names no consumer, the rules must allow exactly one.
    fn find_only_consumer(&self) -> Result<(&LocalUserRule, ConsumerRef), LookupError> {
        match &*self.rules {
            [] => Err(self.not_mapped(None)),
            [rule @ LocalUserRule { pattern: PeerPattern::One(kind, name), .. }] => {
                Ok((rule, rule.name_consumer(*kind, name)))
            }
            _ => Err(self.ambiguous()),
        }
    }

    pub(crate) fn find_consumer(
        &self,
        wanted: Option<&ConsumerTarget>,
        state: &Propagated,
    ) -> Result<ConsumerRef, LookupError> {
        let Some(wanted) = wanted else {
            let (rule, named) = self.find_only_consumer()?;
            let consumer = state.follow_rename(named)?;
            return check_life(&consumer, rule.created, state).map(|()| consumer);
        };

        // Try the rules with the very name first. Each of the others costs a read, on which a cached lookup depends.
        let is_exact = |rule: &&LocalUserRule| rule.pattern.matches(&rule.name_consumer(wanted.kind, &wanted.name));
        let others = self.rules.iter().filter(|rule| !is_exact(rule));

        let mut error = self.not_mapped(Some(wanted));
        for rule in self.rules.iter().filter(is_exact).chain(others) {
            let consumer = state.follow_rename(rule.name_consumer(wanted.kind, &wanted.name))?;
            if is_in_account(wanted, rule.account, state)? && rule.names(&consumer, state)? {
                match check_life(&consumer, rule.created, state) {
                    Ok(()) => return Ok(consumer),
                    Err(outdated) => error = outdated,
                }
            }
        }
        Err(error)
    }

    fn not_mapped(&self, wanted: Option<&ConsumerTarget>) -> LookupError {
        LookupError::PeerNotMapped { uid: self.uid, wanted: wanted.cloned().map(Box::new) }
    }

    const fn ambiguous(&self) -> LookupError {
        LookupError::PeerAmbiguous { uid: self.uid }
    }
}

/// A missing consumer passes, because the lookup has its own error for that.
fn is_same_life(consumer: &ConsumerRef, created: Option<UnixMillis>, state: &Propagated) -> Result<bool, LookupError> {
    let Some(created) = created else { return Ok(true) };
    Ok(state.consumer(consumer)?.is_none_or(|record| record.created == created))
}

pub(crate) fn check_life(
    consumer: &ConsumerRef,
    created: Option<UnixMillis>,
    state: &Propagated,
) -> Result<(), LookupError> {
    if is_same_life(consumer, created, state)? {
        Ok(())
    } else {
        Err(LookupError::RuleForEarlierApp { consumer: consumer.clone() })
    }
}
