//! OIDC issuers, their rules, and the resulting logins and admissions. Since feature level 8.
//!
//! | record | stored on | retained until |
//! |---|---|---|
//! | an issuer with its keys | all nodes | it is deleted |
//! | a rule | control nodes; also edges if it maps to a consumer | it or its issuer, member or consumer is deleted |
//! | a login | control nodes | it has expired; each command removes up to 128 |
//! | the id of a token that has admitted an edge | control nodes | the token has expired |
//! | an admitted edge's machine, or a blocked machine | control nodes | never deleted |
//!
//! Logins are valid while their rule's counter record exists. Deleting that record revokes them all, and a restore
//! deletes it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use types::{ClusterName, ConsumerRef, DekId, IssuerName, LogIndex, SealedValue, UnixMillis};

use super::DomainSet;
use crate::{MemberRef, RuleRef, format::stored};

/// Maps JSON pointers, such as `/ref`, to the values of claims.
pub type Claims = BTreeMap<String, String>;

/// The claim of a pod's token that names its Kubernetes Node.
pub const NODE_NAME_CLAIM: &str = "/kubernetes.io/node/name";

/// Returns a claim's display name: `ref` for the pointer `/ref`, and the pointer itself for a nested claim.
pub fn claim_display_name(pointer: &str) -> &str {
    pointer.strip_prefix('/').filter(|name| !name.contains(['/', '~'])).unwrap_or(pointer)
}

/// The kind of an issuer. Presets are encoded by index, so add new ones at the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Preset {
    Generic,
    Github,
    Gitlab,
    Kubernetes,
}

impl Preset {
    pub const ALL: [Self; 4] = [Self::Generic, Self::Github, Self::Gitlab, Self::Kubernetes];

    pub const fn name(self) -> &'static str {
        match self {
            Self::Generic => "generic",
            Self::Github => "github",
            Self::Gitlab => "gitlab",
            Self::Kubernetes => "kubernetes",
        }
    }

    /// Returns the URL of the public service, if there is one.
    pub const fn public_url(self) -> Option<&'static str> {
        match self {
            Self::Github => Some("https://token.actions.githubusercontent.com"),
            Self::Gitlab => Some("https://gitlab.com"),
            Self::Generic | Self::Kubernetes => None,
        }
    }

    /// The claims that identify a caller. Every rule must include one of them. On GitHub and GitLab the `sub` claim is
    /// not enough: it contains a repository name, which someone else can register after the owner gives it up.
    pub const fn identifying_claims(self) -> &'static [&'static str] {
        match self {
            Self::Generic => &["/sub", "/groups", "/roles"],
            Self::Github => &["/repository_id", "/repository_owner_id"],
            Self::Gitlab => &["/project_id", "/namespace_id"],
            Self::Kubernetes => &["/sub", "/kubernetes.io/serviceaccount/uid"],
        }
    }
}

/// The part of an issuer that an administrator chooses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IssuerSettings {
    /// The `iss` claim of the issuer's tokens. Several issuers may share it, as many Kubernetes clusters do.
    pub url: String,
    pub preset: Preset,
    pub fetches_keys: bool,
    /// The CAs for verifying the issuer's server. `None` uses the system trust store.
    pub ca_pem: Option<String>,
    /// The OAuth client id for SSO.
    pub client_id: Option<String>,
    /// The scopes that a sign-in requests in addition to `openid`.
    pub scopes: Vec<String>,
}

/// The part of an issuer that its server publishes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IssuerKeys {
    /// The issuer's public keys. They are sorted, so that reordering does not count as a change.
    pub keys: Vec<IssuerKey>,
    /// Present only for SSO issuers.
    pub endpoints: Option<SignInEndpoints>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignInEndpoints {
    pub authorization: String,
    pub token: String,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct IssuerKey {
    /// The key's `kid`; empty if it has none.
    pub id: String,
    pub public: PublicKey,
}

/// Public key parameters in base64url, as in a JWK. The variant determines the algorithm.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum PublicKey {
    Rs256 { n: String, e: String },
    Es256 { x: String, y: String },
}

/// An issuer, stored under its name. Propagated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IssuerRecord {
    pub settings: IssuerSettings,
    pub published: IssuerKeys,
    pub modified: UnixMillis,
}
stored!(IssuerRecord, "an issuer record");

/// The `iss` claims that an issuer accepts besides [`IssuerSettings::url`], while its URL changes. Since feature level
/// 10. Propagated.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OtherUrlsRecord {
    pub urls: Vec<String>,
}
stored!(OtherUrlsRecord, "a record of an issuer's other URLs");

/// The name that audiences may have instead of the cluster's id. Since feature level 10. Propagated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterNameRecord {
    pub name: ClusterName,
}
stored!(ClusterNameRecord, "a record of the cluster's name");

/// The condition on which the leader removes an edge. An edge without this record is never removed automatically,
/// because one that is only cut off looks like one that is gone. Since feature level 10. Control only.
///
/// Variants are encoded by index, so add new ones at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AutoRemoval {
    /// The edge has been unreachable for this long. Its join token asked for that.
    Unseen { after_ms: u64 },
    /// The Kubernetes cluster of `issuer` no longer has a Node with this name.
    NodeDeleted { issuer: IssuerName, name: String },
}
stored!(AutoRemoval, "a record of an edge's automatic removal");

/// Identifies the last change to an issuer or lookup rule. An edge's cached token verifications stay valid while this
/// record is unchanged. It includes the time, because an index can repeat after a restore. Propagated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IssuersEdition {
    pub index: LogIndex,
    pub time: UnixMillis,
}
stored!(IssuersEdition, "an edition of the issuers");

/// The access that a rule grants to a matching JWT. Variants are encoded by index, so add new ones at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RuleResult {
    Login(LoginTerms),
    Consumer(ConsumerRef),
    /// The caller may join the cluster as an edge that holds these key domains.
    Edge(DomainSet),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoginTerms {
    pub member: MemberRef,
    pub lifetime_ms: u64,
    /// Maximum number of concurrent logins.
    pub logins_max: u32,
    pub logins_per_minute: u32,
}

/// A rule, stored under its issuer and name. Only rules that map to a consumer are propagated, so edges do not learn
/// who may log in.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RuleRecord {
    pub claims: Claims,
    pub result: RuleResult,
    /// The log index at creation. Distinguishes the rule from an earlier one with the same name.
    pub made: LogIndex,
    pub created: UnixMillis,
}
stored!(RuleRecord, "a rule record");

/// Marks an operator token as a login, under the token's id. Control only.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoginRecord {
    pub rule: RuleRef,
    /// The log index at creation.
    pub made: LogIndex,
    pub expires: UnixMillis,
}
stored!(LoginRecord, "a login record");

/// Counts a rule's logins while it has any. Deleting this record revokes them all. Control only.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RuleLoginsRecord {
    /// The log index at which this record was created. Logins from before this index are invalid: they were revoked by
    /// deleting the rule's previous `RuleLoginsRecord`.
    pub since: LogIndex,
    /// The number of logins, including expired ones that have not been removed yet.
    pub held: u32,
    pub minute_began: UnixMillis,
    pub in_minute: u32,
}
stored!(RuleLoginsRecord, "a record of a rule's logins");

impl RuleLoginsRecord {
    pub(crate) fn counts(&self, login: &LoginRecord) -> bool {
        self.since <= login.made
    }
}

/// An issuer's control-only settings. Since feature level 9. The defaults match the behaviour of earlier levels.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IssuerOptions {
    pub client_secret: Option<ClientSecret>,
    /// A person gets the roles of all matching rules, instead of the first.
    pub all_rules: bool,
    pub userinfo: bool,
    /// The CLI's redirect URI, or empty for any port of 127.0.0.1.
    pub redirect_uri: String,
    /// JSON pointers that replace [`Preset::identifying_claims`].
    pub identifying_claims: Vec<String>,
}
stored!(IssuerOptions, "a record of an issuer's options");

/// An issuer's OAuth client secret. It is encrypted like a secret value, under its own data key in the `global` domain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientSecret {
    pub dek: DekId,
    pub wrap: super::WrappedDek,
    #[serde(with = "crate::packed::sealed")]
    pub sealed: SealedValue,
}

/// The additional rules that a login matched, each with its member. The login counts against each rule's limits, and
/// deleting any of the rules revokes it. Since feature level 9. Control only.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinedRules {
    pub rules: Vec<(RuleRef, MemberRef)>,
}
stored!(JoinedRules, "a record of a login's rules");
