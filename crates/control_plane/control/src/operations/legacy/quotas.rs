//! Quota changes before [`Feature::QuotaEdits`](state::Feature::QuotaEdits).

use state::{CommandBody, LimitsEdit, State};
use types::AccountId;

use crate::error::ApiError;

/// Builds a command that replaces the whole quota. Of two concurrent changes, the later one overwrites the other.
pub(crate) fn make_command(state: &State, account: AccountId, edit: &LimitsEdit) -> Result<CommandBody, ApiError> {
    let mut quota = state.quota(account)?;
    quota.stores = edit.stores.unwrap_or(quota.stores);
    quota.secrets = edit.secrets.unwrap_or(quota.secrets);
    quota.value_bytes = edit.value_bytes.unwrap_or(quota.value_bytes);
    Ok(CommandBody::SetQuota { account, quota: Some(quota) })
}
