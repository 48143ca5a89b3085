//! Collects every [`AccessEntry`] in the state.

use std::collections::{BTreeMap, BTreeSet};

use types::{ConsumerRef, PrincipalName, TokenId, UnixMillis};

use super::{AccessEntry, AccessPath};
use crate::{
    AccessItem, Keyspace, MemberRef, Operator, Permission, Prefix, RecordError, Role, State, key,
    limits::PAGE_MAX,
    read_all_pages,
    record::{Actor, RuleResult},
};

impl State {
    /// Lists everything that gives access, in all accounts. Expired tokens and read grants are included, but a grant
    /// gives other entries a path only while it is valid.
    pub fn list_access(&self, now: UnixMillis) -> Result<Vec<AccessEntry>, RecordError> {
        let consumers = Vec::from_iter(
            self.keys_of(&Prefix::keyspace(Keyspace::Consumer)).map(|key::Consumer { consumer }| consumer),
        );
        self.list_access_with(&consumers, now)
    }

    /// Like [`State::list_access`], as if there were no other consumers.
    pub(super) fn list_access_with(
        &self,
        consumers: &[ConsumerRef],
        now: UnixMillis,
    ) -> Result<Vec<AccessEntry>, RecordError> {
        let mut inventory = Inventory::collect(self, now, self.list_read_grants(None), consumers)?;
        inventory.add_sso_users()?;
        inventory.add_join_tokens_and_nodes()?;
        inventory.add_worker_versions()?;
        Ok(inventory.entries)
    }

    /// Like [`State::list_access`], but knows only these consumers, and has no SSO users or Worker versions.
    pub fn list_access_through(
        &self,
        consumers: &[ConsumerRef],
        now: UnixMillis,
    ) -> Result<Vec<AccessEntry>, RecordError> {
        let grants = consumers.iter().flat_map(|consumer| self.list_read_grants(Some(consumer))).collect();
        let mut inventory = Inventory::collect(self, now, grants, consumers)?;
        inventory.add_join_tokens_and_nodes()?;
        Ok(inventory.entries)
    }
}

struct Inventory<'a> {
    state: &'a State,
    now: UnixMillis,
    /// The consumers for which each member has a valid read grant.
    granted: BTreeMap<MemberRef, Vec<ConsumerRef>>,
    entries: Vec<AccessEntry>,
}

impl<'a> Inventory<'a> {
    fn collect(
        state: &'a State,
        now: UnixMillis,
        grants: Vec<(ConsumerRef, MemberRef)>,
        consumers: &[ConsumerRef],
    ) -> Result<Self, RecordError> {
        let mut inventory = Self { state, now, granted: BTreeMap::new(), entries: Vec::new() };
        inventory.add_read_grants(grants)?;
        inventory.add_members(consumers)?;
        for operator in read_all_pages(|after| state.operators(after, PAGE_MAX, |_| true)) {
            inventory.add_operator(&operator?)?;
        }
        inventory.add_consumers(consumers)?;
        inventory.add_issuers_and_rules()?;
        Ok(inventory)
    }

    fn make_entry(
        &self,
        item: AccessItem,
        name: impl ToString,
        paths: Vec<AccessPath>,
    ) -> Result<AccessEntry, RecordError> {
        let ownership = self.state.ownership(&item)?;
        Ok(AccessEntry {
            item,
            name: name.to_string(),
            paths,
            expires: None,
            ownership,
            members: Vec::new(),
            actor: None,
        })
    }

    /// The paths of somebody who signs in as these members.
    fn list_login_paths(&self, members: &[MemberRef]) -> Result<Vec<AccessPath>, RecordError> {
        let mut paths = BTreeSet::new();
        for member in members {
            paths.extend(self.state.member(member)?.into_iter().flat_map(|record| record.grants).map(AccessPath::Role));
            paths.extend(self.granted.get(member).into_iter().flatten().cloned().map(AccessPath::Consumer));
        }
        Ok(paths.into_iter().collect())
    }

    fn add_read_grants(&mut self, grants: Vec<(ConsumerRef, MemberRef)>) -> Result<(), RecordError> {
        for (consumer, member) in grants {
            let expires = self.state.read_grant(&consumer, &member)?.and_then(|grant| grant.expires);
            if expires.is_none_or(|expires| self.now < expires) {
                self.granted.entry(member.clone()).or_default().push(consumer.clone());
            }

            let item = AccessItem::ReadGrant(consumer.clone(), member.clone());
            let entry = self.make_entry(item, &member.name, vec![AccessPath::Consumer(consumer)])?;
            self.entries.push(AccessEntry { expires, members: vec![member], ..entry });
        }
        Ok(())
    }

    fn add_members(&mut self, consumers: &[ConsumerRef]) -> Result<(), RecordError> {
        let members = read_all_pages(|after| self.state.members(None, after, PAGE_MAX, |_| true));
        let members = members.collect::<Result<Vec<_>, _>>()?;
        let has_reader = members.iter().flat_map(|(_, record)| &record.grants).any(|grant| grant.role == Role::Reader);
        let apps = if has_reader { self.state.find_own_stores(consumers.iter().cloned())? } else { Vec::new() };

        for (member, record) in members {
            let grants = record.at_time(self.now).grants;
            let read = self.state.list_apps_read_by_role(&grants, &apps);
            self.granted.entry(member.clone()).or_default().extend(read.iter().cloned());

            let paths = grants.into_iter().map(AccessPath::Role).chain(read.into_iter().map(AccessPath::Consumer));
            let entry = self.make_entry(AccessItem::Member(member.clone()), &member.name, paths.collect())?;
            self.entries.push(AccessEntry { members: vec![member], ..entry });
        }
        Ok(())
    }

    fn add_operator(&mut self, operator: &Operator) -> Result<(), RecordError> {
        let actor = self.state.actor(operator)?;
        let role_path = match operator.rights.permission() {
            Permission::Edit => AccessPath::Role,
            Permission::Read => AccessPath::ReadOnlyRole,
        };
        let mut paths: BTreeSet<_> = operator.rights.grants().iter().cloned().map(role_path).collect();

        if actor.subject.is_some() || self.state.uses_read_grants(actor.token)? {
            for consumer in operator.members().filter_map(|member| self.granted.get(member)).flatten() {
                if self.state.is_within_reach(operator, consumer)? {
                    paths.insert(AccessPath::Consumer(consumer.clone()));
                }
            }
        }

        let entry = self.make_entry(AccessItem::OperatorToken(actor.token), &actor.name, Vec::from_iter(paths))?;
        let members = operator.members().cloned().collect();
        self.entries.push(AccessEntry { expires: operator.token.expires, members, actor: Some(actor), ..entry });
        Ok(())
    }

    fn add_consumers(&mut self, consumers: &[ConsumerRef]) -> Result<(), RecordError> {
        for consumer in consumers {
            let paths = vec![AccessPath::Consumer(consumer.clone())];
            for token in self.state.consumer_tokens(consumer)? {
                let entry =
                    self.make_entry(AccessItem::ConsumerToken(token.consumer, token.token_id), "", paths.clone())?;
                let name = entry.ownership.name.clone().map(String::from).unwrap_or_default();
                self.entries.push(AccessEntry { name, expires: token.expires, ..entry });
            }
            self.entries.push(self.make_entry(AccessItem::Consumer(consumer.clone()), consumer, paths)?);
        }
        Ok(())
    }

    fn add_issuers_and_rules(&mut self) -> Result<(), RecordError> {
        for (issuer, _) in self.state.issuers()? {
            for (rule, record) in self.state.rules_of(&issuer)? {
                let mut entry = self.make_entry(AccessItem::Rule(rule.clone()), rule, Vec::new())?;
                match record.result {
                    RuleResult::Login(terms) => {
                        entry.members = vec![terms.member];
                        entry.paths = self.list_login_paths(&entry.members)?;
                    }
                    RuleResult::Consumer(consumer) => entry.paths.push(AccessPath::Consumer(consumer)),
                    RuleResult::Edge(domains) => entry.paths.push(AccessPath::Keys(domains)),
                }
                self.entries.push(entry);
            }
            self.entries.push(self.make_entry(AccessItem::Issuer(issuer.clone()), issuer, Vec::new())?);
        }
        Ok(())
    }

    fn add_sso_users(&mut self) -> Result<(), RecordError> {
        for key::SsoUser { user } in self.state.keys_of(&Prefix::keyspace(Keyspace::SsoUser)) {
            let Some(record) = self.state.read_control(key::SsoUser { user })? else { continue };
            let paths = self.list_login_paths(&record.members)?;
            let mut entry = self.make_entry(AccessItem::SsoUser(user), &record.last_login.name, paths)?;
            entry.ownership.last_used = Some(record.signed_in);
            self.entries.push(AccessEntry { members: record.members, actor: Some(record.last_login), ..entry });
        }
        Ok(())
    }

    fn add_join_tokens_and_nodes(&mut self) -> Result<(), RecordError> {
        for token in read_all_pages(|after| self.state.join_tokens(after, PAGE_MAX)) {
            let token = token?;
            if !token.is_usable(self.now) {
                continue;
            }

            let paths = vec![AccessPath::Keys(self.state.domains_of_join_token(&token)?)];
            let name = token.name.map(String::from).unwrap_or_default();
            let entry = self.make_entry(AccessItem::JoinToken(token.token_id), name, paths)?;
            self.entries
                .push(AccessEntry { expires: Some(token.expires), ..with_fallback_creator(entry, token.created_by) });
        }

        for node in self.state.each_node() {
            let (node, record) = node?;
            if record.revoked.is_none() {
                let paths = vec![AccessPath::Keys(self.state.domains_of_node(node)?)];
                self.entries.push(self.make_entry(AccessItem::Node(node), record.name, paths)?);
            }
        }
        Ok(())
    }

    fn add_worker_versions(&mut self) -> Result<(), RecordError> {
        for key::Worker { account, worker } in self.state.keys_of(&Prefix::keyspace(Keyspace::Worker)) {
            for (version, record) in self.state.worker_versions(account, &worker)? {
                // A running version reads as a consumer, which has an entry of its own.
                let item = AccessItem::WorkerVersion(account, worker.clone(), version);
                let entry = self.make_entry(item, format!("{worker} version {}", record.number), Vec::new())?;
                self.entries.push(with_fallback_creator(entry, record.author));
            }
        }
        Ok(())
    }
}

/// Join tokens and Worker versions from before feature level 10 have at least their creator's name.
fn with_fallback_creator(mut entry: AccessEntry, name: PrincipalName) -> AccessEntry {
    if entry.ownership.creators.is_empty() {
        entry.ownership.creators.push(Actor { token: TokenId::from_bytes([0; 16]), name, member: None, subject: None });
    }
    entry
}
