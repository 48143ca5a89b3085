//! Every decoder and every message must have a fuzz target.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

use tests::fuzz;

fn crates() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../crates")
}

fn sources(dir: &Path, into: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(dir).expect("a folder of sources") {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            if path.file_name().is_none_or(|name| name != "tests") {
                sources(&path, into);
            }
        } else if path.extension().is_some_and(|extension| extension == "rs") && !path.ends_with("tests.rs") {
            into.push(path);
        }
    }
}

/// Code that reads bytes or text of unknown origin contains one of these. A file with such code needs a fuzz target
/// that names it, or a line in `HARMLESS`.
const READERS: &[&str] = &[
    "fn decode",
    "fn parse(",
    "fn from_bytes(bytes: Vec",
    "fn from_file_bytes",
    "fn from_records(records: impl IntoIterator<Item = (Key, Bytes)>",
    "serde_json::from_",
    "toml::from_",
];

/// Files whose readers need no target, because they get nothing that a stranger or a disk wrote, or because other
/// targets cover them. Each has its reason.
const HARMLESS: &[(&str, &str)] = &[
    ("runtime/src/telemetry.rs", "a filter that the operator gives, read by the library of traces"),
    (
        "runtime/src/config/dashboard.rs",
        "an address in the operator's own configuration, cut only by the standard library's searches",
    ),
    (
        "gateway/src/upstream/allow.rs",
        "rules in the operator's own configuration; the paths of callers have a property test in their module",
    ),
    ("control/src/operations/browse.rs", "fields of a decoded message, each checked by its type"),
    ("dashboard/src/pages/import.rs", "a file that it hands to `import_file`, which has a target"),
    ("gateway/src/response/error_code.rs", "at most 16 KiB, parsed by the JSON library and compared with a word list"),
    ("consensus/src/integrity/marker.rs", "a word and a number, cut only by the standard library's searches"),
    ("wire/src/kind.rs", "a number"),
    ("lookup_server/src/service/vault/response.rs", "a stored value, which the JSON library only validates"),
    ("control/src/cluster/issuers/provider.rs", "a response of bounded length, which the JSON library only reformats"),
    ("state/src/rejection/template.rs", "sentences that `apply` wrote, cut only by the standard library's searches"),
    (
        "wire/src/codec.rs",
        "fields are passed over by the library's own function and counted; what it may do wrong, the targets of \
         messages show",
    ),
    ("control/src/audit/filter.rs", "one word out of a list"),
    ("control/src/audit/reads.rs", "ids of one length, numbers and names, each checked by its type"),
    ("cli/src/commands/apps/local_edge.rs", "a response from this machine's own edge, into a type that serde derives"),
    (
        "cli/src/import/api.rs",
        "what an API answers that the operator named, of bounded length, into types that serde derives",
    ),
    (
        "cli_core/src/job_identity.rs",
        "what the job's own CI system answers, of bounded length, into a type that serde derives",
    ),
    ("edge/src/workers.rs", "JSON of the signed state, by the library's own function"),
    ("control/src/api/rest/workers/bindings.rs", "JSON of the state, by the library's own function"),
    ("control/src/operations/workers/upload.rs", "JSON that the library's own function only passes over"),
    ("agent/src/render/filters.rs", "a value of bounded length, by the libraries' own functions"),
    ("cinnabar/src/workers.rs", "names that the edge beside it lists, into plain JSON"),
    ("workers/src/logs.rs", "lines of a log, into types that serde derives"),
    ("workers/src/run.rs", "what the edge beside it answers, into types that serde derives"),
    ("workers/src/edge_socket.rs", "what the edge beside it answers, into types that serde derives"),
    ("control/src/node/snapshots/schedule.rs", "names in the operator's own folder, cut with checked bounds"),
];

#[test]
fn decoder_of_every_crate_has_a_target() {
    let fed: BTreeSet<&str> = fuzz::targets().iter().flat_map(|target| target.reads).copied().collect();
    let mut missing = Vec::new();
    let mut files = Vec::new();
    sources(&crates(), &mut files);
    assert!(files.len() > 200, "{} sources", files.len());
    for file in files {
        let name = file.strip_prefix(crates()).expect("below the crates").to_string_lossy().into_owned();
        let text = fs::read_to_string(&file).expect("a source");
        let own = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
        let reads = own.lines().any(|line| READERS.iter().any(|reader| line.contains(reader)));
        let harmless = HARMLESS.iter().any(|(path, _)| *path == name);
        if name.contains("/src/") && reads && !harmless && !fed.contains(name.as_str()) {
            missing.push(name);
        }
    }
    assert!(missing.is_empty(), "decoders without a fuzz target in tests/src/fuzz:\n{}", missing.join("\n"));
    let gone: Vec<_> = fed.into_iter().filter(|path| !crates().join(path).is_file()).collect();
    assert!(gone.is_empty(), "targets name files that are not there: {gone:?}");
}

#[test]
fn message_of_every_call_has_a_target() {
    let known: BTreeSet<&str> = fuzz::messages().into_iter().collect();
    let mut missing = BTreeSet::new();
    for file in &fuzz::descriptors().file {
        for method in file.service.iter().flat_map(|service| &service.method) {
            for name in [method.input_type(), method.output_type()] {
                let short =
                    name.trim_start_matches(".cinnabar.").trim_start_matches("internal.v1.").trim_start_matches("v1.");
                let package = if name.starts_with(".cinnabar.v1.") { "v1" } else { "internal" };
                let own = name.starts_with(".cinnabar.").then(|| format!("{package}.{short}"));
                missing.extend(own.filter(|name| !known.contains(name.as_str())));
            }
        }
    }
    assert!(missing.is_empty(), "messages that nothing fuzzes: {missing:?}");
}
