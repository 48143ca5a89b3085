//! Chooses the store for per-Worker secrets, and detects writes to them that would have no effect. A worker version pins the values of its own secrets,
//! and ignores the store's current version. A direct write to the store would therefore report success without changing
//! what the worker reads.

use types::{
    AccountId, ConsumerKind, ConsumerName, ConsumerRef, EnvironmentName, SecretId, SecretName, StoreId, StoreName,
    Version, WorkerName, WorkerVersionId,
};

use super::State;
use crate::{
    CommandBody, Reason, RecordError,
    record::{BoundTo, OWN_SECRETS_STORE, Place, WorkerContent, WorkerTarget},
    target::{SecretEffect, Target},
};

/// The store for a Worker's own secrets.
pub struct OwnStore {
    /// `None` until an upload creates it.
    pub id: Option<StoreId>,
    pub name: StoreName,
    pub place: Place,
}

impl State {
    /// Returns a rejection reason if the command writes a per-Worker secret directly, so that its worker would not see
    /// the change.
    pub fn check_own_secret_write(&self, body: &CommandBody) -> Result<Option<Reason>, RecordError> {
        if let CommandBody::SetDefaultPlan { store, plan, .. } = body
            && !plan.stages.is_empty()
            && self.holds_own_secrets(*store)?
        {
            return Ok(Some(Reason::OwnSecretsNotStaged));
        }

        let Target::Secrets(secrets) = body.target() else { return Ok(None) };
        let is_direct_write = match secrets.effect {
            SecretEffect::Write | SecretEffect::Repoint => true,
            SecretEffect::Rotate
            | SecretEffect::Edit
            | SecretEffect::Delete
            | SecretEffect::Destroy
            | SecretEffect::Maintain => false,
        };
        if !is_direct_write || !self.holds_own_secrets(secrets.store)? {
            return Ok(None);
        }

        let mut written: Vec<_> = secrets.created().map(|item| (item.id, item.name.clone())).collect();
        for secret in secrets.existing() {
            written.extend(self.secret(secrets.store, secret)?.map(|record| (secret, record.name)));
        }
        written.iter().find_map(|(secret, name)| self.find_pin(secrets.account, *secret, name).transpose()).transpose()
    }

    pub(crate) fn holds_own_secrets(&self, store: StoreId) -> Result<bool, RecordError> {
        let Some(record) = self.store(store)? else { return Ok(false) };
        Ok(match record.name.as_str().strip_prefix(OWN_SECRETS_STORE) {
            Some("") => true,
            Some(suffix) => self.environment_of_store(store)?.is_some_and(|own| suffix == format!("-{own}")),
            None => false,
        })
    }

    /// Ignores a label.
    pub fn environment_of_store(&self, store: StoreId) -> Result<Option<EnvironmentName>, RecordError> {
        let (Some(record), Some(name)) = (self.store(store)?, self.place_of_store(store)?.environment) else {
            return Ok(None);
        };
        Ok(self.domain_of_environment(record.account, &name)?.map(|_| name))
    }

    /// Chooses the store for the own secrets of a Worker that gets this content.
    ///
    /// The Worker's environment is that of the app with its name. Otherwise it is that of its present secrets, so that a
    /// wrong or missing binding does not send them to other edges. Otherwise it is that of the stores that it binds.
    pub fn choose_own_store(
        &self,
        account: AccountId,
        worker: &WorkerName,
        content: &WorkerContent,
    ) -> Result<Result<OwnStore, Reason>, RecordError> {
        let consumer =
            ConsumerName::new(worker.as_str()).map(|name| ConsumerRef { account, kind: ConsumerKind::Worker, name });
        let app = consumer.ok().map(|consumer| self.app(&consumer)).transpose()?.flatten().map(|app| app.store);
        let present = self.find_present_store(account, worker)?;
        let bound = content.bindings.iter().filter_map(|binding| match binding.target {
            WorkerTarget::Secret { store, .. } => Some(store),
            _ => None,
        });

        let mut stores = app.into_iter().chain(present).chain(bound);
        let environment = stores.find_map(|store| self.environment_of_store(store).transpose()).transpose()?;
        if environment.is_none() && app.is_none() && present.is_none() && self.has_environments(account) {
            return Ok(Err(Reason::WorkerNeedsEnvironment { worker: worker.clone() }));
        }
        self.find_own_store(account, environment)
    }

    /// The store that has a Worker's own secrets now.
    pub(crate) fn find_present_store(
        &self,
        account: AccountId,
        worker: &WorkerName,
    ) -> Result<Option<StoreId>, RecordError> {
        let newest = self.newest_worker_version(account, worker)?;
        Ok(newest.and_then(|(_, newest)| newest.content.own_values().next().map(|(_, (store, ..))| store)))
    }

    fn find_own_store(
        &self,
        account: AccountId,
        environment: Option<EnvironmentName>,
    ) -> Result<Result<OwnStore, Reason>, RecordError> {
        let suffix = environment.as_ref().map(|name| format!("-{name}")).unwrap_or_default();
        for name in [OWN_SECRETS_STORE.to_owned(), format!("{OWN_SECRETS_STORE}{suffix}")] {
            let Ok(name) = StoreName::new(name) else { continue };
            let id = self.store_id(account, &name)?;
            let fits = match id {
                Some(store) => environment.is_none() || self.environment_of_store(store)? == environment,
                None => name.as_str().strip_prefix(OWN_SECRETS_STORE) == Some(&suffix),
            };
            if fits {
                return Ok(Ok(OwnStore { id, name, place: Place { project: None, environment } }));
            }
        }
        Ok(Err(Reason::OwnStoreElsewhere { store: format!("{OWN_SECRETS_STORE}{suffix}") }))
    }

    /// Returns a rejection reason if a worker is pinned to a version of this secret. The worker's serving versions and
    /// its newest version are checked. A force-deleted secret has no owner record, so the worker is then taken from the
    /// secret's name, `WORKER--BINDING`.
    fn find_pin(&self, account: AccountId, secret: SecretId, name: &SecretName) -> Result<Option<Reason>, RecordError> {
        let (prefix, suffix) = name.as_str().rsplit_once("--").unwrap_or_default();
        let Some(worker) = self.secret_owner(secret)?.or(WorkerName::new(prefix).ok()) else { return Ok(None) };
        let Some(record) = self.worker(account, &worker)? else { return Ok(None) };

        let replaced = self.worker_serving(account, &worker, &record)?.replaced;
        let serving =
            record.deployed().chain(replaced.iter().filter(|old| !old.is_drained(self.time)).map(|old| old.version));
        for version in serving.chain(self.newest_worker_version(account, &worker)?.map(|(newest, _)| newest)) {
            let Some(version) = self.worker_version(account, &worker, version)? else { continue };
            if let Some((binding, _)) =
                version.content.own_values().find(|(binding, (_, id, _))| *id == secret || *binding == suffix)
            {
                return Ok(Some(Reason::OwnSecretPinned { secret: name.clone(), worker, binding: binding.to_owned() }));
            }
        }
        Ok(None)
    }

    /// Lists the versions of a secret that running workers use. A replaced worker version counts as running if it still
    /// serves because its successor fails to start, or if `is_running` returns true for it.
    pub fn list_pinned_values(
        &self,
        store: StoreId,
        secret: SecretId,
        is_running: impl Fn(WorkerVersionId) -> bool,
    ) -> Result<Vec<Version>, RecordError> {
        if !self.holds_own_secrets(store)? {
            return Ok(Vec::new());
        }

        let mut pinned = Vec::new();
        for (consumer, _) in self.bound_by(BoundTo::Secret(secret)) {
            if let Some((worker, version)) = consumer.split_worker_version()
                && self.replaced_version(&consumer)?.is_none_or(|old| old.is_still_served || is_running(version))
                && let Some(record) = self.worker_version(consumer.account, &worker, version)?
            {
                pinned.extend(
                    record.content.own_values().filter_map(|(_, (_, id, value))| (id == secret).then_some(value)),
                );
            }
        }
        Ok(pinned)
    }
}
