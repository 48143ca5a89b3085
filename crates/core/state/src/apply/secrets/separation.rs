//! Gives each version of the existing secrets a record of its own, when the cluster reaches feature level 12.
//!
//! A background job converts the secrets in the order of their keys. Each secret is converted in one change set, and
//! readers and writers accept both forms, so nothing waits for the job. Etags, tags and times stay as they are.

use types::{AccountId, SecretId, StoreId};

use crate::{
    JobId, Keyspace, Prefix, TypedKey,
    apply::{Halt, View},
    key::{self, RecordKey},
    limits::{CHANGE_SET_BYTES_MAX, CHANGES_MAX, RECORD_BYTES_MAX, RECORD_OVERHEAD_BYTES, STEP_CHANGES_MAX},
    propagated::decode_content,
    record::{JobKind, JobRecord, SecretRecord},
};

/// A step ends before it moves more than this, so that writes and edges never wait long behind it.
const STEP_BYTES_MAX: usize = 1 << 20;

/// The size of a conversion in a change set.
#[derive(Clone, Copy, Default)]
struct Work {
    changes: usize,
    bytes: usize,
}

impl Work {
    const fn exceeds(self, changes: usize, bytes: usize) -> bool {
        self.changes > changes || self.bytes > bytes
    }
}

/// Starts the job, unless no secret has the older form.
pub(crate) fn start(view: &mut View<'_>) -> Result<(), Halt> {
    for (key, content) in view.state.scan(&Prefix::keyspace(Keyspace::Secret)) {
        if !decode_content::<SecretRecord>(key, content)?.has_separate_versions() {
            let kind = JobKind::SeparateVersions { after: None };
            let job = JobRecord { account: AccountId::from_bytes(Default::default()), kind };
            view.put(key::Job { job: JobId::new(view.index) }, &job);
            break;
        }
    }
    Ok(())
}

/// Runs one step of the job. Returns the remaining work.
pub(super) fn step(view: &mut View<'_>, mut after: Option<(StoreId, SecretId)>) -> Result<Option<JobKind>, Halt> {
    let all = Prefix::keyspace(Keyspace::Secret);
    let last = after.map(|(store, secret)| key::Secret { store, secret }.encode());
    let mut done = Work::default();

    for (key, content) in view.state.scan_after(&all, last.as_ref()) {
        let Ok(TypedKey::Secret { store, secret }) = key.decode() else { continue };
        let record: SecretRecord = decode_content(key, content)?;
        let work = measure(view, secret, &record)?;

        let total = Work { changes: done.changes + work.changes, bytes: done.bytes + work.bytes };
        if done.changes > 0 && total.exceeds(STEP_CHANGES_MAX, STEP_BYTES_MAX) {
            return Ok(Some(JobKind::SeparateVersions { after }));
        }

        if can_convert(view, secret, &record, work) {
            convert(view, secret, record)?;
        }
        done = total;
        after = Some((store, secret));
    }
    Ok(None)
}

fn measure(view: &View<'_>, secret: SecretId, record: &SecretRecord) -> Result<Work, Halt> {
    let mut work = Work { changes: 1, bytes: 0 };
    if record.has_separate_versions() {
        return Ok(work);
    }

    for entry in &record.inline_versions {
        work.changes += 2;
        work.bytes += view.stored_value(secret, entry)?.map_or(0, <[u8]>::len) + RECORD_OVERHEAD_BYTES as usize;
    }
    Ok(work)
}

/// A secret keeps the older form if the versions that a Worker pins make it too large for one change set, or if a secret
/// in another store has the same id.
fn can_convert(view: &View<'_>, secret: SecretId, record: &SecretRecord, work: Work) -> bool {
    !record.has_separate_versions()
        && !work.exceeds(CHANGES_MAX, CHANGE_SET_BYTES_MAX - RECORD_BYTES_MAX)
        && view.scan_propagated(&Prefix::values(secret)).count() == record.count_versions()
}

fn convert(view: &mut View<'_>, secret: SecretId, old: SecretRecord) -> Result<(), Halt> {
    let mut new = old.clone();
    new.extras.version_count = Some(old.inline_versions.len() as u32);
    for entry in &old.inline_versions {
        let from = key::Value { secret, slot: old.slot_of(entry) };
        view.copy_value(&from.clone().encode(), secret, &new, entry);
        view.delete(from);
    }

    // `put_secret` would change the etag.
    view.update_inline_versions(secret, &mut new)?;
    view.put(key::Secret { store: new.store, secret }, &new);
    Ok(())
}
