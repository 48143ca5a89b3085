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

fn collect_sources(dir: &Path, into: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(dir).expect("a source directory") {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            if path.file_name().is_none_or(|name| name != "tests") {
                collect_sources(&path, into);
            }
        } else if path.extension().is_some_and(|extension| extension == "rs") && !path.ends_with("tests.rs") {
            into.push(path);
        }
    }
}

/// Code that parses untrusted input contains one of these. Such a file needs a fuzz target that names it, or an entry
/// in `EXEMPT`.
const DECODER_PATTERNS: &[&str] = &[
    "fn decode",
    "fn parse(",
    "fn from_bytes(bytes: Vec",
    "fn from_file_bytes",
    "fn from_records(records: impl IntoIterator<Item = (Key, Bytes)>",
    "serde_json::from_",
    "toml::from_",
];

/// Files whose decoders need no target, each with its reason: they parse nothing from an unauthenticated client or a
/// disk, or other targets cover them.
const EXEMPT: &[(&str, &str)] = &[
    ("runtime/src/telemetry.rs", "the operator's filter, parsed by the tracing library"),
    (
        "runtime/src/config/dashboard.rs",
        "an address in the operator's configuration, split only with standard string methods",
    ),
    (
        "gateway/src/upstream/allow.rs",
        "rules in the operator's own configuration; the paths of callers have a property test in their module",
    ),
    ("control/src/operations/browse.rs", "fields of a decoded message, each checked by its type"),
    ("control/src/operations/secrets.rs", "fields of a decoded message, each checked by its type"),
    ("control/src/operations/secrets/fields.rs", "a value that it hands to `import_file`, which has a target"),
    ("control/src/operations/audit/export.rs", "entries that it hands to `AuditEntry::decode`, which has a target"),
    ("bench/src/machine.rs", "the kernel's mount table, split only with standard string methods"),
    ("bench_compare/src/https.rs", "the output of wrk, in a tool that is not shipped"),
    ("bench_compare/src/vault.rs", "the output of Vault, in a tool that is not shipped"),
    ("dashboard/src/pages/import.rs", "a file that it hands to `import_file`, which has a target"),
    ("gateway/src/response/error_code.rs", "at most 16 KiB, parsed by the JSON library and compared with a word list"),
    ("consensus/src/integrity/marker.rs", "a word and a number, split only with standard string methods"),
    ("runtime/src/kubernetes.rs", "a bounded response from the operator's API server, into serde-derived types"),
    ("wire/src/kind.rs", "a number"),
    ("rotator/src/listing.rs", "the output of the operator's own recipe, split only with standard string methods"),
    ("lookup_server/src/service/vault/response.rs", "a stored value, which the JSON library only validates"),
    ("control/src/cluster/issuers/provider.rs", "a response of bounded length, which the JSON library only reformats"),
    ("state/src/rejection/template.rs", "messages that `apply` wrote, split only with standard string methods"),
    ("wire/src/codec.rs", "counts fields that the protobuf library skips; covered by the message targets"),
    ("control/src/cluster/hand_over.rs", "replies that the protobuf library decodes; covered by the message targets"),
    ("control/src/api/rest/response.rs", "a response that the node has just serialised itself"),
    ("control/src/audit/filter.rs", "one word out of a list"),
    ("control/src/audit/reads.rs", "ids of one length, numbers and names, each checked by its type"),
    ("cli/src/commands/apps/local_edge.rs", "a response from this machine's own edge, into a type that serde derives"),
    ("cli/src/commands/audit/sink.rs", "the last line of its own output, into the type that `audit verify` reads"),
    ("cli/src/import/api.rs", "a bounded response from an API that the operator chose, into serde-derived types"),
    ("cli_core/src/job_identity.rs", "a bounded response from the job's own CI system, into a serde-derived type"),
    ("edge/src/workers.rs", "JSON of the signed state, by the library's own function"),
    ("control/src/api/rest/workers/bindings.rs", "JSON of the state, by the library's own function"),
    ("control/src/operations/workers/upload.rs", "JSON that the library only validates"),
    ("agent/src/render/filters.rs", "a value of bounded length, by the libraries' own functions"),
    ("cinnabar/src/server/workers.rs", "names that the edge beside it lists, into plain JSON"),
    ("workers/src/logs.rs", "lines of a log, into types that serde derives"),
    ("workers/src/run.rs", "responses from the local edge, into serde-derived types"),
    ("workers/src/edge_socket.rs", "responses from the local edge, into serde-derived types"),
    ("control/src/node/snapshots/schedule.rs", "file names in the operator's directory, split with bounds checks"),
];

#[test]
fn every_decoder_has_a_fuzz_target() {
    let covered: BTreeSet<&str> = fuzz::targets().iter().flat_map(|target| target.reads).copied().collect();
    let mut missing = Vec::new();
    let mut files = Vec::new();
    collect_sources(&crates(), &mut files);
    assert!(files.len() > 200, "{} sources", files.len());

    for file in files {
        let name = file.strip_prefix(crates()).expect("below the crates").to_string_lossy().into_owned();
        let text = fs::read_to_string(&file).expect("a source");
        let production = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
        let has_decoder = production.lines().any(|line| DECODER_PATTERNS.iter().any(|pattern| line.contains(pattern)));
        let is_exempt = EXEMPT.iter().any(|(path, _)| *path == name);
        if name.contains("/src/") && has_decoder && !is_exempt && !covered.contains(name.as_str()) {
            missing.push(name);
        }
    }
    assert!(missing.is_empty(), "decoders without a fuzz target in tests/src/fuzz:\n{}", missing.join("\n"));

    let gone: Vec<_> = covered.into_iter().filter(|path| !crates().join(path).is_file()).collect();
    assert!(gone.is_empty(), "targets name files that are not there: {gone:?}");
}

#[test]
fn every_rpc_message_has_a_fuzz_target() {
    let known: BTreeSet<&str> = fuzz::messages().into_iter().collect();
    let mut missing = BTreeSet::new();
    for file in &fuzz::descriptors().file {
        for method in file.service.iter().flat_map(|service| &service.method) {
            for name in [method.input_type(), method.output_type()] {
                let short =
                    name.trim_start_matches(".cinnabar.").trim_start_matches("internal.v1.").trim_start_matches("v1.");
                let package = if name.starts_with(".cinnabar.v1.") { "v1" } else { "internal" };
                let qualified = format!("{package}.{short}");
                if name.starts_with(".cinnabar.") && !known.contains(qualified.as_str()) {
                    missing.insert(qualified);
                }
            }
        }
    }

    assert!(missing.is_empty(), "messages that nothing fuzzes: {missing:?}");
}
