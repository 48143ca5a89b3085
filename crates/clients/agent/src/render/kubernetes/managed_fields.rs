//! Kubernetes records which manager owns each field of an object. Server-side apply removes the fields that a manager
//! stops sending, unless another manager owns them too.
//!
//! That would keep a deleted value in two cases, so the records are corrected first:
//! - Version 0.3 created a Secret by apply, but updated it by merge patch. Kubernetes takes those for two managers.
//! - A key that had the same value before `render` wrote it, as after a migration or a restore, has two owners.

use std::collections::BTreeSet;

use serde::Deserialize;
use serde_json::{Map, Value, json};

pub(super) const MANAGER: &str = "cinnabar";

/// The entries of `metadata.managedFields`.
#[derive(Default, Deserialize)]
pub(super) struct ManagedFields(Vec<Value>);

impl ManagedFields {
    pub(super) fn list_own_keys(&self) -> BTreeSet<&str> {
        let data =
            self.0.iter().filter(|entry| is_own(entry)).filter_map(|entry| entry["fieldsV1"]["f:data"].as_object());
        data.flat_map(Map::keys).filter_map(|field| field.strip_prefix("f:")).collect()
    }

    /// Returns the entries with which an apply removes the keys `removed`, or `None` if these entries do.
    pub(super) fn prepare_removal(&self, removed: &[&String]) -> Option<Vec<Value>> {
        let (own, mut entries): (Vec<_>, Vec<_>) = self.0.iter().cloned().partition(is_own);

        let mut has_changed = false;
        for data in entries.iter_mut().filter_map(|entry| entry.pointer_mut("/fieldsV1/f:data")?.as_object_mut()) {
            for key in removed {
                has_changed |= data.remove(&format!("f:{key}")).is_some();
            }
        }

        match own.iter().find(|entry| entry["operation"] == "Update") {
            Some(update) => entries.push(merge_for_apply(update.clone(), &own)),
            None if has_changed => entries.extend(own),
            None => return None,
        }
        Some(entries)
    }
}

fn merge_for_apply(mut merged: Value, own: &[Value]) -> Value {
    let mut fields = json!({});
    for entry in own {
        add_fields(&mut fields, &entry["fieldsV1"]);
    }
    merged["operation"] = "Apply".into();
    merged["fieldsV1"] = fields;
    merged
}

fn is_own(entry: &Value) -> bool {
    entry["manager"] == MANAGER
}

/// Leaves out `.`, which claims a whole map, such as all of `data`.
fn add_fields(all: &mut Value, more: &Value) {
    for (name, inner) in more.as_object().into_iter().flatten().filter(|(name, _)| *name != ".") {
        if all[name].is_null() {
            all[name] = json!({});
        }
        add_fields(&mut all[name], inner);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(manager: &str, operation: &str, data: &Value) -> Value {
        json!({"manager": manager, "operation": operation, "fieldsV1": {"f:data": data}})
    }

    #[test]
    fn keys_from_merge_patches_become_applied_keys() {
        let foreign = entry("kubectl-patch", "Update", &json!({"f:generated": {}}));
        let fields = ManagedFields(vec![
            entry(MANAGER, "Apply", &json!({"f:A": {}})),
            foreign.clone(),
            entry(MANAGER, "Update", &json!({".": {}, "f:B": {}})),
        ]);
        assert_eq!(fields.list_own_keys(), ["A", "B"].into());

        let merged = fields.prepare_removal(&[]).unwrap();
        assert_eq!(merged, [foreign, entry(MANAGER, "Apply", &json!({"f:A": {}, "f:B": {}}))]);
        assert_eq!(ManagedFields(merged).prepare_removal(&[]), None);
    }

    #[test]
    fn removed_key_loses_its_earlier_owner() {
        let own = entry(MANAGER, "Apply", &json!({"f:A": {}}));
        let fields = ManagedFields(vec![entry("velero", "Update", &json!({"f:A": {}, "f:B": {}})), own.clone()]);

        assert_eq!(fields.prepare_removal(&[]), None);
        let corrected = fields.prepare_removal(&[&"A".to_owned()]).unwrap();
        assert_eq!(corrected, [entry("velero", "Update", &json!({"f:B": {}})), own]);
    }
}
