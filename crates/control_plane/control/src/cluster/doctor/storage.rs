//! Finds the accounts that are running out of bytes.

use state::{RecordError, State, StorageUse, limits::PAGE_MAX, read_all_pages};
use types::sizes::{describe_use, is_nearly_full};
use wire::v1::FindingKind;

pub(super) fn list_findings(state: &State) -> Result<Vec<(FindingKind, String)>, RecordError> {
    let mut cases = Vec::new();

    for account in read_all_pages(|after| state.accounts(after, PAGE_MAX, |_| true)) {
        let (account, record) = account?;
        let StorageUse { bytes, max } = state.account_use(account)?;
        if is_nearly_full(bytes, max) {
            cases.push((FindingKind::StorageLow, format!("account {} uses {}", record.name, describe_use(bytes, max))));
        }
    }
    Ok(cases)
}
