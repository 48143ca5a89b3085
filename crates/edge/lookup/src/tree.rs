//! Shows a consumer's secrets as a tree of paths, for Vault's clients. A store is a directory: the secret `prod--db` in
//! the store `secret--shop` has the path `secret/shop/prod/db` ([`vault_path`]).
//!
//! **Invariants**
//! 1. All paths outside the caller's bindings get the same denial, whether they exist or not. The few paths of an
//!    app's variables are the exception ([`app`]).
//! 2. A path selects one binding: the one to that very secret, or else the deepest bound store. There is no fallback to
//!    another store.
//! 3. The ordinary lookup decides the read, in the same state in which the binding was selected.
//! 4. A secret that exists in an unbound store, or lacks the caller's scope, is reported as denied. If it were reported
//!    as absent, a client would start without the secret, or delete its own copy.

mod app;
mod branches;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use state::limits::PAGE_MAX;
use types::{
    ConsumerRef, Scope, SecretName, StoreId, StoreName, UnixMillis, Version, name_store_binding,
    vault_path::{self, KvVersion, strip_directory},
};

pub use self::app::{APP_MOUNT, AppSecret};
pub(crate) use self::branches::BranchCache;
use self::branches::{Branch, Branches};
use crate::{
    Authorized, Caller, FreshnessTarget, Lookup, LookupError, LookupTarget, Query, VersionChoice,
    disk_reads::{read_blocking, read_cached},
    prepare::{check_permission, choose_among, choose_version},
    serving::View,
};

/// The Vault-style paths that one caller can see in one state of the replica.
pub struct Tree<'a> {
    lookup: &'a Lookup,
    view: &'a View,
    caller: &'a Caller,
    consumer: ConsumerRef,
    branches: Arc<Branches>,
}

/// The versions of a secret that this node serves.
pub struct History {
    pub current: Version,
    pub created: UnixMillis,
    pub versions: BTreeMap<Version, UnixMillis>,
    /// The version limit of its store.
    pub versions_max: u64,
}

impl Lookup {
    /// Runs `work` on a thread that may block, because it reads all of the caller's bindings, and perhaps a whole
    /// store. It runs a second time if it needs the disk.
    pub async fn with_tree<T: Send + 'static>(
        self: &Arc<Self>,
        caller: Caller,
        work: impl Fn(&Tree<'_>) -> Result<T, LookupError> + Send + 'static,
    ) -> Result<T, LookupError> {
        let run = move |lookup: &Self| {
            let consumer = lookup.identify_if_serving(&caller)?;
            let view = lookup.serving().view().clone().ok_or(LookupError::NotSynced)?;
            let branches = match &view.unstored {
                None => lookup.serving().branches.find_or_read(&view.state, &consumer)?,
                Some(newer) => {
                    let renames = view.state.list_renames(consumer.account)?;
                    Arc::new(Branches::read(&view.state, Some(newer), &consumer, &renames)?)
                }
            };
            work(&Tree { lookup, view: &view, caller: &caller, consumer, branches })
        };
        match self.trees.run(self, 1, move |lookup| (read_cached(|| run(lookup)), run)).await? {
            (Some(result), _) => result,
            (None, run) => self.wait_for_disk(1, move |lookup| read_blocking(|| run(lookup))).await?,
        }
    }

    /// Runs `work` on this thread, if the caller's bindings are cached. Nothing has checked yet that this node may
    /// serve, so `work` must get its result from [`Tree::try_authorize`].
    pub fn with_cached_tree<T>(&self, caller: &Caller, work: impl FnOnce(&Tree<'_>) -> Option<T>) -> Option<T> {
        let view = self.serving().view();
        let view = view.as_deref().filter(|view| view.unstored.is_none())?;
        let consumer = view.identify(self.serving(), caller).ok()?;
        let branches = self.serving().branches.find(&view.state, &consumer)?;
        read_cached(|| Ok(work(&Tree { lookup: self, view, caller, consumer, branches })))?.ok()?
    }
}

/// Lists the names that a secret at this path within its store can have, in order of preference.
fn list_names(path: &str) -> impl Iterator<Item = SecretName> {
    let names = [vault_path::to_name(path), path.to_owned()].into_iter().filter_map(|name| SecretName::new(name).ok());
    names.filter(move |name| vault_path::from_name(name.as_str()) == path)
}

impl Tree<'_> {
    /// The mounts that the caller's account has recorded.
    pub fn recorded_mounts(&self) -> &BTreeMap<String, KvVersion> {
        &self.branches.mounts
    }

    /// Lists the paths of the bound secrets and stores.
    pub fn list_bound_paths(&self) -> impl Iterator<Item = &str> {
        self.branches.all.iter().map(|branch| branch.path.as_str())
    }

    /// Whether a binding covers a secret at this path. It may not exist, or lack the caller's scope.
    pub fn covers_secret(&self, path: &str) -> bool {
        self.select_branch(path).is_some()
    }

    /// Whether a binding covers anything below this directory.
    pub fn covers_directory(&self, directory: &str) -> bool {
        self.branches.all.iter().any(|branch| match branch.secret {
            Some(_) => strip_directory(&branch.path, directory).is_some_and(|rest| !rest.is_empty()),
            None => vault_path::overlap(&branch.path, directory),
        })
    }

    pub fn authorize(&self, path: &str, which: VersionChoice) -> Result<Authorized, LookupError> {
        let wanted = LookupTarget { which, ..self.resolve(path)? };
        let query = Query { caller: self.caller, wanted: &wanted, freshness: FreshnessTarget::default() };
        let authorized = self.lookup.find_or_prepare(Some(self.view), &query, |_| ());
        authorized.map_err(|error| self.lookup.deny(self.caller, Some(&wanted), error))
    }

    /// Like [`Tree::authorize`], but returns `None` instead of recording a denial.
    ///
    /// It assumes that the preferred binding and name lead to a secret. The lookup succeeds only if they do, and then
    /// `authorize` would have chosen the same.
    pub fn try_authorize(&self, path: &str, which: VersionChoice) -> Option<Authorized> {
        let branch = self.branches.select(path, |_| true)?;
        let secret = match branch.secret {
            Some(_) => None,
            None => Some(list_names(strip_directory(path, &branch.path)?).next()?),
        };

        let wanted = LookupTarget { binding: branch.binding.clone(), secret, which };
        let query = Query { caller: self.caller, wanted: &wanted, freshness: FreshnessTarget::default() };
        self.lookup.find_or_prepare(Some(self.view), &query, |_| ()).ok()
    }

    pub fn read_history(&self, path: &str) -> Result<History, LookupError> {
        let wanted = self.resolve(path)?;
        let query = Query { caller: self.caller, wanted: &wanted, freshness: FreshnessTarget::default() };
        let permitted = check_permission(self.lookup.serving(), self.view, &query)
            .map_err(|error| self.lookup.deny(self.caller, Some(&wanted), error))?;

        let is_served = |entry: &&state::record::VersionEntry| {
            let exact = LookupTarget { which: VersionChoice::Exact(entry.version), ..wanted.clone() };
            choose_among(&permitted, &exact, |_| Ok(Some(**entry))).is_ok()
        };
        let versions = self
            .view
            .state
            .versions(permitted.id, &permitted.secret)?
            .iter()
            .filter(is_served)
            .map(|entry| (entry.version, entry.created))
            .collect();

        Ok(History {
            current: choose_version(&permitted, &wanted)?.entry.version,
            created: permitted.secret.created,
            versions,
            versions_max: self.view.state.version_limit(permitted.secret.store)?,
        })
    }

    /// Lists the readable entries of a directory. Subdirectories end with `/`.
    pub fn list(&self, directory: &str) -> Result<BTreeSet<String>, LookupError> {
        let state = &self.view.state;
        let mut keys = BTreeSet::new();
        let mut out_of_scope = None;

        for branch in &self.branches.all {
            let is_above = strip_directory(directory, branch.directory()).is_some();
            let secrets: Box<dyn Iterator<Item = _>> = match &branch.secret {
                _ if !is_above && strip_directory(branch.directory(), directory).is_none() => continue,
                Some(_) if !self.has_target(branch) => continue,
                Some((_, name)) => Box::new(state.secret_by_name(branch.store, name).transpose().into_iter()),
                None => Box::new(state::read_all_pages(|after| state.secrets(branch.store, after, PAGE_MAX))),
            };

            for secret in secrets {
                let (id, secret) = secret?;
                if self.is_withdrawn(branch.store, id)? || !state.is_present(self.view.viewpoint(), id, &secret)? {
                    continue;
                }

                let path = format!("{}/{}", branch.directory(), vault_path::from_name(secret.name.as_str()));
                let Some(key) = strip_directory(&path, directory).and_then(|rest| rest.split_inclusive('/').next())
                else {
                    continue;
                };

                let is_selected = || self.select_branch(&path).is_some_and(|selected| selected.store == branch.store);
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

    /// False if the branch's secret was deleted. An unreadable record counts as present, so that its lookup reports it.
    fn has_target(&self, branch: &Branch) -> bool {
        branch.secret.as_ref().is_none_or(|(id, _)| !matches!(self.view.state.secret(branch.store, *id), Ok(None)))
    }

    fn select_branch(&self, path: &str) -> Option<&Branch> {
        self.branches.select(path, |branch| self.has_target(branch))
    }

    fn resolve(&self, path: &str) -> Result<LookupTarget, LookupError> {
        let branch = self.select_branch(path).ok_or_else(|| self.deny_path(path))?;
        let mut wanted = LookupTarget { binding: branch.binding.clone(), secret: None, which: VersionChoice::Current };
        if branch.secret.is_some() {
            return if self.has_target(branch) { Ok(wanted) } else { Err(self.deny_path(path)) };
        }

        for name in list_names(strip_directory(path, &branch.path).unwrap_or_default()) {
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
                    self.branches.dangling.iter().any(|binding| binding.as_str() == name_store_binding(name.as_str()));
                continue;
            };

            let is_bound = self.branches.all.iter().any(|branch| branch.store == store && branch.secret.is_none());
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
        let covers = |branch: &Branch| match branch.secret {
            Some(_) => branch.path == path,
            None => strip_directory(path, &branch.path).is_some(),
        };
        let is_bound = self.branches.all.iter().any(covers) && self.exists_unbound(path) == Ok(false);

        let error = if is_bound {
            LookupError::NoSuchPath
        } else {
            LookupError::PathNotBound { consumer: self.consumer.clone() }
        };
        self.lookup.deny(self.caller, None, error)
    }
}
