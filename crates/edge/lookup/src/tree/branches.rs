//! A consumer's bindings, sorted by their Vault paths. Building this index reads every binding, so it is cached until a
//! binding, a bound store or the account's mounts change. It says nothing about secrets, which change far more often.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use parking_lot::RwLock;
use state::{
    Basis, Propagated,
    limits::PAGE_MAX,
    record::{BindingTarget, StoreRecord},
};
use types::{
    BindingName, ConsumerName, ConsumerRef, SecretId, SecretName, StoreId,
    vault_path::{self, KvVersion},
};

use crate::LookupError;

/// A binding's location in the tree.
pub(super) struct Branch {
    pub(super) binding: BindingName,
    pub(super) store: StoreId,
    /// The path of the bound secret, or else of the store.
    pub(super) path: String,
    directory_bytes: usize,
    /// Set if the binding is to a single secret, which may have been deleted since.
    pub(super) secret: Option<(SecretId, SecretName)>,
}

impl Branch {
    fn new(binding: &BindingName, target: &BindingTarget, store_name: &str) -> Self {
        let directory = vault_path::from_name(store_name);
        let directory_bytes = directory.len();
        let (path, secret) = match target {
            BindingTarget::Store { .. } => (directory, None),
            BindingTarget::Secret { secret, name, .. } => {
                (format!("{directory}/{}", vault_path::from_name(name.as_str())), Some((*secret, name.clone())))
            }
        };
        Self { binding: binding.clone(), store: target.store(), path, directory_bytes, secret }
    }

    /// The path of the store.
    pub(super) fn directory(&self) -> &str {
        &self.path[..self.directory_bytes]
    }
}

#[derive(Default)]
pub(super) struct Branches {
    /// Sorted by path, and then by the binding's name.
    pub(super) all: Vec<Branch>,
    /// Bindings to deleted stores. They have no path in the tree, because an edge does not know a deleted store's name.
    pub(super) dangling: Vec<BindingName>,
    pub(super) mounts: BTreeMap<String, KvVersion>,
}

impl Branches {
    /// Leaves out the bindings that a `newer` state has removed. The store of a renamed app also has its former paths.
    pub(super) fn read(
        state: &Propagated,
        newer: Option<&Propagated>,
        consumer: &ConsumerRef,
        renames: &[(ConsumerRef, ConsumerName)],
    ) -> Result<Self, LookupError> {
        let mounts = state.vault_mounts(consumer.account)?.unwrap_or_default().mounts;
        let mut branches = Self { mounts, ..Self::default() };

        for found in state::read_all_pages(|after| state.bindings(consumer, after, PAGE_MAX, |_| true)) {
            let (binding, record) = found?;
            if let Some(newer) = newer
                && newer.binding(consumer, &binding)?.is_none()
            {
                continue;
            }

            let store = record.target.store();
            let Some(StoreRecord { name, .. }) = state.store(store)? else {
                branches.dangling.push(binding);
                continue;
            };

            branches.all.push(Branch::new(&binding, &record.target, name.as_str()));
            for (former, _) in renames.iter().filter(|(_, present)| present.as_str() == name.as_str()) {
                if state.find_renamed_store(consumer.account, former.name.as_str())? == Some(store) {
                    branches.all.push(Branch::new(&binding, &record.target, former.name.as_str()));
                }
            }
        }

        branches.all.sort_by(|one, other| one.path.cmp(&other.path));
        Ok(branches)
    }

    fn list_at<'a>(&'a self, path: &str) -> &'a [Branch] {
        let from_path = &self.all[self.all.partition_point(|branch| branch.path.as_str() < path)..];
        &from_path[..from_path.iter().take_while(|branch| branch.path == path).count()]
    }

    /// Selects the binding for `path`: the one to that exact secret, or else the deepest bound store. A binding to a
    /// deleted secret must not hide a binding to a new secret of the same name.
    pub(super) fn select(&self, path: &str, exists: impl Fn(&Branch) -> bool) -> Option<&Branch> {
        let secrets = self.list_at(path).iter().filter(|branch| branch.secret.is_some());
        let directories = path.match_indices('/').map(|(index, _)| &path[..index]);
        let stores = directories.flat_map(|directory| self.list_at(directory)).filter(|branch| branch.secret.is_none());

        secrets.chain(stores).max_by_key(|branch| {
            let exists = exists(branch);
            (exists && branch.secret.is_some(), branch.directory_bytes, exists)
        })
    }
}

/// The index of each consumer that has recently used Vault's API.
#[derive(Default)]
pub(crate) struct BranchCache(RwLock<HashMap<ConsumerRef, (Basis, Arc<Branches>)>>);

impl BranchCache {
    pub(super) fn find(&self, state: &Propagated, consumer: &ConsumerRef) -> Option<Arc<Branches>> {
        let cache = self.0.read();
        let (basis, branches) = cache.get(consumer)?;
        state.is_unchanged_since(basis).then(|| Arc::clone(branches))
    }

    pub(super) fn find_or_read(
        &self,
        state: &Propagated,
        consumer: &ConsumerRef,
    ) -> Result<Arc<Branches>, LookupError> {
        if let Some(branches) = self.find(state, consumer) {
            return Ok(branches);
        }

        // A basis cannot cover this scan, and need not: a rename also changes the store's record.
        let renames = state.list_renames(consumer.account)?;
        let (branches, basis) = state.with_basis(|| Branches::read(state, None, consumer, &renames));
        let branches = Arc::new(branches?);
        if let Some(basis) = basis {
            self.0.write().insert(consumer.clone(), (basis, Arc::clone(&branches)));
        }
        Ok(branches)
    }

    /// Frees the memory of all indexes. Those that are in use are built again by their next read.
    pub(crate) fn clear(&self) {
        let indexes = std::mem::take(&mut *self.0.write());
        drop(indexes);
    }
}
