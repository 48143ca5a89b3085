//! Reads what only control nodes know about workers: limits, sizes, and which worker needs which secret.

use std::collections::BTreeSet;

use types::{AccountId, ConsumerRef, SecretId, Version, WorkerName, WorkerVersionId};

use super::State;
use crate::{
    Feature, Prefix, RecordError, key,
    limits::SCRIPT_QUOTA_USUAL,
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

    /// Returns what an account may upload.
    pub fn worker_limits(&self, account: AccountId) -> Result<WorkerLimitsRecord, RecordError> {
        Ok(self.read_control(key::WorkerLimits { account })?.unwrap_or_default())
    }

    /// The most bytes of all scripts of an account.
    pub fn script_quota(&self, account: AccountId) -> Result<u64, RecordError> {
        Ok(self.read_control(key::ScriptQuota { account })?.unwrap_or(SCRIPT_QUOTA_USUAL))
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

    /// The versions of a secret's value that kept versions of its worker name. An ordinary secret has none.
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

    /// The replaced version whose identity this consumer is, if it is one. Below level 8, such consumers count like all
    /// others.
    pub(crate) fn replaced_version(&self, consumer: &ConsumerRef) -> Result<Option<ReplacedVersion>, RecordError> {
        let Some((worker, version)) = consumer.split_worker_version() else { return Ok(None) };
        match self.worker(consumer.account, &worker)? {
            Some(record) if self.supports(Feature::WorkerVersionRetirement)? => Ok(self
                .worker_serving(consumer.account, &worker, &record)?
                .replaced
                .into_iter()
                .find(|old| old.version == version)),
            _ => Ok(None),
        }
    }
}
