//! The checked-in corpus. Each target has a file with one hex-encoded input per line. `#` starts a comment.

use std::{
    fmt::Write as _,
    fs,
    path::{Path, PathBuf},
};

pub fn file(target: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus").join(format!("{target}.txt"))
}

/// Loads a target's corpus, which is empty if the file is missing. Panics on invalid hex.
pub fn load_corpus(target: &str) -> Vec<Vec<u8>> {
    let path = file(target);
    let Ok(text) = fs::read_to_string(&path) else { return Vec::new() };

    let lines = text.lines().map(|line| line.split('#').next().unwrap_or_default().trim());
    lines
        .filter(|line| !line.is_empty())
        .map(|line| unhex(line).unwrap_or_else(|| panic!("{}: no hex: {line}", path.display())))
        .collect()
}

pub fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut text, byte| {
        // Writing to a string cannot fail.
        let _ = write!(text, "{byte:02x}");
        text
    })
}

fn unhex(text: &str) -> Option<Vec<u8>> {
    let digits: Vec<u8> =
        text.chars().map(|digit| digit.to_digit(16).map(|digit| digit as u8)).collect::<Option<_>>()?;
    if !digits.len().is_multiple_of(2) {
        return None;
    }
    Some(digits.as_chunks().0.iter().map(|[high, low]| high << 4 | low).collect())
}
