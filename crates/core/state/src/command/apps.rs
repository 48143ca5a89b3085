//! The parts of commands on apps.

use serde::{Deserialize, Serialize};
use types::{ConsumerRef, EnvironmentName, ProjectName, StoreId};

use super::{NewDek, NewSecret};

/// An app with its first values.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewApp {
    pub consumer: ConsumerRef,
    /// The store with the consumer's name, or the id to create it under.
    pub store: StoreId,
    /// Proceed even if that store has secrets, or the consumer has bindings.
    pub reuse: bool,
    pub edits: Vec<AppEdit>,
    pub secrets: Vec<NewSecret>,
    pub new_dek: Option<NewDek>,
}

/// One change to an app. Variants are encoded by index, so add new ones at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AppEdit {
    SetProject(Option<ProjectName>),
    SetEnvironment(Option<EnvironmentName>),
    /// Lets the app's own store use this risky variable name.
    Allow(String),
    /// Withdraws that permission.
    Deny(String),
}
