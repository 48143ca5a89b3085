//! Sets how many versions a store keeps.

use types::{AccountId, StoreId};

use super::{
    cascade,
    versions::{put_limit, read_limit},
};
use crate::{
    ReplyBody,
    apply::{Verdict, View, limits::check_version_limit},
    key,
    record::{JobKind, JobRecord, StoreRecord},
};

/// Changes a store's limit. A background job evicts the versions that do not fit into this command's change set.
pub(crate) fn set(view: &mut View<'_>, account: AccountId, store: StoreId, versions: u64) -> Verdict<ReplyBody> {
    let record = view.store(account, store)?;
    check_version_limit(versions)?;

    let before = read_limit(view, store)?;
    if versions != before {
        put_limit(view, store, versions);
        view.put(key::Store { store }, &StoreRecord { modified: view.time, ..record });
    }
    if versions <= before {
        cascade::begin_job(view, JobRecord { account, kind: JobKind::TrimVersions { store, after: None } })?;
    }
    Ok(ReplyBody::StoreEdited)
}
