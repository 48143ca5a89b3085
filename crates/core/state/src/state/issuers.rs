//! Queries for issuers, rules, logins and admitted edges.

use types::{IssuerName, NodeId, NodeName, TokenId};

use super::{Page, State, lists::page};
use crate::{
    Content, Key, Keyspace, Prefix, Propagated, RecordError, RuleRef, TypedKey, key,
    propagated::decode_content as decode,
    record::{AutoRemoval, IssuerRecord, LoginRecord, RuleRecord, RuleResult},
};

/// An issuer, with all that is needed to verify its tokens.
#[derive(Clone, Debug)]
pub struct TrustedIssuer {
    pub name: IssuerName,
    pub record: IssuerRecord,
    pub other_urls: Vec<String>,
}

impl TrustedIssuer {
    /// Whether the issuer's tokens may have this `iss` claim.
    pub fn has_url(&self, url: &str) -> bool {
        self.record.settings.url == url || self.other_urls.iter().any(|other| other == url)
    }
}

fn decode_rule(key: &Key, content: &Content) -> Result<Option<(RuleRef, RuleRecord)>, RecordError> {
    match key.decode() {
        Ok(TypedKey::Rule { rule } | TypedKey::LookupRule { rule }) => Ok(Some((rule, decode(key, content)?))),
        _ => Ok(None),
    }
}

impl Propagated {
    /// All issuers, by name.
    pub fn issuers(&self) -> Result<Vec<(IssuerName, IssuerRecord)>, RecordError> {
        let mut all = Vec::new();
        for (key, content) in self.scan(&Prefix::keyspace(Keyspace::Issuer)) {
            if let Ok(TypedKey::Issuer { issuer }) = key.decode() {
                all.push((issuer, decode(key, content)?));
            }
        }
        Ok(all)
    }

    pub fn trusted_issuers(&self) -> Result<Vec<TrustedIssuer>, RecordError> {
        let mut all = Vec::new();
        for (name, record) in self.issuers()? {
            let other_urls = self.other_urls(&name)?.unwrap_or_default().urls;
            all.push(TrustedIssuer { name, record, other_urls });
        }
        Ok(all)
    }

    /// The rules of an issuer that map to a consumer, by name.
    pub fn lookup_rules(&self, issuer: &IssuerName) -> Result<Vec<(RuleRef, RuleRecord)>, RecordError> {
        self.scan(&Prefix::lookup_rules(issuer))
            .filter_map(|(key, content)| decode_rule(key, content).transpose())
            .collect()
    }
}

impl State {
    pub fn rule(&self, rule: &RuleRef) -> Result<Option<RuleRecord>, RecordError> {
        self.read_control(key::Rule { rule: rule.clone() })
    }

    /// All rules of an issuer, by name.
    pub fn rules_of(&self, issuer: &IssuerName) -> Result<Vec<(RuleRef, RuleRecord)>, RecordError> {
        self.scan_control(&Prefix::rules(issuer))
            .filter_map(|(key, content)| decode_rule(key, content).transpose())
            .collect()
    }

    /// The rules of one issuer, or of all.
    pub fn rules(
        &self,
        issuer: Option<&IssuerName>,
        after: Option<&Key>,
        limit: usize,
    ) -> Result<Page<(RuleRef, RuleRecord)>, RecordError> {
        let prefix = issuer.map_or_else(|| Prefix::keyspace(Keyspace::Rule), Prefix::rules);
        page(self.scan_control_after(&prefix, after), limit, decode_rule)
    }

    pub fn count_logins(&self, rule: &RuleRef) -> Result<u32, RecordError> {
        Ok(self.read_control(key::RuleLogins { rule: rule.clone() })?.map_or(0, |logins| logins.held))
    }

    /// Finds the rule that issued the token with this hash, if the token is a pipeline's login.
    pub fn rule_of_login(&self, hash: [u8; 32]) -> Result<Option<RuleRecord>, RecordError> {
        let Some(token) = self.operator_by_token(hash)? else { return Ok(None) };
        let Some(login) = self.read_control(key::Login { token: token.token_id })? else { return Ok(None) };
        if self.issuer(&login.rule.issuer)?.is_some_and(|issuer| issuer.settings.client_id.is_some()) {
            Ok(None)
        } else {
            self.rule(&login.rule)
        }
    }

    pub fn is_login(&self, token: TokenId) -> Result<bool, RecordError> {
        Ok(self.read_control(key::Login { token })?.is_some())
    }

    /// Whether the token is a login that was invalidated by the deletion of its rule or by a restore.
    pub(super) fn is_invalidated_login(&self, token: TokenId) -> Result<bool, RecordError> {
        let Some(login) = self.read_control(key::Login { token })? else { return Ok(false) };
        for rule in self.list_rules_of_login(token, &login)? {
            if !self.read_control(key::RuleLogins { rule })?.is_some_and(|logins| logins.counts(&login)) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    pub(crate) fn list_rules_of_login(&self, token: TokenId, login: &LoginRecord) -> Result<Vec<RuleRef>, RecordError> {
        let joined = self.read_control(key::JoinedRules { token })?.unwrap_or_default();
        Ok(joined.rules.into_iter().map(|(rule, _)| rule).chain([login.rule.clone()]).collect())
    }

    /// Lists the issuer rules through which a revoked edge's machine could rejoin. The list is empty if the edge joined
    /// through a rule. In that case the machine is known, and the revocation has banned it.
    pub fn list_rules_open_to(&self, edge: NodeId) -> Result<Vec<RuleRef>, RecordError> {
        if self.read_control(key::NodeMachine { node: edge })?.is_some() {
            return Ok(Vec::new());
        }

        let mut open = Vec::new();
        for (key, content) in self.scan_control(&Prefix::keyspace(Keyspace::Rule)) {
            if let Some((rule, record)) = decode_rule(key, content)?
                && matches!(record.result, RuleResult::Edge(_))
            {
                open.push(rule);
            }
        }
        Ok(open)
    }

    /// Finds the active edge that replaced `former` on the same machine. The search is by name, because edges are named
    /// after their machine.
    pub fn find_successor(&self, former: NodeId, name: &NodeName) -> Result<Option<NodeId>, RecordError> {
        let Some(machine) = self.read_control(key::NodeMachine { node: former })? else { return Ok(None) };
        let Some((node, _)) = self.member_named(name)?.filter(|(node, _)| *node != former) else { return Ok(None) };
        Ok((self.read_control(key::NodeMachine { node })? == Some(machine)).then_some(node))
    }

    /// Lists the edges that the leader removes by itself, each with its condition.
    pub fn list_auto_removals(&self) -> Result<Vec<(NodeId, AutoRemoval)>, RecordError> {
        let mut all = Vec::new();
        for (key, content) in self.scan_control(&Prefix::keyspace(Keyspace::AutoRemoval)) {
            if let Ok(TypedKey::AutoRemoval { node }) = key.decode() {
                all.push((node, decode(key, content)?));
            }
        }
        Ok(all)
    }

    /// Returns the hash of the uid of an edge's Kubernetes Node, if the edge joined with a pod's token, and the Node's
    /// name and cluster are unknown. That is so below feature level 10, and after a restore.
    pub fn find_untracked_machine(&self, node: NodeId) -> Result<Option<[u8; 32]>, RecordError> {
        if self.read_control(key::AutoRemoval { node })?.is_some() {
            return Ok(None);
        }
        self.read_control(key::NodeMachine { node })
    }

    /// Returns the milliseconds for which the edges of a join token may be unreachable, if that is limited.
    pub fn join_token_removal(&self, token: TokenId) -> Result<Option<u64>, RecordError> {
        self.read_control(key::JoinTokenRemoval { token })
    }

    /// Finds the active edge that was admitted on this machine with this identity key.
    pub fn find_admitted_node(&self, machine: [u8; 32], public_key: &[u8]) -> Result<Option<NodeId>, RecordError> {
        let Some(owner) = self.read_control(key::NodeKey::for_public_key(public_key))? else { return Ok(None) };
        let is_active = self.node(owner.node)?.is_some_and(|record| record.revoked.is_none());
        let is_match = is_active && self.read_control(key::NodeMachine { node: owner.node })? == Some(machine);
        Ok(is_match.then_some(owner.node))
    }
}
