//! Shows an app's variables as one secret, at `secret/APP` and at `secret/PROJECT/ENVIRONMENT`. A stored secret with such
//! a path comes first.

use types::{ConsumerRef, SecretName, StoreName, UnixMillis, Version, vault_path};

use super::Tree;
use crate::{LookupError, Variables, prepare::Delivery, watch_all::VariableSet};

pub const APP_MOUNT: &str = "secret";
/// Spring Cloud Vault reads this for every application.
const SHARED_CONTEXT: &str = "application";

/// An app's variables, before any value has been read.
pub struct AppSecret<'a> {
    tree: &'a Tree<'a>,
    set: VariableSet,
}

#[derive(PartialEq, Eq)]
enum AppPath {
    Variables,
    /// Spring reads this path by default, and fails to start on a denial.
    Empty,
    Other,
}

impl Tree<'_> {
    pub fn is_app(&self) -> bool {
        matches!(self.view.state.app(&self.consumer), Ok(Some(_)))
    }

    pub fn has_app_at(&self, path: &str) -> bool {
        self.classify_path(path) == Ok(AppPath::Variables)
    }

    /// Returns `None` if the path is left to the caller's bindings.
    pub fn find_app(&self, path: &str) -> Result<Option<AppSecret<'_>>, LookupError> {
        let deny = |error| self.lookup.deny(self.caller, None, error);
        match self.classify_path(path)? {
            AppPath::Variables => {
                let set = VariableSet::read(self.view, self.consumer.clone()).map_err(deny)?;
                Ok(Some(AppSecret { tree: self, set }))
            }
            AppPath::Empty => Err(deny(LookupError::NoSuchPath)),
            AppPath::Other => Ok(None),
        }
    }

    fn classify_path(&self, path: &str) -> Result<AppPath, LookupError> {
        let (name, profile) = match Vec::from_iter(path.split('/'))[..] {
            [APP_MOUNT, name] => (name, None),
            [APP_MOUNT, name, profile] => (name, Some(profile)),
            _ => return Ok(AppPath::Other),
        };
        let Some(app) = self.view.state.app(&self.consumer)? else { return Ok(AppPath::Other) };

        let is_own_name = match name.parse() {
            Ok(name) => self.view.state.follow_rename(ConsumerRef { name, ..self.consumer.clone() })? == self.consumer,
            Err(_) => false,
        };
        let is_project = app.project.is_some_and(|project| project.as_str() == name);
        let is_environment = app.environment.is_some_and(|environment| Some(environment.as_str()) == profile);

        let found = if is_own_name && profile.is_none() || is_project && is_environment {
            AppPath::Variables
        } else if is_own_name || is_project || name == SHARED_CONTEXT {
            AppPath::Empty
        } else {
            return Ok(AppPath::Other);
        };
        let is_bound_secret = self.select_branch(path).is_some_and(|branch| branch.secret.is_some());
        Ok(if is_bound_secret || self.has_secret_at(path)? { AppPath::Other } else { found })
    }

    /// Whether any store of the account has a secret with this path.
    fn has_secret_at(&self, path: &str) -> Result<bool, LookupError> {
        let state = &self.view.state;
        for (index, _) in path.match_indices('/') {
            if let Ok(store) = StoreName::new(vault_path::to_name(&path[..index]))
                && let Ok(secret) = SecretName::new(vault_path::to_name(&path[index + 1..]))
                && let Some((store, _)) = state.store_by_name(self.consumer.account, &store)?
                && state.secret_by_name(store, &secret)?.is_some()
            {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

impl AppSecret<'_> {
    /// Returns a number that changes with the values, and when the newest of them was written.
    pub fn version(&self) -> (Version, UnixMillis) {
        (Version::new(self.set.tag().to_number()), self.set.find_last_write())
    }

    pub fn authorize(&self) -> Result<Variables, LookupError> {
        let Tree { lookup, view, caller, .. } = self.tree;
        self.set.authorize(lookup, view, caller, Delivery::Requested).map_err(|error| lookup.deny(caller, None, error))
    }
}
