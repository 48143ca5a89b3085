//! The parts of commands on apps.

use serde::{Deserialize, Serialize};
use types::{ConsumerRef, EnvironmentName, ProjectName, StoreId};

use super::{NewDek, NewSecret};
use crate::record::Place;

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
    /// Says that the app is for all environments. Merely leaving out the environment must not send its values to every
    /// edge. Since feature level 12.
    AllEnvironments,
}

impl Place {
    /// Returns the place of an app after these edits.
    pub fn with_edits(mut self, edits: &[AppEdit]) -> Self {
        for edit in edits {
            match edit {
                AppEdit::SetProject(project) => self.project.clone_from(project),
                AppEdit::SetEnvironment(environment) => self.environment.clone_from(environment),
                AppEdit::AllEnvironments => self.environment = None,
                AppEdit::Allow(_) | AppEdit::Deny(_) => {}
            }
        }
        self
    }
}
