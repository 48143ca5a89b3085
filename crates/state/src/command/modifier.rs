//! The encoding of a released command cannot gain a field. Since feature level 9, a command can carry modifiers
//! instead, and so keep its handler, its permissions and its action in the audit log.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use types::SecretName;

use super::access::{IssuerEdit, RuleMatch};

/// Variants are stored by position, so new ones come last.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Modifier {
    /// A deletion or edit may remove access only from the set of consumers with this
    /// [tag](crate::State::tag_lost_access), or from none.
    ExpectLostAccess(u64),
    /// A Worker upload must not replace a binding.
    OnlyNewBindings,
    /// The values with these names are plain variables. All others in the command are secrets.
    Plain(BTreeSet<SecretName>),
    /// Sets options of the issuer that the command creates or replaces.
    EditIssuer(Vec<IssuerEdit>),
    /// A login also gets the roles of these rules.
    JoinRules(Vec<RuleMatch>),
}

impl Modifier {
    /// A precondition can only reject its command. Until modifiers are enabled, the proposer checks it instead.
    pub const fn is_precondition(&self) -> bool {
        matches!(self, Self::ExpectLostAccess(_) | Self::OnlyNewBindings)
    }
}
