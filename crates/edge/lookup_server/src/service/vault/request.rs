//! Parses the requests of Vault's clients. No error repeats any part of a request, which may hold a credential.

use http::{HeaderMap, Method, StatusCode, Uri};
use lookup::VersionChoice;
use percent_encoding::percent_decode_str;
use serde::Deserialize;
use types::{RuleName, Version, prefixes, vault_path::KvVersion};

use super::{
    mounts::{MountedPath, Mounts},
    response::Rejection,
};

/// The maximum length of a request path. Two percent-encoded names of 255 bytes fit easily.
const PATH_BYTES_MAX: usize = 4096;
const CAPABILITY_PATHS_MAX: usize = 100;
/// The prefix of the token that a JWT login with a role returns: `role.ROLE.JWT`.
const ROLE_PREFIX: &str = "role.";

pub enum Route {
    Health {
        active: StatusCode,
        sealed: StatusCode,
    },
    SealStatus,
    Leader,
    Login,
    RenewSelf,
    LookupSelf,
    RevokeSelf,
    Init,
    /// The mount that contains this path.
    MountOf(String),
    /// `sys/mounts`.
    Mounts,
    /// `sys/internal/ui/mounts`, which has another envelope.
    VisibleMounts,
    Capabilities,
    Kv(KvRequest),
}

/// A request below some mount. What it means depends on the mounts of the caller's account.
pub struct KvRequest {
    pub(super) path: String,
    pub(super) lists: bool,
    /// The unparsed parameter `version`.
    pub(super) version: String,
}

pub enum KvRead {
    Unversioned,
    Data(VersionChoice),
    Metadata,
    List,
}

impl Route {
    pub fn parse(method: &Method, uri: &Uri) -> Result<Self, Rejection> {
        let query = |name: &str| {
            form_urlencoded::parse(uri.query()?.as_bytes()).find(|(key, _)| key == name).map(|(_, value)| value)
        };
        let status = |name| query(name)?.parse().ok().filter(|status: &StatusCode| !status.is_informational());

        // These routes need no token. Accept only these exact spellings, because `KeepCallers` must recognize them as
        // unauthenticated.
        match (method.as_str(), uri.path().trim_matches('/')) {
            ("GET" | "HEAD", "v1/sys/health") => {
                return Ok(Self::Health {
                    active: status("activecode").unwrap_or(StatusCode::OK),
                    sealed: status("sealedcode").unwrap_or(StatusCode::SERVICE_UNAVAILABLE),
                });
            }
            ("GET", "v1/sys/seal-status") => return Ok(Self::SealStatus),
            ("GET", "v1/sys/leader") => return Ok(Self::Leader),
            ("GET", "v1/sys/init") => return Ok(Self::Init),
            (_, path) if path.len() > PATH_BYTES_MAX => return Err(Rejection::invalid("the path is too long")),
            _ => {}
        }

        let path =
            percent_decode_str(uri.path()).decode_utf8().map_err(|_| Rejection::invalid("the path is not UTF-8"))?;
        let segments: Vec<_> = path.split('/').filter(|segment| !segment.is_empty()).collect();

        match (method.as_str(), &segments[..]) {
            ("PUT" | "POST", ["v1", "auth", _, .., "login"]) => Ok(Self::Login),
            ("PUT" | "POST", ["v1", "auth", "token", "renew-self"]) => Ok(Self::RenewSelf),
            ("PUT" | "POST", ["v1", "auth", "token", "revoke-self"]) => Ok(Self::RevokeSelf),
            ("GET" | "PUT" | "POST", ["v1", "auth", "token", "lookup-self"]) => Ok(Self::LookupSelf),
            (_, ["v1", "auth", "token", "create", ..]) => {
                Err(Rejection::unsupported("child tokens are not supported. In Terraform, set skip_child_token = true"))
            }
            ("GET", ["v1", "sys", "mounts"]) => Ok(Self::Mounts),
            ("GET", ["v1", "sys", "internal", "ui", "mounts"]) => Ok(Self::VisibleMounts),
            ("GET", ["v1", "sys", "internal", "ui", "mounts", path @ ..]) => Ok(Self::MountOf(path.join("/"))),
            ("PUT" | "POST", ["v1", "sys", "capabilities-self"]) => Ok(Self::Capabilities),
            ("GET" | "LIST", ["v1", mount, ..]) if !["sys", "auth"].contains(mount) => {
                let lists = method == "LIST"
                    || query("list").is_some_and(|flag| ["true", "t", "1"].contains(&flag.to_lowercase().as_str()));
                let version = query("version").unwrap_or_default().into_owned();
                Ok(Self::Kv(KvRequest { path: segments[1..].join("/"), lists, version }))
            }
            _ => Err(Rejection::unsupported(
                "Cinnabar serves only Vault's KV reads, with token, AppRole, JWT and Kubernetes logins. To write, \
                 use `cinnabar secret set`",
            )),
        }
    }
}

impl KvRequest {
    /// Returns what to read, and its path, which includes the mount but not `data` or `metadata`.
    pub fn resolve(&self, mounts: Mounts<'_>) -> Result<(KvRead, String), Rejection> {
        let version = &self.version;
        let MountedPath { mount, version: kv_version, rest } = mounts.split(&self.path);
        let (read, path) = match (kv_version, rest.split_once('/').unwrap_or((rest, "")), self.lists) {
            (KvVersion::One, _, true) => (KvRead::List, rest),
            (KvVersion::One, _, false) => (KvRead::Unversioned, rest),
            (_, ("metadata", path), true) => (KvRead::List, path),
            (_, ("metadata", path), false) => (KvRead::Metadata, path),
            (_, ("data", path), false) => {
                let number: i64 = if version.is_empty() {
                    0
                } else {
                    version.parse().map_err(|_| Rejection::invalid("the version is not a number"))?
                };
                let which = if number > 0 {
                    VersionChoice::Exact(Version::new(number.unsigned_abs()))
                } else {
                    VersionChoice::Current
                };
                (KvRead::Data(which), path)
            }
            _ => {
                return Err(Rejection::unsupported(
                    "read MOUNT/data/PATH, or list MOUNT/metadata/PATH. A mount with KV version 1 or a slash must \
                     have been imported, or be under [vault] in edge.toml",
                ));
            }
        };

        Ok((read, format!("{mount}/{path}").trim_end_matches('/').to_owned()))
    }
}

/// Parses the API paths that `sys/capabilities-self` asks about.
pub fn parse_capability_paths(body: &[u8]) -> Result<Vec<String>, Rejection> {
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum Paths {
        List(Vec<String>),
        Joined(String),
    }
    #[derive(Deserialize)]
    struct Fields {
        path: Option<Paths>,
        paths: Option<Paths>,
    }

    let paths = match serde_json::from_slice(body).map(|fields: Fields| fields.paths.or(fields.path)) {
        Ok(Some(Paths::List(paths))) => paths,
        Ok(Some(Paths::Joined(paths))) => paths.split(',').map(str::to_owned).collect(),
        _ => Vec::new(),
    };
    if !(1..=CAPABILITY_PATHS_MAX).contains(&paths.len()) {
        return Err(Rejection::invalid(format!("send JSON with 1 to {CAPABILITY_PATHS_MAX} paths as `paths`")));
    }
    Ok(paths)
}

/// The headers of a request, from the HTTP server or from the fast path.
pub(super) trait Headers {
    fn find(&self, name: &'static str) -> Option<&[u8]>;
}

impl Headers for HeaderMap {
    fn find(&self, name: &'static str) -> Option<&[u8]> {
        self.get(name).map(http::HeaderValue::as_bytes)
    }
}

/// Rejects requests for response wrapping or a namespace. Ignoring those headers would return an unwrapped value, or
/// one from another namespace.
pub(super) fn check_headers(headers: &impl Headers) -> Result<(), Rejection> {
    let is_other_than = |name, harmless: &[&str]| {
        headers.find(name).is_some_and(|value| !harmless.iter().any(|text| value == text.as_bytes()))
    };

    if is_other_than("x-vault-wrap-ttl", &["", "0", "0s"]) {
        return Err(Rejection::invalid("response wrapping is not supported"));
    }
    if is_other_than("x-vault-namespace", &["", "/", "root", "root/"]) {
        return Err(Rejection::invalid(
            "namespaces are not supported: unset VAULT_NAMESPACE, because the token determines the account",
        ));
    }
    Ok(())
}

/// A credential, from a login or from the token that a login returned.
pub struct Login {
    pub(super) secret: String,
    pub(super) rule: Option<RuleName>,
    /// The consumer that an AppRole login claims to be.
    pub(super) role_id: Option<String>,
}

impl Login {
    pub fn from_body(body: &[u8]) -> Result<Self, Rejection> {
        #[derive(Deserialize)]
        struct Fields {
            role: Option<String>,
            jwt: Option<String>,
            role_id: Option<String>,
            secret_id: Option<String>,
        }

        match serde_json::from_slice(body) {
            Ok(Fields { jwt: Some(jwt), role, .. }) if jwt.trim().starts_with(prefixes::SIGNED_TOKEN) => {
                let rule = role.filter(|role| !role.is_empty()).map(RuleName::new).transpose();
                let rule = rule.map_err(|_| {
                    Rejection::invalid(
                        "the role must name an issuer rule without its issuer, in lowercase letters, digits and '-'",
                    )
                })?;
                Ok(Self { secret: jwt.trim().to_owned(), rule, role_id: None })
            }
            Ok(Fields { role_id: Some(role_id), secret_id: Some(secret), .. })
                if secret.trim().starts_with(prefixes::CONSUMER_TOKEN) =>
            {
                Ok(Self { secret: secret.trim().to_owned(), rule: None, role_id: Some(role_id.trim().to_owned()) })
            }
            _ => Err(Rejection::invalid(
                "send JSON with a JWT as `jwt`, or with a consumer's name as `role_id` and its token (cbc_...) as \
                 `secret_id`",
            )),
        }
    }

    pub(super) fn from_headers(headers: &impl Headers) -> Self {
        let read = |name| std::str::from_utf8(headers.find(name)?).ok().filter(|text| !text.is_empty());
        let bearer =
            || read("authorization")?.split_once(' ').filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"));
        Self::from_token(read("x-vault-token").or_else(|| Some(bearer()?.1)).unwrap_or_default())
    }

    pub fn from_token(token: &str) -> Self {
        let parts = token.strip_prefix(ROLE_PREFIX).and_then(|rest| rest.split_once('.'));
        let (rule, jwt) = parts.and_then(|(rule, jwt)| Some((RuleName::new(rule).ok()?, jwt))).unzip();
        Self { secret: jwt.unwrap_or(token).to_owned(), rule, role_id: None }
    }

    pub fn to_token(&self) -> String {
        self.rule.as_ref().map_or_else(|| self.secret.clone(), |rule| format!("{ROLE_PREFIX}{rule}.{}", self.secret))
    }
}
