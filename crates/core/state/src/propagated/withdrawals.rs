//! Finds the lookups that a later replica denies and a restored one allows, and denies them again.
//!
//! The control plane turns the result into commands. An edge that missed the restore applies it to what it serves.

use std::{collections::BTreeSet, ops::ControlFlow};

use serde::{Deserialize, Serialize};
use types::{BindingName, ConsumerRef, ScopeSet, SecretId, SecretScopes, StoreId, UnixMillis};

use super::{Propagated, decode};
use crate::{
    Content, Keyspace, Prefix, RecordError, RuleRef, TypedKey,
    format::{Stored as _, stored},
    key::{self, RecordKey},
    record::{
        BindingRecord, ConsumerRecord, ConsumerTokenRecord, IssuerRecord, NodeRecord, RuleRecord, RuleResult,
        SecretRecord, StoreRecord,
    },
};

/// Each variant also identifies the restored record, so that a later grant of the same name is not affected.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Withdrawal {
    /// The token is invalid from `expires` on.
    Token {
        hash: [u8; 32],
        expires: UnixMillis,
    },
    Binding {
        consumer: ConsumerRef,
        name: BindingName,
        created: UnixMillis,
    },
    Rule {
        rule: RuleRef,
        created: UnixMillis,
    },
    StoreScopes {
        store: StoreId,
        restored: ScopeSet,
        kept: ScopeSet,
    },
    SecretScopes {
        store: StoreId,
        secret: SecretId,
        restored: SecretScopes,
        kept: ScopeSet,
    },
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Withdrawals(pub Vec<Withdrawal>);
stored!(Withdrawals, "a list of withdrawals");

impl Propagated {
    /// Compares this state with `later`, which had everything that was created up to `known_until`.
    pub fn list_withdrawals(&self, later: &Self, known_until: UnixMillis) -> Result<Withdrawals, RecordError> {
        let comparison = Comparison { restored: self, later, known_until };
        let mut found = Vec::new();
        let keyspaces =
            [Keyspace::ConsumerToken, Keyspace::Binding, Keyspace::LookupRule, Keyspace::Store, Keyspace::Secret];

        for keyspace in keyspaces {
            let _ = self.visit_records(&Prefix::keyspace(keyspace), None, |key, bytes| {
                found.extend(match key.decode() {
                    Ok(TypedKey::ConsumerToken { hash }) => comparison.compare_token(hash, &decode(key, bytes)?)?,
                    Ok(TypedKey::Binding { consumer, name }) => {
                        comparison.compare_binding(consumer, name, &decode(key, bytes)?)?
                    }
                    Ok(TypedKey::LookupRule { rule }) => comparison.compare_rule(rule, &decode(key, bytes)?)?,
                    Ok(TypedKey::Store { store }) => comparison.compare_store(store)?,
                    Ok(TypedKey::Secret { secret, .. }) => comparison.compare_secret(secret, &decode(key, bytes)?)?,
                    _ => None,
                });
                Ok(ControlFlow::Continue(()))
            })?;
        }
        Ok(Withdrawals(found))
    }

    /// The times of this state's records that a comparison sets against `known_until`.
    pub fn list_record_times(&self) -> Result<BTreeSet<UnixMillis>, RecordError> {
        use Keyspace::{Binding, ConsumerToken, Issuer, LookupRule, Node, Secret, Store};

        let mut times = BTreeSet::new();
        for keyspace in [Binding, ConsumerToken, Issuer, LookupRule, Node, Secret, Store] {
            let _ = self.visit_records(&Prefix::keyspace(keyspace), None, |key, bytes| {
                times.insert(match keyspace {
                    Binding => decode::<BindingRecord>(key, bytes)?.created,
                    ConsumerToken => decode::<ConsumerTokenRecord>(key, bytes)?.created,
                    Issuer => decode::<IssuerRecord>(key, bytes)?.modified,
                    LookupRule => decode::<RuleRecord>(key, bytes)?.created,
                    Node => decode::<NodeRecord>(key, bytes)?.created,
                    Store => decode::<StoreRecord>(key, bytes)?.modified,
                    _ => decode::<SecretRecord>(key, bytes)?.modified,
                });
                Ok(ControlFlow::Continue(()))
            })?;
        }
        Ok(times)
    }

    /// The name that a consumer of this state has in `later`, or `None` if it was deleted.
    pub fn find_same_consumer(&self, consumer: &ConsumerRef, later: &Self) -> Result<Option<ConsumerRef>, RecordError> {
        let Some(own) = self.consumer(consumer)? else { return Ok(None) };
        let name = later.follow_rename(consumer.clone())?;
        if later.consumer(&name)?.is_some_and(|record| record.created == own.created) {
            return Ok(Some(name));
        }

        // A new app may have taken the former name, or `later` may be from before the rename.
        let mut candidates = later.list_consumers_created_with(consumer, own.created)?;
        if candidates.is_empty() {
            return Ok(None);
        }
        let mut siblings = self.list_consumers_created_with(consumer, own.created)?;
        siblings.remove(consumer);
        for sibling in &siblings {
            candidates.remove(&later.follow_rename(sibling.clone())?);
        }

        let store = self.stored_app(consumer)?.map(|app| app.store);
        for candidate in candidates {
            let has_other_store = later.stored_app(&candidate)?.zip(store).is_some_and(|(app, own)| app.store != own);
            if !has_other_store && !siblings.contains(&self.follow_rename(candidate.clone())?) {
                return Ok(Some(candidate));
            }
        }
        Ok(None)
    }

    /// The consumers with the account and kind of `like` that were created at `time`. One command can create several.
    fn list_consumers_created_with(
        &self,
        like: &ConsumerRef,
        time: UnixMillis,
    ) -> Result<BTreeSet<ConsumerRef>, RecordError> {
        let mut found = BTreeSet::new();
        let _ = self.visit_records(&Prefix::consumers(like.account), None, |key, bytes| {
            if decode::<ConsumerRecord>(key, bytes)?.created == time
                && let Ok(TypedKey::Consumer { consumer }) = key.decode()
                && consumer.kind == like.kind
            {
                found.insert(consumer);
            }
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(found)
    }

    /// Changes this copy of the records so that it denies what was withdrawn. Returns false if it did so already. The
    /// copy no longer matches its state root, so only lookups may use it.
    pub fn deny(&mut self, withdrawal: &Withdrawal) -> Result<bool, RecordError> {
        match withdrawal.clone() {
            Withdrawal::Token { hash, expires } => self.narrow(key::ConsumerToken { hash }, |token| {
                let token = token.filter(|token| token.expires.is_none_or(|own| own > expires))?;
                Some((expires > token.created).then_some(ConsumerTokenRecord { expires: Some(expires), ..token }))
            }),
            Withdrawal::Binding { consumer, name, created } => {
                let consumer = self.follow_rename(consumer)?;
                self.narrow(key::Binding { consumer, name }, |binding| (binding?.created == created).then_some(None))
            }
            Withdrawal::Rule { rule, created } => {
                self.narrow(key::LookupRule { rule }, |rule| (rule?.created == created).then_some(None))
            }
            Withdrawal::StoreScopes { store, restored, kept } => {
                let exists = self.store(store)?.is_some();
                self.narrow(key::StoreScopes { store }, |scopes| {
                    (exists && scopes.unwrap_or(ScopeSet::WORKERS) == restored).then_some(Some(kept))
                })
            }
            Withdrawal::SecretScopes { store, secret, restored, kept } => {
                self.narrow(key::Secret { store, secret }, |record| {
                    let record = record.filter(|record| record.scopes == restored)?;
                    Some(Some(SecretRecord { scopes: kept.into(), ..record }))
                })
            }
        }
    }

    /// `edit` returns `None` to leave the record alone, and `Some(None)` to remove it.
    fn narrow<K: RecordKey>(
        &mut self,
        key: K,
        edit: impl FnOnce(Option<K::Record>) -> Option<Option<K::Record>>,
    ) -> Result<bool, RecordError> {
        let Some(record) = edit(self.read(key.clone())?) else { return Ok(false) };
        let key = key.encode();
        self.change(&key, record.map(|record| Content::new(key.clone(), &record.to_stored())));
        Ok(true)
    }
}

struct Comparison<'a> {
    restored: &'a Propagated,
    later: &'a Propagated,
    known_until: UnixMillis,
}

type Compared = Result<Option<Withdrawal>, RecordError>;

impl Comparison<'_> {
    /// A rolled token stays valid for a while, with an earlier expiry.
    fn compare_token(&self, hash: [u8; 32], token: &ConsumerTokenRecord) -> Compared {
        let expires = match self.later.consumer_by_token(hash)? {
            Some(later) => later.expires,
            None => (token.created <= self.known_until).then(UnixMillis::default),
        };
        let has_expired = token.expires.is_some_and(|own| own <= self.known_until.min(self.later.head().time));
        let sooner = expires.filter(|later| !has_expired && token.expires.is_none_or(|own| *later < own));
        Ok(sooner.map(|expires| Withdrawal::Token { hash, expires }))
    }

    fn compare_binding(&self, consumer: ConsumerRef, name: BindingName, binding: &BindingRecord) -> Compared {
        // A deployment removes the bindings of the version that it replaces. The restored Worker still runs that one.
        if binding.created > self.known_until || self.is_replaced_version(&consumer)? {
            return Ok(None);
        }
        if let Some(successor) = self.restored.find_same_consumer(&consumer, self.later)?
            && self
                .later
                .binding(&successor, &name)?
                .is_some_and(|later| later.target.bound_to() == binding.target.bound_to())
        {
            return Ok(None);
        }
        Ok(Some(Withdrawal::Binding { consumer, name, created: binding.created }))
    }

    fn is_replaced_version(&self, consumer: &ConsumerRef) -> Result<bool, RecordError> {
        let Some((worker, _)) = consumer.split_worker_version() else { return Ok(false) };
        Ok(self.later.worker(consumer.account, &worker)?.is_some())
    }

    fn compare_rule(&self, rule: RuleRef, record: &RuleRecord) -> Compared {
        let later = self.later.read(key::LookupRule { rule: rule.clone() })?;
        let successor = match &record.result {
            RuleResult::Consumer(consumer) => self.restored.find_same_consumer(consumer, self.later)?,
            RuleResult::Login(_) | RuleResult::Edge(_) => None,
        };
        let is_kept = later.zip(successor).is_some_and(|(later, successor)| {
            later.claims == record.claims && later.result == RuleResult::Consumer(successor)
        });
        Ok((!is_kept && record.created <= self.known_until)
            .then_some(Withdrawal::Rule { rule, created: record.created }))
    }

    fn compare_store(&self, store: StoreId) -> Compared {
        let is_known = self.restored.store(store)?.is_some_and(|record| record.modified <= self.known_until);
        if !is_known || self.later.store(store)?.is_none() {
            return Ok(None);
        }
        let restored = self.restored.scopes_of_store(store)?;
        let removed = restored.without(self.later.scopes_of_store(store)?);
        Ok((!removed.is_empty()).then_some(Withdrawal::StoreScopes {
            store,
            restored,
            kept: restored.without(removed),
        }))
    }

    /// A deleted secret is not withdrawn: bringing it back is what a restore is for.
    fn compare_secret(&self, secret: SecretId, record: &SecretRecord) -> Compared {
        let store = record.store;
        let Some(later) = self.later.secret(store, secret)? else { return Ok(None) };
        if record.deleting || record.modified > self.known_until || later.scopes == record.scopes {
            return Ok(None);
        }
        let own = self.restored.scopes_of(record)?;
        let removed = own.without(self.later.scopes_of(&later)?);
        let withdrawal =
            Withdrawal::SecretScopes { store, secret, restored: record.scopes, kept: own.without(removed) };
        Ok((!removed.is_empty()).then_some(withdrawal))
    }
}
