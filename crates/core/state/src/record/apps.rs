//! Apps, since feature level 10.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use types::{
    BindingName, ConsumerName, EnvironmentName, KeyDomain, LogIndex, Position, ProjectName, ScopeSet, SecretId,
    StoreId, StoreName, UnixMillis, Version,
};

use super::{BindingTarget, Place};
use crate::{format::stored, optional::optional_fields};

/// An app, stored under its consumer. Propagated. It exists only while the consumer is bound to the whole `store`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppRecord {
    pub store: StoreId,
    /// From feature level 12, this and `environment` are a copy of the store's [`Place`].
    pub project: Option<ProjectName>,
    pub environment: Option<EnvironmentName>,
    /// The risky variable names that the app's own store may use.
    pub allowed: BTreeSet<String>,
    /// Whether `exec` fails on a conflict, or without the app's store. False for a migrated app, which has to keep
    /// starting as it did before.
    pub is_strict: bool,
    #[serde(skip)]
    pub extras: AppExtras,
}
stored!(AppRecord, "an app record", optional extras);

optional_fields! {
    AppExtras {
        /// The variables that several shared stores have had, each with those stores in the order in which they got
        /// it. The first that has the name supplies it.
        1 => store_orders: BTreeMap<String, Vec<StoreId>>, level 11;
        /// The last change to its bindings or allowed names. The histories of stores do not have such changes.
        2 => rewired: Position, level 12;
        /// Set only in a deleted app.
        3 => deleted_consumer: DeletedConsumer, level 12;
    }
}

impl AppRecord {
    /// The record that is implied when a consumer is bound to the whole store of its own name.
    pub const fn migrated(store: StoreId) -> Self {
        let extras = AppExtras { store_orders: None, rewired: None, deleted_consumer: None };
        Self { store, project: None, environment: None, allowed: BTreeSet::new(), is_strict: false, extras }
    }

    pub fn place(&self) -> Place {
        Place { project: self.project.clone(), environment: self.environment.clone() }
    }

    pub(crate) fn with_place(self, Place { project, environment }: Place) -> Self {
        Self { project, environment, ..self }
    }
}

/// What is needed to undelete an app, stored under its consumer. Its credentials are not kept: a person who is
/// offboarded in the meantime must not get access back.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeletedAppRecord {
    pub app: AppRecord,
    pub bindings: Vec<(BindingName, BindingTarget)>,
    /// The current versions of the secrets with allowed names.
    pub allowed_values: Vec<(SecretId, Version)>,
    pub deleted: UnixMillis,
    /// The index of the command that deleted it.
    pub index: LogIndex,
    /// `None` if the store was kept, unless it was empty and the app was deleted as a consumer.
    pub store: Option<DeletedAppStore>,
}
stored!(DeletedAppRecord, "a deleted app record", optional app.extras);

impl DeletedAppRecord {
    /// Whether a secret of its store was deleted with it. The deletion has stopped the rollout of any provisional secret.
    pub fn includes(&self, kept: &super::DeletedRecord) -> bool {
        kept.index >= self.index && !kept.secret.is_provisional()
    }
}

/// The store that was deleted with an app. An empty store cannot be undeleted, so it is created again from this.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeletedAppStore {
    pub name: StoreName,
    pub scopes: ScopeSet,
    pub domain: KeyDomain,
    pub secrets: u32,
}

/// What the machines' rules know an app by. They apply again once it is undeleted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeletedConsumer {
    pub created: UnixMillis,
    pub former_names: Vec<ConsumerName>,
}
