//! Works out what a command has done to protected environments, from the records that it wrote. No kind of command is
//! listed here, so a new one is covered. A new keyspace fails a test until it is watched or found harmless.
//!
//! The texts are hashed into the base of a proposal. **Once a feature level is released, its wording must
//! not change.** They contain no new id, because a token is requested a second time with another id.

mod credentials;
mod values;

use std::{collections::BTreeSet, time::Duration};

use super::reach::{self, Environments};
use crate::{
    CommandBody, Keyspace, Operator, TypedKey,
    apply::{Halt, View},
    key,
    record::{ChangeStamp, EnvironmentRef, Party, ProtectionRecord},
};

/// Has passed since an expiry was computed. Without it, four hours would be shown as three.
const PLANNING_TIME: Duration = Duration::from_secs(10);

/// [`values`] looks at written secrets and copies besides.
const WATCHED: [Keyspace; 30] = [
    Keyspace::Limits,
    Keyspace::Deleted,
    Keyspace::Store,
    Keyspace::StoreScopes,
    Keyspace::StorePlace,
    Keyspace::StoreDomain,
    Keyspace::VersionLimit,
    Keyspace::DefaultPlan,
    Keyspace::Plain,
    Keyspace::PlanExempt,
    Keyspace::Rotator,
    Keyspace::Binding,
    Keyspace::App,
    Keyspace::FormerName,
    Keyspace::Worker,
    Keyspace::WorkerVersion,
    Keyspace::VaultMounts,
    Keyspace::ConsumerToken,
    Keyspace::ReadGrant,
    Keyspace::Member,
    Keyspace::OperatorToken,
    Keyspace::Rule,
    Keyspace::Issuer,
    Keyspace::OtherUrls,
    Keyspace::IssuerOptions,
    Keyspace::JoinToken,
    Keyspace::Node,
    Keyspace::NodeDomains,
    Keyspace::Environment,
    Keyspace::Protection,
];

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// It changes what apps get, or adds a way to read that.
    Ordinary,
    /// It changes who can approve, or what is protected.
    Protection,
}

pub(super) struct Finding {
    pub(super) environment: EnvironmentRef,
    pub(super) kind: Kind,
    /// Such as `secret shop/DB`.
    pub(super) object: String,
    pub(super) action: String,
    /// The last change to the secret that this one replaces.
    pub(super) replaces: Option<ChangeStamp>,
    /// How long the new access lasts. `u64::MAX` is for ever.
    pub(super) lifetime_ms: Option<u64>,
    pub(super) issues_token: bool,
}

impl Finding {
    pub(super) fn describe(&self) -> String {
        let lifetime = match self.lifetime_ms {
            Some(u64::MAX) => ", without an expiry".to_owned(),
            Some(millis) => format!(", for {}", types::roughly(Duration::from_millis(millis) + PLANNING_TIME)),
            None => String::new(),
        };
        format!("{}: {}{lifetime}", self.object, self.action)
    }
}

struct Inspection<'v, 'a> {
    before: &'v View<'a>,
    after: &'v View<'a>,
    caller: &'v Operator,
    body: &'v CommandBody,
    /// The consumers that may have entered an environment.
    rebound: BTreeSet<types::ConsumerRef>,
    findings: Vec<Finding>,
}

pub(super) fn list(view: &View<'_>, caller: &Operator, body: &CommandBody) -> Result<Vec<Finding>, Halt> {
    let before = View::new(view.state, view.index, view.time);
    let mut inspection =
        Inspection { before: &before, after: view, caller, body, rebound: BTreeSet::new(), findings: Vec::new() };

    inspection.check_secrets()?;
    inspection.check_copies()?;
    for key in view.list_changed_keys(&WATCHED).iter().filter_map(|key| key.decode().ok()) {
        inspection.check_record(key)?;
    }
    inspection.check_newcomers()?;

    // The order of keys depends on new ids.
    let mut findings = inspection.findings;
    findings.sort_by(|one, other| (&one.object, &one.action).cmp(&(&other.object, &other.action)));
    Ok(findings)
}

impl Inspection<'_, '_> {
    /// Returns the new findings, one for each environment.
    fn add(
        &mut self,
        environments: impl IntoIterator<Item = EnvironmentRef>,
        kind: Kind,
        object: &str,
        action: &str,
    ) -> &mut [Finding] {
        let start = self.findings.len();
        self.findings.extend(environments.into_iter().map(|environment| Finding {
            environment,
            kind,
            object: object.to_owned(),
            action: action.to_owned(),
            replaces: None,
            lifetime_ms: None,
            issues_token: false,
        }));
        &mut self.findings[start..]
    }

    fn check_record(&mut self, key: TypedKey) -> Result<(), Halt> {
        match key {
            TypedKey::Store { store }
            | TypedKey::StoreScopes { store }
            | TypedKey::StorePlace { store }
            | TypedKey::StoreDomain { store }
            | TypedKey::VersionLimit { store }
            | TypedKey::DefaultPlan { store } => self.check_store(store, key.keyspace()),
            TypedKey::Plain { secret } | TypedKey::PlanExempt { secret } => self.check_mark(secret, &key),
            TypedKey::Limits { .. } => self.check_retention(),
            TypedKey::Deleted { store, secret } => self.check_deleted(store, secret),
            TypedKey::Rotator { store, secret } => self.check_rotator(store, secret),
            TypedKey::Binding { consumer, name } => self.check_binding(consumer, name),
            TypedKey::App { consumer } => self.check_app(consumer),
            TypedKey::FormerName { consumer } => self.check_former_name(consumer),
            TypedKey::Worker { account, worker } => self.check_deployment(account, worker),
            TypedKey::WorkerVersion { account, worker, version } => self.check_upload(account, worker, version),
            TypedKey::VaultMounts { account } => self.check_vault_mounts(account),

            TypedKey::ConsumerToken { hash } => self.check_consumer_token(hash),
            TypedKey::ReadGrant { consumer, member } => self.check_read_grant(consumer, member),
            TypedKey::Member { member } => self.check_member(member),
            TypedKey::OperatorToken { hash } => self.check_operator_token(hash),
            TypedKey::Rule { rule } => self.check_rule(rule),
            TypedKey::Issuer { issuer } | TypedKey::OtherUrls { issuer } | TypedKey::IssuerOptions { issuer } => {
                self.check_issuer(issuer)
            }
            TypedKey::JoinToken { hash } => self.check_join_token(hash),
            TypedKey::Node { node } | TypedKey::NodeDomains { node } => self.check_node(node),

            TypedKey::Environment { account, name } | TypedKey::Protection { account, name } => {
                self.check_protection(EnvironmentRef { account, name })
            }
            _ => Ok(()),
        }
    }

    fn check_protection(&mut self, environment: EnvironmentRef) -> Result<(), Halt> {
        let at = key::Protection { account: environment.account, name: environment.name.clone() };
        let Some(before) = self.before.read(at.clone())? else { return Ok(()) };
        let object = format!("environment {}", environment.name);
        let Some(after) = self.after.read(at)? else {
            self.add([environment], Kind::Protection, &object, "end its protection");
            return Ok(());
        };

        for (verb, from, to) in [("add", &before, &after), ("remove", &after, &before)] {
            let roles = [
                ("approver", &from.approvers, &to.approvers),
                ("rotator", &from.rotators, &to.rotators),
                ("pipeline", &from.pipelines, &to.pipelines),
            ];
            for (role, from, to) in roles {
                for (_, name) in to.iter().filter(|(party, _)| !from.contains_key(party)) {
                    self.add([environment.clone()], Kind::Protection, &object, &format!("{verb} the {role} {name}"));
                }
            }
        }
        Ok(())
    }

    /// Lists the environments whose protection names a party that `is_wanted`.
    fn list_naming(&self, is_wanted: impl Fn(&Party) -> bool) -> Result<Environments, Halt> {
        let names_it = |(_, protection): &(_, ProtectionRecord)| protection.each_party().any(&is_wanted);
        Ok(self.before.state.list_protections()?.into_iter().filter(names_it).map(|(name, _)| name).collect())
    }

    fn list_of_consumer(&self, consumer: &types::ConsumerRef) -> Result<Environments, Halt> {
        let views = [self.before, self.after].into_iter();
        views.filter_map(|view| reach::find_environment_of_consumer(view, consumer).transpose()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// These never change alone what an app gets or who can read that. Most are indexes, counters, limits, keys or
    /// logs. The others are written only together with a watched record, or under a credential that exists.
    const HARMLESS: &str = "
        Settings SignerSet KekEpoch Account Dek StoreName SecretName Value Consumer Recovery WorkerServing Staged
        Selection Dropped Generation Trust LookupRule IssuersEdition RootRotation TimeReset KeysRequested ReadToken
        ClusterName RecoveryEnvelope StoreReach OperatorWithdrawal RecoveryLinks Head OperatorTokenId AuditHead Request
        RequestAge Envelope DekUses EpochUses Job Quota Usage Totals BoundBy ConsumerUsage ConsumerTokenId Authority
        JoinTokenId Certified MemberToken TokenTerms Holdings DeletedValue DeletedUntil DeletedOf Reminder
        Due DeletedStore DeletedStoreScopes Readers ReadersSince WorkerLimits SecretOwner WorkerUsage ScriptQuota
        AccountDomain CurrentDeks JoinTokenDomains JoinTokenRemoval AutoRemoval JsonObject LostDomains KeySettings
        KekRotation Reseal Origin StorageLimits ClusterBytesMax AccountBytes Overdraft RootKeyRetired WorkerOverdraft
        DeletedDestroyed DeletedUse StoreDeletion Listing FirstToken Suspension LastBackup LastOutdating History
        HistorySize Ingredients Dependant Withdrawal Absence Session SessionOf SessionUntil RecoveryUse RecoveryJob
        Registry NodeName NodeKey FormerNode Departures LastRevoked RuleLogins Login LoginUntil SpentToken NodeMachine
        BarredMachine TokenCopy RequestOutcome Rollout EndedRollout RolloutHealth TokenRolled ReplacedKeys Authors
        JoinedRules Rotated Ownership SsoUser UsesReadGrants DeletedApp RotatorDetails Proposal ProposalPart Announced
        Offboarded";

    #[test]
    fn every_keyspace_is_watched_or_known_to_be_harmless() {
        for keyspace in Keyspace::ALL {
            let is_watched = WATCHED.contains(keyspace) || [Keyspace::Secret, Keyspace::Destroyed].contains(keyspace);
            let is_harmless = HARMLESS.split_whitespace().any(|name| name == format!("{keyspace:?}"));
            assert_ne!(is_watched, is_harmless, "decide whether a change to {keyspace:?} needs approval");
        }
    }
}
