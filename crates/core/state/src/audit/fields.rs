//! Typed names for the changes that code looks for in audit entries. `apply` writes these names, and searches and
//! restores read them.

use types::{BindingName, ConsumerRef};

use super::AuditChange;

#[derive(Clone, Copy)]
pub(crate) enum ObjectKind {
    App,
    Binding,
    ConsumerToken,
    Environment,
    Issuer,
    Member,
    Node,
    Proposal,
    ReadGrant,
    Rule,
    Secret,
    Store,
    Token,
}

impl ObjectKind {
    /// The start of [`AuditChange::object`].
    pub(crate) const fn prefix(self) -> &'static str {
        match self {
            Self::App => "app ",
            Self::Binding => "binding ",
            Self::ConsumerToken => "consumer-token ",
            Self::Environment => "environment ",
            Self::Issuer => "issuer ",
            Self::Member => "member ",
            Self::Node => "node ",
            Self::Proposal => "proposal ",
            Self::ReadGrant => "read-grant ",
            Self::Rule => "rule ",
            Self::Secret => "secret ",
            Self::Store => "store ",
            Self::Token => "token ",
        }
    }

    pub(crate) fn name_object(self, name: impl std::fmt::Display) -> String {
        format!("{}{name}", self.prefix())
    }
}

pub(crate) fn name_binding(consumer: &ConsumerRef, name: &BindingName) -> String {
    ObjectKind::Binding.name_object(format_args!("{consumer} {name}"))
}

pub(crate) const EXPIRES: &str = "expires";
/// A store that a credential or rule can read as a consumer, or a role that a rule gives.
pub(crate) const ACCESS: &str = "access";
pub(crate) const NODE_ROLE: &str = "node_role";
pub(crate) const URL: &str = "url";

/// A property of one kind of object.
#[derive(Clone, Copy)]
pub struct AuditField {
    object: ObjectKind,
    pub(crate) name: &'static str,
}

impl AuditField {
    pub const ALLOWED_VARIABLE: Self = Self { object: ObjectKind::App, name: "allowed_variable" };
    pub const RENAMED_TO: Self = Self { object: ObjectKind::App, name: "renamed_to" };
    pub const BINDING_TARGET: Self = Self { object: ObjectKind::Binding, name: "target" };
    pub(crate) const ROLE: Self = Self { object: ObjectKind::Member, name: "role" };
    pub const VERSION: Self = Self { object: ObjectKind::Secret, name: "version" };
    pub const CANDIDATE: Self = Self { object: ObjectKind::Secret, name: "candidate" };
    pub const SCOPES: Self = Self { object: ObjectKind::Secret, name: "scopes" };
    pub(crate) const COMMENT: Self = Self { object: ObjectKind::Secret, name: "comment" };
    pub const STORE_SCOPES: Self = Self { object: ObjectKind::Store, name: "scopes" };
    pub const STORE_PROJECT: Self = Self { object: ObjectKind::Store, name: "project" };
    pub const STORE_ENVIRONMENT: Self = Self { object: ObjectKind::Store, name: "environment" };
    pub const NODE_ENVIRONMENT: Self = Self { object: ObjectKind::Node, name: "environment" };
    pub const STORE_VERSIONS: Self = Self { object: ObjectKind::Store, name: "versions" };
    pub const EXPIRING: Self = Self { object: ObjectKind::Secret, name: "expiring" };
    pub const ROTATION_DUE: Self = Self { object: ObjectKind::Secret, name: "rotation_due" };
    pub const PROPOSAL_STATE: Self = Self { object: ObjectKind::Proposal, name: "state" };
    pub const PROPOSAL_ENVIRONMENT: Self = Self { object: ObjectKind::Proposal, name: "environment" };
    pub const PROPOSED_BY: Self = Self { object: ObjectKind::Proposal, name: "proposed_by" };
    pub const APPROVED_BY: Self = Self { object: ObjectKind::Proposal, name: "approved_by" };

    /// Every credential has this property for as long as it exists.
    pub(crate) const fn expiry(object: ObjectKind) -> Self {
        Self { object, name: EXPIRES }
    }
}

impl AuditChange {
    pub fn is_of(&self, field: AuditField) -> bool {
        self.field == field.name && self.object.starts_with(field.object.prefix())
    }

    pub fn is_of_binding(&self, consumer: &ConsumerRef, name: &BindingName) -> bool {
        self.object == name_binding(consumer, name)
    }

    /// Returns the name of the environment, if this change is about one.
    pub fn read_environment(&self) -> Option<&str> {
        self.object.strip_prefix(ObjectKind::Environment.prefix())
    }

    /// The object without its kind.
    pub fn name_object(&self) -> &str {
        self.object.split_once(' ').map_or(&self.object, |(_, name)| name)
    }

    pub fn is_of_store(&self) -> bool {
        self.object.starts_with(ObjectKind::Store.prefix())
    }
}
