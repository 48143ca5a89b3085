//! Parses request paths, and rejects those that an upstream could interpret differently from the gateway.

use std::borrow::Cow;

use percent_encoding::percent_decode_str;

/// Splits what follows `/v1/ACCOUNT/GATEWAY/` into the name of the upstream and the path below it.
pub(crate) fn split_address<'a>(path: &'a str, prefix: &str) -> Option<(&'a str, &'a str)> {
    let rest = path.strip_prefix(prefix)?;
    Some(rest.find('/').map_or((rest, "/"), |slash| rest.split_at(slash)))
}

/// A path that stays below the upstream's URL, however often it is decoded or normalised.
#[derive(Debug)]
pub(crate) struct SafePath<'a> {
    raw: &'a str,
    decoded: Cow<'a, str>,
}

impl<'a> SafePath<'a> {
    pub(crate) fn check(raw: &'a str) -> Option<Self> {
        let decoded = percent_decode_str(raw).decode_utf8().ok()?;
        // Reject any `%` that is left after decoding, such as from `%25`. An upstream that decodes the path twice then
        // still sees the path that was checked.
        let is_ambiguous = decoded.contains(|c: char| c.is_control() || matches!(c, '%' | '\\' | '?' | '#'));
        if !raw.starts_with('/') || is_ambiguous || decoded.split('/').any(is_dot_segment) {
            return None;
        }

        Some(Self { raw, decoded })
    }

    /// The undecoded path. This is what is forwarded, because clients rely on `%2F` in model names.
    pub(crate) fn raw(&self) -> &str {
        self.raw
    }

    pub(crate) fn raw_and_decoded(&self) -> [&str; 2] {
        [self.raw, &self.decoded]
    }
}

/// Whether a query parameter would make some servers override the allowed method, or bill another project.
pub(crate) fn has_override(query: &str) -> bool {
    query.split(['&', ';']).any(is_override_parameter)
}

fn is_override_parameter(parameter: &str) -> bool {
    let encoded_name = parameter.split('=').next().unwrap_or_default();
    let name = percent_decode_str(encoded_name).decode_utf8_lossy().to_ascii_lowercase();

    // Only prefixed names such as `_method` or `$httpMethod` are overrides; a plain `method` is an ordinary parameter.
    // Any punctuation counts as a prefix, because PHP reads `.` as `_`.
    let is_marked = !name.starts_with(|c: char| c.is_ascii_alphanumeric());
    match name.replace(|c: char| !c.is_ascii_alphanumeric(), "").as_str() {
        "method" | "httpmethod" | "userproject" => is_marked,
        "xhttpmethod" | "xhttpmethodoverride" | "xmethodoverride" => true,
        _ => false,
    }
}

/// Whether a server could read the segment as `.` or `..`. Some servers ignore trailing spaces, or everything after a
/// `;`.
fn is_dot_segment(segment: &str) -> bool {
    let name = segment.split(';').next().unwrap_or_default();
    name.contains('.') && name.chars().all(|c| matches!(c, '.' | ' '))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Whether the most lenient server would find a `..` segment in the path.
    fn has_parent_traversal(path: &str) -> bool {
        let decoded =
            (0..3).fold(path.to_owned(), |path, _| percent_decode_str(&path).decode_utf8_lossy().into_owned());
        decoded.split(['/', '\\']).any(|segment| segment.split([';', '?', '#', '\0']).next().unwrap().trim() == "..")
    }

    proptest! {
        #[test]
        fn accepted_path_has_no_parent_traversal(
            path in r"/(a|\.|\.\.|/|;|\\|%|%2[eEf05]|%5c|%3[bf]|%00|%23|2e|2f|25|%c0%ae){0,8}",
        ) {
            prop_assert!(SafePath::check(&path).is_none() || !has_parent_traversal(&path));
        }

        #[test]
        fn ordinary_path_is_accepted_unchanged(path in r"(/[a-z0-9]([a-z.:_-]|%2F[a-z]|%20|%C3%A4){0,6}[a-z]){1,6}") {
            prop_assert_eq!(SafePath::check(&path).map(|safe| safe.raw), Some(path.as_str()));
        }
    }
}
