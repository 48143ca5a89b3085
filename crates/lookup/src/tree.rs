//! Shows a consumer's secrets as a tree of paths, for Vault's clients. A store is a directory: the secret `prod--db` in
//! the store `secret--shop` has the path `secret/shop/prod/db` ([`vault_path`]).
//!
//! **Invariants**
//! 1. All paths outside the caller's bindings get the same denial, whether they exist or not.
//! 2. A path selects one binding: the one to that very secret, or else the deepest bound store. There is no fallback to
//!    another store.
//! 3. The ordinary lookup decides the read, in the same state in which the binding was selected.
//! 4. A secret that exists in an unbound store, or lacks the caller's scope, is reported as denied. If it were reported
//!    as absent, a client would start without the secret, or delete its own copy.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use state::{
    limits::PAGE_MAX,
    record::{BindingTarget, StoreRecord},
};
use types::{
    BindingName, ConsumerRef, Scope, SecretName, StoreId, StoreName, UnixMillis, Version, name_store_binding,
    vault_path::{self, strip_directory},
};

use crate::{
    Caller, FreshnessTarget, Lookup, LookupError, LookupTarget, OpenedValue, Query, VersionChoice,
    prepare::{check_permission, choose_version},
    serving::View,
};

/// The Vault-style paths that one caller can see in one state of the replica.
pub struct Tree<'a> {
    lookup: &'a Lookup,
    view: &'a View,
    caller: &'a Caller,
    consumer: ConsumerRef,
    branches: Vec<Branch>,
    /// Bindings to deleted stores. They have no path in the tree, because an edge does not know a deleted store's name.
    dangling: Vec<BindingName>,
}

/// A binding's location in the tree.
struct Branch {
    binding: BindingName,
    store: StoreId,
    directory: String,
    /// Set if the binding is to a single secret.
    secret: Option<BoundSecret>,
    /// False if the bound secret was deleted. Such a binding must not hide a binding to a new secret of the same name.
    exists: bool,
}

struct BoundSecret {
    name: SecretName,
    /// The path within the store.
    path: String,
}

/// The versions of a secret that this node serves.
pub struct History {
    pub current: Version,
    pub created: UnixMillis,
    pub versions: BTreeMap<Version, UnixMillis>,
}

impl Lookup {
    /// Runs `work` on a thread that may block, because it reads all of the caller's bindings, and perhaps a whole
    /// store.
    pub async fn with_tree<T: Send + 'static>(
        self: &Arc<Self>,
        caller: Caller,
        work: impl FnOnce(&Tree<'_>) -> Result<T, LookupError> + Send + 'static,
    ) -> Result<T, LookupError> {
        let run = move |lookup: &Self| {
            let consumer = lookup.identify_if_serving(&caller)?;
            let view = lookup.serving().view().clone().ok_or(LookupError::NotSynced)?;
            let (branches, dangling) = list_branches(&view, &consumer)?;
            work(&Tree { lookup, view: &view, caller: &caller, consumer, branches, dangling })
        };
        self.run_blocking(1, run).await?
    }
}

fn list_branches(view: &View, consumer: &ConsumerRef) -> Result<(Vec<Branch>, Vec<BindingName>), LookupError> {
    let state = &view.state;
    let mut branches = Vec::new();
    let mut dangling = Vec::new();

    for found in state::read_all_pages(|after| state.bindings(consumer, after, PAGE_MAX, |_| true)) {
        let (binding, record) = found?;
        if let Some(newer) = &view.unstored
            && newer.binding(consumer, &binding)?.is_none()
        {
            continue;
        }

        let store = record.target.store();
        let Some(StoreRecord { name, .. }) = state.store(store)? else {
            dangling.push(binding);
            continue;
        };

        let (secret, exists) = match record.target {
            BindingTarget::Store { .. } => (None, true),
            BindingTarget::Secret { secret, name, .. } => {
                let path = vault_path::from_name(name.as_str());
                (Some(BoundSecret { name, path }), state.secret(store, secret)?.is_some())
            }
        };
        branches.push(Branch { binding, store, directory: vault_path::from_name(name.as_str()), secret, exists });
    }
    Ok((branches, dangling))
}

impl Tree<'_> {
    pub fn read(&self, path: &str, which: VersionChoice) -> Result<OpenedValue, LookupError> {
        let wanted = LookupTarget { which, ..self.resolve(path)? };
        let query = Query { caller: self.caller, wanted: &wanted, freshness: FreshnessTarget::default() };
        self.lookup.get_in_view(Some(self.view), &query)
    }

    pub fn read_history(&self, path: &str) -> Result<History, LookupError> {
        let wanted = self.resolve(path)?;
        let query = Query { caller: self.caller, wanted: &wanted, freshness: FreshnessTarget::default() };
        let permitted = check_permission(self.lookup.serving(), self.view, &query)
            .map_err(|error| self.lookup.deny(self.caller, Some(&wanted), error))?;

        let is_served = |version| {
            choose_version(&permitted, &LookupTarget { which: VersionChoice::Exact(version), ..wanted.clone() }).is_ok()
        };
        let versions = permitted
            .secret
            .versions
            .iter()
            .filter(|entry| is_served(entry.version))
            .map(|entry| (entry.version, entry.created))
            .collect();

        Ok(History {
            current: choose_version(&permitted, &wanted)?.version,
            created: permitted.secret.created,
            versions,
        })
    }

    /// Lists the readable entries of a directory. Subdirectories end with `/`.
    pub fn list(&self, directory: &str) -> Result<BTreeSet<String>, LookupError> {
        let state = &self.view.state;
        let mut keys = BTreeSet::new();
        let mut out_of_scope = None;

        for branch in self.branches.iter().filter(|branch| branch.exists) {
            let is_above = strip_directory(directory, &branch.directory).is_some();
            let secrets: Box<dyn Iterator<Item = _>> = match &branch.secret {
                _ if !is_above && strip_directory(&branch.directory, directory).is_none() => continue,
                Some(bound) => Box::new(state.secret_by_name(branch.store, &bound.name).transpose().into_iter()),
                None => Box::new(state::read_all_pages(|after| state.secrets(branch.store, after, PAGE_MAX))),
            };

            for secret in secrets {
                let (id, secret) = secret?;
                if self.is_withdrawn(branch.store, id)? {
                    continue;
                }

                let path = format!("{}/{}", branch.directory, vault_path::from_name(secret.name.as_str()));
                let Some(key) = strip_directory(&path, directory).and_then(|rest| rest.split_inclusive('/').next())
                else {
                    continue;
                };

                let is_selected =
                    || self.select_branch(&path).is_some_and(|(selected, _)| selected.store == branch.store);
                if !keys.contains(key) && is_selected() {
                    if state.scopes_of(&secret)?.admits(self.consumer.kind) {
                        keys.insert(key.to_owned());
                    } else {
                        out_of_scope = Some(branch);
                    }
                }

                // A store below the listed directory adds only one subdirectory entry, so stop once that entry is
                // present.
                if !is_above && keys.contains(key) {
                    break;
                }
            }
        }

        if keys.is_empty() {
            return Err(out_of_scope.map_or_else(|| self.deny_path(directory), |branch| self.deny_scope(branch, None)));
        }
        Ok(keys)
    }

    /// Whether the secret is deleted, or lacks the caller's scope, in a newer state that the edge could not write to
    /// disk.
    fn is_withdrawn(&self, store: StoreId, id: types::SecretId) -> Result<bool, LookupError> {
        let Some(newer) = &self.view.unstored else { return Ok(false) };
        let Some(secret) = newer.secret(store, id)? else { return Ok(true) };
        Ok(!newer.scopes_of(&secret)?.admits(self.consumer.kind))
    }

    /// Selects the binding for `path`: the one to that exact secret, or else the deepest bound store. Also returns the
    /// path within the store.
    fn select_branch<'p>(&self, path: &'p str) -> Option<(&Branch, &'p str)> {
        self.branches
            .iter()
            .filter_map(|branch| Some((branch, strip_directory(path, &branch.directory)?)))
            .filter(|(branch, rest)| branch.secret.as_ref().map_or(!rest.is_empty(), |bound| bound.path == *rest))
            .max_by_key(|(branch, _)| (branch.exists && branch.secret.is_some(), branch.directory.len(), branch.exists))
    }

    fn resolve(&self, path: &str) -> Result<LookupTarget, LookupError> {
        let (branch, rest) = self.select_branch(path).ok_or_else(|| self.deny_path(path))?;
        let mut wanted = LookupTarget { binding: branch.binding.clone(), secret: None, which: VersionChoice::Current };
        if branch.secret.is_some() {
            return if branch.exists { Ok(wanted) } else { Err(self.deny_path(path)) };
        }

        let names =
            [vault_path::to_name(rest), rest.to_owned()].into_iter().filter_map(|name| SecretName::new(name).ok());
        for name in names.filter(|name| vault_path::from_name(name.as_str()) == rest) {
            if let Some((_, secret)) = self.view.state.secret_by_name(branch.store, wanted.secret.insert(name))? {
                let is_admitted = self.view.state.scopes_of(&secret)?.admits(self.consumer.kind);
                return if is_admitted { Ok(wanted) } else { Err(self.deny_scope(branch, Some(&wanted))) };
            }
        }

        if wanted.secret.is_some() && !self.exists_unbound(path)? { Ok(wanted) } else { Err(self.deny_path(path)) }
    }

    /// Whether the path names a secret or store that the caller has not bound, or is in an unbound or deleted store
    /// below a bound one.
    fn exists_unbound(&self, path: &str) -> Result<bool, LookupError> {
        let state = &self.view.state;
        let whole = (path, "");
        let splits = path.match_indices('/').map(|(index, _)| (&path[..index], &path[index + 1..])).chain([whole]);

        let mut is_below_bound = false;
        let mut is_in_unbound = false;
        for (name, rest) in
            splits.map_while(|(directory, rest)| Some((StoreName::new(vault_path::to_name(directory)).ok()?, rest)))
        {
            let Some((store, _)) = state.store_by_name(self.consumer.account, &name)? else {
                is_in_unbound |=
                    self.dangling.iter().any(|binding| binding.as_str() == name_store_binding(name.as_str()));
                continue;
            };

            let is_bound = self.branches.iter().any(|branch| branch.store == store && branch.secret.is_none());
            let secret = SecretName::new(vault_path::to_name(rest))
                .map_or(Ok(None), |name| state.secret_by_name(store, &name))?;
            if !is_bound && (rest.is_empty() || secret.is_some()) {
                return Ok(true);
            }

            is_in_unbound = is_below_bound && !is_bound;
            is_below_bound |= is_bound;
        }
        Ok(is_in_unbound)
    }

    fn deny_scope(&self, branch: &Branch, wanted: Option<&LookupTarget>) -> LookupError {
        let consumer = self.consumer.clone();
        let binding = branch.binding.clone();
        let scope = Scope::of_kind(self.consumer.kind);
        self.lookup.deny(self.caller, wanted, LookupError::ScopeNotAllowed { consumer, binding, scope })
    }

    /// Returns the error for a path that cannot be read. The error is "not found" if the caller's bindings cover the
    /// path and no unbound store has a secret there, and "denied" otherwise. The path of a bound store itself is "not
    /// found", because Spring's Vault client reads it and fails to start on a denial.
    fn deny_path(&self, path: &str) -> LookupError {
        let covers = |branch: &Branch| {
            strip_directory(path, &branch.directory)
                .is_some_and(|rest| branch.secret.as_ref().is_none_or(|bound| bound.path == rest))
        };
        let is_bound = self.branches.iter().any(covers) && self.exists_unbound(path) == Ok(false);

        let error = if is_bound {
            LookupError::NoSuchPath
        } else {
            LookupError::PathNotBound { consumer: self.consumer.clone() }
        };
        self.lookup.deny(self.caller, None, error)
    }
}
