//! Queries for worker data that only control nodes hold: limits, sizes, and secret ownership.

use std::collections::BTreeSet;

use types::{AccountId, ConsumerRef, SecretId, Version, WorkerName, WorkerVersionId};

use super::State;
use crate::{
    Feature, Prefix, RecordError, key,
    limits::SCRIPT_QUOTA_DEFAULT,
    propagated::decode_content as decode,
    record::{ReplacedVersion, WorkerLimitsRecord, WorkerUsageRecord, WorkerVersionRecord},
};

impl State {
    /// The version of a worker that the next upload builds on: the one that was uploaded last.
    pub fn newest_worker_version(
        &self,
        account: AccountId,
        worker: &WorkerName,
    ) -> Result<Option<(WorkerVersionId, WorkerVersionRecord)>, RecordError> {
        let versions = self.worker_versions(account, worker)?;
        let usage = self.read_control(key::WorkerUsage { account, worker: worker.clone() })?;
        let returned = match usage {
            Some(usage) => usage.returned_to,
            None => self.worker(account, worker)?.and_then(|record| record.find_returned_version(&versions)),
        };
        Ok(versions.into_iter().max_by_key(|(id, record)| (Some(*id) == returned, record.number)))
    }

    /// An account's upload limits.
    pub fn worker_limits(&self, account: AccountId) -> Result<WorkerLimitsRecord, RecordError> {
        Ok(self.read_control(key::WorkerLimits { account })?.unwrap_or_default())
    }

    /// The maximum total size of an account's scripts.
    pub fn script_quota(&self, account: AccountId) -> Result<u64, RecordError> {
        Ok(self.read_control(key::ScriptQuota { account })?.unwrap_or(SCRIPT_QUOTA_DEFAULT))
    }

    /// Adds up the bytes that the workers of an account hold.
    pub fn worker_usage(&self, account: AccountId) -> Result<WorkerUsageRecord, RecordError> {
        let mut sum = WorkerUsageRecord::default();
        for (key, content) in self.scan_control(&Prefix::worker_usages(account)) {
            let usage: WorkerUsageRecord = decode(key, content)?;
            sum.script_bytes += usage.script_bytes;
            sum.secret_bytes += usage.secret_bytes;
        }
        Ok(sum)
    }

    /// The worker that a secret belongs to; `None` for an ordinary secret.
    pub fn secret_owner(&self, secret: SecretId) -> Result<Option<WorkerName>, RecordError> {
        self.read_control(key::SecretOwner { secret })
    }

    /// The versions of a secret that its worker's kept versions refer to. Empty for an ordinary secret.
    pub fn values_needed_by_worker(
        &self,
        account: AccountId,
        secret: SecretId,
    ) -> Result<BTreeSet<Version>, RecordError> {
        let Some(owner) = self.secret_owner(secret)? else { return Ok(BTreeSet::new()) };
        let versions = self.worker_versions(account, &owner)?;
        let named = versions.iter().flat_map(|(_, version)| version.content.own_values());
        Ok(named.filter_map(|(_, (_, id, value))| (id == secret).then_some(value)).collect())
    }

    /// Finds the replaced worker version whose identity is `consumer`. Always `None` below feature level 8, where such
    /// consumers are treated like any other.
    pub(crate) fn replaced_version(&self, consumer: &ConsumerRef) -> Result<Option<ReplacedVersion>, RecordError> {
        let Some((worker, version)) = consumer.split_worker_version() else { return Ok(None) };
        match self.worker(consumer.account, &worker)? {
            Some(record) if self.supports(Feature::WorkerVersionRetirement)? => {
                let serving = self.worker_serving(consumer.account, &worker, &record)?;
                Ok(serving.replaced.into_iter().find(|old| old.version == version))
            }
            _ => Ok(None),
        }
    }
}
