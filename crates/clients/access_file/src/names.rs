//! The names that a file uses. Each is written and parsed in one place, so that an export can be read again.

use std::{fmt, str::FromStr};

use types::{
    BindingName, ConsumerKind, ConsumerName, IssuerName, NameError, ParseConsumerError, PrincipalName, RuleName,
    SecretName, StoreName, WorkerVersionId, name_store_binding,
};
use wire::v1::{self, file_object::Object};

/// `NAME` for a worker, or `KIND/NAME`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ConsumerId {
    pub(crate) name: ConsumerName,
    pub(crate) kind: ConsumerKind,
}

impl ConsumerId {
    pub(crate) fn to_message(&self, account: &str) -> v1::ConsumerRef {
        let kind = v1::ConsumerKind::from(self.kind).into();
        v1::ConsumerRef { account: account.to_owned(), kind, name: self.name.to_string() }
    }

    pub(crate) fn from_message(consumer: &v1::ConsumerRef) -> Option<Self> {
        display::format_consumer(consumer.kind, &consumer.name).parse().ok()
    }

    /// Whether this is the consumer of a deployed Worker version, which the cluster manages itself.
    pub(crate) fn is_worker_version(&self) -> bool {
        let suffix = self.name.as_str().rsplit_once('.').map(|(_, suffix)| suffix);
        self.kind == ConsumerKind::Worker && suffix.is_some_and(|suffix| suffix.parse::<WorkerVersionId>().is_ok())
    }
}

impl FromStr for ConsumerId {
    type Err = ParseConsumerError;

    fn from_str(text: &str) -> Result<Self, ParseConsumerError> {
        Ok(match text.split_once('/') {
            Some((kind, name)) => Self { kind: kind.parse()?, name: name.parse()? },
            None => Self { kind: ConsumerKind::Worker, name: text.parse()? },
        })
    }
}

impl fmt::Display for ConsumerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.kind {
            ConsumerKind::Worker => self.name.fmt(f),
            kind => write!(f, "{kind}/{}", self.name),
        }
    }
}

pub(crate) const CLUSTER_PREFIX: &str = "cluster:";
/// Needed only for a name that begins with a prefix itself.
const ACCOUNT_PREFIX: &str = "account:";

/// `NAME` for a member of the account, or `cluster:NAME`. The home is never guessed, because a caller who cannot see
/// the cluster's members would guess differently.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct MemberId {
    pub(crate) in_cluster: bool,
    pub(crate) name: PrincipalName,
}

impl MemberId {
    pub(crate) fn to_message(&self, account: &str) -> v1::MemberRef {
        let home = if self.in_cluster { "" } else { account };
        v1::MemberRef { account: home.to_owned(), name: self.name.to_string() }
    }
}

impl FromStr for MemberId {
    type Err = NameError;

    fn from_str(text: &str) -> Result<Self, NameError> {
        Ok(match text.strip_prefix(CLUSTER_PREFIX) {
            Some(name) => Self { in_cluster: true, name: name.parse()? },
            None => Self { in_cluster: false, name: text.strip_prefix(ACCOUNT_PREFIX).unwrap_or(text).parse()? },
        })
    }
}

impl fmt::Display for MemberId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.name.as_str();
        if self.in_cluster {
            f.write_str(CLUSTER_PREFIX)?;
        } else if name.starts_with(CLUSTER_PREFIX) || name.starts_with(ACCOUNT_PREFIX) {
            f.write_str(ACCOUNT_PREFIX)?;
        }
        f.write_str(name)
    }
}

/// What belongs to one file. Everything else belongs to one of these.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ObjectId {
    Store(StoreName),
    Consumer(ConsumerId),
    Member(MemberId),
}

impl ObjectId {
    pub(crate) fn to_message(&self) -> v1::FileObject {
        let object = match self {
            Self::Store(name) => Object::Store(name.to_string()),
            Self::Consumer(id) => Object::Consumer(id.to_message("")),
            Self::Member(id) if id.in_cluster => Object::ClusterMember(id.name.to_string()),
            Self::Member(id) => Object::Member(id.name.to_string()),
        };
        v1::FileObject { object: Some(object) }
    }
}

impl fmt::Display for ObjectId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Store(name) => write!(f, "store {name}"),
            Self::Consumer(id) => write!(f, "consumer {id}"),
            Self::Member(id) => write!(f, "member {id}"),
        }
    }
}

/// `ISSUER/NAME`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RuleId {
    pub(crate) issuer: IssuerName,
    pub(crate) name: RuleName,
}

impl FromStr for RuleId {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (issuer, name) = text.split_once('/').ok_or("name a rule as \"ISSUER/NAME\", such as \"github/tests\"")?;
        let explain = |error: NameError| error.to_string();
        Ok(Self { issuer: issuer.parse().map_err(explain)?, name: name.parse().map_err(explain)? })
    }
}

impl fmt::Display for RuleId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.issuer, self.name)
    }
}

/// What a binding points to: `STORE` or `STORE/SECRET`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Target {
    pub(crate) store: StoreName,
    pub(crate) secret: Option<SecretName>,
}

impl Target {
    pub(crate) fn whole(store: &StoreName) -> Self {
        Self { store: store.clone(), secret: None }
    }

    /// Whether this is a whole store, and `name` the one that `cinnabar consumer bind --store` would give its binding.
    pub(crate) fn has_default_name(&self, name: &BindingName) -> bool {
        self.secret.is_none() && name_store_binding(self.store.as_str()) == name.as_str()
    }
}

impl FromStr for Target {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, &'static str> {
        let malformed = |_| "write a binding's target as \"STORE/SECRET\" or \"STORE\". This file never holds values";
        Ok(match text.split_once('/') {
            Some((store, secret)) => {
                Self { store: store.parse().map_err(malformed)?, secret: Some(secret.parse().map_err(malformed)?) }
            }
            None => Self { store: text.parse().map_err(malformed)?, secret: None },
        })
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.secret {
            Some(secret) => write!(f, "{}/{secret}", self.store),
            None => self.store.fmt(f),
        }
    }
}

/// The patterns of `owns`, in which `*` stands for any text.
#[derive(Clone, Debug, Default)]
pub(crate) struct Patterns(pub(crate) Vec<String>);

impl Patterns {
    pub(crate) fn check(pattern: &str) -> Result<(), &'static str> {
        if pattern.is_empty() || pattern.contains(char::is_whitespace) || !pattern.chars().all(types::is_visible) {
            return Err("a pattern is one name, in which * stands for any text, such as \"shop-*\"");
        }
        let has_kind = pattern.split_once('/').is_some_and(|(kind, _)| kind.parse::<ConsumerKind>().is_ok());
        if has_kind || pattern.starts_with(CLUSTER_PREFIX) {
            return Err("a pattern matches only names: leave out the kind, or `cluster:`");
        }
        Ok(())
    }

    pub(crate) fn match_everything(&self) -> bool {
        self.0.iter().any(|pattern| pattern == "*")
    }

    pub(crate) fn match_name(&self, name: &str) -> bool {
        self.0.iter().any(|pattern| types::matches_pattern(pattern, name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_named_like_a_prefix_keeps_its_home() {
        for name in ["ana", "cluster:ana", "account:ana"] {
            for in_cluster in [false, true] {
                let member = MemberId { in_cluster, name: name.parse().unwrap() };
                assert_eq!(member.to_string().parse(), Ok(member));
            }
        }
    }
}
