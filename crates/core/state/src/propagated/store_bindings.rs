//! An index of the bindings to whole stores. A consumer has few of them, but may have a thousand to single secrets.
//!
//! It is derived from the records, and is not stored. An edge has none, because its bindings are on disk.

use types::{BindingName, ConsumerRef, StoreId, StoreName};

use super::{Propagated, RecordError, decode_content};
use crate::{
    Content, Key, Keyspace, Prefix, TypedKey,
    map::{Keyspaces, Records},
    record::{BindingRecord, BindingTarget},
};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoreBinding {
    pub name: BindingName,
    pub store: StoreId,
    /// The name that the store had when it was bound.
    pub store_name: StoreName,
}

/// A record that cannot be decoded is included, so that reading it reports the error.
fn is_indexed(binding: &Content) -> bool {
    !matches!(decode_content(binding.key(), binding), Ok(BindingRecord { target: BindingTarget::Secret { .. }, .. }))
}

#[derive(Clone, Default)]
pub(super) struct StoreBindings(Records);

impl StoreBindings {
    pub(super) fn from_records(records: &Keyspaces) -> Self {
        let all = records.tree_for(&[Keyspace::Binding.number()]).iter().map(|(_, binding)| binding);
        let indexed: Vec<Content> = all.filter(|binding| is_indexed(binding)).cloned().collect();
        Self(Records::from_sorted(indexed.into_iter()))
    }

    pub(super) fn change(&mut self, key: &Key, binding: Option<&Content>) {
        match binding.filter(|binding| is_indexed(binding)) {
            Some(binding) => self.0.insert(binding.clone()),
            None => drop(self.0.remove(key)),
        }
    }
}

impl Propagated {
    /// Lists a consumer's bindings to whole stores, by name.
    pub fn list_store_bindings(&self, consumer: &ConsumerRef) -> Result<Vec<StoreBinding>, RecordError> {
        let to_store = |(name, target)| match target {
            BindingTarget::Store { store, name: store_name } => Some(StoreBinding { name, store, store_name }),
            BindingTarget::Secret { .. } => None,
        };
        if self.stack().is_some() {
            return Ok(self.list_binding_targets(consumer)?.into_iter().filter_map(to_store).collect());
        }

        let mut found = Vec::new();
        for (key, content) in self.store_bindings.0.scan(Prefix::bindings(consumer).as_bytes(), None) {
            if let Ok(TypedKey::Binding { name, .. }) = key.decode() {
                found.extend(to_store((name, decode_content::<BindingRecord>(key, content)?.target)));
            }
        }
        Ok(found)
    }
}
