//! Deletion previews: how much of a deletion can be undone, and which previously deleted secrets it destroys.
//!
//! An account keeps its deleted secrets in a FIFO queue that is bounded by count and by bytes. Evicted secrets are
//! destroyed permanently, which users need to know before they delete.

use std::collections::VecDeque;

use types::{AccountId, SecretId, StoreId, ValueId};

use super::State;
use crate::{
    Feature, Prefix, RecordError, TypedKey, key,
    propagated::decode_content as decode,
    record::{DeletedRecord, SecretRecord},
};

/// The effect that a deletion would have.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DeletionPreview {
    /// How many secrets it would delete.
    pub secrets: usize,
    /// How many of the newly deleted secrets could be undeleted afterwards.
    pub kept: usize,
    /// How many previously deleted secrets would be destroyed to make room.
    pub displaced: usize,
}

/// A deleted secret in the simulated queue.
struct QueuedSecret {
    bytes: u64,
    can_undelete: bool,
}

/// Returns the part of a deleted secret that is kept, and the bytes of its sealed values. All versions are kept if they
/// fit into `bytes_max`. Otherwise only the current and the previous one are kept, or nothing if these do not fit
/// either.
pub(crate) fn trim_to_fit(
    record: &SecretRecord,
    bytes_max: u64,
    bytes_of: impl Fn(ValueId) -> u64,
) -> Option<(SecretRecord, u64)> {
    let mut secret = SecretRecord { deleting: false, ..record.clone() };
    let total = |secret: &SecretRecord| secret.versions.iter().map(|entry| bytes_of(entry.value_id)).sum::<u64>();

    let mut bytes = total(&secret);
    if bytes > bytes_max {
        secret.versions.retain(|entry| entry.version == record.current || Some(entry.version) == record.previous);
        secret.candidate = secret.candidate.filter(|candidate| secret.version(*candidate).is_some());
        bytes = total(&secret);
    }
    (bytes <= bytes_max).then_some((secret, bytes))
}

impl State {
    /// Computes what deleting these secrets would destroy permanently. `None` means the whole store. This reads
    /// everything that would be deleted, and all deleted secrets that the account keeps.
    pub fn preview_deletion(
        &self,
        account: AccountId,
        store: StoreId,
        secrets: Option<&[SecretId]>,
    ) -> Result<DeletionPreview, RecordError> {
        let limits = self.limits(account)?;
        let records = match secrets {
            Some(secrets) => {
                let found = secrets
                    .iter()
                    .map(|secret| Ok(self.secret_even_deleting(store, *secret)?.map(|record| (*secret, record))));
                found.filter_map(Result::transpose).collect::<Result<Vec<_>, RecordError>>()?
            }
            None => self.secrets_by_id(store)?,
        };
        let records: Vec<_> = records.into_iter().filter(|(_, record)| !record.deleting).collect();

        let undelete = if secrets.is_some() { Feature::SecretUndelete } else { Feature::StoreUndelete };
        if !self.supports(undelete)? || limits.undelete_window_ms == 0 || limits.undelete_secrets == 0 {
            return Ok(DeletionPreview { secrets: records.len(), ..DeletionPreview::default() });
        }

        // Load the account's queue, oldest first.
        let mut queue = VecDeque::new();
        for (key, _) in self.scan_control(&Prefix::deleted_of(account)) {
            let Ok(TypedKey::DeletedOf { store, secret, .. }) = key.decode() else { continue };
            if let Some(DeletedRecord { bytes, until, .. }) = self.read_control(key::Deleted { store, secret })? {
                queue.push_back(QueuedSecret { bytes, can_undelete: self.time < until });
            }
        }
        let mut held: u64 = queue.iter().map(|queued| queued.bytes).sum();
        let older = queue.len();

        // Simulate each deletion and the evictions that it causes.
        let mut evicted = 0;
        let mut preview = DeletionPreview { secrets: records.len(), ..DeletionPreview::default() };
        for (secret, record) in &records {
            let bytes_of = |value| {
                self.stored(&TypedKey::Value { secret: *secret, value }.encode()).map_or(0, |bytes| bytes.len() as u64)
            };
            let Some((_, bytes)) = trim_to_fit(record, limits.undelete_bytes, bytes_of) else { continue };
            queue.push_back(QueuedSecret { bytes, can_undelete: true });
            held += bytes;
            preview.kept += 1;

            while queue.len() > limits.undelete_secrets as usize || held > limits.undelete_bytes {
                let Some(QueuedSecret { bytes, can_undelete }) = queue.pop_front() else { break };
                held -= bytes;
                evicted += 1;
                if evicted > older {
                    preview.kept -= 1;
                } else if can_undelete {
                    preview.displaced += 1;
                }
            }
        }
        Ok(preview)
    }

    fn secrets_by_id(&self, store: StoreId) -> Result<Vec<(SecretId, SecretRecord)>, RecordError> {
        let all = Prefix::secrets(store);
        let found = self.scan(&all).filter_map(|(key, content)| match key.decode() {
            Ok(TypedKey::Secret { secret, .. }) => Some(decode(key, content).map(|record| (secret, record))),
            _ => None,
        });
        found.collect()
    }
}
