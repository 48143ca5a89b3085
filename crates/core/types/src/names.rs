//! User-chosen names. Each kind of name has its own alphabet and maximum length.
//!
//! Most records contain names, so short ones are stored inline: decoding or cloning them allocates nothing.

use std::{fmt, str::FromStr};

use serde::{Deserialize, Deserializer, Serialize, de};
use smol_str::SmolStr;
use unicode_properties::{GeneralCategoryGroup, UnicodeGeneralCategory};

/// The reason why a text is not a valid name. It leaves out the text, which may be a secret value that was pasted into
/// the wrong field.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    /// The text is empty.
    #[error("{what} is empty")]
    Empty {
        /// The kind of name.
        what: &'static str,
    },
    /// The text is longer than allowed.
    #[error("{what} has {got} bytes, at most {max} are allowed")]
    TooLong {
        /// The kind of name.
        what: &'static str,
        /// Its length in bytes.
        got: usize,
        /// The bound in bytes.
        max: usize,
    },
    /// The text has a character that is not allowed.
    #[error("{what} has {found:?} at position {place}; use only {allowed}")]
    Character {
        /// The kind of name.
        what: &'static str,
        /// The character.
        found: char,
        /// The position of the character, counted from 1 in characters.
        place: usize,
        /// The allowed characters, in words.
        allowed: &'static str,
    },
}

fn check(
    what: &'static str,
    text: &str,
    max: usize,
    allowed: &'static str,
    is_allowed: impl Fn(usize, char) -> bool,
) -> Result<(), NameError> {
    if text.is_empty() {
        return Err(NameError::Empty { what });
    }
    if text.len() > max {
        return Err(NameError::TooLong { what, got: text.len(), max });
    }

    match text.chars().enumerate().find(|&(index, c)| !is_allowed(index, c)) {
        Some((index, found)) => Err(NameError::Character { what, found, place: index + 1, allowed }),
        None => Ok(()),
    }
}

macro_rules! name {
    ($(#[$doc:meta])* $name:ident, $what:literal, $max:literal, $allowed:literal, $is_allowed:expr) => {
        $(#[$doc])*
        #[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
        #[serde(transparent)]
        pub struct $name(SmolStr);

        impl $name {
            /// The maximum length in bytes.
            pub const BYTES_MAX: usize = $max;

            /// Checks the alphabet and the length.
            ///
            /// # Errors
            /// Returns [`NameError`], which names the kind of name and the first problem.
            pub fn new(text: impl Into<String>) -> Result<Self, NameError> {
                text.into().parse()
            }

            fn checked(text: SmolStr) -> Result<Self, NameError> {
                check($what, &text, $max, $allowed, $is_allowed)?;
                Ok(Self(text))
            }

            /// The name as text.
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl TryFrom<String> for $name {
            type Error = NameError;
            fn try_from(text: String) -> Result<Self, NameError> {
                Self::new(text)
            }
        }

        impl From<$name> for String {
            fn from(name: $name) -> Self {
                name.0.into()
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                Self::checked(SmolStr::deserialize(deserializer)?).map_err(de::Error::custom)
            }
        }

        impl FromStr for $name {
            type Err = NameError;
            fn from_str(text: &str) -> Result<Self, NameError> {
                Self::checked(text.into())
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

fn is_word_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '-' || c == '_'
}

fn is_dns_label_char(c: char) -> bool {
    c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-'
}

name!(
    /// The name of a store, unique in its account.
    StoreName,
    "a store name",
    255,
    "letters, digits, '-' and '_'",
    |_, c| is_word_char(c)
);
name!(
    /// The name of a secret, unique in its store. It cannot change.
    SecretName,
    "a secret name",
    255,
    "letters, digits, '-' and '_'",
    |_, c| is_word_char(c)
);
name!(
    /// The name of a consumer, unique among the account's consumers of the same kind.
    ConsumerName,
    "a consumer name",
    255,
    "letters, digits, '-', '_' and '.' (not first)",
    |index, c| is_word_char(c) || c == '.' && index > 0
);
name!(
    /// The name of a project, which groups the apps that run the same program.
    ProjectName,
    "a project name",
    255,
    "letters, digits, '-' and '_'",
    |_, c| is_word_char(c)
);
name!(
    /// The name of an app's environment, such as `staging`.
    EnvironmentName,
    "an environment name",
    63,
    "letters, digits, '-' and '_'",
    |_, c| is_word_char(c)
);
name!(
    /// The name of a worker, unique in its account.
    WorkerName,
    "a worker name",
    200,
    "letters, digits, '-' and '_'",
    |_, c| is_word_char(c)
);
name!(
    /// The name under which a consumer reads a secret that is bound to it. It is a valid identifier in a program.
    BindingName,
    "a binding name",
    255,
    "letters, digits (not first), '_' and '$'",
    |index, c| c == '_' || c == '$' || c.is_ascii_alphabetic() || index > 0 && c.is_ascii_digit()
);
name!(
    /// The display name of an account.
    AccountName,
    "an account name",
    255,
    "printable characters",
    |_, c| !c.is_control()
);
name!(
    /// The name of an operator, pipeline or node that acts. The audit log shows it.
    PrincipalName,
    "a principal name",
    255,
    "printable characters without spaces",
    |_, c| !c.is_control() && !c.is_whitespace()
);
name!(
    /// The display name of a node, such as `edge-1`. The cluster identifies nodes by id.
    NodeName,
    "a node name",
    63,
    "lowercase letters, digits and '-'",
    |_, c| is_dns_label_char(c)
);
name!(
    /// The name of a key domain, a group of stores with separate keys. An edge can decrypt only the values of the
    /// domains whose keys it holds.
    KeyDomain,
    "a key domain",
    63,
    "lowercase letters, digits and '-'",
    |_, c| is_dns_label_char(c)
);
name!(
    /// The name of an OIDC issuer, such as `github`.
    IssuerName,
    "an issuer name",
    63,
    "lowercase letters, digits and '-'",
    |_, c| is_dns_label_char(c)
);
name!(
    /// A name that stands in for the cluster's id in the audiences of JWTs.
    ClusterName,
    "a cluster name",
    31,
    "lowercase letters, digits and '-'",
    |_, c| is_dns_label_char(c)
);
name!(
    /// The name of a rule, unique among the rules of its issuer.
    RuleName,
    "a rule name",
    63,
    "lowercase letters, digits and '-'",
    |_, c| is_dns_label_char(c)
);

impl PrincipalName {
    /// Whether this name denotes a system component in the audit log. An operator with such a name could impersonate
    /// that component.
    pub fn is_of_system(&self) -> bool {
        matches!(self.as_str(), "system" | "recovery-key") || self.as_str().starts_with("node:")
    }

    /// Splits a login name of the form `LABEL(MEMBER/SUBJECT)` into `LABEL` and `MEMBER/SUBJECT`. Do not trust the
    /// label, because some identity providers let users choose it.
    pub fn split_label(name: &str) -> Option<(&str, &str)> {
        name.strip_suffix(')')?.split_once('(').filter(|(_, login)| login.contains('/'))
    }

    /// Replaces `MEMBER` in the login name `LABEL(MEMBER/SUBJECT)` if the person is a member of several accounts. Each
    /// account sees the login name, and must not learn the member names in other accounts.
    pub const SEVERAL_MEMBERS: &str = "several";

    /// Precedes an e-mail address that the provider has not verified.
    pub const UNVERIFIED: &str = "unverified:";

    /// Whether `name` refers to this principal. A login named `LABEL(MEMBER/SUBJECT)` also matches `LABEL`,
    /// `MEMBER/SUBJECT` and `SUBJECT`.
    pub fn is_called(&self, name: &str) -> bool {
        if self.as_str() == name {
            return true;
        }
        let Some((label, login)) = Self::split_label(self.as_str()) else { return false };

        label.eq_ignore_ascii_case(name)
            || label.trim_start_matches(Self::UNVERIFIED).eq_ignore_ascii_case(name)
            || login == name
            || login.split_once('/').is_some_and(|(_, subject)| subject == name)
    }
}

/// Whether the character is visible or a plain space. Control characters, zero-width spaces and bidirectional marks are
/// not.
pub fn is_visible(c: char) -> bool {
    // `escape_debug` leaves every other visible character unchanged, but escapes accents and vowel signs.
    let is_mark = || c.general_category_group() == GeneralCategoryGroup::Mark;
    c.is_ascii_graphic() || c == ' ' || !c.is_ascii() && (c.escape_debug().len() == 1 || is_mark())
}

impl ConsumerName {
    /// Builds the name of a worker, or of one of its versions: `shop.3f2a…`. Both are valid consumer names.
    pub(crate) fn of_worker(worker: &WorkerName, version: Option<crate::WorkerVersionId>) -> Self {
        Self(version.map_or_else(|| worker.to_string(), |version| format!("{worker}.{version}")).into())
    }
}

impl KeyDomain {
    /// Names the key domain of a new environment, as in `prod-3fa9c2d1`. The random part keeps it apart from the domains
    /// of other accounts, and from those of earlier environments, whose keys an edge may still have.
    pub fn for_environment(name: &EnvironmentName, random: [u8; 16]) -> Self {
        Self(format!("{}{}", Self::begin_name(name.as_str()), crate::to_hex(&random[..4])).into())
    }

    /// Whether [`Self::for_environment`] could have made this name. Only for what is shown to people.
    pub fn is_named_after(domain: &str, environment: &str) -> bool {
        let random = domain.strip_prefix(&Self::begin_name(environment));
        random.is_some_and(|random| random.len() == 8 && random.bytes().all(|byte| byte.is_ascii_hexdigit()))
    }

    fn begin_name(environment: &str) -> String {
        environment.to_ascii_lowercase().replace('_', "-").chars().take(40).chain(['-']).collect()
    }

    /// Returns the domain that every cluster has. Stores and edges belong to it unless they name another.
    pub fn global() -> Self {
        Self("global".into())
    }

    /// Returns whether this is [`KeyDomain::global`].
    pub fn is_global(&self) -> bool {
        self.as_str() == "global"
    }
}

/// Free text on a secret, at most 1,024 bytes. It may be empty. It may have tabs and line breaks, but no other control
/// characters.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Comment(String);

impl Comment {
    /// The maximum length in bytes.
    pub const BYTES_MAX: usize = 1024;

    /// Checks the length, and rejects control characters other than tabs and line breaks.
    ///
    /// # Errors
    /// Returns [`NameError`] with the first problem.
    pub fn new(text: impl Into<String>) -> Result<Self, NameError> {
        let text = text.into();
        if !text.is_empty() {
            let is_allowed = |_, c: char| !c.is_control() || matches!(c, '\n' | '\r' | '\t');
            check("a comment", &text, Self::BYTES_MAX, "printable characters, tabs and line breaks", is_allowed)?;
        }
        Ok(Self(text))
    }

    /// Returns the comment as text. It is empty when none was given.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl TryFrom<String> for Comment {
    type Error = NameError;
    fn try_from(text: String) -> Result<Self, NameError> {
        Self::new(text)
    }
}

impl From<Comment> for String {
    fn from(comment: Comment) -> Self {
        comment.0
    }
}

/// The TLS server name that all control nodes' certificates share, and that no other node has. A client can verify the
/// same name at every control node's address.
pub const CONTROL_SERVER_NAME: &str = "control.cinnabar.internal";

/// The name of the store that holds an account's per-Worker secrets.
pub const OWN_SECRETS_STORE: &str = "worker-secrets";
/// The store that an account gets when a Cloudflare client first lists its stores.
pub const DEFAULT_STORE: &str = "default_secrets_store";
/// Stands in requests for the environment of a store that is for all environments. It is no valid name.
pub const ALL_ENVIRONMENTS: &str = "*";

/// Whether Cinnabar may create a store of this name by itself.
pub fn is_reserved_store(name: &str) -> bool {
    name.starts_with(OWN_SECRETS_STORE) || name == DEFAULT_STORE
}

/// Returns the default name of a binding to this store: the store's name, converted to a valid identifier.
pub fn name_store_binding(store: &str) -> String {
    let prefix = if store.starts_with(|first: char| first.is_ascii_digit()) { "_" } else { "" };
    format!("{prefix}{store}").replace('-', "_")
}

/// The placeholder name for the user whose credentials a secret held when automatic rotation was enabled. Cinnabar does
/// not know that user's real name.
pub const ORIGINAL_USER: &str = "original-value";

/// The machine of a node with this name. `init` and `join` name the nodes of one machine `HOST` and `HOST-edge`.
pub fn host_of_node(name: &str) -> &str {
    ["-control", "-edge", "-relay"].iter().find_map(|role| name.strip_suffix(role)).unwrap_or(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_name_bounds_are_checked() {
        assert!(SecretName::new("API_KEY-2").is_ok());
        assert!(SecretName::new("a".repeat(255)).is_ok());

        let cases = [
            ("", "a secret name is empty"),
            ("a b", "a secret name has ' ' at position 2; use only letters, digits, '-' and '_'"),
            ("a.b", "a secret name has '.' at position 2; use only letters, digits, '-' and '_'"),
            ("кey", "a secret name has 'к' at position 1; use only letters, digits, '-' and '_'"),
        ];
        for (text, error) in cases {
            assert_eq!(SecretName::new(text).unwrap_err().to_string(), error);
        }
        assert_eq!(
            SecretName::new("a".repeat(256)).unwrap_err().to_string(),
            "a secret name has 256 bytes, at most 255 are allowed"
        );
    }

    #[test]
    fn deserialization_validates_names() {
        let bytes = postcard::to_vec("a b").unwrap();
        assert!(postcard::from_bytes::<SecretName>(&bytes).is_err());
        let bytes = postcard::to_vec("a_b").unwrap();
        assert_eq!(postcard::from_bytes::<SecretName>(&bytes).unwrap().as_str(), "a_b");
    }

    #[test]
    fn binding_name_is_an_identifier() {
        assert!(BindingName::new("$_API1").is_ok());
        for bad in ["1A", "a-b", "a b", ""] {
            assert!(BindingName::new(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn comment_rejects_control_characters_and_excess_length() {
        assert!(Comment::new("").is_ok());
        assert!(Comment::new("two\nlines").is_ok());
        assert!(Comment::new("bell\u{7}").is_err());
        assert!(Comment::new("x".repeat(1025)).is_err());
    }
}
