//! The checks of a token that do not depend on a rule.

use std::{fmt::Display, ops::Deref, time::Duration};

use jsonwebtoken::{Algorithm, DecodingKey, TokenData, crypto, dangerous};
use serde_json::Value;
use state::{
    Propagated, RecordError, TrustedIssuer,
    record::{Claims, IssuerKey, NODE_NAME_CLAIM, PublicKey, claim_display_name},
};
use types::{ClusterId, ClusterName, IssuerName, PrincipalName, UnixMillis, escape_invisible};

/// How far ahead an issuer's clock may be. Expiry times get no such leeway.
const CLOCK_AHEAD_MAX: Duration = Duration::from_secs(60);
/// The longest lifetime accepted for a pod's token. Limited, because such a token cannot be revoked and Kubernetes
/// grants lifetimes of a year on request.
const POD_TOKEN_AGE_MAX: Duration = Duration::from_secs(60 * 60);
/// Messages and the audit log show this many bytes of a claim.
const SHOWN_BYTES_MAX: usize = 255;

const NODE_UID: &str = "/kubernetes.io/node/uid";
/// The audit log keeps these claims, if a token has them.
const AUDITED_CLAIMS: [&str; 18] = [
    "/sub",
    "/oid",
    "/email",
    "/repository",
    "/project_path",
    "/ref",
    "/sha",
    "/environment",
    "/event_name",
    "/pipeline_source",
    "/ref_protected",
    "/run_id",
    "/job_id",
    "/actor",
    "/user_login",
    "/kubernetes.io/pod/name",
    NODE_NAME_CLAIM,
    NODE_UID,
];
const WORKLOAD_CLAIMS: [&str; 5] =
    ["/repository_id", "/repository_owner_id", "/project_id", "/namespace_id", "/ref_path"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    Login,
    Lookup,
    Admission,
}

impl Purpose {
    pub const ALL: [Self; 3] = [Self::Login, Self::Lookup, Self::Admission];

    pub const fn name(self) -> &'static str {
        match self {
            Self::Login => "login",
            Self::Lookup => "lookup",
            Self::Admission => "admission",
        }
    }

    /// `cluster` is the cluster's id or its name.
    pub fn audience(self, cluster: impl Display) -> String {
        format!("{}{cluster}:{}", types::prefixes::AUDIENCE, self.name())
    }
}

/// What an audience may call this cluster. A name is shorter than an id, so it is never another cluster's id.
#[derive(Clone, Debug)]
pub struct ClusterNames {
    pub id: ClusterId,
    pub name: Option<ClusterName>,
}

impl ClusterNames {
    pub fn read(id: ClusterId, state: &Propagated) -> Result<Self, RecordError> {
        Ok(Self { id, name: state.cluster_name()?.map(|record| record.name) })
    }

    fn list_audiences(&self, purpose: Purpose) -> Vec<String> {
        let named = self.name.as_ref().map(|name| purpose.audience(name));
        [purpose.audience(self.id)].into_iter().chain(named).collect()
    }
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    #[error("the token is not a JWT signed with RS256 or ES256")]
    Malformed,
    #[error("the token's claim {name} is missing, or has the wrong type")]
    Claim { name: &'static str },
    #[error("no issuer has the URL {url}")]
    UnknownIssuer { url: String },
    /// No known key matches. `issuers` lists the issuers with the token's URL, one of which may have added a key.
    #[error("the token's signing key is not among the issuer's known keys")]
    UnknownKey { issuers: Vec<IssuerName>, claimed_expiry: Option<UnixMillis> },
    #[error("the token's signature is invalid")]
    Signature,
    #[error("the token has the audience {got}, but its only audience must be {wanted}")]
    Audience { got: String, wanted: String },
    #[error("this is an SSO issuer, so its tokens are accepted only through browser sign-in")]
    OnlyForSignIn,
    #[error("the token belongs to another sign-in")]
    Nonce,
    #[error("the token has expired")]
    Expired,
    #[error("the token is not valid yet: check the clocks")]
    NotYetValid,
    #[error("the token's lifetime is {} s, but the maximum is one hour. Lower the job's `timeout` in GitLab, or \
         `expirationSeconds` in Kubernetes", lifetime.as_secs())]
    LastsTooLong { lifetime: Duration },
}

/// A token with a valid signature. It may still be expired, or meant for another audience.
pub struct SignedToken {
    pub issuer: IssuerName,
    /// The OAuth client id, if this is an SSO issuer.
    client_id: Option<String>,
    pub(crate) claims: Value,
}

/// A token that is currently valid for one purpose.
pub struct ValidToken {
    token: SignedToken,
    pub(crate) purpose: Purpose,
    pub expires: UnixMillis,
}

/// The Kubernetes node that a pod runs on.
pub struct Machine<'a> {
    pub name: &'a str,
    pub uid: &'a str,
    /// The `jti` of the pod's token.
    pub token_id: &'a str,
}

impl SignedToken {
    pub fn verify(text: &str, issuers: &[TrustedIssuer]) -> Result<Self, TokenError> {
        // The decoded data is not trusted yet. It only selects the keys to try.
        let TokenData { header, claims } =
            dangerous::insecure_decode::<Value>(text).map_err(|_| TokenError::Malformed)?;
        if !matches!(header.alg, Algorithm::RS256 | Algorithm::ES256) || header.crit.is_some() {
            return Err(TokenError::Malformed);
        }

        let url = read_text(&claims, "/iss")?;
        // Normalise Google's issuer URL, which its tokens may carry with or without `https://`.
        let url = if url == "accounts.google.com" { "https://accounts.google.com" } else { url };
        let mut candidates: Vec<_> = issuers.iter().filter(|issuer| issuer.has_url(url)).collect();
        if candidates.is_empty() {
            return Err(TokenError::UnknownIssuer { url: sanitize(url) });
        }

        // One URL may be registered twice, for pipelines and for SSO. Prefer the SSO issuer if the token is for its
        // client id.
        candidates.sort_by_key(|issuer| match issuer.record.settings.client_id.as_deref() {
            Some(client) if is_for_client(&claims, client) => 0,
            None => 1,
            Some(_) => 2,
        });

        let claimed_expiry = read_time(&claims, "exp").unwrap_or_default();
        let mut error = TokenError::UnknownKey {
            issuers: candidates.iter().map(|issuer| issuer.name.clone()).collect(),
            claimed_expiry,
        };
        for TrustedIssuer { name: issuer, record, .. } in candidates {
            let keys = &record.published.keys;
            for key in keys.iter().filter(|key| header.kid.as_ref().map_or(keys.len() == 1, |id| *id == key.id)) {
                if is_signed_by(key, header.alg, text) {
                    return Ok(Self { issuer: issuer.clone(), client_id: record.settings.client_id.clone(), claims });
                }
                error = TokenError::Signature;
            }
        }
        Err(error)
    }

    /// Returns what the token can be used for, such as login or lookups, according to its audience claim.
    pub fn purpose(&self, cluster: &ClusterNames) -> Option<Purpose> {
        if let Some(client) = &self.client_id {
            return is_for_client(&self.claims, client).then_some(Purpose::Login);
        }
        let audience = read_audience(&self.claims)?;
        Purpose::ALL.into_iter().find(|purpose| cluster.list_audiences(*purpose).iter().any(|own| own == audience))
    }

    /// Accepts a token presented by a caller.
    pub fn accept_for(
        self,
        purpose: Purpose,
        cluster: &ClusterNames,
        now: UnixMillis,
    ) -> Result<ValidToken, TokenError> {
        if self.client_id.is_some() {
            return Err(TokenError::OnlyForSignIn);
        }
        Ok(ValidToken { expires: self.check(purpose, cluster, now)?, token: self, purpose })
    }

    /// Accepts the token that a provider returned for a sign-in's authorization code.
    pub fn accept_sign_in(
        self,
        nonce: &str,
        cluster: &ClusterNames,
        now: UnixMillis,
    ) -> Result<ValidToken, TokenError> {
        if read_text(&self.claims, "/nonce")? != nonce {
            return Err(TokenError::Nonce);
        }
        Ok(ValidToken { expires: self.check(Purpose::Login, cluster, now)?, token: self, purpose: Purpose::Login })
    }

    /// Checks the claims that every token needs for this purpose, and returns when it expires.
    pub fn check(&self, purpose: Purpose, cluster: &ClusterNames, now: UnixMillis) -> Result<UnixMillis, TokenError> {
        read_text(&self.claims, "/sub")?;
        let audience = self.claims.get("aud").ok_or(TokenError::Claim { name: "aud" })?;
        if self.purpose(cluster) != Some(purpose) {
            let wanted = self.client_id.clone().unwrap_or_else(|| cluster.list_audiences(purpose).join(" or "));
            return Err(TokenError::Audience { got: sanitize(&audience.to_string()), wanted });
        }

        let expires = read_time(&self.claims, "exp")?.ok_or(TokenError::Claim { name: "exp" })?;
        let issued = read_time(&self.claims, "iat")?;
        if expires <= now {
            return Err(TokenError::Expired);
        }
        if issued.max(read_time(&self.claims, "nbf")?).is_some_and(|begins| begins > now.plus(CLOCK_AHEAD_MAX)) {
            return Err(TokenError::NotYetValid);
        }

        if purpose != Purpose::Login {
            let lifetime = expires.since(issued.ok_or(TokenError::Claim { name: "iat" })?);
            if lifetime > POD_TOKEN_AGE_MAX {
                return Err(TokenError::LastsTooLong { lifetime });
            }
        }
        if purpose == Purpose::Admission {
            self.machine()?;
        }
        Ok(expires)
    }

    pub fn machine(&self) -> Result<Machine<'_>, TokenError> {
        let read = |pointer| read_text(&self.claims, pointer);
        Ok(Machine { name: read(NODE_NAME_CLAIM)?, uid: read(NODE_UID)?, token_id: read("/jti")? })
    }

    /// Returns `pod/NAMESPACE/NAME` for the token of a Kubernetes pod.
    pub fn describe_pod(&self) -> Option<String> {
        let read = |pointer| read_text(&self.claims, pointer).ok();
        Some(sanitize(&format!("pod/{}/{}", read("/kubernetes.io/namespace")?, read("/kubernetes.io/pod/name")?)))
    }

    pub fn audited_claims(&self) -> Claims {
        self.select_claims(&AUDITED_CLAIMS)
    }

    /// Returns the audited claims, plus those that workload rules usually match.
    pub fn matchable_claims(&self) -> Claims {
        self.select_claims(&[&AUDITED_CLAIMS[..], &WORKLOAD_CLAIMS[..]].concat())
    }

    fn select_claims(&self, pointers: &[&'static str]) -> Claims {
        pointers
            .iter()
            .filter_map(|&pointer| Some((pointer.to_owned(), sanitize(read_text(&self.claims, pointer).ok()?))))
            .collect()
    }

    /// Describes the token's owner: `acme/shop@refs/heads/main#4711` for a pipeline, and otherwise the subject. The
    /// e-mail address is not used, because it is not a reliable identifier.
    pub fn describe_holder(&self) -> String {
        let read =
            |pointers: &[&'static str]| pointers.iter().find_map(|pointer| read_text(&self.claims, pointer).ok());
        match (read(&["/repository", "/project_path"]), read(&["/ref"]), read(&["/run_id", "/job_id"])) {
            (Some(repository), Some(reference), Some(run)) => sanitize(&format!("{repository}@{reference}#{run}")),
            _ => sanitize(read(&["/sub"]).unwrap_or_default()),
        }
    }

    /// Returns a readable name for an SSO user, or `None` if this is not an SSO token.
    pub fn find_label(&self) -> Option<String> {
        self.client_id.as_ref()?;

        // `xms_edov` is Entra ID's equivalent of `email_verified`.
        let is_unverified = ["email_verified", "xms_edov"]
            .iter()
            .any(|name| self.claims[name] == false || self.claims[name] == "false");
        let read = |pointer| read_text(&self.claims, pointer).ok();
        let mark = if is_unverified && read("/email").is_some() { PrincipalName::UNVERIFIED } else { "" };

        let label = ["/email", "/preferred_username", "/name"].into_iter().find_map(read)?;
        Some(format!("{mark}{}", shorten(label, 100).replace(['(', ')', '/'], "_")))
    }

    /// Describes an SSO user's groups, or returns `None` if this is not an SSO token. Operators need this description
    /// because they cannot inspect an SSO token: only a control node sees it.
    pub fn describe_groups(&self, bytes: usize) -> Option<String> {
        self.client_id.as_ref()?;

        let is_shown = |name: &str| {
            ["group", "role", "memberof", "realm_access"].iter().any(|word| name.to_lowercase().contains(word))
                || ["hd", "email_verified", "oid", "tid"].contains(&name)
        };
        let shown: Vec<_> = self
            .claims
            .as_object()?
            .iter()
            .filter(|(name, _)| is_shown(name))
            .map(|(name, value)| format!("{name}={value}"))
            .collect();

        // Divide `bytes` among the long claims, so that a long list of groups leaves room for other claims, such as
        // roles.
        let long_claims = shown.iter().filter(|claim| claim.len() > 100).count();
        let bytes_per_claim = (bytes / long_claims.max(1)).max(100);
        let more = shown.len().saturating_sub(16);
        let mut shown: Vec<_> = shown.iter().take(16).map(|claim| shorten(claim, bytes_per_claim)).collect();
        if more > 0 {
            shown.push(format!("and {more} more"));
        }
        Some(if shown.is_empty() { "no groups or roles".to_owned() } else { shown.join(" ") })
    }

    /// Whether Entra ID has omitted the `groups` claim, as it does for a person with more than 200 groups.
    pub fn has_group_overage(&self) -> bool {
        self.claims.get("groups").is_none() && self.claims.pointer("/_claim_names/groups").is_some()
    }
}

impl ValidToken {
    /// Adds the claims from a userinfo response that the token lacks. Returns false, and adds none, if the response is
    /// invalid or is for another subject.
    pub fn add_userinfo(&mut self, userinfo: &[u8]) -> bool {
        let Ok(Value::Object(mut more)) = serde_json::from_slice(userinfo) else { return false };
        let Value::Object(claims) = &mut self.token.claims else { return false };
        if more.get("sub") != claims.get("sub") {
            return false;
        }

        // If userinfo has a different e-mail address, drop its `email_verified`, which must not apply to the token's
        // address.
        if claims.contains_key("email") && claims.get("email") != more.get("email") {
            more.remove("email_verified");
        }
        if !claims.contains_key("email") {
            claims.remove("email_verified");
        }

        more.append(claims);
        *claims = more;
        true
    }
}

impl Deref for ValidToken {
    type Target = SignedToken;
    fn deref(&self) -> &SignedToken {
        &self.token
    }
}

fn is_signed_by(key: &IssuerKey, claimed: Algorithm, text: &str) -> bool {
    let (algorithm, key) = match &key.public {
        PublicKey::Rs256 { n, e } => (Algorithm::RS256, DecodingKey::from_rsa_components(n, e)),
        PublicKey::Es256 { x, y } => (Algorithm::ES256, DecodingKey::from_ec_components(x, y)),
    };

    let Some((message, signature)) = text.rsplit_once('.') else { return false };
    let Ok(key) = key else { return false };
    algorithm == claimed && matches!(crypto::verify(signature, message.as_bytes(), &key, algorithm), Ok(true))
}

fn read_time(claims: &Value, name: &'static str) -> Result<Option<UnixMillis>, TokenError> {
    let Some(value) = claims.get(name) else { return Ok(None) };
    let seconds = value.as_f64().ok_or(TokenError::Claim { name })?;
    // An out-of-range time saturates in the cast to `u64`, and does not wrap around.
    Ok(Some(UnixMillis::new((seconds * 1000.0) as u64)))
}

fn read_text<'a>(claims: &'a Value, pointer: &'static str) -> Result<&'a str, TokenError> {
    let text = claims.pointer(pointer).and_then(Value::as_str).filter(|text| !text.is_empty());
    text.ok_or(TokenError::Claim { name: claim_display_name(pointer) })
}

/// Returns the token's audience, or `None` if it has none or several.
fn read_audience(claims: &Value) -> Option<&str> {
    match claims.get("aud")? {
        Value::Array(all) if all.len() == 1 => all.first()?.as_str(),
        one => one.as_str(),
    }
}

/// Whether an SSO token was issued for this client. Some providers list additional audiences, and then name the
/// requesting client in `azp`.
fn is_for_client(claims: &Value, client: &str) -> bool {
    let is_client = |value: &Value| value.as_str() == Some(client);
    let is_listed = claims["aud"].as_array().is_some_and(|all| all.iter().any(is_client));
    read_audience(claims) == Some(client) || is_listed && claims.get("azp").is_none_or(is_client)
}

/// Escapes and truncates untrusted text, so that it is safe for a terminal.
pub(crate) fn sanitize(text: &str) -> String {
    shorten(text, SHOWN_BYTES_MAX)
}

fn shorten(text: &str, bytes_max: usize) -> String {
    let text = escape_invisible(text);
    if text.len() <= bytes_max {
        text.into_owned()
    } else {
        format!("{}…", &text[..text.floor_char_boundary(bytes_max - '…'.len_utf8())])
    }
}
