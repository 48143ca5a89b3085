//! Edits to a store's options.
//!
//! [`CommandBody::ChangeStore`](crate::CommandBody::ChangeStore) carries a list of edits, so a new option needs only a
//! new variant instead of a new command.

use serde::{Deserialize, Serialize};
use types::{EnvironmentName, FeatureLevel, ProjectName, ScopeSet};

use crate::Feature;

/// One change to a store's options. Variants are encoded by index, so add new ones at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StoreEdit {
    /// Sets the scopes that secrets without their own inherit.
    SetScopes(ScopeSet),
    SetProject(Option<ProjectName>),
    /// `None` makes it a store for all environments.
    SetEnvironment(Option<EnvironmentName>),
}

impl StoreEdit {
    #[deny(clippy::wildcard_enum_match_arm)]
    pub(super) const fn level(&self) -> FeatureLevel {
        match self {
            Self::SetScopes(_) => Feature::StoreEditLists.level(),
            Self::SetProject(_) | Self::SetEnvironment(_) => Feature::Places.level(),
        }
    }
}
