//! `[[peer]]` and `[[unit]]`: which local users and systemd units may read as which consumers.

use std::{fmt, str::FromStr};

use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error};
use types::{AccountId, ConsumerKind, ConsumerName, ParseConsumerError};

/// Lets a local user's processes read secrets over the UNIX socket as the listed consumers, without a token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PeerRule {
    /// Name of the local user, looked up at startup and on reload. If the user does not exist yet, the rule applies
    /// once it does.
    ///
    /// Example: `"shop"`
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// Numeric user id, instead of `user`.
    ///
    /// Example: `1000`
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uid: Option<u32>,
    /// Id of the account that owns the consumers. See `cinnabar account list`.
    ///
    /// Example: `"00112233445566778899aabbccddeeff"`
    #[serde(serialize_with = "show_account", deserialize_with = "parse_account")]
    pub account: AccountId,
    /// Each entry is an app's name, `KIND/NAME`, `KIND/*` for every consumer of a kind, or `*` for every consumer in
    /// the account. A consumer's bindings determine which secrets it can read.
    ///
    /// Example: `["worker/web", "container/*"]`
    pub consumers: Vec<ConsumerPattern>,
    /// When the rule's only consumer was created, in milliseconds since 1970. `cinnabar app allow` records this, so that
    /// the rule does not apply to a later app of the same name.
    ///
    /// Example: `1767225600000`
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub created: Option<u64>,
    /// Limits `worker/*` to uploaded Workers. Otherwise it also includes every app. `cinnabar app allow` sets this.
    ///
    /// Example: `true`
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub uploaded_only: bool,
}

impl PeerRule {
    /// Returns the uid that the rule applies to, or `None` if the user does not exist. May block, for example on LDAP.
    pub fn find_uid(&self) -> Option<u32> {
        if self.uid.is_some() {
            return self.uid;
        }
        let user = nix::unistd::User::from_name(self.user.as_ref()?).ok().flatten()?;
        Some(user.uid.as_raw())
    }

    fn describe_user(&self) -> String {
        match &self.user {
            Some(name) => format!("user {name:?}"),
            None => format!("uid {}", self.uid.unwrap_or_default()),
        }
    }

    pub(super) fn check(&self) -> Result<(), super::InvalidSetting> {
        if self.user.is_some() == self.uid.is_some() {
            return Err(("peer.user", "each rule needs either `user` or `uid`, but not both".into()));
        }
        if self.consumers.is_empty() {
            return Err((
                "peer.consumers",
                format!("is empty for {}; list consumers, or remove the rule", self.describe_user()),
            ));
        }
        if self.created.is_some() && !matches!(self.consumers[..], [ConsumerPattern::One(..)]) {
            return Err((
                "peer.created",
                "needs a rule with exactly one consumer; add another rule for the others".into(),
            ));
        }
        if self.uploaded_only && self.consumers != [ConsumerPattern::Kind(ConsumerKind::Worker)] {
            return Err((
                "peer.uploaded_only",
                "needs a rule with only `worker/*`; add another rule for the rest".into(),
            ));
        }
        Ok(())
    }
}

pub(super) fn find_unknown_users(rules: &[PeerRule]) -> impl Iterator<Item = String> {
    let unknown = rules.iter().filter(|rule| rule.find_uid().is_none());
    unknown.map(|rule| format!("this machine has no {}, so its [[peer]] rule has no effect yet", rule.describe_user()))
}

/// Lets systemd load a consumer's secrets as credentials for a unit. The unit needs a line such as
/// `LoadCredential=DB:/run/cinnabar-credentials/socket`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct UnitRule {
    /// Unit name. `shop@.service` matches all instances of the template.
    ///
    /// Example: `"shop.service"`
    pub name: String,
    /// Id of the account that owns the consumer.
    ///
    /// Example: `"00112233445566778899aabbccddeeff"`
    #[serde(serialize_with = "show_account", deserialize_with = "parse_account")]
    pub account: AccountId,
    /// One consumer, as `KIND/NAME`.
    ///
    /// Example: `"worker/shop"`
    pub consumer: ConsumerPattern,
    /// As in `[[peer]]`.
    ///
    /// Example: `1767225600000`
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub created: Option<u64>,
}

impl UnitRule {
    /// True if the rule applies to this unit.
    pub fn is_for(&self, unit: &str) -> bool {
        if self.name == unit {
            return true;
        }

        // A template such as `shop@.service` matches its instances, such as `shop@1.service`.
        let Some((template, suffix)) = self.name.split_once('@') else { return false };
        let Some((name, instance)) = unit.split_once('@') else { return false };
        suffix.starts_with('.') && name == template && instance.ends_with(suffix) && instance != suffix
    }
}

/// A set of consumers within an account.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConsumerPattern {
    /// All consumers, written `*`.
    Any,
    /// All consumers of one kind, written `worker/*`.
    Kind(ConsumerKind),
    /// One consumer, written `worker/web`.
    One(ConsumerKind, ConsumerName),
}

impl ConsumerPattern {
    pub fn matches(&self, kind: ConsumerKind, name: &ConsumerName) -> bool {
        match self {
            Self::Any => true,
            Self::Kind(own) => *own == kind,
            Self::One(own_kind, own_name) => *own_kind == kind && own_name == name,
        }
    }
}

/// Returns a warning if `[[peer]]` rules let more than one local user act as the same gateway. Each of those users
/// could read the API keys that the gateway is meant to hide.
pub(super) fn find_shared_gateways(rules: &[PeerRule]) -> Vec<String> {
    let mut warnings = Vec::new();
    for (rule, pattern) in rules.iter().flat_map(|rule| rule.consumers.iter().map(move |pattern| (rule, pattern))) {
        let ConsumerPattern::One(kind @ ConsumerKind::Gateway, name) = pattern else { continue };
        let others = rules.iter().filter(|other| other.find_uid() != rule.find_uid() && other.account == rule.account);
        for other in others.filter(|other| other.consumers.iter().any(|theirs| theirs.matches(*kind, name))) {
            warnings.push(format!(
                "besides {}, {} may read as {pattern}, which gives it access to that gateway's keys",
                rule.describe_user(),
                other.describe_user()
            ));
        }
    }
    warnings
}

impl FromStr for ConsumerPattern {
    type Err = ParseConsumerError;
    fn from_str(text: &str) -> Result<Self, ParseConsumerError> {
        if text == "*" {
            return Ok(Self::Any);
        }
        let (kind, name) = text.split_once('/').unwrap_or((ConsumerKind::Worker.name(), text));
        let kind = kind.parse()?;
        if name == "*" { Ok(Self::Kind(kind)) } else { Ok(Self::One(kind, name.parse()?)) }
    }
}

impl fmt::Display for ConsumerPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Any => f.write_str("*"),
            Self::Kind(kind) => write!(f, "{kind}/*"),
            Self::One(kind, name) => write!(f, "{kind}/{name}"),
        }
    }
}

impl Serialize for ConsumerPattern {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for ConsumerPattern {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(D::Error::custom)
    }
}

/// Serialises an account id as 32 hex digits.
pub fn show_account<S: Serializer>(account: &AccountId, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(account)
}

/// Deserialises an account id from 32 hex digits.
pub fn parse_account<'de, D: Deserializer<'de>>(deserializer: D) -> Result<AccountId, D::Error> {
    String::deserialize(deserializer)?.parse().map_err(D::Error::custom)
}

#[cfg(test)]
mod tests {
    use super::*;

    const ACCOUNT: AccountId = AccountId::from_bytes([7; 16]);

    #[test]
    fn systemd_unit_rule_supports_templates() {
        let rule = |name: &str| UnitRule {
            name: name.into(),
            account: ACCOUNT,
            consumer: "worker/web".parse().unwrap(),
            created: None,
        };

        for (name, unit, expected) in [
            ("shop.service", "shop.service", true),
            ("shop.service", "shop2.service", false),
            ("shop@.service", "shop@1.service", true),
            ("shop@.service", "shop@.service", true),
            ("shop@.service", "shop.service", false),
            ("shop@.service", "other@1.service", false),
            ("shop@1.service", "shop@2.service", false),
            ("shop@1.service", "shop@1.service", true),
        ] {
            assert_eq!(rule(name).is_for(unit), expected, "{name} {unit}");
        }
    }

    #[test]
    fn gateway_shared_by_two_users_produces_warning() {
        let rule = |uid, pattern: &str| PeerRule {
            user: None,
            uid: Some(uid),
            account: ACCOUNT,
            consumers: vec![pattern.parse().unwrap()],
            created: None,
            uploaded_only: false,
        };

        assert!(
            find_shared_gateways(&[rule(1, "gateway/main"), rule(2, "worker/*"), rule(3, "gateway/other")]).is_empty()
        );

        let warnings = find_shared_gateways(&[rule(1, "gateway/main"), rule(2, "*")]);
        assert_eq!(
            warnings,
            ["besides uid 1, uid 2 may read as gateway/main, which gives it access to that gateway's keys"]
        );
    }

    #[test]
    fn consumer_pattern_text_round_trips() {
        for text in ["*", "worker/*", "container/web.1"] {
            assert_eq!(text.parse::<ConsumerPattern>().unwrap().to_string(), text);
        }
        for bad in ["", "a b", "robot/x", "worker/", "*/web", "worker/a b"] {
            assert!(bad.parse::<ConsumerPattern>().is_err(), "{bad}");
        }
    }
}
