//! Lists who has access in a restored cluster, so that the operator can find what was withdrawn after the backup.

use std::collections::BTreeSet;

use anyhow::Result;
use serde::Serialize;
use state::{
    Grant, GrantScope, Keyspace, MemberRef, Operator, State, TypedKey,
    limits::PAGE_MAX,
    record::{BindingTarget, ConsumerTokenRecord, NodeRole, RuleResult},
};
use types::{AccountId, ConsumerRef, SecretId, StoreId, TokenId, UnixMillis, join_first};

/// A summary lists at most this many items of each kind.
const LISTED_MAX: usize = 20;

const EDGE: &str = "edge";
const KINDS: [&str; 7] = [EDGE, "operator token", "role", "consumer token", "binding", "rule", "read grant"];

/// Something that gives access to secrets or the cluster, such as an edge, a token or a binding.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Access {
    pub kind: &'static str,
    pub name: String,
    /// The id of a node or token.
    pub id: Option<String>,
    /// The key domains of an edge, the roles of an operator or member, or the target of a binding or rule.
    pub reach: String,
}

/// The access that a restore reinstates, and the access that it keeps withdrawn.
#[derive(Serialize)]
pub struct Review {
    pub trusted: Vec<Access>,
    pub withdrawn: Vec<Access>,
    /// Changes after the backup that the operator has to repeat or check.
    pub to_check: Vec<String>,
    revocations_known_until: String,
}

impl Review {
    pub(crate) fn new(
        saved: &State,
        restored: &State,
        to_check: Vec<String>,
        known_until: UnixMillis,
        now: UnixMillis,
    ) -> Result<Self> {
        let identify = |access: &Access| (access.kind, access.id.clone(), access.id.is_none().then(|| access.clone()));
        let before = list_access(saved, now)?;
        let mut trusted = list_access(restored, now)?;
        let had: BTreeSet<_> = before.iter().map(identify).collect();
        let has: BTreeSet<_> = trusted.iter().map(identify).collect();

        // Omit the token that the restore itself created.
        trusted.retain(|access| access.kind == EDGE || had.contains(&identify(access)));
        let withdrawn = before.into_iter().filter(|access| !has.contains(&identify(access))).collect();
        Ok(Self { trusted, withdrawn, to_check, revocations_known_until: runtime::date(known_until.get()) })
    }

    /// Returns the review's lines in the restore summary.
    pub fn summarize(&self) -> Vec<(&'static str, String)> {
        let mut lines = vec![("trusted", count_kinds(&self.trusted)), ("withdrawn", count_kinds(&self.withdrawn))];
        lines.extend(self.to_check.iter().take(LISTED_MAX).map(|change| ("to check", change.clone())));
        if self.to_check.len() > LISTED_MAX {
            lines.push(("to check", format!("{} more; list them with --dry-run", self.to_check.len() - LISTED_MAX)));
        }
        lines
    }
}

/// Summarises `all` as a count per kind of access, such as tokens or bindings. Edges are also listed by name.
fn count_kinds(all: &[Access]) -> String {
    let count = |kind: &str| {
        let names: Vec<_> = all.iter().filter(|access| access.kind == kind).map(|access| access.name.clone()).collect();
        let named = if kind == EDGE { format!(" ({})", join_first(&names, LISTED_MAX)) } else { String::new() };
        (!names.is_empty()).then(|| format!("{} {kind}{}{named}", names.len(), if names.len() == 1 { "" } else { "s" }))
    };

    if all.is_empty() {
        "nothing".to_owned()
    } else {
        KINDS.into_iter().filter_map(count).collect::<Vec<_>>().join(", ")
    }
}

fn list_access(state: &State, now: UnixMillis) -> Result<Vec<Access>> {
    let [edge, operator_token, role, consumer_token, binding, issuer_rule, read_grant] = KINDS;
    let names = Names(state);
    let mut all = Vec::new();
    let is_valid = |expires: Option<UnixMillis>| expires.is_none_or(|expires| now < expires);
    let token_access = |kind, name, id: TokenId, reach| Access { kind, name, id: Some(id.to_string()), reach };

    for node in state.each_node() {
        let (node, record) = node?;
        if record.role != NodeRole::Control && record.revoked.is_none() {
            let domains: Vec<_> = state.domains_of_node(node)?.iter().map(ToString::to_string).collect();
            all.push(Access {
                kind: edge,
                name: record.name.to_string(),
                id: Some(node.to_string()),
                reach: domains.join(", "),
            });
        }
    }

    for Operator { token, rights, .. } in
        list_operators(state)?.into_iter().filter(|operator| is_valid(operator.token.expires))
    {
        let grants = rights.grants().iter().map(|grant| names.grant(grant)).collect::<Result<Vec<_>>>()?;
        all.push(token_access(operator_token, token.name.to_string(), token.token_id, grants.join(", ")));
    }

    for key in list_keys(state, Keyspace::Member) {
        let TypedKey::Member { member } = key else { continue };
        let name = names.member(&member)?;
        for grant in state.member(&member)?.map(|record| record.grants).unwrap_or_default() {
            all.push(Access { kind: role, name: name.clone(), id: None, reach: names.grant(&grant)? });
        }
    }

    for token in list_consumer_tokens(state)?.into_iter().filter(|token| is_valid(token.expires)) {
        all.push(token_access(
            consumer_token,
            names.consumer(&token.consumer)?,
            token.token_id,
            "its bindings".to_owned(),
        ));
    }

    for key in list_keys(state, Keyspace::Binding) {
        let TypedKey::Binding { consumer, name } = key else { continue };
        let Some(record) = state.binding(&consumer, &name)? else { continue };
        let reach = match record.target {
            BindingTarget::Secret { store, name: secret, .. } => format!("{name}={}/{secret}", names.store(store)?),
            BindingTarget::Store { name: store, .. } => format!("{name}=store {store}"),
        };
        all.push(Access { kind: binding, name: names.consumer(&consumer)?, id: None, reach });
    }

    for found in state::read_all_pages(|after| state.rules(None, after, PAGE_MAX)) {
        let (rule, record) = found?;
        let reach = match record.result {
            RuleResult::Login(terms) => format!("logins as {}", terms.member.name),
            RuleResult::Consumer(consumer) => names.consumer(&consumer)?,
            RuleResult::Edge(_) => "new edges".to_owned(),
        };
        all.push(Access { kind: issuer_rule, name: rule.to_string(), id: None, reach });
    }

    for (consumer, member) in state.list_read_grants(None) {
        if state.read_grant(&consumer, &member)?.is_some_and(|grant| is_valid(grant.expires)) {
            all.push(Access {
                kind: read_grant,
                name: names.member(&member)?,
                id: None,
                reach: names.consumer(&consumer)?,
            });
        }
    }

    Ok(all)
}

pub(crate) fn list_keys(state: &State, keyspace: Keyspace) -> impl Iterator<Item = TypedKey> {
    state.records().filter(move |(key, _)| key.keyspace() == Some(keyspace)).filter_map(|(key, _)| key.decode().ok())
}

pub(crate) fn list_operators(state: &State) -> Result<Vec<Operator>> {
    Ok(state::read_all_pages(|after| state.operators(after, PAGE_MAX, |_| true)).collect::<Result<_, _>>()?)
}

pub(crate) fn list_consumer_tokens(state: &State) -> Result<Vec<ConsumerTokenRecord>> {
    Ok(state::read_all_pages(|after| state.all_consumer_tokens(after, PAGE_MAX)).collect::<Result<_, _>>()?)
}

/// Resolves ids to display names. Falls back to the id if the state has no such record.
#[derive(Clone, Copy)]
pub(crate) struct Names<'a>(pub(crate) &'a State);

impl Names<'_> {
    fn in_account(self, name: impl std::fmt::Display, account: AccountId) -> Result<String> {
        Ok(format!(
            "{name} in {}",
            self.0.account(account)?.map_or_else(|| account.to_string(), |record| record.name.to_string())
        ))
    }

    fn store(self, store: StoreId) -> Result<String> {
        Ok(self.0.store(store)?.map_or_else(|| store.to_string(), |record| record.name.to_string()))
    }

    pub(crate) fn consumer(self, consumer: &ConsumerRef) -> Result<String> {
        self.in_account(consumer, consumer.account)
    }

    fn member(self, member: &MemberRef) -> Result<String> {
        match member.account {
            Some(account) => self.in_account(&member.name, account),
            None => Ok(member.name.to_string()),
        }
    }

    fn grant(self, grant: &Grant) -> Result<String> {
        let role = grant.role.name();
        match grant.scope {
            GrantScope::Cluster => Ok(role.to_owned()),
            GrantScope::Account(account) => self.in_account(role, account),
            GrantScope::Place(account, ref place) => self.in_account(format!("{role} of {place}"), account),
            GrantScope::Store(account, store) => self.in_account(format!("{role} of {}", self.store(store)?), account),
        }
    }

    /// Names a secret, or the store if `secret` is `None`. Returns `None` if it is not in the state.
    pub(crate) fn secret_or_store(self, store: StoreId, secret: Option<SecretId>) -> Result<Option<String>> {
        let Some(record) = self.0.store(store)? else { return Ok(None) };
        let name = match secret {
            None => Some(format!("store {}", record.name)),
            Some(secret) => {
                self.0.secret(store, secret)?.map(|secret| format!("secret {}/{}", record.name, secret.name))
            }
        };
        name.map(|name| self.in_account(name, record.account)).transpose()
    }
}
