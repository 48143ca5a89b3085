//! `LD_PRELOAD` libraries, which inject faults without any support from the product.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    process::Command,
};

/// Builds a library from `source` with the system's C compiler, unless it is already in `dir`.
pub(super) fn library(dir: &Path, name: &str, source: &str) -> PathBuf {
    let file = dir.join(format!("{name}.c"));
    let library = dir.join(format!("{name}.so"));

    if !library.exists() {
        fs::write(&file, source).expect("the source can be written");
        let built = Command::new("cc")
            .args(["-shared", "-fPIC", "-O1", "-o"])
            .arg(&library)
            .arg(&file)
            .output()
            .expect("cc runs");
        assert!(built.status.success(), "{}", String::from_utf8_lossy(&built.stderr));
    }
    library
}

/// Collects environment variables. Several values of `LD_PRELOAD` are joined, so that all libraries are loaded.
pub(super) fn merge(variables: impl Iterator<Item = (String, String)>) -> BTreeMap<String, String> {
    let mut merged = BTreeMap::new();
    for (name, mut value) in variables {
        if name == "LD_PRELOAD"
            && let Some(earlier) = merged.get(&name)
        {
            value = format!("{earlier}:{value}");
        }
        merged.insert(name, value);
    }
    merged
}
