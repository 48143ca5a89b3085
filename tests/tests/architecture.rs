//! Architecture rules: which crates may depend on each other, which libraries and licences are allowed, and the
//! conventions for scripts and source files.
//!
//! These tests check what cargo actually builds for this machine. They ignore libraries in the lock file that no
//! enabled feature needs.
#![allow(clippy::expect_used, clippy::unwrap_used, clippy::panic, reason = "a test fails by panicking")]

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use cargo_metadata::{DependencyKind, MetadataCommand, Package};

/// The directories in `crates/`, each with the other groups that its crates may depend on. These are the arrows of the
/// code map in `docs/internals/architecture.md`.
const GROUPS: &[(&str, &str)] = &[
    ("core", ""),
    ("clients", "core"),
    ("edge", "core clients"),
    ("control_plane", "core clients edge"),
    ("binary", "core clients edge control_plane"),
    ("tools", "core clients edge control_plane binary"),
];

/// The Rust client and its dependencies. Their packages are named `cinnabar-*`, and can be published.
const PUBLISHED: [&str; 5] = ["client", "disk", "seams", "types", "wire"];

/// The dependency plan: each crate, and the workspace crates that it may depend on. A new crate needs a row here.
/// `state`, `feed` and `storage` must be unable to decrypt a record, so their rows do not list `seal`.
const ALLOWED_DEPENDENCIES: &[(&str, &str)] = &[
    ("types", ""),
    ("seams", "types"),
    // File I/O. Separate from `runtime`, so that programs that use `client` do not link telemetry and servers.
    ("disk", "seams"),
    ("seal", "types seams"),
    ("state", "types"),
    // Control nodes and edges check signed identities with the same code.
    ("oidc", "types state"),
    ("storage", "types seams"),
    ("table", "seams state"),
    ("wire", "types"),
    ("import_file", "types wire"),
    ("runtime", "types seams disk"),
    ("audit_file", "types wire runtime"),
    ("pkce", "types wire runtime"),
    // Formatting that the CLI and the dashboard share, so that both use the same wording.
    ("display", "types wire runtime audit_file"),
    // Owns a node's private keys. Its ciphers come from `seal`.
    ("keeper", "types seams seal runtime"),
    ("feed", "types seams state storage table wire"),
    // Creates and stores a node's identity. It is a separate crate, because control nodes, edges, `cluster init` and
    // restore all need it. It uses `seal` for tokens and envelope keys, `state` for the signer set, `feed` for the
    // signing key, `wire` for the protocol, and `runtime` for TLS.
    ("enrol", "types seams seal state wire runtime keeper feed"),
    ("lookup", "types seams seal state oidc storage wire"),
    // The interfaces of every node that serves lookups: each edge, and any control node that is configured to.
    ("lookup_server", "types seams wire runtime lookup"),
    ("consensus", "types seams state storage wire"),
    ("backup", "types seams seal state storage wire feed"),
    // Runs workers beside an edge. The edge tells it what to run.
    ("workers", "types seams runtime"),
    // The dashboard uses only a control node's public API, so it cannot bypass the API's rules.
    ("dashboard", "types seams wire import_file runtime audit_file pkce display"),
    // It knows no command line, and reaches no cluster.
    ("restore", "types seams seal state runtime keeper enrol feed storage consensus backup"),
    (
        "control",
        "types seams seal state oidc storage wire import_file runtime keeper enrol feed lookup lookup_server \
         consensus backup restore",
    ),
    ("edge", "types seams seal state storage table wire runtime keeper enrol feed lookup lookup_server workers"),
    ("client", "types disk wire"),
    // Reads keys from an edge like any other consumer, so it needs no crate that holds keys or state.
    ("gateway", "types seams wire runtime client"),
    // Shared by all commands, so that servers and daemons do not depend on the operator commands in `cli`.
    ("cli_core", "types disk wire import_file runtime display client"),
    // Unlike `cli`, it has no `agent`, so it cannot read a value.
    ("access_file", "types wire runtime display client cli_core"),
    ("agent", "types disk wire import_file runtime display client cli_core"),
    // It reads values only through `agent`, as a consumer.
    ("cli", "types disk wire import_file runtime audit_file pkce display client cli_core access_file agent"),
    ("rotator", "types wire runtime client cli_core"),
    // Commands that need keys or the formats of the state, which `cli` must not have.
    (
        "node_admin",
        "types seams seal state storage wire runtime keeper enrol feed consensus backup control restore audit_file \
         client cli_core",
    ),
    ("startup", "types seams seal state runtime keeper enrol feed edge cli_core"),
    // Starts in-process nodes. A separate crate, because both the binary and the benches use it.
    (
        "dev_cluster",
        "types seams seal state wire runtime keeper enrol feed dashboard control edge client cli_core startup",
    ),
    ("cinnabar", EVERYTHING),
    // For `simulation` and the unit tests of `consensus`.
    ("sim_runtime", ""),
    ("simulation", "* sim_runtime"),
    // Starts nodes as processes. Separate from `bench`, so that the tests do not build the benchmarks.
    ("launcher", "runtime"),
    // Separate from `tests`, so that it can reuse the product's optimised build.
    ("bench", "* launcher"),
    ("tests", "* launcher"),
    ("cluster_tools", "* tests"),
];

/// A wildcard in `ALLOWED_DEPENDENCIES` that stands for all crates listed above `cinnabar`.
const EVERYTHING: &str = "*";

/// Licences that require only attribution.
const LICENCES: &[&str] =
    &["Apache-2.0", "MIT", "BSD-2-Clause", "BSD-3-Clause", "ISC", "Unicode-3.0", "Zlib", "CC0-1.0", "BSL-1.0"];

/// Unmaintained libraries, each with the only library that may pull it in. sled 0.34 needs both: RUSTSEC-2025-0057
/// (fxhash, a hash function) and RUSTSEC-2024-0384 (instant, a clock). Neither has a known bug.
const UNMAINTAINED: &[(&str, &str)] = &[("fxhash", "sled"), ("instant", "sled")];

/// Libraries that must not be in the build. TLS and ciphers come only from rustls on aws-lc-rs and from RustCrypto,
/// because a second provider would be one more thing to trust. `rio`, sled's io_uring library, is under the GPL.
const FORBIDDEN: &[&str] =
    &["ring", "openssl", "openssl-sys", "native-tls", "boring", "boring-sys", "mbedtls", "s2n-tls", "rio"];

fn list_allowed(row: &'static str) -> Vec<&'static str> {
    let libraries =
        || ALLOWED_DEPENDENCIES.iter().map(|(name, _)| *name).take_while(|name| *name != "cinnabar").collect();
    row.split_whitespace().flat_map(|name| if name == EVERYTHING { libraries() } else { vec![name] }).collect()
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the tests crate is in the workspace root").to_owned()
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

/// The name of a package's directory, under which the workspace uses it.
fn shorten(package: &str) -> &str {
    package.strip_prefix("cinnabar-").unwrap_or(package)
}

/// Returns the directory in `crates/` that holds a package, or `None` if it is elsewhere.
fn find_group(package: &Package) -> Option<&'static str> {
    let manifest_in = |group: &str| root().join("crates").join(group).join(shorten(&package.name)).join("Cargo.toml");
    GROUPS.iter().map(|(group, _)| *group).find(|group| package.manifest_path == manifest_in(group))
}

/// A package that is built, with its enabled features.
#[derive(PartialEq)]
struct BuiltPackage {
    name: String,
    licence: String,
    features: BTreeSet<String>,
}

/// Lists every package in the workspace's build, including its members. Omits dev-dependencies, and packages that only
/// `pruned` pulls in. Uses `cargo tree`, because `cargo metadata` also lists optional packages that no enabled feature
/// needs.
fn list_built_packages(pruned: Option<&str>) -> Vec<BuiltPackage> {
    match pruned {
        Some(name) => list_tree("normal,build", &["--workspace", "--prune", name]),
        None => list_tree("normal,build", &["--workspace"]),
    }
}

fn list_tree(edges: &str, selection: &[&str]) -> Vec<BuiltPackage> {
    let mut command = Command::new(env!("CARGO"));
    command.current_dir(root()).args(["tree", "--locked", "--edges", edges, "--prefix", "none"]);
    command.args(["--format", "{p}|{l}|{f}"]).args(selection);

    let output = command.output().expect("cargo is there");
    assert!(output.status.success(), "cargo tree: {}", String::from_utf8_lossy(&output.stderr));

    let text = String::from_utf8(output.stdout).expect("cargo writes UTF-8");
    let lines = text.lines().map(|line| line.trim_end_matches(" (*)")).filter(|line| !line.is_empty());
    lines.map(parse_tree_line).collect()
}

fn parse_tree_line(line: &str) -> BuiltPackage {
    let [package, licence, features] =
        line.split('|').collect::<Vec<_>>().try_into().expect("the format has three fields");
    let name = package.split(' ').next().unwrap_or_default().to_owned();
    BuiltPackage { name, licence: licence.to_owned(), features: features.split(',').map(str::to_owned).collect() }
}

fn names(pruned: Option<&str>) -> BTreeSet<String> {
    list_built_packages(pruned).into_iter().map(|package| package.name).collect()
}

/// The enabled features of a package, over all its versions.
fn features(name: &str) -> BTreeSet<String> {
    list_built_packages(None)
        .into_iter()
        .filter(|package| package.name == name)
        .flat_map(|package| package.features)
        .collect()
}

#[test]
fn crates_have_only_their_allowed_workspace_dependencies() {
    let members = members();
    let plan: BTreeMap<_, _> =
        ALLOWED_DEPENDENCIES.iter().map(|(name, allowed)| (*name, list_allowed(allowed))).collect();
    let member_names: BTreeSet<String> = members.iter().map(|package| package.name.to_string()).collect();

    let mut violations = Vec::new();
    for package in &members {
        let name = shorten(&package.name);
        let Some(allowed) = plan.get(name) else {
            violations.push(format!("{name} is not in the plan; add a row with its reason"));
            continue;
        };

        for dependency in package.dependencies.iter().filter(|dependency| member_names.contains(&dependency.name)) {
            let to = shorten(&dependency.name);
            // Dev-dependencies are exempt from the table. The exception is the `tests` crate, which only tool crates
            // are allowed to use.
            let for_tests = dependency.kind == DependencyKind::Development && to != "tests";
            if !for_tests && !allowed.contains(&to) {
                violations.push(format!("{name} depends on {to}, which the plan does not allow"));
            }
        }
    }

    assert!(violations.is_empty(), "{}", violations.join("\n"));
}

/// `lookup` makes the decisions, and `lookup_server` implements the protocols. `wire` still pulls in tonic, because it
/// contains the generated services.
#[test]
fn lookup_crate_depends_on_no_protocol_library() {
    let lookup = members().into_iter().find(|package| package.name.as_str() == "lookup").expect("lookup is a member");
    let is_protocol =
        |name: &&str| ["tonic", "http", "hyper", "h2", "axum", "tower"].iter().any(|family| name.starts_with(family));
    let found: Vec<_> =
        lookup.dependencies.iter().map(|dependency| dependency.name.as_str()).filter(is_protocol).collect();

    assert!(found.is_empty(), "code that needs {found:?} belongs in `lookup_server`");
}

#[test]
fn table_of_allowed_dependencies_is_topologically_sorted() {
    let mut above = BTreeSet::new();
    for (name, allowed) in ALLOWED_DEPENDENCIES {
        for dependency in list_allowed(allowed) {
            // A crate may depend only on earlier rows, which rules out cycles.
            assert!(above.contains(dependency), "{name} may depend on {dependency}, which has no row above it");
        }
        above.insert(*name);
    }
}

#[test]
fn crates_follow_workspace_layout_and_settings() {
    let manifest = fs::read_to_string(root().join("Cargo.toml")).expect("the root manifest is there");
    assert!(!manifest.lines().any(|line| line.trim() == "[package]"), "the root manifest is virtual");

    for package in members() {
        let crate_manifest = fs::read_to_string(&package.manifest_path).expect("a manifest can be read");
        assert!(
            crate_manifest.contains("[lints]\nworkspace = true"),
            "{} takes the lints of the workspace",
            package.name
        );
        assert_eq!(package.license.as_deref(), Some("Apache-2.0"), "{}", package.name);
    }
}

#[test]
fn only_the_client_and_its_dependencies_can_be_published() {
    for package in members() {
        let name = shorten(&package.name);
        let is_published = PUBLISHED.contains(&name);

        assert_eq!(package.publish.is_none(), is_published, "whether {name} can be published");
        assert_eq!(package.name.starts_with("cinnabar-"), is_published, "whether {name} has the prefix");
    }
}

#[test]
fn every_crate_is_in_a_group() {
    let members = members();
    let outside = members.iter().filter(|package| find_group(package).is_none()).map(|package| package.name.as_str());
    assert_eq!(outside.collect::<Vec<_>>(), ["tests"]);
}

/// Dev-dependencies are exempt, as in the table of crates.
#[test]
fn dependencies_between_groups_follow_the_code_map() {
    let members = members();
    let groups: BTreeMap<_, _> =
        members.iter().map(|package| (package.name.as_str(), find_group(package).unwrap_or("tools"))).collect();
    let arrows = BTreeMap::from_iter(GROUPS.iter().copied());

    let mut violations = Vec::new();
    for package in &members {
        let from = groups[package.name.as_str()];
        for dependency in package.dependencies.iter().filter(|used| used.kind != DependencyKind::Development) {
            let Some(&to) = groups.get(dependency.name.as_str()) else { continue };
            if to != from && !arrows[from].split(' ').any(|allowed| allowed == to) {
                violations.push(format!("{} in {from} depends on {} in {to}", package.name, dependency.name));
            }
        }
    }

    assert!(violations.is_empty(), "{}", violations.join("\n"));
}

#[test]
fn code_map_lists_each_crate_under_its_group() {
    let page = fs::read_to_string(root().join("docs/internals/architecture.md")).unwrap();
    let (_, map) = page.split_once("\n## Code map\n").unwrap();

    let mut listed = BTreeSet::new();
    for section in map.split("\n### ").skip(1) {
        let group = section.lines().next().unwrap().to_lowercase().replace(' ', "_");
        for cell in section.lines().filter_map(|line| line.split('|').nth(1)) {
            listed.extend(cell.split('`').skip(1).step_by(2).map(|name| format!("{group}/{name}")));
        }
    }

    let locate = |package: &Package| format!("{}/{}", find_group(package).unwrap_or("tools"), shorten(&package.name));
    assert_eq!(listed, members().iter().map(locate).collect());
}

/// The tests of a crate that is missing from `default-members` would never run.
#[test]
fn default_build_includes_every_non_tool_crate() {
    let metadata = MetadataCommand::new().current_dir(root()).no_deps().exec().expect("cargo metadata works");
    let omitted = metadata.packages.iter().filter(|package| !metadata.workspace_default_members.contains(&package.id));
    let omitted: BTreeSet<_> = omitted.map(|package| package.name.as_str()).collect();
    assert_eq!(omitted, ["bench", "cluster_tools"].into());
}

/// Whether [`LICENCES`] satisfy an SPDX expression. A licence with an exception (WITH) counts as a different licence,
/// and is never allowed.
fn is_allowed(expression: &str) -> bool {
    let is_listed = |licence: &spdx::LicenseReq| LICENCES.contains(&licence.to_string().as_str());
    // Older manifests write `/` for OR.
    let mode = spdx::ParseMode { allow_slash_as_or_operator: true, ..spdx::ParseMode::STRICT };
    spdx::Expression::parse_mode(expression, mode).is_ok_and(|expression| expression.evaluate(is_listed))
}

#[test]
fn all_libraries_have_allowed_licences() {
    let packages = list_built_packages(None);
    assert!(packages.len() > 100, "cargo tree listed only {} packages", packages.len());

    let violations: BTreeSet<_> = packages
        .into_iter()
        .filter(|package| !is_allowed(&package.licence))
        .map(|package| format!("{}: {:?}", package.name, package.licence))
        .collect();
    let violations: Vec<_> = violations.into_iter().collect();
    assert!(violations.is_empty(), "not under a licence of the list:\n{}", violations.join("\n"));
}

#[test]
fn licence_check_evaluates_spdx_expressions() {
    for allowed in ["MIT", "GPL-3.0-only OR MIT", "MIT/Apache-2.0", "(GPL-3.0-only OR MIT) AND ISC"] {
        assert!(is_allowed(allowed), "{allowed}");
    }
    for rejected in ["GPL-3.0-only", "MIT AND GPL-3.0-only", "Apache-2.0 WITH LLVM-exception", "none", "", "(MIT"] {
        assert!(!is_allowed(rejected), "{rejected}");
    }
}

#[test]
fn build_has_no_forbidden_library_or_feature() {
    let names = names(None);
    let found: Vec<_> = FORBIDDEN.iter().filter(|name| names.contains(**name)).collect();
    assert!(found.is_empty(), "linked, and must not be: {found:?}");

    let rustls = features("rustls");
    assert!(rustls.contains("aws_lc_rs") && !rustls.contains("ring"), "{rustls:?}");

    let sled = features("sled");
    assert!(!sled.contains("io_uring") && !sled.contains("compression"), "{sled:?}");
}

#[test]
fn client_build_has_no_server() {
    const SERVER_PARTS: [&str; 8] =
        ["control", "edge", "gateway", "lookup_server", "openraft", "seal", "sled", "state"];
    let count_server_parts = |selection: &[&str]| {
        let packages = list_tree("normal,build", selection);
        SERVER_PARTS.iter().filter(|part| packages.iter().any(|package| package.name == **part)).count()
    };

    assert_eq!(count_server_parts(&["--package", "cinnabar"]), SERVER_PARTS.len());
    assert_eq!(count_server_parts(&["--package", "cinnabar", "--no-default-features"]), 0);
}

/// Cargo compiles a library again if its features change, and everything that depends on it.
#[test]
fn tests_reuse_the_libraries_of_the_product() {
    let product = list_tree("normal,no-proc-macro", &["--package", "cinnabar"]);
    let tested = list_tree("normal,dev,no-proc-macro", &[]);
    assert!(product.len() > 100, "cargo tree listed only {} packages", product.len());

    let changed: BTreeSet<_> =
        product.iter().filter(|package| !tested.contains(package)).map(|package| &package.name).collect();
    assert!(changed.is_empty(), "enable the tests' features of {changed:?} in crates/binary/cinnabar/Cargo.toml");
}

#[test]
fn unmaintained_libraries_gain_no_new_dependents() {
    let all = names(None);
    for (name, through) in UNMAINTAINED {
        assert!(all.contains(*name), "{name} is gone: remove its exception");
        assert!(!names(Some(through)).contains(*name), "{name} has a dependent other than {through}");
    }
}

/// Paths of all tracked files, relative to the root.
fn list_tracked_files() -> Vec<String> {
    let output = Command::new("git").args(["ls-files", "-z"]).current_dir(root()).output().expect("git is there");
    assert!(output.status.success(), "git ls-files: {}", String::from_utf8_lossy(&output.stderr));
    let list = String::from_utf8(output.stdout).expect("names of files are UTF-8");
    // Skip missing files, because Git lists a deleted file until the deletion is staged.
    list.split('\0').filter(|path| !path.is_empty() && root().join(path).is_file()).map(str::to_owned).collect()
}

#[test]
fn tracked_files_contain_no_machine_specific_paths() {
    // Each name is split in two, so that this file does not find itself.
    let dirs = [concat!("/ro", "ot"), concat!("/wo", "rk"), concat!("/ho", "me"), concat!("/Us", "ers")];
    let part_of_word = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.' | '/');

    let mut found = Vec::new();
    for path in list_tracked_files() {
        let Ok(text) = fs::read_to_string(root().join(&path)) else { continue };
        for (number, line) in text.lines().enumerate() {
            let names_local_dir = dirs.iter().any(|dir| {
                line.match_indices(dir).any(|(at, _)| {
                    let before = line[..at].chars().next_back();
                    let after = line[at + dir.len()..].chars().next();
                    !before.is_some_and(part_of_word) && after == Some('/')
                })
            });
            if names_local_dir {
                found.push(format!("{path}:{}: {}", number + 1, line.trim()));
            }
        }
    }

    assert!(found.is_empty(), "{}", found.join("\n"));
}

#[test]
fn scripts_can_be_run_from_any_checkout() {
    const TOP_LEVEL_DIRS: &[&str] = &[
        "bin", "dev", "etc", "home", "lib", "media", "mnt", "opt", "proc", "root", "run", "srv", "sys", "tmp", "usr",
        "var", "work", "Users",
    ];
    let mut violations = Vec::new();
    let scripts: Vec<String> =
        list_tracked_files().into_iter().filter(|path| path.starts_with("scripts/") || path == ".ci/run").collect();
    assert!(scripts.len() >= 5, "{scripts:?}");

    for path in scripts {
        let file = root().join(&path);
        let text = fs::read_to_string(&file).expect("a script can be read");
        let mode = std::os::unix::fs::MetadataExt::mode(&fs::metadata(&file).expect("a script is there"));

        let is_sourced = path.ends_with(".sh");
        if !is_sourced
            && (mode & 0o111 == 0
                || !text.starts_with("#!/usr/bin/env bash\n")
                || !text.contains("\nset -euo pipefail\n"))
        {
            violations
                .push(format!("{path}: must be executable, begin with #!/usr/bin/env bash, and set -euo pipefail"));
        }

        for (number, line) in text.lines().enumerate().skip(1) {
            let is_absolute = |word: &str| {
                let first = word.strip_prefix('/').and_then(|rest| rest.split('/').next());
                word != "/dev/null" && first.is_some_and(|first| TOP_LEVEL_DIRS.contains(&first))
            };
            let mut words = line.split(|c: char| c.is_whitespace() || "\"'=:;|&<>()[]{}`$,".contains(c));
            if let Some(word) = words.find(|word| is_absolute(word)) {
                violations.push(format!("{path}:{}: absolute path {word}", number + 1));
            }
        }
    }

    assert!(violations.is_empty(), "{}", violations.join("\n"));
}

#[test]
fn imports_inside_the_control_crate_point_down() {
    const LAYERS: [&str; 3] = ["node", "api", "operations"];

    let mut violations = Vec::new();
    for path in list_tracked_files() {
        let Some(file) = path.strip_prefix("crates/control_plane/control/src/") else { continue };
        let module = file.split(['/', '.']).next().unwrap();
        if module == "lib" {
            continue;
        }

        let text = fs::read_to_string(root().join(&path)).unwrap();
        let code = text.lines().filter(|line| !line.trim_start().starts_with("//")).collect::<Vec<_>>().join("\n");
        for above in LAYERS.iter().take_while(|layer| **layer != module) {
            // The formatter puts each module of a long `use crate::{…}` on a line of its own.
            if ["crate::", "crate::{", ", ", "\n    "].iter().any(|lead| code.contains(&format!("{lead}{above}::"))) {
                violations.push(format!("{file} imports `{above}`: move what they share down"));
            }
        }
    }

    assert!(violations.is_empty(), "{}", violations.join("\n"));
}

#[test]
fn source_files_follow_length_and_header_rules() {
    let mut violations = Vec::new();
    for path in list_tracked_files().iter().filter(|path| path.ends_with(".rs")) {
        let text = fs::read_to_string(root().join(path)).expect("a source can be read");
        if text.lines().count() > 1000 {
            violations.push(format!("{path}: {} lines; split it before 1000", text.lines().count()));
        }

        let is_entry = path.ends_with("/src/lib.rs") || path.ends_with("/src/main.rs");
        if is_entry && !text.starts_with("//! ") {
            violations.push(format!("{path}: begins without a header"));
        }
    }

    assert!(violations.is_empty(), "{}", violations.join("\n"));
}

/// Lists the tracked files under `dir` that have `text` outside their unit tests.
fn find_in_sources(dir: &str, text: &str) -> Vec<String> {
    let has_text = |file: &String| {
        let source = fs::read_to_string(root().join(file)).unwrap();
        source.split("#[cfg(test)]\nmod tests {").next().unwrap().contains(text)
    };
    let files = list_tracked_files().into_iter().filter(|file| file.starts_with(dir) && file.ends_with(".rs"));
    files.filter(has_text).collect()
}

#[test]
fn no_source_file_lifts_the_ban_on_unsafe_code() {
    assert_eq!(find_in_sources("", "unsafe_code"), ["tests/tests/architecture.rs"]);
}

/// Any other child would start with blocked signals, and with our credentials.
#[test]
fn product_starts_children_in_one_place() {
    let mut files = find_in_sources("crates/", "Command::new(");
    files.retain(|file| !file.starts_with("crates/tools/") && !file.contains("/tests"));
    // These have clap's type of the same name.
    files.retain(|file| !file.ends_with("cli_core/src/arguments.rs") && !file.ends_with("cli_core/src/overview.rs"));
    assert_eq!(files, ["crates/core/runtime/src/child.rs"]);
}
