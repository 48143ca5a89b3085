//! `LD_PRELOAD` libraries, which inject faults without any support from the product.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    process::Command,
    sync::{Mutex, PoisonError},
};

/// Puts the library of `source` into `dir`, unless it is there. A test process compiles each library only once.
pub(super) fn library(dir: &Path, name: &str, source: &str) -> PathBuf {
    static COMPILED: Mutex<BTreeMap<String, Vec<u8>>> = Mutex::new(BTreeMap::new());

    let library = dir.join(format!("{name}.so"));
    if !library.exists() {
        let mut compiled = COMPILED.lock().unwrap_or_else(PoisonError::into_inner);
        let bytes = compiled.entry(source.to_owned()).or_insert_with(|| compile(source, &library));
        fs::write(&library, bytes).expect("the library can be written");
    }
    library
}

fn compile(source: &str, library: &Path) -> Vec<u8> {
    let file = library.with_extension("c");
    fs::write(&file, source).expect("the source can be written");

    let built =
        Command::new("cc").args(["-shared", "-fPIC", "-O1", "-o"]).args([library, &file]).output().expect("cc runs");
    assert!(built.status.success(), "{}", String::from_utf8_lossy(&built.stderr));
    fs::read(library).expect("the library can be read")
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
