//! Repeats what has narrowed the reach of values since the backup: new environments, and the edges that have lost
//! one. Otherwise the next production value would reach edges that were cut off from it.
//!
//! An edge that has gained an environment of the backup does not get it again. It may never have had the restored values.

use std::collections::BTreeSet;

use anyhow::{Context, Result};
use runtime::OsEntropy;
use seal::{Kek, KekName, NodePublicKey, Recipient};
use seams::Entropy as _;
use state::{
    AuditChange, AuditEntry, AuditField, AuditValue, CommandBody, CommandKind, EnvelopeHolder, EnvironmentChange,
    GrantScope, NewEpoch, Propagated, State,
    limits::{EDGES_CHANGED_MAX, PAGE_MAX},
    record::{EnvelopeRecord, NodeRole},
};
use types::{AccountId, EnvironmentName, KekEpoch, KeyDomain, NodeId, UnixMillis};

use super::Withdrawals;

impl Withdrawals {
    pub(super) fn add_environment_changes(&mut self, state: &State, entry: &AuditEntry) -> Result<()> {
        self.moves.add_entry(entry);
        for change in entry.changes() {
            match change.scope {
                GrantScope::Account(account)
                    if entry.action == CommandKind::SetEnvironment && change.before.is_none() =>
                {
                    if let Some(name) = change.read_environment() {
                        self.set_environment(account, name.parse()?, [], []);
                    }
                }
                GrantScope::Store(account, store) if entry.action != CommandKind::RaiseFeatureLevel => {
                    self.add_move(state, (account, store), change)?;
                }
                _ => {}
            }
        }

        for change in entry.changes().iter().filter(|change| change.is_of(AuditField::NODE_ENVIRONMENT)) {
            let GrantScope::Account(account) = change.scope else { continue };
            let Some(edge) = self.find_edge(state, change, entry.time)? else { continue };
            if let Some(AuditValue::Text(lost)) = &change.before {
                self.set_environment(account, lost.parse()?, [], [edge]);
            }
            if let Some(AuditValue::Text(gained)) = &change.after {
                self.add_admission(state, account, gained.parse()?, edge)?;
            }
        }
        Ok(())
    }

    /// Finds the edge that had the change's name at `time`. Another machine may have got that name later.
    fn find_edge(&self, state: &State, change: &AuditChange, time: UnixMillis) -> Result<Option<NodeId>> {
        let Some((_, name)) = change.object.split_once(' ') else { return Ok(None) };
        let namesakes = self.joined.iter().filter(|edge| edge.node.name.as_str() == name && edge.created <= time);
        let joined = namesakes.max_by_key(|edge| edge.created).map(|edge| edge.node.id);
        Ok(joined.or(state.member_named(&name.parse()?)?.map(|(node, _)| node)))
    }

    fn add_admission(&mut self, state: &State, account: AccountId, name: EnvironmentName, edge: NodeId) -> Result<()> {
        if state.domain_of_environment(account, &name)?.is_none() && !self.is_forked {
            self.set_environment(account, name, [edge], []);
        } else if let Some(record) = state.node(edge)? {
            let edge = record.name;
            self.to_check.insert(format!("{edge} has gained the environment {name} after the backup: add it again"));
        }
        Ok(())
    }

    /// Compares the environments and their edges with those of a later state.
    pub(super) fn compare_environments(&mut self, state: &State, later: &Propagated) -> Result<()> {
        for (account, name, domain) in later.list_all_environments()? {
            let own = state.domain_of_environment(account, &name)?;
            if own.is_none() {
                self.set_environment(account, name.clone(), [], []);
            }

            for node in later.each_node() {
                let (node, record) = node?;
                if record.role != NodeRole::Edge || record.revoked.is_some() {
                    continue;
                }
                let held = state.domains_of_node(node)?;
                let had = own.as_ref().is_some_and(|own| held.contains(own));
                match (had, later.domains_of_node(node)?.contains(&domain)) {
                    (true, false) => self.set_environment(account, name.clone(), [], [node]),
                    (false, true) => self.add_admission(state, account, name.clone(), node)?,
                    _ => {}
                }
            }
        }
        Ok(())
    }

    /// Queues a command that [`add_keys`] completes. Consecutive changes share one command, and so one new key.
    pub(super) fn set_environment<const ADDED: usize, const REMOVED: usize>(
        &mut self,
        account: AccountId,
        name: EnvironmentName,
        add: [NodeId; ADDED],
        remove: [NodeId; REMOVED],
    ) {
        if let Some(CommandBody::SetEnvironment(last)) = self.commands.last_mut()
            && (last.account, &last.name) == (account, &name)
            && last.add_edges.len() + last.remove_edges.len() < EDGES_CHANGED_MAX
        {
            last.add_edges.retain(|edge| !remove.contains(edge));
            last.remove_edges.retain(|edge| !add.contains(edge));
            last.add_edges.extend(add);
            last.remove_edges.extend(remove);
            return;
        }

        self.commands.push(CommandBody::SetEnvironment(Box::new(EnvironmentChange {
            account,
            domain: KeyDomain::for_environment(&name, OsEntropy.id()),
            name,
            add_edges: add.into(),
            remove_edges: remove.into(),
            new_epoch: None,
            envelopes: Vec::new(),
        })));
    }
}

/// Fits a queued change to the restored state, and gives it the epoch that it needs. The leader wraps that for the edges.
pub(super) fn add_keys(state: &State, control_node: NodeId, change: &mut EnvironmentChange) -> Result<()> {
    let is_edge = |node: &NodeId| matches!(state.node(*node), Ok(Some(record)) if record.revoked.is_none());
    change.add_edges.retain(is_edge);
    change.remove_edges.retain(is_edge);
    if let Some(known) = state.domain_of_environment(change.account, &change.name)? {
        change.domain = known;
    }

    let epochs = state::read_all_pages(|after| state.all_kek_epochs(after, PAGE_MAX)).collect::<Result<Vec<_>, _>>()?;
    let numbers = BTreeSet::from_iter(epochs.iter().filter(|epoch| epoch.domain == change.domain).map(|epoch| epoch.n));
    let epoch = numbers
        .last()
        .map_or(Some(KekEpoch::new(1)), |newest| newest.next())
        .context("key epoch numbers are exhausted")?;

    let cluster = state.settings()?.context("the state has no settings")?.cluster;
    let name = KekName { cluster, domain: &change.domain, epoch };
    let kek = Kek::generate(&OsEntropy);
    let own_key = state.node(control_node)?.context("the restored node is not registered")?.envelope_key;
    let mut holders = vec![(EnvelopeHolder::Node(control_node), Recipient::Node(control_node), own_key)];
    holders.extend(
        state.recovery()?.map(|recovery| (EnvelopeHolder::Recovery, Recipient::Recovery, recovery.envelope_key)),
    );

    let mut envelopes = Vec::new();
    for (holder, recipient, key) in holders {
        let bytes = seal::seal_envelope(&OsEntropy, &name, recipient, &NodePublicKey::decode(&key)?, &kek)?;
        envelopes.push((holder, EnvelopeRecord { bytes }));
    }
    let commitment = *seal::commitment(&name, &kek)?.as_bytes();
    change.new_epoch = Some(NewEpoch { domain: change.domain.clone(), epoch, commitment, envelopes });
    Ok(())
}
