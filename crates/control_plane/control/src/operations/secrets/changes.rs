//! Describes a recorded change, for a history and for a plan.

use state::{
    GrantScope, Right, State,
    record::{ChangeRecord, ChangedSecret, SecretRecord, Served},
};
use types::{AccountId, Scope, SecretId, StoreId, Version};
use wire::v1::{self, ChangeAction};

use crate::{core::Core, error::ApiError, keys, request::caller::Caller};

/// With two such values for each of 1,000 secrets, a response still fits into one gRPC message.
const VALUE_BYTES_SHOWN: usize = 1024;

/// The changes to one store, as one caller may see them.
pub(crate) struct ChangeView<'a> {
    pub(crate) core: &'a Core,
    pub(crate) caller: &'a Caller,
    pub(crate) account: AccountId,
    pub(crate) store: StoreId,
    /// Where to look for names and versions, newest first. A plan also needs the state before it, because it may evict
    /// a version.
    pub(crate) states: &'a [&'a State],
}

impl ChangeView<'_> {
    /// Returns the rows, sorted by name.
    pub(crate) fn describe(&self, change: &ChangeRecord) -> Result<Vec<v1::SecretChange>, ApiError> {
        let rows = change.secrets.iter().map(|secret| self.describe_secret(secret));
        let mut rows = rows.collect::<Result<Vec<_>, _>>()?;
        rows.sort_by(|one, other| one.name.cmp(&other.name));
        Ok(rows)
    }

    fn describe_secret(&self, changed: &ChangedSecret) -> Result<v1::SecretChange, ApiError> {
        let ChangedSecret { id, before, after, is_staged, .. } = *changed;
        let action = match (before, after) {
            (None, _) => ChangeAction::Added,
            (_, None) => ChangeAction::Removed,
            _ => ChangeAction::Changed,
        };
        let mut row = v1::SecretChange {
            name: self.find_name(changed)?,
            action: action.into(),
            old_version: before.map_or(0, |served| served.version.get()),
            new_version: after.map_or(0, |served| served.version.get()),
            plain: self.states.iter().any(|state| state.is_plain(id)),
            staged: is_staged,
            ..Default::default()
        };

        if let (Some(before), Some(after)) = (before, after)
            && before.scopes != after.scopes
        {
            row.old_scopes = Some(self.list_scopes(before)?);
            row.new_scopes = Some(self.list_scopes(after)?);
        }
        if row.plain {
            row.old_value = before.and_then(|served| self.read_plain(id, served.version));
            row.new_value = after.and_then(|served| self.read_plain(id, served.version));
        }
        for value in [&mut row.old_value, &mut row.new_value].into_iter().flatten() {
            row.values_cut |= value.len() > VALUE_BYTES_SHOWN;
            value.truncate(VALUE_BYTES_SHOWN);
        }
        Ok(row)
    }

    fn find_name(&self, changed: &ChangedSecret) -> Result<String, ApiError> {
        if let Some(name) = &changed.deleted_name {
            return Ok(name.to_string());
        }
        for state in self.states {
            if let Some(record) = state.secret_even_deleted(self.store, changed.id)? {
                return Ok(record.name.into());
            }
        }

        // The secret was destroyed, so only the change that deleted it has its name.
        let state = self.states[0];
        for position in state.list_changes(self.store).into_iter().rev() {
            let later = state.change(self.store, position)?.into_iter().flat_map(|change| change.secrets);
            if let Some(name) = later.filter(|later| later.id == changed.id).find_map(|later| later.deleted_name) {
                return Ok(name.into());
            }
        }
        Ok(String::new())
    }

    fn list_scopes(&self, served: Served) -> Result<v1::ScopeList, ApiError> {
        let of_store = self.states[0].scopes_of_store(self.store)?;
        let scopes = served.scopes.within(of_store).iter().map(Scope::name).map(str::to_owned).collect();
        Ok(v1::ScopeList { scopes })
    }

    /// Somebody may have overwritten a secret that was pasted into a plain variable. So only those who could make an
    /// old version current again see it.
    fn read_plain(&self, id: SecretId, version: Version) -> Option<Vec<u8>> {
        let is_admin = self.caller.has_role(Right::ManageSecrets, GrantScope::Store(self.account, self.store));
        self.states.iter().find_map(|state| {
            let record = state.secret_even_deleted(self.store, id).ok()??;
            let is_current = (record.current == version || record.candidate == Some(version))
                && state.secret(self.store, id).ok()?.is_some();
            if is_admin || is_current { self.open_version(state, id, &record, version) } else { None }
        })
    }

    fn open_version(&self, state: &State, id: SecretId, record: &SecretRecord, version: Version) -> Option<Vec<u8>> {
        let entry = state.version(id, record, version).ok()??;
        let value_id = entry.value_id;
        let sealed = state.value(id, &entry).ok()?.or(state.deleted_value(id, value_id).ok()?)?;
        let value = keys::open_sealed(&self.core.ring, state, record, value_id, &sealed).ok()?;
        Some(value.expose().to_vec())
    }
}
