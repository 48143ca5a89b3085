//! Reads the path of a request, and rejects one that an upstream could read as another path than the gateway does.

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
        // A `%` that is left comes from `%25` or a broken escape. So decoding a second time changes nothing.
        let is_ambiguous = decoded.contains(|c: char| c.is_control() || matches!(c, '%' | '\\' | '?' | '#'));
        (raw.starts_with('/') && !is_ambiguous && !decoded.split('/').any(is_dot_segment))
            .then_some(Self { raw, decoded })
    }

    /// The upstream gets this form, because clients rely on `%2F` in the names of models.
    pub(crate) fn raw(&self) -> &str {
        self.raw
    }

    pub(crate) fn readings(&self) -> [&str; 2] {
        [self.raw, &self.decoded]
    }
}

/// Tells if a parameter makes some servers act on another method than the one that was allowed, or bill another
/// project.
pub(crate) fn has_override(query: &str) -> bool {
    query.split(['&', ';']).any(|parameter| {
        let name = percent_decode_str(parameter.split('=').next().unwrap_or_default())
            .decode_utf8_lossy()
            .to_ascii_lowercase();
        // Frameworks mark these names with `_` or `$`, and PHP reads a `.` as `_`. A plain `method` is an ordinary
        // parameter.
        let is_marked = !name.starts_with(|c: char| c.is_ascii_alphanumeric());
        match name.replace(|c: char| !c.is_ascii_alphanumeric(), "").as_str() {
            "method" | "httpmethod" | "userproject" => is_marked,
            "xhttpmethod" | "xhttpmethodoverride" | "xmethodoverride" => true,
            _ => false,
        }
    })
}

/// Some servers ignore what follows a `;` in a segment, and some ignore spaces at its end.
fn is_dot_segment(segment: &str) -> bool {
    let name = segment.split(';').next().unwrap_or_default();
    name.contains('.') && name.chars().all(|c| matches!(c, '.' | ' '))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Resolves a path as the most lenient server would, and tells if it ever goes up.
    fn goes_up(path: &str) -> bool {
        let decoded =
            (0..3).fold(path.to_owned(), |path, _| percent_decode_str(&path).decode_utf8_lossy().into_owned());
        decoded.split(['/', '\\']).any(|segment| segment.split([';', '?', '#', '\0']).next().unwrap().trim() == "..")
    }

    proptest! {
        #[test]
        fn accepted_path_never_goes_up(path in r"/(a|\.|\.\.|/|;|\\|%|%2[eEf05]|%5c|%3[bf]|%00|%23|2e|2f|25|%c0%ae){0,8}") {
            prop_assert!(SafePath::check(&path).is_none() || !goes_up(&path));
        }

        #[test]
        fn ordinary_path_is_accepted_as_it_is(path in r"(/[a-z0-9]([a-z.:_-]|%2F[a-z]|%20|%C3%A4){0,6}[a-z]){1,6}") {
            prop_assert_eq!(SafePath::check(&path).map(|safe| safe.raw), Some(path.as_str()));
        }
    }
}
