//! Where a store belongs, and which environments an edge has lost. Since feature level 12.

use std::{collections::BTreeMap, fmt};

use serde::{Deserialize, Serialize};
use types::{EnvironmentName, KeyDomain, ProjectName, UnixMillis};

use crate::format::stored;

/// The project and the environment of a store. An app has the place of its own store.
///
/// As the scope of a role, a missing part stands for any project or environment.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Place {
    pub project: Option<ProjectName>,
    pub environment: Option<EnvironmentName>,
}
stored!(Place, "a store's place");

impl Place {
    pub const fn is_empty(&self) -> bool {
        self.project.is_none() && self.environment.is_none()
    }

    /// Whether `other` has each part that this place names.
    pub fn includes(&self, other: &Self) -> bool {
        (self.project.is_none() || self.project == other.project)
            && (self.environment.is_none() || self.environment == other.environment)
    }
}

impl fmt::Display for Place {
    /// Writes `project=shop/environment=prod`. Audit entries store this text, so its format must not change.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let project = self.project.iter().map(|project| format!("project={project}"));
        let environment = self.environment.iter().map(|environment| format!("environment={environment}"));
        f.write_str(&Vec::from_iter(project.chain(environment)).join("/"))
    }
}

/// The key domains that an edge has lost while it stayed a member, each with the time of its last loss.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostDomainsRecord {
    pub domains: BTreeMap<KeyDomain, UnixMillis>,
}
stored!(LostDomainsRecord, "a record of lost key domains");

/// Who can reach a store: the roles of its place, and the edges of its key domain. Propagated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreReachRecord {
    pub place: Place,
    pub domain: KeyDomain,
}
stored!(StoreReachRecord, "a store's reach");
