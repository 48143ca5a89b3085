//! Finds the changes to what the apps of a protected environment get.

use std::collections::{BTreeMap, BTreeSet};

use types::{
    AccountId, BindingName, ConsumerRef, ScopeSet, SecretId, SecretScopes, StoreId, WorkerName, WorkerVersionId,
    exactly,
};

use super::{Inspection, Kind};
use crate::{
    Keyspace, TypedKey,
    apply::{
        Halt, View,
        approval::reach::{self, Environments},
        places,
        view::WrittenSecretRecord,
    },
    key,
    limits::VERSIONS_MAX,
    record::{BindingTarget, BoundTo, Place, RolloutPlan, RotatorSchedule, SecretSummary},
    target::Target,
};

fn name_scopes(scopes: ScopeSet) -> String {
    let names = Vec::from_iter(scopes.iter().map(types::Scope::name));
    if names.is_empty() { "none".to_owned() } else { names.join(",") }
}

fn describe_plan(plan: &RolloutPlan) -> String {
    let stages = Vec::from_iter(plan.stages.iter().map(ToString::to_string)).join(",");
    let RolloutPlan { soak_ms, failures, silent_edges, is_strict, .. } = plan;
    let strict = if *is_strict { ", strict" } else { "" };
    format!("stages {stages}, soak {}, failures {failures}, silent edges {silent_edges}{strict}", exactly(*soak_ms))
}

impl Inspection<'_, '_> {
    fn name_store(&self, store: StoreId) -> Result<String, Halt> {
        let record = self.before.read(key::Store { store })?.or(self.after.read(key::Store { store })?);
        Ok(record.map_or_else(|| store.to_string(), |record| record.name.into()))
    }

    fn name_secret(&self, store: StoreId, secret: SecretId) -> Result<String, Halt> {
        let name = self.before.read(key::Secret { store, secret })?.map(|record| record.name.to_string());
        Ok(format!("secret {}/{}", self.name_store(store)?, name.unwrap_or_default()))
    }

    /// A store that this command creates has its place only afterwards.
    fn list_readers(&self, account: AccountId, store: StoreId, target: BoundTo) -> Result<Environments, Halt> {
        reach::list_readers(self.after, account, store, Some(target))
    }

    fn list_readers_of_secret(&self, store: StoreId, secret: SecretId) -> Result<Environments, Halt> {
        let Some(record) = self.before.live_secret(store, secret)? else { return Ok(Environments::new()) };
        let of_store = self.list_readers(record.account, store, BoundTo::Store(store))?;
        Ok(&of_store | &self.list_readers(record.account, store, BoundTo::Secret(secret))?)
    }

    pub(super) fn check_secrets(&mut self) -> Result<(), Halt> {
        let mut by_store = BTreeMap::<StoreId, (Environments, bool)>::new();
        for written in self.after.list_written_secrets()? {
            let WrittenSecretRecord { store, secret, .. } = *written;
            let Some(record) = written.after.as_ref().or(written.before.as_ref()) else { continue };
            let (of_store, is_shared) = match by_store.get(&store) {
                Some(known) => known,
                None => {
                    let is_shared = places::read_place(self.after, store)?.environment.is_none();
                    let readers = self.list_readers(record.account, store, BoundTo::Store(store))?;
                    by_store.entry(store).or_insert((readers, is_shared))
                }
            };

            let mut environments = of_store.clone();
            if *is_shared {
                environments.extend(self.list_readers(record.account, store, BoundTo::Secret(secret))?);
            }
            if !environments.is_empty()
                && let Some(action) = self.describe_change(written)?
            {
                let object = format!("secret {}/{}", self.name_store(store)?, record.name);
                let stamp = self.before.read(key::Secret { store, secret })?.map(|record| record.stamp());
                for finding in self.add(environments, Kind::Ordinary, &object, &action) {
                    finding.replaces = stamp;
                }
            }
        }
        Ok(())
    }

    /// Returns `None` if readers get the same as before, or if a rollout was aborted.
    fn describe_change(&self, written: &WrittenSecretRecord) -> Result<Option<String>, Halt> {
        let secret = written.secret;
        let before = written.before.as_ref().filter(|record| !record.deleting);
        let after = written.after.as_ref().filter(|record| !record.deleting);
        let mut actions = Vec::new();

        match (before, after) {
            (None, None) => {}
            (Some(before), None) if is_provisional(self.before, secret, before) => {}
            (Some(before), None) => {
                let is_kept = !read_retention(self.after, before.account)?.contains(&0);
                actions.push(if is_kept { "delete it" } else { "delete it permanently" }.to_owned());
            }
            (None, Some(after)) => {
                let noun = if self.after.has(key::Plain { secret }) { "a plain variable" } else { "a secret" };
                let verb =
                    if self.before.has(key::Deleted { store: written.store, secret }) { "undelete" } else { "add" };
                actions.push(format!("{verb} it as {noun}"));
                actions.extend(self.describe_scopes(after, None)?);
            }
            (Some(before), Some(after)) => {
                actions.extend(self.describe_versions(secret, before, after));
                actions.extend(self.describe_scopes(after, Some(before.scopes))?);
            }
        }

        if let Some(staged) = self.after.read(key::Staged { secret })?
            && let Some(rollout) = self.after.read(key::Rollout { account: staged.account, rollout: staged.rollout })?
            && !actions.is_empty()
        {
            actions.push(format!("in a rollout with {}", describe_plan(&rollout.plan)));
        }
        Ok((!actions.is_empty()).then(|| actions.join(", ")))
    }

    fn describe_versions(&self, secret: SecretId, before: &SecretSummary, after: &SecretSummary) -> Option<String> {
        let name =
            |version| if version > before.newest { "a new value".to_owned() } else { format!("version {version}") };
        let drops_candidate = before.candidate.is_some() && after.candidate.is_none();
        let keeps_provisional = drops_candidate && is_provisional(self.before, secret, before);

        if after.current != before.current || keeps_provisional {
            Some(format!("serve {} at once, instead of version {}", name(after.current), before.current))
        } else if let Some(candidate) = after.candidate
            && (after.candidate != before.candidate || self.after.has_changed(key::Staged { secret }))
        {
            Some(format!("try {}, instead of version {}", name(candidate), before.current))
        } else if after.previous != before.previous
            || !drops_candidate && self.after.has_changed(key::Destroyed { secret })
        {
            Some("destroy an old version".to_owned())
        } else {
            None
        }
    }

    fn describe_scopes(&self, after: &SecretSummary, before: Option<SecretScopes>) -> Result<Option<String>, Halt> {
        if after.scopes == before.unwrap_or(SecretScopes::OfStore) {
            return Ok(None);
        }
        Ok(Some(format!("with the scopes {}", name_scopes(self.after.scopes_in(after.store, after.scopes)?))))
    }

    /// A copy outside the environment can be bound without approval. For a copy into it, the approver must know the source.
    pub(super) fn check_copies(&mut self) -> Result<(), Halt> {
        let Target::Secrets(target) = self.body.target() else { return Ok(()) };
        let home = reach::find_environment(self.after, target.account, target.store)?;
        let changed = Environments::from_iter(self.findings.iter().map(|found| found.environment.clone()));

        for &(store, secret) in &self.after.copied {
            let source = reach::find_environment(self.before, target.account, store)?;
            let left = source.filter(|source| home.as_ref() != Some(source) && !self.before.has(key::Plain { secret }));
            let environments = Environments::from_iter(changed.iter().cloned().chain(left));
            if environments.is_empty() {
                continue;
            }

            let action = format!("copy its value to the store {}", self.name_store(target.store)?);
            let stamp = self.before.read(key::Secret { store, secret })?.map(|record| record.stamp());
            for finding in self.add(environments, Kind::Ordinary, &self.name_secret(store, secret)?, &action) {
                finding.replaces = stamp;
            }
        }
        Ok(())
    }

    /// Only a command about that very secret counts. Others remove it to make room, within the account's limits.
    pub(super) fn check_deleted(&mut self, store: StoreId, secret: SecretId) -> Result<(), Halt> {
        let is_gone = !self.after.has(key::Deleted { store, secret }) && !self.after.has(key::Secret { store, secret });
        let is_only_change = self.after.list_written_secrets()?.is_empty();
        if let Some(kept) = self.before.read(key::Deleted { store, secret })?.filter(|_| is_gone && is_only_change)
            && matches!(self.body.target(), Target::Secrets(target) if target.store == store)
        {
            let environments = reach::list_readers(self.before, kept.secret.account, store, None)?;
            let object = format!("deleted secret {}/{}", self.name_store(store)?, kept.secret.name);
            self.add(environments, Kind::Ordinary, &object, "destroy it permanently");
        }
        Ok(())
    }

    pub(super) fn check_retention(&mut self) -> Result<(), Halt> {
        for environment in self.before.state.list_protections()?.into_keys() {
            let before = read_retention(self.before, environment.account)?;
            let after @ [window_ms, secrets, bytes] = read_retention(self.after, environment.account)?;
            if after.iter().zip(before).any(|(after, before)| *after < before) {
                let action = format!(
                    "keep them for {}, and at most {secrets} of them, with {bytes} bytes in all",
                    exactly(window_ms)
                );
                self.add([environment], Kind::Ordinary, "deleted secrets", &action);
            }
        }
        Ok(())
    }

    pub(super) fn check_mark(&mut self, secret: SecretId, mark: &TypedKey) -> Result<(), Halt> {
        let Target::Secrets(target) = self.body.target() else { return Ok(()) };
        let action = match (mark.keyspace(), self.after.has(mark.clone())) {
            (Keyspace::Plain, true) => "show its value as a plain variable",
            (Keyspace::PlanExempt, true) => "exempt it from the default rollout plan",
            _ => return Ok(()),
        };
        let environments = self.list_readers_of_secret(target.store, secret)?;
        self.add(environments, Kind::Ordinary, &self.name_secret(target.store, secret)?, action);
        Ok(())
    }

    /// A rotator that may not publish must not create a database user either.
    pub(super) fn check_rotator(&mut self, store: StoreId, secret: SecretId) -> Result<(), Halt> {
        let before = self.before.read(key::Rotator { store, secret })?;
        let (secrets, action) = match (before, self.after.read(key::Rotator { store, secret })?) {
            (None, None) => return Ok(()),
            (Some(before), None) => (before.secrets, "stop rotating it".to_owned()),
            (Some(before), Some(after)) if after.users.len() > before.users.len() => {
                (after.secrets, "begin a rotation".to_owned())
            }
            (Some(before), Some(after)) if (&after.secrets, after.schedule) == (&before.secrets, before.schedule) => {
                return Ok(());
            }
            (_, Some(after)) => {
                let RotatorSchedule { every_ms, overlap_ms, deadline_ms } = after.schedule;
                let [every, overlap] = [every_ms, overlap_ms].map(exactly);
                let deadline = deadline_ms.map(|millis| format!(" and a deadline of {}", exactly(millis)));
                let deadline = deadline.unwrap_or_default();
                (after.secrets, format!("rotate it every {every}, with an overlap of {overlap}{deadline}"))
            }
        };

        for secret in secrets {
            let environments = self.list_readers_of_secret(store, secret)?;
            self.add(environments, Kind::Ordinary, &self.name_secret(store, secret)?, &action);
        }
        Ok(())
    }

    pub(super) fn check_store(&mut self, store: StoreId, changed: Keyspace) -> Result<(), Halt> {
        // A new or undeleted store is empty, and each of its secrets will need approval.
        let Some(before) = self.before.read(key::Store { store })?.filter(|record| !record.deleting) else {
            return Ok(());
        };
        let after = self.after.read(key::Store { store })?.filter(|record| !record.deleting);

        let mut kind = Kind::Ordinary;
        let action = match (changed, after) {
            (Keyspace::Store, None) => "delete it".to_owned(),
            (Keyspace::Store, Some(after)) if after.name != before.name => format!("rename it to {}", after.name),
            (Keyspace::StoreScopes, Some(_)) => {
                format!("give it the scopes {}", name_scopes(self.after.scopes_in(store, SecretScopes::OfStore)?))
            }
            (Keyspace::StorePlace, Some(_)) => {
                self.rebound.extend(self.before.state.list_consumers_of_store(store));
                kind = Kind::Protection;
                let Place { project, environment } = places::read_place(self.after, store)?;
                let project = project.map_or_else(|| "no project".to_owned(), |name| format!("the project {name}"));
                let environment = environment.map_or_else(|| "all environments".to_owned(), String::from);
                format!("move it to {project}, in {environment}")
            }
            (Keyspace::StoreDomain, Some(_)) if !self.after.has_changed(key::StorePlace { store }) => {
                kind = Kind::Protection;
                let domain = self.after.read(key::StoreDomain { store })?.unwrap_or_else(types::KeyDomain::global);
                format!("move it to the key domain {domain}")
            }
            (Keyspace::VersionLimit, Some(_)) => {
                let versions = self.after.read(key::VersionLimit { store })?.unwrap_or(VERSIONS_MAX as u64);
                format!("keep {versions} versions, and destroy any older ones")
            }
            (Keyspace::DefaultPlan, Some(_)) => match self.after.read(key::DefaultPlan { store })? {
                Some(plan) => format!("roll out with {}", describe_plan(&plan)),
                None => "remove its default rollout plan".to_owned(),
            },
            _ => return Ok(()),
        };

        let mut environments = reach::list_readers(self.before, before.account, store, None)?;
        environments.extend(reach::find_environment(self.after, before.account, store)?);
        self.add(environments, kind, &format!("store {}", before.name), &action);
        Ok(())
    }

    pub(super) fn check_binding(&mut self, consumer: ConsumerRef, name: BindingName) -> Result<(), Halt> {
        let environments = self.list_of_consumer(&consumer)?;
        if environments.is_empty() {
            return Ok(());
        }

        let at = key::Binding { consumer: consumer.clone(), name: name.clone() };
        self.rebound.insert(consumer.clone());
        let describe = |view: &View<'_>| -> Result<Option<String>, Halt> {
            Ok(match view.read(at.clone())?.map(|binding| binding.target) {
                Some(BindingTarget::Store { store, .. }) => Some(format!("the store {}", self.name_store(store)?)),
                Some(BindingTarget::Secret { store, name, .. }) => Some(format!("{}/{name}", self.name_store(store)?)),
                None => None,
            })
        };
        let action = match (describe(self.before)?, describe(self.after)?) {
            (Some(before), Some(after)) => format!("bind it to {after}, instead of {before}"),
            (None, Some(after)) => format!("bind it to {after}"),
            (before, None) => format!("unbind it from {}", before.unwrap_or_default()),
        };
        self.add(environments, Kind::Ordinary, &format!("binding {consumer} {name}"), &action);
        Ok(())
    }

    pub(super) fn check_app(&mut self, consumer: ConsumerRef) -> Result<(), Halt> {
        let before = self.before.state.app(&consumer)?;
        let Some(after) = self.after.read(key::App { consumer: consumer.clone() })? else {
            self.add(self.list_of_consumer(&consumer)?, Kind::Ordinary, &format!("app {consumer}"), "delete it");
            return Ok(());
        };
        let allowed = before.as_ref().map(|app| app.allowed.clone()).unwrap_or_default();

        let mut actions = Vec::from_iter(after.allowed.difference(&allowed).map(|name| format!("allow {name}")));
        actions.extend(allowed.difference(&after.allowed).map(|name| format!("stop passing {name}")));
        if before.is_none_or(|before| (before.store, before.is_strict) != (after.store, after.is_strict)) {
            actions.push(format!("make it the app of the store {}", self.name_store(after.store)?));
        }
        for action in actions {
            self.add(self.list_of_consumer(&consumer)?, Kind::Ordinary, &format!("app {consumer}"), &action);
        }
        Ok(())
    }

    /// The programs that use a former name would get another app's values, or none.
    pub(super) fn check_former_name(&mut self, former: ConsumerRef) -> Result<(), Halt> {
        let Some(name) = self.before.read(key::FormerName { consumer: former.clone() })? else { return Ok(()) };
        let app = ConsumerRef { name, ..former.clone() };
        let action = format!("give up its former name {}", former.name);
        if !self.after.has(key::FormerName { consumer: former }) {
            self.add(self.list_of_consumer(&app)?, Kind::Ordinary, &format!("app {app}"), &action);
        }
        Ok(())
    }

    /// Other code can reveal what a Worker reads.
    pub(super) fn check_deployment(&mut self, account: AccountId, worker: WorkerName) -> Result<(), Halt> {
        let list_served = |view: &View<'_>| -> Result<Vec<_>, Halt> {
            let record = view.read(key::Worker { account, worker: worker.clone() })?;
            Ok(record
                .and_then(|record| record.deployments.into_iter().next())
                .map(|last| last.shares)
                .unwrap_or_default())
        };
        let served = list_served(self.after)?;
        if served == list_served(self.before)? {
            return Ok(());
        }

        let mut numbers = BTreeSet::new();
        for share in &served {
            let at = key::WorkerVersion { account, worker: worker.clone(), version: share.version };
            numbers.extend(self.after.read(at)?.map(|version| version.number.to_string()));
        }
        let action = match Vec::from_iter(numbers).join(" and ") {
            none if none.is_empty() => "delete it".to_owned(),
            numbers => format!("deploy version {numbers}"),
        };
        let environments = reach::list_of_worker(self.before, &ConsumerRef::worker(account, &worker))?;
        self.add(environments, Kind::Ordinary, &format!("worker {worker}"), &action);
        Ok(())
    }

    /// The next upload of a pipeline may inherit from this version.
    pub(super) fn check_upload(
        &mut self,
        account: AccountId,
        worker: WorkerName,
        version: WorkerVersionId,
    ) -> Result<(), Halt> {
        let Some(record) = self.after.read(key::WorkerVersion { account, worker: worker.clone(), version })? else {
            return Ok(());
        };
        let mut environments = reach::list_of_worker(self.before, &ConsumerRef::worker(account, &worker))?;
        for store in record.content.bound_stores() {
            environments.extend(reach::find_environment(self.after, account, store)?);
        }
        self.add(environments, Kind::Ordinary, &format!("worker {worker}"), "upload a version");
        Ok(())
    }

    /// A mount's version decides which paths Vault's clients can read.
    pub(super) fn check_vault_mounts(&mut self, account: AccountId) -> Result<(), Halt> {
        let after = self.after.read(key::VaultMounts { account })?.unwrap_or_default().mounts;
        let mut environments = Environments::from_iter(self.before.state.list_protections()?.into_keys());
        environments.retain(|environment| environment.account == account);

        for (path, version) in self.before.read(key::VaultMounts { account })?.unwrap_or_default().mounts {
            if after.get(&path) != Some(&version) {
                let action = if after.contains_key(&path) { "change its KV version" } else { "forget it" };
                self.add(environments.clone(), Kind::Ordinary, &format!("vault-mount {path}"), action);
            }
        }
        Ok(())
    }
}

fn is_provisional(view: &View<'_>, secret: SecretId, record: &SecretSummary) -> bool {
    record.candidate == Some(record.current) && view.has(key::Staged { secret })
}

/// For how long an account keeps deleted secrets, how many, and how many bytes of them.
fn read_retention(view: &View<'_>, account: AccountId) -> Result<[u64; 3], Halt> {
    let own = view.read(key::Limits { account: Some(account) })?.unwrap_or_default();
    let cluster = view.read(key::Limits { account: None })?.unwrap_or_default();
    let limits = view.state.combine_limits(&own, &cluster)?;
    Ok([limits.undelete_window_ms, limits.undelete_secrets.into(), limits.undelete_bytes])
}
