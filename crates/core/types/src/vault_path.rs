//! Maps Vault paths to store and secret names, and back. `prod/tls.key` has the name `prod--tls_x2Ekey`.
//!
//! `--` stands for `/`, and `_xHH` for a byte that names cannot contain. A `-` or `_` is escaped only where it would be
//! ambiguous. Imported secrets keep their names, so this mapping must never change.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The version of Vault's KV engine. It decides the routes of a mount and the shape of its responses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum KvVersion {
    /// `MOUNT/PATH` returns the fields.
    One,
    /// `MOUNT/data/PATH` returns the fields and their metadata.
    Two,
}

impl KvVersion {
    /// Returns the version that Vault calls by this number.
    pub const fn from_number(number: u32) -> Option<Self> {
        match number {
            1 => Some(Self::One),
            2 => Some(Self::Two),
            _ => None,
        }
    }

    /// The inverse of [`KvVersion::from_number`].
    pub const fn number(self) -> u32 {
        match self {
            Self::One => 1,
            Self::Two => 2,
        }
    }
}

impl fmt::Display for KvVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.number().fmt(f)
    }
}

/// Returns the name for a path. It may exceed the length limit of names.
pub fn to_name(path: &str) -> String {
    let bytes = path.as_bytes();
    let mut name = String::new();
    for (index, &byte) in bytes.iter().enumerate() {
        let neighbours = [bytes[..index].last(), bytes.get(index + 1)];
        match byte {
            b'/' => name.push_str("--"),
            b'-' if !neighbours.iter().any(|other| matches!(other, None | Some(b'-' | b'/'))) => name.push('-'),
            b'_' if read_escape(&bytes[index..]).is_none() => name.push('_'),
            _ if byte.is_ascii_alphanumeric() => name.push(byte.into()),
            _ => name.push_str(&format!("_x{byte:02X}")),
        }
    }
    name
}

/// Converts a secret or store name back to its Vault path. A name that `to_name` never produces, such as `a---b`, is
/// returned unchanged.
pub fn from_name(name: &str) -> String {
    let mut rest = name.as_bytes();
    let mut path = Vec::new();
    while let Some(&first) = rest.first() {
        let (byte, length) =
            if rest.starts_with(b"--") { (b'/', 2) } else { read_escape(rest).map_or((first, 1), |byte| (byte, 4)) };
        path.push(byte);
        rest = &rest[length..];
    }

    match String::from_utf8(path) {
        Ok(path) if is_valid(&path) && to_name(&path) == name => path,
        _ => name.to_owned(),
    }
}

/// Whether the path has no empty, `.` or `..` segment. Clients normalize URLs, so they could not request such a path.
pub fn is_valid(path: &str) -> bool {
    path.split('/').all(|segment| !matches!(segment, "" | "." | ".."))
}

/// Returns the part of `path` below `directory`, which is empty if the two are equal.
pub fn strip_directory<'a>(path: &'a str, directory: &str) -> Option<&'a str> {
    let rest = path.strip_prefix(directory)?;
    if rest.is_empty() { Some(rest) } else { rest.strip_prefix('/') }
}

/// Whether the paths are equal, or one is below the other.
pub fn overlap(one: &str, other: &str) -> bool {
    strip_directory(one, other).is_some() || strip_directory(other, one).is_some()
}

fn read_escape(bytes: &[u8]) -> Option<u8> {
    let [b'_', b'x', high, low, ..] = bytes else { return None };
    let read_digit = |digit| b"0123456789ABCDEF".iter().position(|known| known == digit);
    u8::try_from(read_digit(high)? * 16 + read_digit(low)?).ok()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::SecretName;

    #[test]
    fn mapping_from_vault_paths_to_names_is_stable() {
        for (path, name) in [
            ("DB_URL", "DB_URL"),
            ("api-key_xml", "api-key_xml"),
            ("prod/tls.key", "prod--tls_x2Ekey"),
            ("a-/ü_x41", "a_x2D--_xC3_xBC_x5Fx41"),
        ] {
            assert_eq!([to_name(path), from_name(name)], [name, path]);
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(4096))]

        #[test]
        fn path_round_trips_through_name(segments in prop::collection::vec("([-_x2E.]|_x2D|[^/]){1,5}", 1..4)) {
            let path = segments.join("/");
            prop_assume!(is_valid(&path));
            prop_assert_eq!(from_name(SecretName::new(to_name(&path))?.as_str()), path);
        }

        #[test]
        fn every_name_is_reachable_by_a_path(name in "([-_xa]|_x2[DEF]|_xFF){1,8}") {
            let path = from_name(&name);
            prop_assert!(is_valid(&path) && (to_name(&path) == name || path == name));
        }
    }
}
