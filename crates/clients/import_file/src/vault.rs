//! Parses Vault's responses for an import. Each parser returns `None` if the response has an unexpected shape.

use serde::de::{DeserializeOwned, IgnoredAny};

pub struct Mount {
    /// The mount's path, without a trailing slash.
    pub path: String,
    pub is_versioned: bool,
}

/// Parses a KV mount. Returns `None` for other secrets engines, because reading from them could create credentials.
pub fn read_mount(response: &str) -> Option<Mount> {
    let path: String = read_field(response, &["data", "path"])?;
    let engine: String = read_field(response, &["data", "type"])?;
    let is_versioned =
        read_field::<String>(response, &["data", "options", "version"]).is_some_and(|version| version == "2");

    if !matches!(engine.as_str(), "kv" | "generic") {
        return None;
    }
    Some(Mount { path: path.trim_end_matches('/').to_owned(), is_versioned })
}

pub fn read_keys(response: &str) -> Option<Vec<String>> {
    read_field(response, &["data", "keys"])
}

pub fn read_errors(response: &str) -> Option<Vec<String>> {
    read_field(response, &["errors"])
}

/// The current version of a secret.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Secret<'a> {
    /// The JSON text exactly as Vault sent it. It is not parsed, because that would round large numbers. Vault sorts
    /// the fields, so equal secrets have equal text.
    pub fields: &'a str,
    pub version: Option<u64>,
    /// When this version was written, in RFC 3339.
    pub created_time: Option<String>,
    /// When Vault will delete this version, in RFC 3339.
    pub deletion_time: Option<String>,
}

pub fn read_secret(response: &str, is_versioned: bool) -> Option<Secret<'_>> {
    let data = find_field(response, "data")?;
    let secret = if is_versioned {
        let deletion_time: Option<String> = read_field(data, &["metadata", "deletion_time"]);
        Secret {
            fields: find_field(data, "data")?,
            version: read_field(data, &["metadata", "version"]),
            created_time: read_field(data, &["metadata", "created_time"]),
            deletion_time: deletion_time.filter(|time| !time.is_empty()),
        }
    } else {
        Secret { fields: data, ..Secret::default() }
    };
    secret.fields.starts_with('{').then_some(secret)
}

/// Whether a 404 is Vault's own, for a missing or deleted secret, rather than from a proxy or an unmounted engine.
pub fn is_absent(response: &str) -> bool {
    read_errors(response).map_or_else(|| find_field(response, "data").is_some(), |errors| errors.is_empty())
}

fn read_field<T: DeserializeOwned>(object: &str, path: &[&str]) -> Option<T> {
    serde_json::from_str(path.iter().copied().try_fold(object, find_field)?).ok()
}

fn find_field<'a>(object: &'a str, name: &str) -> Option<&'a str> {
    let mut rest = object.trim_start().strip_prefix('{')?;
    loop {
        let (key, after) = split_value(rest)?;
        let (value, after) = split_value(after.strip_prefix(':')?)?;
        if key.trim_matches('"') == name {
            return Some(value);
        }
        rest = after.strip_prefix(',')?;
    }
}

/// Splits the text after its first JSON value.
fn split_value(text: &str) -> Option<(&str, &str)> {
    let mut values = serde_json::Deserializer::from_str(text).into_iter::<IgnoredAny>();
    values.next()?.ok()?;
    text.split_at_checked(values.byte_offset()).map(|(value, rest)| (value.trim_start(), rest.trim_start()))
}
