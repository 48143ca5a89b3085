//! Fuzzes the parsers of hand-written files: server configuration, CLI contexts, access files and secret imports.

use std::{fs, path::Path};

use runtime::config::{self, Checks, ControlConfig, EdgeConfig};

use super::{Outcome, Target};

pub(super) const TARGETS: &[Target] = &[
    Target::new("control_toml", || samples("control"), fuzz_config::<ControlConfig>)
        .with_words(WORDS)
        .with_limits(16 << 10, 8 << 20),
    Target::new("edge_toml", || samples("edge"), fuzz_config::<EdgeConfig>)
        .with_words(WORDS)
        .with_limits(16 << 10, 8 << 20),
    Target::new("contexts_toml", contexts, context).with_words(WORDS).with_limits(16 << 10, 8 << 20),
    Target::new("access_toml", access_files, access_file).with_words(WORDS).with_limits(16 << 10, 8 << 20),
    Target::new("import_file", import_seeds, fuzz_import).with_words(IMPORT_WORDS).with_limits(16 << 10, 8 << 20),
];

const WORDS: &[&str] = &[
    "[",
    "]",
    "[[",
    "]]",
    "=",
    "\n",
    "\"",
    "'''",
    "\"\"\"",
    "#",
    "{",
    "}",
    ".",
    ",",
    "inf",
    "nan",
    "0x",
    "1e999",
    "1979-05-27T07:32:00Z",
    "true",
    "-1",
    "18446744073709551616",
    "KiB",
    "GiB",
    "30s",
    "\\u",
    "\u{0}",
    "connections",
    "node",
    "listen",
    "limits",
    "peer",
    "[a.b.c]",
];

const IMPORT_WORDS: &[&str] = &[
    "=",
    "\n",
    "\r\n",
    "\"",
    "'",
    "`",
    "#",
    " #",
    "export ",
    "$",
    "${A}",
    "\\",
    "\\n",
    "\\\"",
    "\u{feff}",
    "{",
    "}",
    "[",
    "]",
    ":",
    ",",
    "null",
    "\"name\"",
    "\"value\"",
    "\"scopes\"",
    "\"comment\"",
    "\\ud800",
    "1e999",
    "workers",
];

/// Reads the sample configurations in `deploy` for one kind of server.
fn samples(role: &str) -> Vec<Vec<u8>> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy");
    let mut texts = Vec::new();
    for entry in fs::read_dir(dir).expect("the samples") {
        let path = entry.expect("a sample").path();
        let name = path.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
        if name.contains(role) && name.ends_with(".toml") {
            texts.push(fs::read(path).expect("a sample"));
        }
    }
    texts
}

fn fuzz_config<C: Checks>(bytes: &[u8]) -> Outcome {
    let text = String::from_utf8_lossy(bytes);
    match config::parse::<C>(Path::new("file.toml"), &text) {
        Ok(config) => {
            let written = config::render(&config).expect("a configuration can be written");
            let again = config::parse::<C>(Path::new("file.toml"), &written).expect("what was rendered parses");
            assert_eq!(config::render(&again).expect("again"), written, "round trip changed the configuration");
            Outcome::Read(format!("{} bytes", written.len()))
        }
        Err(error) => Outcome::Rejected(error.to_string()),
    }
}

/// Returns the reference's example, which has every kind of table.
fn access_files() -> Vec<Vec<u8>> {
    let page = include_str!("../../../docs/reference/access-file.md");
    Vec::from_iter(page.split("```").filter_map(|block| block.strip_prefix("toml\n")).map(Vec::from))
}

fn access_file(bytes: &[u8]) -> Outcome {
    match access_file::AccessFile::parse("access.toml", bytes) {
        Ok(file) => Outcome::Read(format!("{} bytes", format!("{file:?}").len())),
        Err(problems) => Outcome::Rejected(problems[0].message.clone()),
    }
}

fn contexts() -> Vec<Vec<u8>> {
    let text = "current = \"dev\"\n\n[contexts.dev]\ncontrol = \"127.0.0.1:7400\"\nca = \"pem\"\ntoken = \"cbo_x\"\n\
         members = [\"a:1\"]\n\n[[contexts.dev.edges]]\nname = \"edge-1\"\nsocket = \"edge.sock\"\n";
    vec![text.into()]
}

fn context(bytes: &[u8]) -> Outcome {
    let text = String::from_utf8_lossy(bytes);
    match cli_core::Contexts::parse(Path::new("contexts.toml"), &text) {
        Ok(contexts) => {
            let chosen = contexts.choose(None).map(|(_, context)| context.addresses().len());
            Outcome::Read(format!("{} contexts, {}", contexts.contexts.len(), chosen.unwrap_or_default()))
        }
        Err(error) => Outcome::Rejected(error.to_string()),
    }
}

fn import_seeds() -> Vec<Vec<u8>> {
    let texts = [
        "# of a test\nexport A=plain\nB=\"quoted \\n twice\"\nC='several\nlines'\n",
        "{\"A\": \"1\", \"B\": \"two\"}",
        "[{\"name\": \"A\", \"value\": \"1\", \"scopes\": [\"workers\"], \"comment\": \"why\"}]",
    ];
    texts.map(|text| text.as_bytes().to_vec()).into()
}

fn fuzz_import(bytes: &[u8]) -> Outcome {
    match import_file::parse(bytes, import_file::ReadOptions::default()) {
        Ok(entries) => {
            let found: Vec<_> = entries.into_iter().map(|entry| (entry.name, entry.value.len())).collect();
            let value_bytes: usize = found.iter().map(|(_, length)| length).sum();
            // Allow 50% growth, because two bytes of a UTF-16 file can become three bytes of UTF-8.
            assert!(value_bytes <= bytes.len() * 3 / 2, "{value_bytes} bytes of values out of {}", bytes.len());
            assert!(found.iter().all(|(name, _)| types::SecretName::new(name.as_str()).is_ok()), "{found:?}");
            Outcome::Read(format!("{} secrets", found.len()))
        }
        Err(errors) => Outcome::Rejected(errors.into_iter().map(|error| error.what).collect::<Vec<_>>().join("; ")),
    }
}
