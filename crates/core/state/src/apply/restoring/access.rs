//! Derives the records about nodes, consumers and rules from a replica.

use super::{clear, list_keys};
use crate::{
    AccessItem, Keyspace, Propagated, State,
    apply::{
        Verdict, View,
        access::ownership,
        nodes::{departures, registry},
    },
    key,
    record::{Departure, NodeRecord, NodeRole, ReplacedKeysRecord, RuleResult},
};

/// Runs before the replica's records are committed, while the state still says what each node held.
pub(super) fn release_departed_nodes(view: &mut View<'_>, replica: &Propagated) -> Verdict<()> {
    for found in view.state.each_node() {
        let (node, record) = found?;
        let later = replica.node(node)?;
        if later.as_ref().is_some_and(|later| later.revoked.is_none()) || view.has(key::FormerNode { node }) {
            continue;
        }

        // Only a node that leaves gracefully loses its envelope key. A node that is no longer listed counts as revoked.
        let has_left =
            record.role == NodeRole::Edge && later.as_ref().is_some_and(|later| later.envelope_key.is_empty());
        if record.revoked.is_none() {
            registry::release(view, node, &record)?;
            view.delete(key::Certified { node });
            if let Some(machine) = view.read(key::NodeMachine { node })?.filter(|_| !has_left) {
                view.put(key::BarredMachine { machine }, &node);
            }
        }

        if let Some(later) = later.clone().filter(|_| has_left) {
            departures::put_former(view, node, later, Some(Departure { epochs: Vec::new(), revoked: None }))?;
        } else if later.is_none() {
            let revoked = record.revoked.or(Some(view.time));
            departures::put_former(view, node, NodeRecord { revoked, ..record }, None)?;
            departures::note_revoked(view, node)?;
            view.delete(key::ReplacedKeys { node });
        }
    }
    Ok(())
}

pub(super) fn index_nodes(view: &mut View<'_>, before: &State) -> Verdict<()> {
    clear(view, &[Keyspace::Registry, Keyspace::NodeName]);
    registry::complete_indexes(view)?;

    let mut joined = 0;
    for found in view.state.each_node() {
        let (node, record) = found?;
        joined += u32::from(before.node(node)?.is_none());

        // This record lets `doctor` report a use of the former keys. The next generation replaces every KEK anyway.
        let has_new_keys = before.node(node)?.is_some_and(|old| old.public_key != record.public_key);
        if has_new_keys && record.role != NodeRole::Control && record.revoked.is_none() {
            let old_key_seen = before.replaced_keys(node)?.and_then(|replaced| replaced.old_key_seen);
            let replaced = ReplacedKeysRecord { at: view.time, epochs: Vec::new(), authority: None, old_key_seen };
            view.put(key::ReplacedKeys { node }, &replaced);
        }

        let lost = &before.domains_of_node(node)? - &view.state.domains_of_node(node)?;
        if record.role == NodeRole::Edge && record.revoked.is_none() && !lost.is_empty() {
            let now = view.time;
            view.update(key::LostDomains { node }, |record| {
                record.domains.extend(lost.into_iter().map(|domain| (domain, now)))
            })?;
        }
    }

    let accounts = list_keys::<key::Account>(view.state, Keyspace::Account).len() as u32;
    Ok(view.update(key::Totals, |totals| {
        totals.nodes = totals.nodes.saturating_add(joined);
        totals.accounts = accounts;
    })?)
}

pub(super) fn index_consumers(view: &mut View<'_>, before: &State) -> Verdict<()> {
    let state = view.state;
    clear(view, &[Keyspace::BoundBy, Keyspace::ConsumerTokenId, Keyspace::ConsumerUsage]);

    for key::Binding { consumer, name } in list_keys(state, Keyspace::Binding) {
        let Some(binding) = state.binding(&consumer, &name)? else { continue };
        view.update(key::ConsumerUsage { consumer: consumer.clone() }, |usage| usage.bindings += 1)?;
        view.put(key::BoundBy { target: binding.target.bound_to(), consumer, name }, &());
    }

    for key::ConsumerToken { hash } in list_keys(state, Keyspace::ConsumerToken) {
        let Some(token) = state.consumer_by_token(hash)? else { continue };
        if let Some(old) = before.consumer_by_token(hash)?.filter(|old| old.consumer != token.consumer) {
            let item = |consumer| AccessItem::ConsumerToken(consumer, token.token_id);
            ownership::hand_over(view, &item(old.consumer), &item(token.consumer.clone()))?;
        }
        view.update(key::ConsumerUsage { consumer: token.consumer.clone() }, |usage| usage.tokens += 1)?;
        view.put(key::ConsumerTokenId { consumer: token.consumer, token: token.token_id }, &hash);
    }

    // A read grant follows its app to a new name, but never passes to another app of the old name.
    for old in list_keys::<key::ReadGrant>(state, Keyspace::ReadGrant) {
        match before.find_same_consumer(&old.consumer, state)? {
            Some(consumer) if consumer == old.consumer => {}
            Some(consumer) => {
                let member = old.member.clone();
                let item = |consumer| AccessItem::ReadGrant(consumer, member.clone());
                ownership::hand_over(view, &item(old.consumer.clone()), &item(consumer.clone()))?;
                view.move_record(old, key::ReadGrant { consumer, member })?;
            }
            None => view.delete(old),
        }
    }

    for deleted in list_keys::<key::DeletedApp>(state, Keyspace::DeletedApp) {
        if state.consumer(&deleted.consumer)?.is_some() {
            view.delete(deleted);
        }
    }
    Ok(())
}

pub(super) fn index_rules(view: &mut View<'_>) -> Verdict<()> {
    let state = view.state;
    for key::Rule { rule } in list_keys(state, Keyspace::Rule) {
        let is_for_lookups = state.rule(&rule)?.is_some_and(|record| matches!(record.result, RuleResult::Consumer(_)));
        if is_for_lookups || state.issuer(&rule.issuer)?.is_none() {
            view.delete(key::Rule { rule });
        }
    }
    for key::LookupRule { rule } in list_keys(state, Keyspace::LookupRule) {
        view.copy_record(key::LookupRule { rule: rule.clone() }, key::Rule { rule });
    }
    for options in list_keys::<key::IssuerOptions>(state, Keyspace::IssuerOptions) {
        if state.issuer(&options.issuer)?.is_none() {
            view.delete(options);
        }
    }
    Ok(())
}
