//! Architecture rules: which crates may depend on each other, which libraries and licences are allowed, and the
//! conventions for scripts and source files.
//!
//! These tests ask cargo what it really builds for this machine. The lock file also lists libraries that no enabled
//! feature needs, and those do not count.
#![allow(
    clippy::expect_used,
    clippy::unwrap_used,
    clippy::panic,
    reason = "this is a test: it fails where it stands, and says so"
)]

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use cargo_metadata::{DependencyKind, MetadataCommand, Package};
use seams::mutation::Mutation;
use tests::imports::Sources;

/// The dependency plan: each crate, and the other crates that it may be built with. All other dependencies are
/// forbidden. A new crate needs a row here. The replicated state, the feed and the local store must be unable to open a
/// record, so their three rows do not list `seal`.
const PLAN: &[(&str, &str)] = &[
    // For `simulation` and the unit tests of `consensus`.
    ("sim_runtime", ""),
    ("types", ""),
    ("seams", "types"),
    // Real files. It is apart from `runtime`, because programs that use `client` should not get telemetry and servers
    // with it.
    ("disk", "seams"),
    ("seal", "types seams"),
    ("state", "types"),
    // Control nodes and edges check signed identities with the same code.
    ("oidc", "types state"),
    ("storage", "types seams"),
    ("wire", "types"),
    ("import_file", "types wire"),
    ("runtime", "types seams disk"),
    ("audit_file", "types wire runtime"),
    ("pkce", "types wire runtime"),
    // The command line and the dashboard show the same things, in the same words.
    ("display", "types wire runtime audit_file"),
    // Owns a node's private keys. Its ciphers come from `seal`.
    ("keeper", "types seams seal runtime"),
    // The node's side of its identity: tokens and envelope keys (`seal`), the signer set it pins (`state`), the
    // protocol (`wire`), TLS (`runtime`). It is a crate of its own, because both servers and `cluster init` make and
    // keep identities in the same way.
    ("enrol", "types seams seal state wire runtime keeper"),
    ("feed", "types seams state storage wire"),
    ("lookup", "types seams seal state oidc storage wire"),
    // The interfaces of every node that serves lookups: each edge, and any control node that is configured to.
    ("lookup_server", "types seams wire runtime lookup"),
    ("consensus", "types seams state storage wire"),
    ("backup", "types seams seal state storage wire feed"),
    // Runs workers beside an edge. The edge tells it what to run.
    ("workers", "types seams runtime"),
    // Reads keys at an edge as any consumer does, so it needs no crate that holds keys or state.

    // Reaches a control node only through the public operations, so it cannot have a rule of its own.
    ("dashboard", "types seams wire import_file runtime audit_file pkce display"),
    (
        "control",
        "types seams seal state oidc storage wire import_file runtime keeper enrol feed lookup lookup_server \
         consensus backup",
    ),
    ("edge", "types seams seal state storage wire runtime keeper enrol feed lookup lookup_server workers"),
    ("client", "types disk wire"),
    ("gateway", "types seams wire runtime client"),
    // Shared by all commands, so that servers and daemons do not depend on the operator commands in `cli`.
    ("cli_core", "types disk wire import_file runtime display client"),
    ("cli", "types disk wire import_file runtime audit_file pkce display client cli_core"),
    ("agent", "types disk wire runtime display client cli_core"),
    ("rotator", "types wire runtime client cli_core"),
    // Commands that need keys or the formats of the state, which `cli` must not have.
    (
        "node_admin",
        "types seams seal state wire runtime keeper enrol feed consensus backup control audit_file display client \
         cli_core",
    ),
    ("startup", "types seams seal state runtime keeper enrol feed edge cli_core node_admin"),
    ("setup", "types seams disk seal state wire runtime keeper enrol control client cli_core node_admin startup"),
    // Starts nodes in this process. It is a crate of its own, because both the binary and the benches do that.
    (
        "dev_cluster",
        "types seams seal state wire runtime keeper enrol feed dashboard control edge client cli_core node_admin \
         startup",
    ),
    (
        "bench",
        "types seams seal state wire runtime enrol feed oidc lookup consensus control edge client cli_core startup \
         dev_cluster",
    ),
    // Compares the product with other systems. It is apart from `tests`, so that it can reuse the product's optimised
    // build.
    ("bench_compare", "types seams wire runtime enrol edge client bench"),
    ("cinnabar", EVERYTHING),
    ("simulation", EVERYTHING),
    ("tests", EVERYTHING),
    ("cluster_tools", "* tests"),
];

/// All crates that have a row above `cinnabar`.
const EVERYTHING: &str = "*";

/// Licences that ask for no more than a notice.
const LICENCES: &[&str] =
    &["Apache-2.0", "MIT", "BSD-2-Clause", "BSD-3-Clause", "ISC", "Unicode-3.0", "Zlib", "CC0-1.0", "BSL-1.0"];

/// Libraries that nobody maintains, each with the one library that may bring it in. sled 0.34 needs both:
/// RUSTSEC-2025-0057 (fxhash, a hash function) and RUSTSEC-2024-0384 (instant, a clock). Neither has a known fault.
const UNMAINTAINED: &[(&str, &str)] = &[("fxhash", "sled"), ("instant", "sled")];

/// TLS and ciphers come from rustls on aws-lc-rs and from RustCrypto. A second provider would be one more thing to
/// trust. `rio` is sled's io_uring, under the GPL.
const FORBIDDEN: &[&str] =
    &["ring", "openssl", "openssl-sys", "native-tls", "boring", "boring-sys", "mbedtls", "s2n-tls", "rio"];

fn list_allowed(row: &'static str) -> Vec<&'static str> {
    let libraries = || PLAN.iter().map(|(name, _)| *name).take_while(|name| *name != "cinnabar").collect();
    row.split_whitespace().flat_map(|name| if name == EVERYTHING { libraries() } else { vec![name] }).collect()
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("tests lies in the root").to_owned()
}

fn members() -> Vec<Package> {
    MetadataCommand::new()
        .current_dir(root())
        .no_deps()
        .other_options(["--locked".to_owned()])
        .exec()
        .expect("cargo metadata works")
        .packages
}

/// A package that is built, with its enabled features.
struct Built {
    name: String,
    licence: String,
    features: BTreeSet<String>,
}

/// Lists every package that the workspace is built with, its members included. Packages that only tests need are left
/// out, and so are those that only `pruned` brings in. It asks `cargo tree`, because `cargo metadata` also lists
/// optional packages that no enabled feature needs.
fn built(pruned: Option<&str>) -> Vec<Built> {
    let mut command = Command::new(env!("CARGO"));
    command.current_dir(root()).args([
        "tree",
        "--workspace",
        "--locked",
        "--edges",
        "normal,build",
        "--prefix",
        "none",
        "--format",
        "{p}|{l}|{f}",
    ]);
    command.args(pruned.map(|name| ["--prune", name]).into_iter().flatten());
    let output = command.output().expect("cargo is there");
    assert!(output.status.success(), "cargo tree: {}", String::from_utf8_lossy(&output.stderr));
    let text = String::from_utf8(output.stdout).expect("cargo writes UTF-8");
    let lines = text.lines().map(|line| line.trim_end_matches(" (*)")).filter(|line| !line.is_empty());
    let package = |line: &str| {
        let [package, licence, features] =
            line.split('|').collect::<Vec<_>>().try_into().expect("three parts, as asked for");
        let name = package.split(' ').next().unwrap_or_default().to_owned();
        Built { name, licence: licence.to_owned(), features: features.split(',').map(str::to_owned).collect() }
    };
    lines.map(package).collect()
}

fn names(pruned: Option<&str>) -> BTreeSet<String> {
    built(pruned).into_iter().map(|package| package.name).collect()
}

/// The enabled features of a package, over all its versions.
fn features(name: &str) -> BTreeSet<String> {
    built(None).into_iter().filter(|package| package.name == name).flat_map(|package| package.features).collect()
}

#[test]
fn crates_depend_only_on_what_the_plan_allows() {
    let members = members();
    let plan: BTreeMap<_, _> = PLAN.iter().map(|(name, allowed)| (*name, list_allowed(allowed))).collect();
    let inner: BTreeSet<String> = members.iter().map(|package| package.name.to_string()).collect();
    let mut wrong = Vec::new();
    for package in &members {
        let name = package.name.as_str();
        let Some(allowed) = plan.get(name) else {
            wrong.push(format!("{name} is not in the plan; add a row with its reason"));
            continue;
        };
        for dependency in package.dependencies.iter().filter(|dependency| inner.contains(&dependency.name)) {
            let to = dependency.name.as_str();
            // A crate's tests may use more crates than the crate itself, and may enable other features of it. But only
            // the tools may use `tests`.
            let for_tests = dependency.kind == DependencyKind::Development && to != "tests";
            if !for_tests && !allowed.contains(&to) {
                wrong.push(format!("{name} depends on {to}, which the plan does not allow"));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// `lookup` decides, and `lookup_server` speaks the protocols. `wire` still brings tonic with it, because it holds the
/// generated services.
#[test]
fn lookup_names_no_library_of_a_protocol() {
    let lookup = members().into_iter().find(|package| package.name.as_str() == "lookup").expect("lookup is a member");
    let is_protocol =
        |name: &&str| ["tonic", "http", "hyper", "h2", "axum", "tower"].iter().any(|family| name.starts_with(family));
    let found: Vec<_> =
        lookup.dependencies.iter().map(|dependency| dependency.name.as_str()).filter(is_protocol).collect();
    assert!(found.is_empty(), "code that needs {found:?} belongs into `lookup_server`");
}

#[test]
fn plan_has_no_circle_and_names_only_its_own_rows() {
    let mut above = BTreeSet::new();
    for (name, allowed) in PLAN {
        for dependency in list_allowed(allowed) {
            // Rows stand in the order of dependence, so two crates cannot depend on each other.
            assert!(above.contains(dependency), "{name} may depend on {dependency}, which has no row above it");
        }
        above.insert(*name);
    }
}

#[test]
fn workspace_is_flat_and_virtual_and_directories_are_named_for_crates() {
    let manifest = fs::read_to_string(root().join("Cargo.toml")).expect("the root manifest is there");
    assert!(!manifest.lines().any(|line| line.trim() == "[package]"), "the root manifest is virtual");
    for package in members() {
        let dir = package.manifest_path.parent().expect("a manifest lies in a folder").as_std_path();
        let parent = if package.name == "tests" { "" } else { "crates" };
        assert_eq!(dir, root().join(parent).join(package.name.as_str()));
        let own = fs::read_to_string(&package.manifest_path).expect("a manifest can be read");
        assert!(own.contains("[lints]\nworkspace = true"), "{} takes the lints of the workspace", package.name);
        assert_eq!(package.license.as_deref(), Some("Apache-2.0"), "{}", package.name);
        assert_eq!(package.publish, Some(Vec::new()), "{} is not for a registry", package.name);
    }
}

/// The tests of a crate that is missing from `default-members` would never run.
#[test]
fn default_build_omits_only_the_tools() {
    let metadata = MetadataCommand::new().current_dir(root()).no_deps().exec().expect("cargo metadata works");
    let omitted = metadata.packages.iter().filter(|package| !metadata.workspace_default_members.contains(&package.id));
    let omitted: BTreeSet<_> = omitted.map(|package| package.name.as_str()).collect();
    assert_eq!(omitted, ["bench_compare", "cluster_tools"].into());
}

/// Tells if [`LICENCES`] satisfy an SPDX expression. A licence with an exception (WITH) is another licence, and is
/// never allowed.
fn is_allowed(expression: &str) -> bool {
    let is_listed = |licence: &spdx::LicenseReq| LICENCES.contains(&licence.to_string().as_str());
    // Older manifests write `/` for OR.
    let mode = spdx::ParseMode { allow_slash_as_or_operator: true, ..spdx::ParseMode::STRICT };
    spdx::Expression::parse_mode(expression, mode).is_ok_and(|expression| expression.evaluate(is_listed))
}

#[test]
fn libraries_have_licences_from_the_list() {
    let packages = built(None);
    assert!(packages.len() > 100, "cargo tree listed only {} packages", packages.len());
    let wrong: BTreeSet<_> = packages
        .into_iter()
        .filter(|package| !is_allowed(&package.licence))
        .map(|package| format!("{}: {:?}", package.name, package.licence))
        .collect();
    let wrong: Vec<_> = wrong.into_iter().collect();
    assert!(wrong.is_empty(), "not under a licence of the list:\n{}", wrong.join("\n"));
}

#[test]
fn licence_is_allowed_only_if_the_list_satisfies_its_expression() {
    for allowed in ["MIT", "GPL-3.0-only OR MIT", "MIT/Apache-2.0", "(GPL-3.0-only OR MIT) AND ISC"] {
        assert!(is_allowed(allowed), "{allowed}");
    }
    for rejected in ["GPL-3.0-only", "MIT AND GPL-3.0-only", "Apache-2.0 WITH LLVM-exception", "none", "", "(MIT"] {
        assert!(!is_allowed(rejected), "{rejected}");
    }
}

#[test]
fn libraries_hold_one_tls_provider_and_nothing_forbidden() {
    let names = names(None);
    let found: Vec<_> = FORBIDDEN.iter().filter(|name| names.contains(**name)).collect();
    assert!(found.is_empty(), "linked, and must not be: {found:?}");
    let rustls = features("rustls");
    assert!(rustls.contains("aws_lc_rs") && !rustls.contains("ring"), "{rustls:?}");
    let sled = features("sled");
    assert!(!sled.contains("io_uring") && !sled.contains("compression"), "{sled:?}");
}

/// Simulated parts and deliberate bugs are for tests only. Cargo enables the features that any package of a build asks
/// for, so `scripts/run` builds the package `cinnabar` alone.
#[test]
fn product_holds_nothing_that_is_for_tests() {
    let output = Command::new(env!("CARGO"))
        .current_dir(root())
        .env_remove("CARGO_RESOLVER_FEATURE_UNIFICATION")
        .args([
            "tree",
            "--package",
            "cinnabar",
            "--locked",
            "--edges",
            "normal,build",
            "--prefix",
            "none",
            "--format",
            "{p}|{f}",
        ])
        .output()
        .expect("cargo is there");
    assert!(output.status.success(), "cargo tree: {}", String::from_utf8_lossy(&output.stderr));
    let text = String::from_utf8(output.stdout).expect("cargo writes UTF-8");
    let features = |name: &str| {
        let own = format!("{name} v");
        let line =
            text.lines().find(|line| line.starts_with(&own)).unwrap_or_else(|| panic!("{name} is no part of cinnabar"));
        line.trim_end_matches(" (*)").split_once('|').expect("two parts, as asked for").1.to_owned()
    };
    assert_eq!(
        ["types", "seams", "runtime", "feed", "lookup", "consensus", "control", "storage"].map(features),
        [""; 8]
    );
    // One function in the scripts builds the product for users, and all other scripts call it.
    let text = fs::read_to_string(root().join("scripts/needs.sh")).expect("a script can be read");
    let builds: Vec<_> = text.lines().filter(|line| line.contains("cargo build")).collect();
    let alone = |line: &&str| line.contains("--package cinnabar --bin cinnabar") && line.matches("--bin ").count() == 1;
    assert!(
        !builds.is_empty() && builds.iter().all(alone),
        "the product would be built with what tests ask for: {builds:?}"
    );
}

/// Every deliberate bug needs a line in the product that switches it on, and a test that names it.
#[test]
fn deliberate_bugs_have_a_place_in_the_product_and_in_a_test() {
    let is_test = |path: &str| {
        path.starts_with("tests/")
            || path.starts_with("crates/simulation/")
            || path.contains("/tests/")
            || path.ends_with("/tests.rs")
    };
    let sources = tracked().into_iter().filter(|path| path.ends_with(".rs") && path != "crates/types/src/mutation.rs");
    let (tests, product): (Vec<_>, Vec<_>) = sources.partition(|path| is_test(path));
    let read = |paths: Vec<String>| -> Vec<String> {
        paths.into_iter().map(|path| fs::read_to_string(root().join(path)).expect("a source can be read")).collect()
    };
    let tests = read(tests);
    let product = read(product);
    for mutation in Mutation::ALL {
        let name = format!("Mutation::{mutation:?}");
        let named = |text: &String| {
            text.match_indices(&name).any(|(at, _)| !text[at + name.len()..].starts_with(char::is_alphanumeric))
        };
        assert!(product.iter().any(named), "{name} is put in nowhere");
        assert!(tests.iter().any(named), "no test names {name}");
    }
}

#[test]
fn libraries_unmaintained_come_only_as_named() {
    let all = names(None);
    for (name, through) in UNMAINTAINED {
        assert!(all.contains(*name), "{name} is gone: remove its exception");
        assert!(!names(Some(through)).contains(*name), "{name} comes by another way than {through}");
    }
}

/// Paths of all tracked files, relative to the root.
fn tracked() -> Vec<String> {
    let output = Command::new("git").args(["ls-files", "-z"]).current_dir(root()).output().expect("git is there");
    assert!(output.status.success(), "git ls-files: {}", String::from_utf8_lossy(&output.stderr));
    let list = String::from_utf8(output.stdout).expect("names of files are UTF-8");
    // Git still lists a file that was removed when the removal is not yet committed.
    list.split('\0').filter(|path| !path.is_empty() && root().join(path).is_file()).map(str::to_owned).collect()
}

#[test]
fn checkout_files_name_no_directory_of_one_machine() {
    // Each name is split in two, so that this file does not find itself.
    let dirs = [concat!("/ro", "ot"), concat!("/wo", "rk"), concat!("/ho", "me"), concat!("/Us", "ers")];
    let part_of_word = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.' | '/');
    let mut found = Vec::new();
    for path in tracked() {
        let Ok(text) = fs::read_to_string(root().join(&path)) else { continue };
        for (number, line) in text.lines().enumerate() {
            let names_one = dirs.iter().any(|dir| {
                line.match_indices(dir).any(|(at, _)| {
                    let before = line[..at].chars().next_back();
                    let after = line[at + dir.len()..].chars().next();
                    !before.is_some_and(part_of_word) && after == Some('/')
                })
            });
            if names_one {
                found.push(format!("{path}:{}: {}", number + 1, line.trim()));
            }
        }
    }
    assert!(found.is_empty(), "{}", found.join("\n"));
}

#[test]
fn scripts_can_be_run_from_any_checkout() {
    const TOP: &[&str] = &[
        "bin", "dev", "etc", "home", "lib", "media", "mnt", "opt", "proc", "root", "run", "srv", "sys", "tmp", "usr",
        "var", "work", "Users",
    ];
    let mut wrong = Vec::new();
    let scripts: Vec<String> =
        tracked().into_iter().filter(|path| path.starts_with("scripts/") || path == ".ci/run").collect();
    assert!(scripts.len() >= 5, "{scripts:?}");
    for path in scripts {
        let file = root().join(&path);
        let text = fs::read_to_string(&file).expect("a script can be read");
        let mode = std::os::unix::fs::MetadataExt::mode(&fs::metadata(&file).expect("a script is there"));
        let sourced = path.ends_with(".sh");
        if !sourced
            && (mode & 0o111 == 0
                || !text.starts_with("#!/usr/bin/env bash\n")
                || !text.contains("\nset -euo pipefail\n"))
        {
            wrong.push(format!("{path}: must be executable, begin with #!/usr/bin/env bash, and set -euo pipefail"));
        }
        for (number, line) in text.lines().enumerate().skip(1) {
            let absolute = |word: &str| {
                let first = word.strip_prefix('/').and_then(|rest| rest.split('/').next());
                word != "/dev/null" && first.is_some_and(|first| TOP.contains(&first))
            };
            let mut words = line.split(|c: char| c.is_whitespace() || "\"'=:;|&<>()[]{}`$,".contains(c));
            if let Some(word) = words.find(|word| absolute(word)) {
                wrong.push(format!("{path}:{}: absolute path {word}", number + 1));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// `scripts/test` runs no Rust examples in doc comments, so they are forbidden. The exception is the public `client`
/// crate, whose `no_run` examples are compiled by `cargo test`.
#[test]
fn examples_in_docs_are_no_code_that_would_have_to_be_tested() {
    let mut wrong = Vec::new();
    for path in tracked().iter().filter(|path| path.ends_with(".rs")) {
        let text = fs::read_to_string(root().join(path)).expect("a source can be read");
        let fences = text.lines().filter_map(|line| {
            let line = line.trim_start();
            line.strip_prefix("//!").or_else(|| line.strip_prefix("///"))?.trim_start().strip_prefix("```")
        });
        // Fences come in pairs, and only the first of each pair names a language.
        let is_permitted = |language: &str| {
            ["text", "toml", "sh", "json"].contains(&language)
                || (language == "no_run" && path.starts_with("crates/client/"))
        };
        let odd = fences.step_by(2).filter(|language| !is_permitted(language));
        wrong.extend(odd.map(|language| format!("{path}: a block of {language:?}; make Rust examples tests")));
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn sources_begin_with_their_header_and_fit_on_a_few_screens() {
    let mut wrong = Vec::new();
    for path in tracked().iter().filter(|path| path.ends_with(".rs")) {
        let text = fs::read_to_string(root().join(path)).expect("a source can be read");
        if text.lines().count() > 1000 {
            wrong.push(format!("{path}: {} lines; split it before 1000", text.lines().count()));
        }
        let is_entry = path.ends_with("/src/lib.rs") || path.ends_with("/src/main.rs");
        if is_entry && !text.starts_with("//! ") {
            wrong.push(format!("{path}: begins without a header"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// A reader should be able to take a crate file by file. When many files import each other, none can be understood
/// alone.
#[test]
fn files_import_each_other_in_small_circles_only() {
    const FILES_MAX: usize = 5;
    for package in members() {
        let dir = package.manifest_path.parent().expect("a manifest lies in a folder").join("src");
        let large: Vec<_> =
            Sources::read(dir.as_std_path()).circles().into_iter().filter(|circle| circle.len() > FILES_MAX).collect();
        assert!(large.is_empty(), "{}: these files import each other: {large:?}", package.name);
    }
}
