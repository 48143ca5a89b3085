//! Scopes restrict the products in which a secret may be used.

use std::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};

use crate::ConsumerKind;

struct ScopeRow {
    name: &'static str,
    aliases: &'static [&'static str],
    kind: ConsumerKind,
}

/// All scopes. A row's index is the scope's stored number, so new rows are only added at the end.
const TABLE: [ScopeRow; 6] = [
    ScopeRow { name: "workers", aliases: &[], kind: ConsumerKind::Worker },
    ScopeRow { name: "ai_gateway", aliases: &["ai-gateway"], kind: ConsumerKind::Gateway },
    ScopeRow { name: "dex", aliases: &[], kind: ConsumerKind::Dex },
    ScopeRow { name: "access", aliases: &[], kind: ConsumerKind::Access },
    ScopeRow { name: "containers", aliases: &[], kind: ConsumerKind::Container },
    ScopeRow { name: "websearch", aliases: &[], kind: ConsumerKind::Websearch },
];

/// A product in which a secret may be used. Consumers of the matching kind may read secrets that have the scope.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "u8", into = "u8")]
pub struct Scope(u8);

/// The text or number names no scope. The message leaves it out, because it may be a secret value that was typed in the
/// wrong place.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("unknown scope: use one of {}", Scope::all().map(|s| s.name()).collect::<Vec<_>>().join(", "))]
pub struct ParseScopeError;

impl Scope {
    /// Returns all scopes, in the order of the table.
    pub fn all() -> impl Iterator<Item = Self> {
        (0..TABLE.len() as u8).map(Self)
    }

    /// The scope's name in the API.
    pub fn name(self) -> &'static str {
        TABLE[usize::from(self.0)].name
    }

    /// The kind of consumer that may use secrets of this scope.
    pub fn kind(self) -> ConsumerKind {
        TABLE[usize::from(self.0)].kind
    }

    /// Returns the scope that consumers of `kind` need.
    pub fn of_kind(kind: ConsumerKind) -> Self {
        Self::all().find(|scope| scope.kind() == kind).unwrap_or(Self(0))
    }
}

impl TryFrom<u8> for Scope {
    type Error = ParseScopeError;
    fn try_from(number: u8) -> Result<Self, ParseScopeError> {
        if usize::from(number) < TABLE.len() { Ok(Self(number)) } else { Err(ParseScopeError) }
    }
}

impl From<Scope> for u8 {
    fn from(scope: Scope) -> Self {
        scope.0
    }
}

impl FromStr for Scope {
    type Err = ParseScopeError;
    fn from_str(text: &str) -> Result<Self, ParseScopeError> {
        let row = TABLE.iter().position(|row| row.name == text || row.aliases.contains(&text));
        row.map(|index| Self(index as u8)).ok_or(ParseScopeError)
    }
}

impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.name().fmt(f)
    }
}

/// A set of scopes, stored as one bit per row of the table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(try_from = "u32", into = "u32")]
pub struct ScopeSet(u32);

impl ScopeSet {
    /// The scope `workers` alone. A store has this set until someone chooses other scopes.
    pub const WORKERS: Self = Self(1);

    /// Whether the set contains `scope`.
    pub fn contains(self, scope: Scope) -> bool {
        self.0 & 1 << scope.0 != 0
    }

    /// Whether consumers of `kind` may read a secret with these scopes. They also need a binding to it.
    pub fn admits(self, kind: ConsumerKind) -> bool {
        self.contains(Scope::of_kind(kind))
    }

    /// Returns the scopes that are in this set or in `other`.
    #[must_use]
    pub const fn with(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    /// Returns the scopes of this set that are not in `other`.
    #[must_use]
    pub const fn without(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }

    /// Whether the set is empty.
    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// Returns the scopes in alphabetical order of their names. The API shows them in this order.
    pub fn iter(self) -> impl Iterator<Item = Scope> {
        let mut scopes: Vec<_> = Scope::all().filter(|scope| self.contains(*scope)).collect();
        scopes.sort_by_key(|scope| scope.name());
        scopes.into_iter()
    }
}

impl FromIterator<Scope> for ScopeSet {
    fn from_iter<I: IntoIterator<Item = Scope>>(scopes: I) -> Self {
        Self(scopes.into_iter().fold(0, |bits, scope| bits | 1 << scope.0))
    }
}

impl TryFrom<u32> for ScopeSet {
    type Error = ParseScopeError;
    fn try_from(bits: u32) -> Result<Self, ParseScopeError> {
        if bits >> TABLE.len() == 0 { Ok(Self(bits)) } else { Err(ParseScopeError) }
    }
}

impl From<ScopeSet> for u32 {
    fn from(set: ScopeSet) -> Self {
        set.0
    }
}

/// A secret's scopes, which are either its own or inherited from its store. Own scopes are stored as a `ScopeSet` bit
/// mask, and inheritance as the value `1 << 31`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(try_from = "u32", into = "u32")]
pub enum SecretScopes {
    /// The secret has the scopes of its store, and follows when these change.
    OfStore,
    /// The secret has these scopes, whatever its store has. With an empty set, no service may use it.
    Own(ScopeSet),
}

/// The stored form of [`SecretScopes::OfStore`]. It cannot collide with a set of scopes while there are fewer than 32
/// scopes.
const OF_STORE: u32 = 1 << 31;

impl SecretScopes {
    /// Returns the scopes that apply in a store with the scopes `of_store`.
    pub const fn within(self, of_store: ScopeSet) -> ScopeSet {
        match self {
            Self::OfStore => of_store,
            Self::Own(own) => own,
        }
    }
}

impl From<ScopeSet> for SecretScopes {
    fn from(own: ScopeSet) -> Self {
        Self::Own(own)
    }
}

impl FromIterator<Scope> for SecretScopes {
    fn from_iter<I: IntoIterator<Item = Scope>>(scopes: I) -> Self {
        Self::Own(scopes.into_iter().collect())
    }
}

impl TryFrom<u32> for SecretScopes {
    type Error = ParseScopeError;
    fn try_from(bits: u32) -> Result<Self, ParseScopeError> {
        if bits == OF_STORE { Ok(Self::OfStore) } else { ScopeSet::try_from(bits).map(Self::Own) }
    }
}

impl From<SecretScopes> for u32 {
    fn from(scopes: SecretScopes) -> Self {
        match scopes {
            SecretScopes::OfStore => OF_STORE,
            SecretScopes::Own(own) => own.into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scope_set_lists_canonical_names_in_alphabetical_order() {
        let set: ScopeSet = ["workers", "ai-gateway", "access"].iter().map(|s| s.parse::<Scope>().unwrap()).collect();
        assert_eq!(set.iter().map(Scope::name).collect::<Vec<_>>(), ["access", "ai_gateway", "workers"]);
        assert!("Workers".parse::<Scope>().is_err());
    }

    #[test]
    fn secret_scopes_share_the_scope_set_encoding() {
        let own: SecretScopes = [Scope(0), Scope(3)].into_iter().collect();
        for (scopes, stored) in
            [(own, 0b1001), (SecretScopes::Own(ScopeSet::default()), 0), (SecretScopes::OfStore, OF_STORE)]
        {
            assert_eq!(u32::from(scopes), stored);
            assert_eq!(SecretScopes::try_from(stored), Ok(scopes));
        }
        assert!(SecretScopes::try_from(OF_STORE | 1).is_err());

        assert_eq!(
            SecretScopes::OfStore.within(ScopeSet::WORKERS).iter().map(Scope::name).collect::<Vec<_>>(),
            ["workers"]
        );
        assert!(SecretScopes::Own(ScopeSet::default()).within(ScopeSet::WORKERS).is_empty());
    }

    #[test]
    fn every_consumer_kind_has_exactly_one_scope() {
        for scope in Scope::all() {
            assert_eq!(Scope::of_kind(scope.kind()), scope);
        }
        assert_eq!(Scope::all().count(), ConsumerKind::all().count());
    }
}
