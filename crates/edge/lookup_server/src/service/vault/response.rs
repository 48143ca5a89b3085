//! Vault's response formats. Clients depend on details that Vault does not document, and each is noted where it
//! applies.

use std::fmt::{self, Display, Write};

use base64::prelude::{BASE64_STANDARD, Engine};
use http::StatusCode;
use lookup::{History, LookupError};
use serde::de::IgnoredAny;
use serde_json::{Map, Value, json};
use types::{ConsumerRef, UnixMillis, Version};
use wire::ErrorKind;
use zeroize::Zeroizing;

/// The Vault version that this API reports. Clients use it to select features.
const VERSION: &str = "1.15.0+cinnabar";
const LEASE_SECONDS_MAX: u64 = 3600;
/// The fields that are the same in every successful response.
const ENVELOPE: &str =
    r#""request_id":"","lease_id":"","renewable":false,"lease_duration":0,"wrap_info":null,"warnings":null"#;

pub struct Rejection {
    pub status: StatusCode,
    pub errors: Vec<String>,
}

impl Rejection {
    pub(super) fn invalid(message: impl Into<String>) -> Self {
        Self { status: StatusCode::BAD_REQUEST, errors: vec![message.into()] }
    }

    pub(super) fn unsupported(message: &str) -> Self {
        Self { status: StatusCode::METHOD_NOT_ALLOWED, ..Self::invalid(message) }
    }

    pub(super) fn unavailable(message: &str) -> Self {
        Self { status: StatusCode::SERVICE_UNAVAILABLE, ..Self::invalid(message) }
    }

    pub(super) fn for_login(error: LookupError) -> Self {
        let invalid = Self::invalid(error.to_string());
        let rejection = Self::from(error);
        if rejection.status == StatusCode::FORBIDDEN { invalid } else { rejection }
    }
}

impl From<LookupError> for Rejection {
    fn from(error: LookupError) -> Self {
        let message = error.to_string();
        let denied = "permission denied".to_owned();

        let (status, errors) = match error.kind() {
            // Send no message, because only then does Vault's Go client report a missing secret.
            ErrorKind::Absent => (StatusCode::NOT_FOUND, Vec::new()),
            // Vault Agent logs in again only if it sees these words.
            ErrorKind::Unauthenticated | ErrorKind::Revoked => {
                (StatusCode::FORBIDDEN, vec![denied, "invalid token".to_owned(), message])
            }
            ErrorKind::Busy => (StatusCode::TOO_MANY_REQUESTS, vec![message]),
            kind if kind.http_status() == 403 => {
                (StatusCode::FORBIDDEN, vec![denied, format!("{message}. {}", kind.advice())])
            }
            _ => (StatusCode::SERVICE_UNAVAILABLE, vec![message]),
        };
        Self { status, errors }
    }
}

pub(super) fn wrap_data(data: impl Display) -> String {
    wrap(data, &Value::Null)
}

fn wrap(data: impl Display, auth: &Value) -> String {
    format!(r#"{{{ENVELOPE},"data":{data},"auth":{auth}}}"#)
}

/// Like [`wrap_data`], but repeats the fields at the top level, where clients of the oldest `sys/` routes look.
pub(super) fn wrap_and_repeat(fields: Map<String, Value>) -> String {
    let data = Value::Object(fields.clone());
    let mut response = fields;
    response.extend(serde_json::from_str::<Map<_, _>>(&wrap_data(data)).unwrap_or_default());
    Value::Object(response).to_string()
}

/// Displays a value as Vault's JSON fields. A JSON object is passed through unchanged, so that large numbers keep their
/// digits.
struct Fields<'a>(&'a [u8]);

impl Display for Fields<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match std::str::from_utf8(self.0) {
            Ok(text) if text.trim_start().starts_with('{') && serde_json::from_str::<IgnoredAny>(text).is_ok() => {
                f.write_str(text)
            }
            Ok(text) => write!(f, r#"{{"value":{}}}"#, Value::from(text)),
            Err(_) => write!(f, r#"{{"base64":"{}"}}"#, BASE64_STANDARD.encode(self.0)),
        }
    }
}

/// Encodes the response to a read. KV version 2 also has the value's version, and when that was written.
pub(super) fn encode_read(value: &[u8], version: Option<(Version, UnixMillis)>) -> Zeroizing<String> {
    let mut text = Zeroizing::new(String::with_capacity(value.len() + 512));
    let fields = Fields(value);

    // Writing into memory cannot fail.
    let _ = write!(text, r#"{{{ENVELOPE},"data":"#);
    let _ = match version {
        None => write!(text, "{fields}"),
        Some((version, written)) => {
            let time = format_time(written);
            let fixed = r#""custom_metadata":null,"deletion_time":"","destroyed":false"#;
            write!(text, r#"{{"data":{fields},"metadata":{{"created_time":"{time}",{fixed},"version":{version}}}}}"#)
        }
    };
    text.push_str(r#","auth":null}"#);
    text
}

pub(super) fn encode_metadata(History { current, created, versions, versions_max }: &History) -> Value {
    // Like Vault, report the oldest version as 0 while version 1 still exists.
    let oldest = versions.keys().next().map(|version| version.get()).filter(|oldest| *oldest > 1).unwrap_or(0);
    let described: Map<_, _> =
        versions.iter().map(|(version, created)| (version.to_string(), describe_version(*created))).collect();

    json!({
        "current_version": current.get(),
        "oldest_version": oldest,
        "max_versions": versions_max,
        "versions": described,
        "created_time": format_time(*created),
        "updated_time": format_time(*versions.get(current).unwrap_or(created)),
        "custom_metadata": null,
        "cas_required": false,
        "delete_version_after": "0s",
    })
}

fn describe_version(created: UnixMillis) -> Value {
    json!({ "created_time": format_time(created), "deletion_time": "", "destroyed": false })
}

fn format_time(time: UnixMillis) -> String {
    runtime::date_in_millis(time.get())
}

/// Builds one response with the fields of both `sys/health` and `sys/seal-status`.
pub(super) fn encode_health(is_ready: bool, now: UnixMillis) -> Value {
    json!({
        "initialized": true,
        "sealed": !is_ready,
        "standby": false,
        "performance_standby": false,
        "server_time_utc": now.get() / 1000,
        "version": VERSION,
        "type": "cinnabar",
        "t": 1,
        "n": 1,
        "progress": 0,
    })
}

/// Describes a token to a Vault client. The token is reported as `renewable`, because Spring would otherwise never log
/// in again. Its type is `batch`, so that clients do not try to revoke it.
pub(super) struct Lease {
    pub(super) token: String,
    pub(super) consumer: ConsumerRef,
    pub(super) expires: Option<UnixMillis>,
    pub(super) now: UnixMillis,
}

impl Lease {
    /// Returns the lease duration in seconds. It is never 0, which some clients treat as expired and others as
    /// unlimited.
    fn count_seconds(&self) -> u64 {
        self.expires.map_or(u64::MAX, |end| end.get().saturating_sub(self.now.get()) / 1000).clamp(1, LEASE_SECONDS_MAX)
    }

    pub(super) fn encode_login(&self) -> String {
        let auth = json!({
            "client_token": self.token,
            "accessor": "",
            "policies": ["default"],
            "token_policies": ["default"],
            "entity_id": "",
            "metadata": { "consumer": self.consumer.to_string() },
            "lease_duration": self.count_seconds(),
            "renewable": true,
            "token_type": "batch",
            "orphan": true,
        });
        wrap(Value::Null, &auth)
    }

    pub(super) fn encode_lookup(&self) -> String {
        let ttl = self.count_seconds();
        let name = self.consumer.to_string();
        wrap_data(json!({
            "id": self.token,
            "accessor": "",
            "policies": ["default"],
            "display_name": name,
            "meta": { "consumer": name },
            "entity_id": "",
            "type": "batch",
            "renewable": true,
            "orphan": true,
            "num_uses": 0,
            "ttl": ttl,
            "creation_ttl": ttl,
            "explicit_max_ttl": 0,
            "creation_time": self.now.get() / 1000,
            "expire_time": format_time(UnixMillis::new(self.now.get() + ttl * 1000)),
        }))
    }
}
