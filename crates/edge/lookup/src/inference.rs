//! Finds the consumer of a request that names none, from a user who may act as several.
//!
//! Only bindings count, and variables do not. Otherwise a new binding of one consumer could take over a name that
//! another one reads. A rule with a wildcard needs all bindings of its account, so results are cached until one
//! changes.

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
};

use parking_lot::RwLock;
use state::{Basis, Propagated, limits::PAGE_MAX, read_all_pages};
use types::{BindingName, ConsumerRef};
use wire::parse::{AccountTarget, ConsumerTarget, FreshnessTarget, IdOrName};

use crate::{
    Authenticator, LocalUserRule, Lookup, LookupError, PeerPattern, caller::is_same_consumer, disk_reads::read_cached,
    prepare::check_freshness,
};

/// About 4 MiB. A full cache is emptied.
const ENTRIES_MAX: usize = 14_000;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct UnnamedReader {
    pub uid: u32,
    /// Only the consumers of this account are considered.
    pub account: Option<AccountTarget>,
    /// `None` stands for any binding.
    pub binding: Option<BindingName>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Inferred {
    Nobody,
    One(ConsumerTarget),
    /// With the first of them.
    Several(ConsumerRef),
}

#[derive(Debug, Default)]
pub(crate) struct InferenceCache(RwLock<HashMap<UnnamedReader, Cached>>);

#[derive(Debug)]
struct Cached {
    rules_edition: u64,
    basis: Basis,
    inferred: Inferred,
}

impl Lookup {
    pub async fn infer_consumer(
        self: &Arc<Self>,
        rules: &Authenticator,
        reader: UnnamedReader,
        freshness: FreshnessTarget,
    ) -> Result<Inferred, LookupError> {
        let rules = rules.clone();
        self.read(move |lookup| lookup.find_or_infer(&rules, &reader, freshness)).await
    }

    /// Like [`Lookup::infer_consumer`], but returns `None` unless it finds one consumer without the disk.
    pub fn try_infer_consumer(&self, rules: &Authenticator, reader: &UnnamedReader) -> Option<ConsumerTarget> {
        match read_cached(|| self.find_or_infer(rules, reader, FreshnessTarget::default()))? {
            Ok(Inferred::One(consumer)) => Some(consumer),
            _ => None,
        }
    }

    fn find_or_infer(
        &self,
        rules: &Authenticator,
        reader: &UnnamedReader,
        freshness: FreshnessTarget,
    ) -> Result<Inferred, LookupError> {
        let view = self.serving().view();
        let view = view.as_deref().ok_or(LookupError::NotSynced)?;
        // Check freshness first, because a stale state may lack the binding.
        check_freshness(self.serving(), view, freshness)?;

        let rules_edition = rules.edition();
        if let Some(cached) = rules.inferred().0.read().get(reader)
            && cached.rules_edition == rules_edition
            && view.state.is_unchanged_since(&cached.basis)
        {
            return Ok(cached.inferred.clone());
        }

        let (inferred, basis) =
            view.state.with_basis(|| infer(&view.state, &rules.find_user(reader.uid).rules, reader));
        let inferred = inferred?;
        if let Some(basis) = basis {
            let mut cache = rules.inferred().0.write();
            if cache.len() >= ENTRIES_MAX {
                cache.clear();
            }
            cache.insert(reader.clone(), Cached { rules_edition, basis, inferred: inferred.clone() });
        }
        Ok(inferred)
    }
}

fn infer(state: &Propagated, rules: &[LocalUserRule], reader: &UnnamedReader) -> Result<Inferred, LookupError> {
    let mut found = BTreeSet::new();
    for rule in rules {
        for consumer in list_bound_consumers(state, rule, reader.binding.as_ref())? {
            let named =
                ConsumerTarget { account: reader.account.clone(), kind: consumer.kind, name: consumer.name.clone() };
            if rule.admits(&consumer, state)? && is_same_consumer(&named, &consumer, state)? {
                found.insert(consumer);
            }
        }
    }

    Ok(match found.pop_first() {
        None => Inferred::Nobody,
        Some(ConsumerRef { account, kind, name }) if found.is_empty() => {
            Inferred::One(ConsumerTarget { account: Some(IdOrName { id: Some(account), name: None }), kind, name })
        }
        Some(first) => Inferred::Several(first),
    })
}

/// Lists the consumers with this binding: the one that `rule` names, or else those of its whole account.
fn list_bound_consumers(
    state: &Propagated,
    rule: &LocalUserRule,
    binding: Option<&BindingName>,
) -> Result<BTreeSet<ConsumerRef>, LookupError> {
    let mut consumers = BTreeSet::new();
    if let PeerPattern::One(kind, name) = &rule.pattern {
        let consumer = state.follow_rename(ConsumerRef { account: rule.account, kind: *kind, name: name.clone() })?;
        let is_bound = match binding {
            Some(binding) => state.binding(&consumer, binding)?.is_some(),
            None => !state.bindings(&consumer, None, 1, |_| true)?.items.is_empty(),
        };
        consumers.extend(is_bound.then_some(consumer));
    } else {
        for found in read_all_pages(|after| state.bindings_of_account(rule.account, after, PAGE_MAX, |_, _| true)) {
            let (consumer, name, _) = found?;
            consumers.extend(binding.is_none_or(|binding| name == *binding).then_some(consumer));
        }
    }
    Ok(consumers)
}

#[cfg(test)]
mod tests {
    use types::ConsumerKind;

    use super::*;
    use crate::fixture::{ACCOUNT, Fixture};

    #[test]
    fn inferred_consumer_is_cached_until_a_binding_or_rule_changes() {
        let mut fixture = Fixture::new();
        let allow = |pattern| vec![LocalUserRule::new(7, ACCOUNT, pattern)];
        let rules = Authenticator::new(allow(PeerPattern::Any));
        let reader = UnnamedReader { uid: 7, account: None, binding: Some("API_KEY".parse().unwrap()) };
        let find = |fixture: &Fixture| Some(fixture.lookup.try_infer_consumer(&rules, &reader)?.name.to_string());
        let read_basis = || format!("{:?}", rules.inferred().0.read()[&reader].basis);
        assert_eq!(find(&fixture).as_deref(), Some("web"));

        let basis = read_basis();
        fixture.consumer("worker/other");
        let secret = fixture.secret("OTHER", "workers", "other");
        fixture.publish();
        assert_eq!((find(&fixture).as_deref(), read_basis()), (Some("web"), basis));

        fixture.bind("worker/other", "API_KEY", fixture.to_secret(secret));
        fixture.publish();
        assert_eq!(find(&fixture), None);

        rules.replace_rules(allow(PeerPattern::One(ConsumerKind::Worker, "other".parse().unwrap())));
        assert_eq!(find(&fixture).as_deref(), Some("other"));
        let state = fixture.serving.newest_state().unwrap();
        let (_, reads) = state::trace_reads(|| infer(&state, &rules.find_user(7).rules, &reader));
        assert!(reads.len() <= 3 && reads.iter().all(|read| !read.is_scan), "{}", reads.len());
    }
}
