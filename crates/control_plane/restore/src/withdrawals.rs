//! Finds the access that a later state has withdrawn, by comparison, and withdraws it again.
//!
//! The later state is an edge's replica, the state after `--at`, or the held node's own state with the operator's
//! revocations.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use state::{
    AppEdit, CommandBody, Keyspace, Propagated, RolloutAction, SecretEdit, State, TypedKey, Withdrawal,
    limits::PAGE_MAX,
    record::{NodeRecord, NodeRole, RuleResult, StoreReachRecord},
};
use types::{KeyDomain, NodeId, Position, ScopeSet, SecretId, StoreId, UnixMillis};

use crate::names::{Names, list_keys};

/// The key domain of the stores that wait to be assigned. No edge holds it.
const HOLD_DOMAIN: &str = "restore-hold";
/// The `known_until` of a state that descends from the restored one.
pub(crate) const ALWAYS: UnixMillis = UnixMillis::new(u64::MAX);

#[derive(Default)]
pub(crate) struct Withdrawals {
    /// The edges and relays to revoke. They get no new keys.
    pub(crate) nodes: BTreeSet<NodeId>,
    /// The edges and relays that only a discarded history has. They stop serving it once they are known and revoked.
    pub(crate) later_nodes: BTreeMap<NodeId, NodeRecord>,
    /// The later records of the nodes that have replaced their keys.
    pub(crate) new_keys: BTreeMap<NodeId, NodeRecord>,
    /// Keep the scopes that the newest source has given to single secrets before it narrowed their store.
    pub(crate) pins: Vec<CommandBody>,
    pub(crate) commands: Vec<CommandBody>,
    /// The scopes that all sources so far have left to a store, or to one of its secrets.
    kept_scopes: BTreeMap<(StoreId, Option<SecretId>), ScopeSet>,
    dropped_rollouts: BTreeSet<Position>,
    /// All of it, for the operator.
    pub(crate) descriptions: BTreeSet<String>,
}

impl Withdrawals {
    pub(crate) fn add(&mut self, description: String, command: CommandBody) {
        if self.descriptions.insert(description) {
            self.commands.push(command);
        }
    }

    pub(crate) fn revoke_node(&mut self, state: &State, node: NodeId) -> Result<()> {
        if let Some(record) = state.node(node)?.filter(is_active_edge) {
            self.nodes.insert(node);
            self.descriptions.insert(format!("node {}", record.name));
        }
        Ok(())
    }

    pub(crate) fn revoke_later_nodes(&mut self, state: &State, later: &Propagated) -> Result<()> {
        for found in later.each_node() {
            let (node, record) = found?;
            if record.role == NodeRole::Control || state.node_even_former(node)?.is_some() {
                continue;
            }
            self.descriptions.extend(is_active_edge(&record).then(|| describe_later_node(&record)));
            self.later_nodes.insert(node, record);
        }
        Ok(())
    }

    /// Finds the nodes that have replaced their keys. `later` must have their newer keys.
    pub(crate) fn compare_keys(&mut self, state: &State, later: &Propagated) -> Result<()> {
        for found in state.each_node() {
            let (node, own) = found?;
            if let Some(later) = later.node(node)?
                && is_active_edge(&own)
                && later.revoked.is_none()
                && later.created == own.created
                && later.public_key != own.public_key
            {
                self.descriptions.insert(format!("the former keys of {}", own.name));
                self.new_keys.insert(node, later);
            }
        }
        Ok(())
    }

    /// Compares the records for edges. `later` had everything that was created up to `known_until`.
    pub(crate) fn compare_replica(&mut self, state: &State, later: &Propagated, known_until: UnixMillis) -> Result<()> {
        self.pins.clear();
        for withdrawal in state.list_withdrawals(later, known_until)?.0 {
            if let Withdrawal::StoreScopes { store, restored, kept } = withdrawal {
                self.pin_scopes(state, later, store, restored, kept)?;
            }
            self.add_denial(state, withdrawal)?;
        }

        for found in state.each_node() {
            let (node, own) = found?;
            match later.node(node)? {
                Some(later) if later.created != own.created => {
                    // Two histories have given one id to two nodes, and a revocation stops both.
                    self.revoke_node(state, node)?;
                    self.descriptions.extend(is_active_edge(&later).then(|| describe_later_node(&later)));
                }
                Some(later) if later.revoked.is_some() => self.revoke_node(state, node)?,
                None if own.created <= known_until => self.revoke_node(state, node)?,
                _ => {}
            }
        }

        for key in list_keys(state, Keyspace::Issuer) {
            let TypedKey::Issuer { issuer } = key else { continue };
            if later.issuer(&issuer)?.is_none() && state.issuer(&issuer)?.is_some_and(|own| own.modified <= known_until)
            {
                self.add(format!("issuer {issuer}"), CommandBody::DeleteIssuer { issuer });
            }
        }

        for key in list_keys(state, Keyspace::App) {
            let TypedKey::App { consumer } = key else { continue };
            let Some(successor) = state.find_same_consumer(&consumer, later)? else { continue };
            let Some((own, later)) = state.stored_app(&consumer)?.zip(later.stored_app(&successor)?) else { continue };
            for name in own.allowed.difference(&later.allowed) {
                let description = format!("allowed name {name} of {}", Names(state).consumer(&consumer)?);
                let edits = vec![AppEdit::Deny(name.clone())];
                self.add(description, CommandBody::ChangeApp { consumer: consumer.clone(), edits });
            }
        }
        Ok(())
    }

    /// A secret that inherits the scopes `restored` would lose more than it has lost in `later`.
    fn pin_scopes(
        &mut self,
        state: &State,
        later: &Propagated,
        store: StoreId,
        restored: ScopeSet,
        kept: ScopeSet,
    ) -> Result<()> {
        for (key, _) in state.propagated().scan(&state::Prefix::secrets(store)) {
            let TypedKey::Secret { secret, .. } = key.decode()? else { continue };
            let Some((own, record)) = state.secret(store, secret)?.zip(later.secret(store, secret)?) else { continue };
            let common = restored.without(restored.without(later.scopes_of(&record)?));
            if own.scopes == types::SecretScopes::OfStore && !own.deleting && !common.without(kept).is_empty() {
                let edits = vec![SecretEdit::SetScopes(common.into())];
                self.pins.push(CommandBody::ChangeSecret { account: own.account, store, secret, edits });
            }
        }
        Ok(())
    }

    fn add_denial(&mut self, state: &State, withdrawal: Withdrawal) -> Result<()> {
        let names = Names(state);
        match withdrawal {
            Withdrawal::Token { hash, .. } => {
                let Some(own) = state.consumer_by_token(hash)? else { return Ok(()) };
                let description = format!("token {} of {}", own.token_id, names.consumer(&own.consumer)?);
                self.add(description, CommandBody::RevokeConsumerToken { consumer: own.consumer, token: own.token_id });
            }
            Withdrawal::Binding { consumer, name, .. } => {
                self.add(
                    format!("binding {name} of {}", names.consumer(&consumer)?),
                    CommandBody::Unbind { consumer, name },
                );
            }
            Withdrawal::Rule { rule, .. } => self.add(format!("rule {rule}"), CommandBody::DeleteRule { rule }),
            Withdrawal::StoreScopes { store, restored, kept } => {
                let Some(own) = state.store(store)? else { return Ok(()) };
                let description = format!("scopes {} of {}", list_scopes(restored.without(kept)), names.store(store)?);
                let scopes = self.narrow_scopes(store, None, kept);
                self.add(description, CommandBody::EditStore { account: own.account, store, scopes });
            }
            Withdrawal::SecretScopes { store, secret, kept, .. } => {
                let Some(own) = state.secret(store, secret)? else { return Ok(()) };
                let description = format!(
                    "scopes {} of {}",
                    list_scopes(state.scopes_of(&own)?.without(kept)),
                    names.secret(store, secret)?
                );
                let edits = vec![SecretEdit::SetScopes(self.narrow_scopes(store, Some(secret), kept).into())];
                self.add(description, CommandBody::ChangeSecret { account: own.account, store, secret, edits });
            }
        }
        Ok(())
    }

    /// A command sets all scopes, so it must not give back what an earlier one has taken.
    fn narrow_scopes(&mut self, store: StoreId, secret: Option<SecretId>, kept: ScopeSet) -> ScopeSet {
        let all = self.kept_scopes.entry((store, secret)).or_insert(kept);
        *all = all.without(all.without(kept));
        *all
    }

    /// Compares all records. `later` must descend from `state`, so that whatever it lacks was withdrawn.
    pub(crate) fn compare_state(&mut self, state: &State, later: &State) -> Result<()> {
        self.compare_replica(state, later, ALWAYS)?;
        self.compare_keys(state, later)?;
        self.compare_deleted(state, later)?;

        for (key, _) in state.records().filter(|(key, _)| !key.is_propagated()) {
            match key.decode()? {
                TypedKey::OperatorToken { hash } => {
                    let Some(own) = state.operator_by_token(hash)? else { continue };
                    let is_kept =
                        later.operator_by_token(hash)?.is_some_and(|later| !ends_sooner(later.expires, own.expires));
                    if !is_kept && !state.is_login(own.token_id)? {
                        let description = format!("operator token {} ({})", own.name, own.token_id);
                        self.add(description, CommandBody::RevokeOperatorToken { token: own.token_id });
                    }
                }
                TypedKey::Member { member } => self.compare_member(state, later, member)?,
                TypedKey::ReadGrant { consumer, member } => {
                    let own = state.read_grant(&consumer, &member)?.and_then(|grant| grant.expires);
                    let successor = state.find_same_consumer(&consumer, later)?;
                    let kept = successor.map(|successor| later.read_grant(&successor, &member)).transpose()?.flatten();
                    if kept.is_none_or(|later| ends_sooner(later.expires, own)) {
                        let description =
                            format!("read grant of {} for {}", member.name, Names(state).consumer(&consumer)?);
                        self.add(description, CommandBody::RevokeReadGrant { consumer, member });
                    }
                }
                _ => {}
            }
        }

        for (environment, protection) in later.list_protections()? {
            if state.protection(&environment)?.as_ref() != Some(&protection) {
                let description =
                    format!("changes to the environment {} without its later approvers", environment.name);
                let command = CommandBody::Protect { environment, protection: Some(protection) };
                if command.level() <= state.feature_level()? {
                    self.add(description, command);
                }
            }
        }

        for found in state::read_all_pages(|after| state.rules(None, after, PAGE_MAX)) {
            let (rule, record) = found?;
            if !matches!(record.result, RuleResult::Consumer(_))
                && later.rule(&rule)?.is_none_or(|later| later.made != record.made)
            {
                self.add(format!("rule {rule}"), CommandBody::DeleteRule { rule });
            }
        }
        Ok(())
    }

    /// A store or a secret that was deleted later comes back, but not with the scopes that it had lost by then.
    fn compare_deleted(&mut self, state: &State, later: &State) -> Result<()> {
        for key in list_keys(state, Keyspace::Store) {
            let TypedKey::Store { store } = key else { continue };
            let Some(own) = state.store(store)? else { continue };
            let Some(left) = later.scopes_of_deleted_store(own.account, store)? else { continue };
            let restored = state.scopes_of_store(store)?;
            let removed = restored.without(left);
            if !removed.is_empty() {
                self.add_denial(state, Withdrawal::StoreScopes { store, restored, kept: restored.without(removed) })?;
            }
        }

        for key in list_keys(state, Keyspace::Secret) {
            let TypedKey::Secret { store, secret } = key else { continue };
            let Some((own, deleted)) = state.secret(store, secret)?.zip(later.secret_at_deletion(store, secret)?)
            else {
                continue;
            };
            if own.deleting || own.scopes == deleted.scopes {
                continue;
            }

            let of_store = later.scopes_of_deleted_store(own.account, store)?.unwrap_or(later.scopes_of_store(store)?);
            let scopes = state.scopes_of(&own)?;
            let removed = scopes.without(deleted.scopes.within(of_store));
            if !removed.is_empty() {
                let kept = scopes.without(removed);
                self.add_denial(state, Withdrawal::SecretScopes { store, secret, restored: own.scopes, kept })?;
            }
        }
        Ok(())
    }

    fn compare_member(&mut self, state: &State, later: &State, member: state::MemberRef) -> Result<()> {
        let Some(own) = state.member(&member)? else { return Ok(()) };
        let home = member.account.map(|account| format!(" of account {account}")).unwrap_or_default();
        let Some(later) = later.member(&member)?.filter(|later| later.created == own.created) else {
            self.add(format!("member {}{home}", member.name), CommandBody::DeleteMember { member });
            return Ok(());
        };

        for grant in &own.grants {
            if !later.grants.contains(grant) || ends_sooner(later.expiry_of(grant), own.expiry_of(grant)) {
                self.descriptions.insert(format!("role {} of {}{home}", grant.role.name(), member.name));
                self.commands.push(CommandBody::RevokeRole { member: member.clone(), grant: grant.clone() });
            }
        }
        Ok(())
    }

    /// Finds the rollouts of `state` whose values `later` has dropped. It had those that began up to `known_until`.
    pub(crate) fn find_dropped_rollouts(
        &mut self,
        state: &State,
        later: &Propagated,
        known_until: UnixMillis,
    ) -> Result<()> {
        for (account, rollout) in state.list_running_rollouts() {
            let Some(own) = state.rollout(account, rollout)? else { continue };
            let mut is_dropped = own.began <= known_until;
            for &(secret, version) in &own.secrets {
                is_dropped &= later.staged(secret)?.is_none_or(|staged| staged.rollout != rollout)
                    && later.secret(own.store, secret)?.is_none_or(|record| record.current != version);
            }
            self.dropped_rollouts.extend(is_dropped.then_some(rollout));
        }
        Ok(())
    }

    /// Aborts the dropped rollouts of the final state, and pauses the others. Returns those others.
    pub(crate) fn stop_rollouts(&mut self, state: &State) -> Result<Vec<Position>> {
        let mut paused = Vec::new();
        for (account, rollout) in state.list_running_rollouts() {
            let Some(own) = state.rollout(account, rollout)? else { continue };
            let action = if self.dropped_rollouts.contains(&rollout) {
                self.descriptions.insert(format!("the values of the rollout {rollout}"));
                RolloutAction::Abort
            } else {
                paused.push(rollout);
                RolloutAction::Pause
            };
            let command = CommandBody::SteerRollout { account, store: own.store, rollout, action, note: String::new() };
            self.commands.insert(0, command);
        }
        Ok(paused)
    }

    /// Takes from `state` the key domains that edges have lost, and holds the stores that have moved. Following a move
    /// would obey an attacker, and ignoring it would give the values back to their former readers. `known` is the newest
    /// state in the backups.
    pub(crate) fn narrow_reach(&mut self, state: &mut State, later: &Propagated, known: &State) -> Result<()> {
        self.narrow_edges(state, later)?;
        for key in list_keys(state, Keyspace::Store) {
            let TypedKey::Store { store } = key else { continue };
            if state.store(store)?.is_some() && later.store(store)?.is_some() {
                self.hold_if_moved(state, store, later.infer_reach(store, known)?)?;
            }
        }
        Ok(())
    }

    /// Like [`Self::narrow_reach`]. A whole state also knows where its deleted stores were.
    pub(crate) fn narrow_reach_to_state(&mut self, state: &mut State, later: &State) -> Result<()> {
        self.narrow_edges(state, later)?;
        for key in list_keys(state, Keyspace::Store) {
            let TypedKey::Store { store } = key else { continue };
            let Some(own) = state.store(store)? else { continue };
            if later.store(store)?.is_some() || later.deleted_store_record(own.account, store)?.is_some() {
                self.hold_if_moved(state, store, Some(later.reach_of_store(store)?))?;
            }
        }
        Ok(())
    }

    fn narrow_edges(&mut self, state: &mut State, later: &Propagated) -> Result<()> {
        for node in state.narrow_edges(later)? {
            self.descriptions.insert(format!("environments or key domains of {}", Names(state).node(node)?));
        }
        Ok(())
    }

    /// `later` is `None` if the store's reach is unknown.
    fn hold_if_moved(&mut self, state: &mut State, store: StoreId, later: Option<StoreReachRecord>) -> Result<()> {
        let own = state.reach_of_store(store)?;
        if later.as_ref().is_none_or(|later| later.domain != own.domain || !own.place.includes(&later.place)) {
            self.hold_store(state, store, later.and_then(|later| later.place.project))?;
        }
        Ok(())
    }

    pub(crate) fn hold_store(
        &mut self,
        state: &mut State,
        store: StoreId,
        project: Option<types::ProjectName>,
    ) -> Result<()> {
        state.hold_store(store, project.as_ref(), &hold_domain()?)?;
        self.descriptions.insert(format!(
            "all edges' access to the store {}, which has or may have moved: assign it with `cinnabar store move`",
            Names(state).store(store)?
        ));
        Ok(())
    }
}

/// A relay counts as an edge.
fn is_active_edge(record: &NodeRecord) -> bool {
    record.role != NodeRole::Control && record.revoked.is_none()
}

fn describe_later_node(record: &NodeRecord) -> String {
    format!("node {}, which joined later: rejoin it", record.name)
}

pub(crate) fn hold_domain() -> Result<KeyDomain> {
    Ok(HOLD_DOMAIN.parse()?)
}

/// A token that was rolled stays valid for a while, with an earlier expiry.
fn ends_sooner(later: Option<UnixMillis>, own: Option<UnixMillis>) -> bool {
    later.is_some_and(|later| own.is_none_or(|own| later < own))
}

fn list_scopes(scopes: ScopeSet) -> String {
    scopes.iter().map(|scope| scope.to_string()).collect::<Vec<_>>().join(", ")
}
