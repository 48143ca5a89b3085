//! Finds the new ways to read the values of a protected environment, or to act as a party that its protection names.
//! Withdrawals are not looked at.

use types::{ConsumerRef, IssuerName, NodeId, UnixMillis, to_millis};

use super::{Inspection, Kind};
use crate::{
    AccessItem, Keyspace, MemberRef, Prefix, RuleRef, TypedKey,
    apply::{
        Halt, View,
        access::lifetimes::outlives,
        approval::{
            LIFETIME_TOLERANCE,
            reach::{self, Environments},
        },
    },
    key::{self, RecordKey as _},
    limits::ROLL_GRACE_UNAPPROVED_MAX,
    record::{DomainSet, NodeRole, Party, RuleResult, claim_display_name},
    state::approval::EarlierCaller,
};

#[derive(Clone, Copy)]
struct OldToken {
    token: types::TokenId,
    created: UnixMillis,
    expires: Option<UnixMillis>,
}

impl Inspection<'_, '_> {
    fn add_token(&mut self, environments: Environments, kind: Kind, object: &str, expires: Option<UnixMillis>) {
        let lifetime_ms = self.measure_lifetime(expires);
        for finding in self.add(environments, kind, object, "issue a token") {
            finding.lifetime_ms = Some(lifetime_ms);
            finding.issues_token = true;
        }
    }

    fn add_grant(
        &mut self,
        environments: Environments,
        kind: Kind,
        object: &str,
        action: &str,
        expires: Option<UnixMillis>,
    ) {
        let lifetime_ms = self.measure_lifetime(expires);
        for finding in self.add(environments, kind, object, action) {
            finding.lifetime_ms = Some(lifetime_ms);
        }
    }

    fn measure_lifetime(&self, expires: Option<UnixMillis>) -> u64 {
        expires.map_or(u64::MAX, |expires| to_millis(expires.since(self.after.time)))
    }

    /// Whether the command ends a valid token soon, and the new one lasts no longer than that was made to. The new one then
    /// only takes its place. `left` is the old token's expiry now, and `None` if the token is gone.
    fn is_replaced(&self, old: OldToken, left: Option<Option<UnixMillis>>, new_expires: Option<UnixMillis>) -> bool {
        let now = self.after.time;
        let OldToken { token, created, expires } = old;
        let was_in_use = expires.is_none_or(|expires| now < expires) && !self.before.has(key::TokenRolled { token });
        let renewed = expires.map(|expires| now.plus(expires.since(created) + LIFETIME_TOLERANCE));

        was_in_use
            && !outlives(new_expires, renewed)
            && left.is_none_or(|expires| !outlives(expires, Some(now.plus(ROLL_GRACE_UNAPPROVED_MAX))))
    }

    /// Takes out the environments that know the caller to have created or last rolled the old token. There, its replacement
    /// shows the caller nothing new.
    fn omit_if_seen(&self, all: Environments, old: &AccessItem, created: UnixMillis) -> Result<Environments, Halt> {
        let state = self.before.state;
        let Some(creator) = state.ownership(old)?.creators.into_iter().next() else { return Ok(all) };
        let party = creator.subject.map(Party::Person).or(creator.member.map(Party::Member));
        let creator = EarlierCaller { party, token: creator.token, time: created };

        let mut unseen = Environments::new();
        for environment in all {
            if !state.is_same_caller(self.caller, &creator, &environment)? {
                unseen.insert(environment);
            }
        }
        Ok(unseen)
    }

    pub(super) fn check_consumer_token(&mut self, hash: [u8; 32]) -> Result<(), Halt> {
        let Some(new) = self.after.read(key::ConsumerToken { hash })? else { return Ok(()) };
        if self.before.has(key::ConsumerToken { hash }) {
            return Ok(());
        }

        let mut environments = self.list_of_consumer(&new.consumer)?;
        for (key, _) in self.after.list_writes(Keyspace::ConsumerToken) {
            if let Some(at) = key.decode().ok().and_then(key::ConsumerToken::from_typed)
                && let Some(old) = self.before.read(at.clone())?.filter(|old| old.consumer == new.consumer)
                && self.is_replaced(
                    OldToken { token: old.token_id, created: old.created, expires: old.expires },
                    self.after.read(at)?.map(|token| token.expires),
                    new.expires,
                )
            {
                let item = AccessItem::ConsumerToken(old.consumer, old.token_id);
                environments = self.omit_if_seen(environments, &item, old.created)?;
            }
        }
        self.add_token(environments, Kind::Ordinary, &format!("consumer {}", new.consumer), new.expires);
        Ok(())
    }

    /// Anyone may have given a consumer credentials before it was protected. A pipeline would not notice them, so they always
    /// need approval.
    pub(super) fn check_newcomers(&mut self) -> Result<(), Halt> {
        let state = self.before.state;
        for consumer in std::mem::take(&mut self.rebound) {
            let entered = reach::find_environment_of_consumer(self.after, &consumer)?;
            if entered.is_none() || entered == reach::find_environment_of_consumer(self.before, &consumer)? {
                continue;
            }

            let tokens = state.consumer_tokens(&consumer)?.into_iter();
            let tokens = tokens.filter(|token| token.expires.is_none_or(|expires| self.after.time < expires));
            let mut readers = Vec::from_iter(tokens.map(|token| format!("token {}", token.token_id)));
            let granted = state.list_read_grants(Some(&consumer)).into_iter();
            readers.extend(granted.map(|(_, member)| format!("read grant for {}", member.name)));
            for (rule, result) in reach::list_rules(self.before)? {
                readers.extend(
                    matches!(result, RuleResult::Consumer(own) if own == consumer).then(|| format!("rule {rule}")),
                );
            }

            for reader in readers {
                let action = format!("let its existing {reader} read the environment");
                self.add(entered.clone(), Kind::Protection, &format!("consumer {consumer}"), &action);
            }
        }
        Ok(())
    }

    pub(super) fn check_read_grant(&mut self, consumer: ConsumerRef, member: MemberRef) -> Result<(), Halt> {
        let at = key::ReadGrant { consumer: consumer.clone(), member: member.clone() };
        let Some(after) = self.after.read(at.clone())? else { return Ok(()) };
        if self.before.read(at)?.is_none_or(|before| outlives(after.expires, before.expires)) {
            let action = format!("let {} read as it", member.name);
            let environments = self.list_of_consumer(&consumer)?;
            self.add_grant(environments, Kind::Ordinary, &format!("consumer {consumer}"), &action, after.expires);
        }
        Ok(())
    }

    pub(super) fn check_member(&mut self, member: MemberRef) -> Result<(), Halt> {
        let Some(after) = self.after.read(key::Member { member: member.clone() })? else { return Ok(()) };
        let before = self.before.read(key::Member { member: member.clone() })?;

        for grant in &after.grants {
            let expires = after.expiry_of(grant);
            let had_it = before
                .as_ref()
                .is_some_and(|before| before.grants.contains(grant) && !outlives(expires, before.expiry_of(grant)));
            if !had_it {
                let action = format!("grant {}", self.before.state.name_grant(grant)?);
                let object = format!("member {}", member.name);
                let exempting = self.list_exempting(&member)?;
                let read = &reach::list_read_by_role(self.before, grant)? - &exempting;
                self.add_grant(exempting, Kind::Protection, &object, &action, expires);
                self.add_grant(read, Kind::Ordinary, &object, &action, expires);
            }
        }
        Ok(())
    }

    /// Lists the environments with a pipeline that logs in as this member. It may do alone whatever the member's roles allow.
    fn list_exempting(&self, member: &MemberRef) -> Result<Environments, Halt> {
        let mut found = Environments::new();
        for (environment, protection) in self.before.state.list_protections()? {
            for party in protection.pipelines.into_keys() {
                if let Party::Rule(rule) = party
                    && let Some(record) = self.before.read(key::Rule { rule })?
                    && matches!(record.result, RuleResult::Login(terms) if terms.member == *member)
                {
                    found.insert(environment.clone());
                }
            }
        }
        Ok(found)
    }

    pub(super) fn check_operator_token(&mut self, hash: [u8; 32]) -> Result<(), Halt> {
        let Some(new) = self.after.read(key::OperatorToken { hash })? else { return Ok(()) };
        if self.before.has(key::OperatorToken { hash }) {
            return Ok(());
        }
        let token = new.token_id;
        let member = self.after.read(key::TokenTerms { token })?.and_then(|terms| terms.member);
        let line = self.after.read(key::FirstToken { hash })?.unwrap_or(hash);

        // Whoever issues a token sees it, so only a named party itself may do that alone.
        let own = self.before.state.list_parties(self.caller)?;
        let parties = Vec::from_iter(member.iter().cloned().map(Party::Member).chain([Party::Token(line)]));
        let environments = self.list_naming(|party| parties.contains(party) && !own.contains(party))?;
        let object = match &member {
            Some(member) => format!("member {}", member.name),
            None => format!("token {}", new.name),
        };
        self.add_token(environments, Kind::Protection, &object, new.expires);

        if let Some(member) = member
            && self.after.has(key::UsesReadGrants { token })
        {
            let read = reach::list_read_by_member(self.before, &member)?;
            let environments = match self.find_replaced_operator_token(line, new.expires)? {
                Some(old) if old.token == self.caller.token.token_id => Environments::new(),
                Some(old) => self.omit_if_seen(read, &AccessItem::OperatorToken(old.token), old.created)?,
                None => read,
            };
            self.add_token(environments, Kind::Ordinary, &format!("{object}, with its read grants"), new.expires);
        }
        Ok(())
    }

    fn find_replaced_operator_token(
        &self,
        line: [u8; 32],
        new_expires: Option<UnixMillis>,
    ) -> Result<Option<OldToken>, Halt> {
        for (key, _) in self.after.list_writes(Keyspace::OperatorToken) {
            if let Ok(TypedKey::OperatorToken { hash }) = key.decode()
                && let Some(old) = self.before.read(key::OperatorToken { hash })?
                && self.before.state.first_token(hash)? == line
            {
                let after = self.after.read(key::OperatorToken { hash })?.map(|token| token.expires);
                let old = OldToken { token: old.token_id, created: old.created, expires: old.expires };
                return Ok(self.is_replaced(old, after, new_expires).then_some(old));
            }
        }
        Ok(None)
    }

    pub(super) fn check_rule(&mut self, rule: RuleRef) -> Result<(), Halt> {
        let Some(after) = self.after.read(key::Rule { rule: rule.clone() })? else { return Ok(()) };
        let claims = after.claims.iter().map(|(claim, value)| format!("{}={value}", claim_display_name(claim)));
        let access = match &after.result {
            RuleResult::Login(terms) => format!("log in as {}", terms.member.name),
            RuleResult::Consumer(consumer) => format!("read as {consumer}"),
            RuleResult::Edge(_) => "join as edges".to_owned(),
        };
        let action = format!("let the JWTs with {} {access}", Vec::from_iter(claims).join(" "));

        let named = self.list_naming(|party| matches!(party, Party::Rule(named) if *named == rule))?;
        let read = &reach::list_read_by_rule(self.after, &after.result)? - &named;
        self.add(named, Kind::Protection, &format!("rule {rule}"), &action);
        self.add(read, Kind::Ordinary, &format!("rule {rule}"), &action);
        Ok(())
    }

    /// Whoever chooses an issuer's keys or URL can sign a JWT for any subject.
    pub(super) fn check_issuer(&mut self, issuer: IssuerName) -> Result<(), Halt> {
        let read_trust = |view: &View<'_>| -> Result<_, Halt> {
            let record = view.read(key::Issuer { issuer: issuer.clone() })?;
            let others = view.read(key::OtherUrls { issuer: issuer.clone() })?.unwrap_or_default().urls;
            let options = view.read(key::IssuerOptions { issuer: issuer.clone() })?.unwrap_or_default();
            Ok(record.map(|record| (record.settings, record.published, others, options)))
        };
        let after = read_trust(self.after)?;
        if after == read_trust(self.before)? {
            return Ok(());
        }
        let Some((settings, published, others, _)) = after else { return Ok(()) };

        let named = self.list_naming(|party| match party {
            Party::Person(subject) => subject.issuer == issuer,
            Party::Rule(rule) => rule.issuer == issuer,
            Party::Member(_) | Party::Token(_) => false,
        })?;
        let mut read = Environments::new();
        for at in self.before.state.keys_of::<key::Rule>(&Prefix::rules(&issuer)) {
            if let Some(rule) = self.after.read(at)? {
                read.extend(&reach::list_read_by_rule(self.before, &rule.result)? - &named);
            }
        }

        let urls = Vec::from_iter([settings.url].into_iter().chain(others)).join(" ");
        let keys = Vec::from_iter(published.keys.into_iter().map(|key| key.id)).join(",");
        let action = format!("set its options, and trust {urls} with the keys [{keys}]");
        self.add(named, Kind::Protection, &format!("issuer {issuer}"), &action);
        self.add(read, Kind::Ordinary, &format!("issuer {issuer}"), &action);
        Ok(())
    }

    /// A control node holds every key, and its commands need no approval.
    fn list_held(&self, role: NodeRole, domains: Option<DomainSet>) -> Result<(Environments, Kind), Halt> {
        Ok(match role {
            NodeRole::Control => (self.list_naming(|_| true)?, Kind::Protection),
            _ => (reach::list_in_domains(self.before, &domains.unwrap_or_default())?, Kind::Ordinary),
        })
    }

    pub(super) fn check_join_token(&mut self, hash: [u8; 32]) -> Result<(), Halt> {
        let Some(new) = self.after.read(key::JoinToken { hash })? else { return Ok(()) };
        if !self.before.has(key::JoinToken { hash }) {
            let (environments, kind) =
                self.list_held(new.role, self.after.read(key::JoinTokenDomains { token: new.token_id })?)?;
            let noun = if new.role == NodeRole::Control { "control nodes" } else { "edges" };
            self.add_token(
                environments,
                kind,
                &format!("joining {noun} ({} at most)", new.uses_left),
                Some(new.expires),
            );
        }
        Ok(())
    }

    pub(super) fn check_node(&mut self, node: NodeId) -> Result<(), Halt> {
        let list_held = |view: &View<'_>| match view.read(key::Node { node })? {
            Some(record) if record.revoked.is_none() => {
                self.list_held(record.role, view.read(key::NodeDomains { node })?)
            }
            _ => Ok((Environments::new(), Kind::Ordinary)),
        };
        let (held, kind) = list_held(self.after)?;
        let gained = &held - &list_held(self.before)?.0;

        if let Some(record) = self.after.read(key::Node { node })? {
            self.add(gained, kind, &format!("node {}", record.name), "let it decrypt the environment's values");
        }
        Ok(())
    }
}
