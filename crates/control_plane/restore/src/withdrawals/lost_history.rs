//! Finds the withdrawals of access in changes that only an edge still holds, by comparing its replica with the state.
//! A later backup is compared in the same way.
//!
//! Whatever the replica lacks was either withdrawn in the lost changes, or created after the rollback. The time in the
//! replica's signed checkpoint tells the two apart. Without one, everything that it lacks counts as withdrawn.

use std::collections::BTreeSet;

use anyhow::Result;
use feed::SignedReplica;
use state::{
    CommandBody, Keyspace, NewNode, Propagated, State, TypedKey, Write,
    record::{NodeRecord, NodeRole, Place, RuleResult, SecretRecord},
};
use types::{ConsumerRef, IssuerName, KeyDomain, NodeId, SecretId, SecretScopes, StoreId, UnixMillis};

use super::{AppEdit, Names, NodePublicKeys, RolloutAction, Withdrawals};

pub(crate) struct JoinedEdge {
    pub(crate) node: NewNode,
    pub(super) created: UnixMillis,
    pub(crate) domains: Option<Write>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    /// The later changes were lost by accident.
    Repair,
    /// The operator wants the older secrets back.
    Undo,
}

struct Comparison<'a> {
    purpose: Purpose,
    state: &'a State,
    replica: &'a Propagated,
    /// The replica knows everything that was created up to this time.
    known_until: UnixMillis,
    found: &'a mut Withdrawals,
}

impl Withdrawals {
    pub(crate) fn add_lost_history(&mut self, state: &State, replica: &SignedReplica) -> Result<()> {
        let known_until = replica.checkpoint.map_or(UnixMillis::new(u64::MAX), |signed| signed.statement.time);
        self.compare_environments(state, &replica.state)?;
        self.add_later_names(state, &replica.state)?;
        let mut comparison =
            Comparison { purpose: Purpose::Repair, state, replica: &replica.state, known_until, found: self };

        let mut workers = BTreeSet::new();
        for record in replica.state.read_all() {
            let (key, _) = record?;
            match key.keyspace() {
                Some(Keyspace::Node | Keyspace::KekEpoch | Keyspace::Secret | Keyspace::ConsumerToken) => {
                    comparison.find_lost_record(key.decode()?)?;
                }
                Some(Keyspace::Consumer) if let TypedKey::Consumer { consumer } = key.decode()? => {
                    workers.extend(consumer.split_worker_version().map(|(worker, _)| (consumer.account, worker)));
                }
                _ => {}
            }
        }

        for (key, _) in state.propagated().records() {
            let key = key.decode()?;
            // A lost deployment has retired this version, but the restored Worker still runs it.
            if let TypedKey::Consumer { consumer } | TypedKey::Binding { consumer, .. } = &key
                && let Some((worker, _)) = consumer.split_worker_version()
                && workers.contains(&(consumer.account, worker.clone()))
                && replica.state.consumer(consumer)?.is_none()
            {
                let note = format!("the Worker {worker} has its previous version and bindings: deploy it again");
                comparison.found.to_check.insert(note);
            } else {
                comparison.compare_record(key)?;
            }
        }
        self.note_deleted_apps(state)
    }

    /// Compares the records for edges with those in a later backup of the same generation.
    pub(super) fn add_later_records(&mut self, state: &State, later: &State) -> Result<()> {
        self.compare_environments(state, later)?;
        for (key, _) in state.propagated().records() {
            if let TypedKey::Store { store } = key.decode()?
                && let Some(record) = later.store(store)?
            {
                self.follow_place(state, later, (record.account, store), later.place_of_store(store)?)?;
            }
        }

        let mut comparison = Comparison::for_undo(state, later, self);
        for (key, _) in state.propagated().records() {
            match key.decode()? {
                TypedKey::Node { .. } => {}
                // The restored version of a Worker needs its bindings.
                TypedKey::Consumer { consumer } | TypedKey::Binding { consumer, .. }
                    if consumer.split_worker_version().is_some() => {}
                key => comparison.compare_record(key)?,
            }
        }
        comparison.find_lost_records(Keyspace::ConsumerToken)
    }

    /// Registers the edges and relays that only a later backup has.
    pub(super) fn add_later_edges(&mut self, state: &State, later: &State) -> Result<()> {
        let mut comparison = Comparison::for_undo(state, later, self);
        comparison.find_lost_records(Keyspace::Node)?;
        comparison.find_lost_records(Keyspace::KekEpoch)
    }
}

impl<'a> Comparison<'a> {
    fn for_undo(state: &'a State, later: &'a State, found: &'a mut Withdrawals) -> Self {
        Self {
            purpose: Purpose::Undo,
            state,
            replica: later.propagated(),
            known_until: UnixMillis::new(u64::MAX),
            found,
        }
    }

    fn find_lost_records(&mut self, keyspace: Keyspace) -> Result<()> {
        let mut records = self.replica.records().filter(|(key, _)| key.keyspace() == Some(keyspace));
        records.try_for_each(|(key, _)| self.find_lost_record(key.decode()?))
    }

    fn compare_record(&mut self, key: TypedKey) -> Result<()> {
        match key {
            TypedKey::Node { node } => self.compare_node(node),
            TypedKey::Store { store } => self.compare_store(store),
            TypedKey::Secret { store, secret } => self.compare_secret(store, secret),
            TypedKey::Consumer { consumer } => self.compare_consumer(consumer),
            TypedKey::ConsumerToken { hash } => self.compare_token(hash),
            TypedKey::Binding { consumer, name } => self.compare_binding(consumer, name),
            TypedKey::Issuer { issuer } => self.compare_issuer(issuer),
            _ => Ok(()),
        }
    }

    fn withdraw_if_known(&mut self, created: UnixMillis, body: CommandBody) {
        if created <= self.known_until {
            self.found.commands.push(body);
        }
    }

    fn compare_node(&mut self, node: NodeId) -> Result<()> {
        let Some(own) = self.state.node(node)? else { return Ok(()) };
        match self.replica.node(node)? {
            // Each history has given this id to another node.
            Some(later) if later.created != own.created => {
                self.found.to_check.insert(format!(
                    "{} joined in the lost changes, but {} now has its id: it gets no revocations until you rejoin it",
                    later.name, own.name
                ));
            }
            Some(later) if later.revoked.is_some() => self.found.add_revoked_node(self.state, node)?,
            Some(NodeRecord { public_key, envelope_key, .. }) if public_key != own.public_key => {
                self.found.keep_newer_keys(self.state, node, NodePublicKeys { public_key, envelope_key })?;
            }
            None if own.created <= self.known_until => self.found.add_revoked_node(self.state, node)?,
            Some(_) | None => {}
        }
        Ok(())
    }

    fn compare_store(&mut self, store: StoreId) -> Result<()> {
        if self.state.store(store)?.is_some() && self.replica.store(store)?.is_some() {
            let removed = self.state.scopes_of_store(store)?.without(self.replica.scopes_of_store(store)?);
            self.found.scopes.remove((store, None), removed);
        }
        Ok(())
    }

    fn compare_secret(&mut self, store: StoreId, secret: SecretId) -> Result<()> {
        let Some(own) = self.state.secret(store, secret)?.filter(|own| own.created <= self.known_until) else {
            return Ok(());
        };
        let later = self.replica.secret(store, secret)?.filter(|later| !later.deleting);
        let name = Names(self.state).secret_or_store(store, Some(secret))?.unwrap_or_default();

        if let Some(staged) = self.state.staged(secret)?
            && self.replica.dropped(secret, staged.version)?.is_some()
        {
            self.found.commands.push(CommandBody::SteerRollout {
                account: own.account,
                store,
                rollout: staged.rollout,
                action: RolloutAction::Abort,
                note: "repeated by a restore".to_owned(),
            });
        }

        if later.is_none() && self.purpose == Purpose::Undo {
            return Ok(());
        }

        // A restore destroys no data. So a deleted secret stays, but no service may read it.
        let scopes = self.state.scopes_of(&own)?;
        let allowed = later.as_ref().map(|later| self.replica.scopes_of(later)).transpose()?.unwrap_or_default();
        let withdrawn = scopes.without(allowed);
        let follows_store =
            own.scopes == SecretScopes::OfStore && later.as_ref().is_some_and(|later| later.scopes == own.scopes);
        let has_left_store = later.is_some() && own.scopes == SecretScopes::OfStore && !follows_store;
        if has_left_store {
            self.found.scopes.stop_inheriting(secret);
        }
        if has_left_store || (!withdrawn.is_empty() && !follows_store) {
            self.found.scopes.remove((store, Some(secret)), withdrawn);
        }

        if let Some(later) = &later
            && let Some(domain) = find_domain(self.replica, secret, later)?
            && domain != self.state.domain_of_store(store)?
            && let Some(store) = Names(self.state).secret_or_store(store, None)?
        {
            match self.replica.environment_of_domain(&domain)? {
                Some((account, name)) => {
                    let place = Place { environment: Some(name), ..self.state.place_of_store(own.store)? };
                    self.found.follow_place(self.state, self.replica, (account, own.store), place)?;
                }
                None => {
                    let note = format!("{store} is in the key domain {domain} on the edges: move it again");
                    self.found.to_check.insert(note);
                }
            }
        }

        let change = match later {
            None => "was deleted, and is restored without scopes: delete it again",
            Some(later)
                if self.purpose == Purpose::Repair
                    && (later.current != own.current || later.versions != own.versions) =>
            {
                "had other versions on the edges: write its value again, and destroy any that leaked"
            }
            Some(_) => return Ok(()),
        };
        self.found.secrets_to_check.insert(format!("{name} {change}"));
        Ok(())
    }

    fn compare_consumer(&mut self, consumer: ConsumerRef) -> Result<()> {
        let Some(own) = self.state.consumer(&consumer)? else { return Ok(()) };
        let later_name = super::renames::find_later_name(self.state, self.replica, &consumer)?;
        if self.replica.consumer(&later_name)?.is_none() {
            self.withdraw_if_known(own.created, CommandBody::DeleteConsumer { consumer });
        } else if let Some((own, later)) = self.state.stored_app(&consumer)?.zip(self.replica.stored_app(&later_name)?)
        {
            let edits: Vec<_> = own.allowed.difference(&later.allowed).cloned().map(AppEdit::Deny).collect();
            if !edits.is_empty() {
                self.found.commands.push(CommandBody::ChangeApp { consumer, edits });
            }
        }
        Ok(())
    }

    /// A rolled token stays valid for a while, with an earlier expiry. It is revoked too.
    fn compare_token(&mut self, hash: [u8; 32]) -> Result<()> {
        let Some(own) = self.state.consumer_by_token(hash)? else { return Ok(()) };
        let expires_sooner = |later: UnixMillis| own.expires.is_none_or(|own| later < own);
        if self.replica.consumer_by_token(hash)?.is_none_or(|later| later.expires.is_some_and(expires_sooner)) {
            self.withdraw_if_known(
                own.created,
                CommandBody::RevokeConsumerToken { consumer: own.consumer, token: own.token_id },
            );
        }
        Ok(())
    }

    fn compare_binding(&mut self, consumer: ConsumerRef, name: types::BindingName) -> Result<()> {
        let Some(own) = self.state.binding(&consumer, &name)? else { return Ok(()) };
        let later_name = super::renames::find_later_name(self.state, self.replica, &consumer)?;
        if self
            .replica
            .binding(&later_name, &name)?
            .is_none_or(|later| later.target.bound_to() != own.target.bound_to())
        {
            self.withdraw_if_known(own.created, CommandBody::Unbind { consumer, name });
        }
        Ok(())
    }

    fn compare_issuer(&mut self, issuer: IssuerName) -> Result<()> {
        let Some(own) = self.state.issuer(&issuer)? else { return Ok(()) };
        let later_rules = self.replica.lookup_rules(&issuer)?;
        for mut entry in self.state.lookup_rules(&issuer)? {
            if let RuleResult::Consumer(consumer) = &mut entry.1.result {
                *consumer = super::renames::find_later_name(self.state, self.replica, consumer)?;
            }
            if !later_rules.contains(&entry) {
                let (rule, record) = entry;
                self.withdraw_if_known(record.created, CommandBody::DeleteRule { rule });
            }
        }

        match self.replica.issuer(&issuer)? {
            Some(later) if later == own => {}
            None if own.modified <= self.known_until => self.found.commands.push(CommandBody::DeleteIssuer { issuer }),
            _ => drop(
                self.found
                    .to_check
                    .insert(format!("the issuer {issuer} was changed or deleted: check it and its keys")),
            ),
        }
        Ok(())
    }

    /// Handles a record of the replica that the state may lack.
    fn find_lost_record(&mut self, key: TypedKey) -> Result<()> {
        match key {
            TypedKey::Node { node } if self.state.node_even_former(node)?.is_none() => self.register_again(node)?,
            TypedKey::KekEpoch { domain, .. }
                if self.state.active_kek_epoch(&domain)?.is_none()
                    && self.replica.environment_of_domain(&domain)?.is_none() =>
            {
                self.found
                    .to_check
                    .insert(format!("the key domain {domain} is lost: create it again, and rejoin its edges"));
            }
            TypedKey::Secret { store, secret } if self.state.secret(store, secret)?.is_none() => {
                if let Some((store, secret)) = self.replica.store(store)?.zip(self.replica.secret(store, secret)?) {
                    self.found
                        .secrets_to_check
                        .insert(format!("secret {}/{} exists only on the edges, and is lost", store.name, secret.name));
                }
            }
            TypedKey::ConsumerToken { hash } if self.state.consumer_by_token(hash)?.is_none() => {
                if let Some(token) = self.replica.consumer_by_token(hash)? {
                    let name = Names(self.state).consumer(&token.consumer)?;
                    self.found.to_check.insert(format!(
                        "token {} of {name} exists only on the edges, and stops working",
                        token.token_id
                    ));
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn register_again(&mut self, id: NodeId) -> Result<()> {
        let Some(record) = self.replica.node(id)? else { return Ok(()) };
        if record.revoked.is_some() || record.role == NodeRole::Control {
            return Ok(());
        }

        let NodeRecord { name, role, public_key, envelope_key, labels, address, feature_level, created, .. } = record;
        if self.found.joined.iter().any(|edge| edge.node.id == id) {
            return Ok(());
        }
        if self.found.unknown_nodes.contains(&id) {
            self.found.nodes.insert(id);
        } else if self.purpose == Purpose::Repair {
            self.found.to_check.insert(format!("{name} joined in the lost changes, and is registered again"));
        }

        // An environment that the backup lacks is created again, with another key domain.
        let mut domains = self.replica.named_domains(id)?;
        for (.., domain) in self.replica.list_all_environments()? {
            if let Some(domains) = domains.as_mut().filter(|_| !self.state.has_domain(&domain)) {
                domains.remove(&domain);
            }
        }
        self.found.joined.push(JoinedEdge {
            node: NewNode { id, name, role, public_key, envelope_key, labels, address, feature_level },
            created,
            domains: domains.map(|domains| Write::for_node_domains(id, &domains)),
        });
        Ok(())
    }
}

/// Edges know a store's key domain only from its values.
fn find_domain(replica: &Propagated, id: SecretId, secret: &SecretRecord) -> Result<Option<KeyDomain>> {
    let Some(entry) = secret.current_entry() else { return Ok(None) };
    Ok(replica.value(id, entry.value_id)?.map(|value| value.domain))
}
