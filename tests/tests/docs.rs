//! The manual must agree with the code about every metric, command, option, variable, configuration key, path and link.
#![allow(clippy::expect_used, clippy::unwrap_used, clippy::panic, reason = "a test fails by panicking")]

#[path = "docs/configuration.rs"]
mod configuration;
#[path = "docs/protocol.rs"]
mod protocol;
#[path = "docs/references.rs"]
mod references;
#[path = "docs/schema.rs"]
mod schema;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
    fs,
    path::{Path, PathBuf},
};

use clap::{Arg, Command, CommandFactory, Parser, builder::StyledStr};

/// The variable that makes tests rewrite generated files. Only tests read it, so the CLI reference omits it.
const REGENERATE_VARIABLE: &str = "CINNABAR_REGENERATE";

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the tests crate is in the workspace root").to_owned()
}

fn page(name: &str) -> String {
    fs::read_to_string(root().join("docs").join(name)).unwrap_or_else(|error| panic!("docs/{name}: {error}"))
}

/// Asserts that a generated file has the expected content. With `CINNABAR_REGENERATE`, writes the file instead.
fn check_generated(path: &str, content: &str) {
    let file = root().join(path);
    if std::env::var_os(REGENERATE_VARIABLE).is_some() {
        fs::write(&file, content).unwrap();
    }

    assert!(
        fs::read_to_string(file).is_ok_and(|found| found == content),
        "{path} is out of date: run this test with {REGENERATE_VARIABLE}=1"
    );
}

/// The production code of all crates except the simulation. Each file is truncated where its tests begin.
fn sources() -> Vec<(PathBuf, String)> {
    let list = |dir: PathBuf| fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let groups = list(root().join("crates")).filter(|path| path.is_dir());
    let mut dirs: Vec<PathBuf> = groups.flat_map(list).map(|dir| dir.join("src")).collect();
    dirs.retain(|dir| !dir.ends_with("simulation/src"));

    let mut files = Vec::new();
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(&dir).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                dirs.push(path);
            } else if path.extension().is_some_and(|extension| extension == "rs") && !path.ends_with("tests.rs") {
                let text = fs::read_to_string(&path).unwrap();
                let production = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default().to_owned();
                files.push((path, production));
            }
        }
    }

    assert!(files.len() > 100, "the sources were not found");
    files
}

/// Finds the words in `text` that start with `prefix` and consist of characters that `is_word_char` accepts. Yields the
/// preceding text and the word.
fn words<'a>(
    text: &'a str,
    prefix: &'a str,
    is_word_char: fn(char) -> bool,
) -> impl Iterator<Item = (&'a str, &'a str)> {
    text.match_indices(prefix).map(move |(at, _)| {
        let length = text[at..].find(|c| !is_word_char(c)).unwrap_or(text.len() - at);
        (&text[..at], &text[at..at + length])
    })
}

fn is_metric_char(c: char) -> bool {
    c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_'
}

/// The metrics that the code records, with their types.
fn find_recorded_metrics() -> BTreeMap<String, &'static str> {
    let mut found = BTreeMap::new();
    for (path, text) in sources() {
        for (before, name) in words(&text, "cinnabar_", is_metric_char).filter(|(before, _)| before.ends_with('"')) {
            // This is the log target of the Rust client.
            if name == "cinnabar_client" {
                continue;
            }

            let call = before.trim_end_matches('"').trim_end().trim_end_matches('(').trim_end_matches('!');
            // The status of an edge sets its gauges through two closures, `gauge` and `flag`.
            let kinds = [("counter", "counter"), ("histogram", "histogram"), ("gauge", "gauge"), ("flag", "gauge")];
            let kind = kinds.iter().find(|(end, _)| call.ends_with(end));
            let (_, kind) =
                kind.unwrap_or_else(|| panic!("{}: how is {name} recorded? teach it to this test", path.display()));

            let previous = found.insert(name.to_owned(), *kind);
            assert!(previous.is_none_or(|previous| previous == *kind), "{name} is of two types");
        }
    }
    found
}

#[test]
fn metrics_page_matches_recorded_metrics() {
    let page = page("reference/metrics.md");
    let mut documented = BTreeMap::new();
    for line in page.lines().filter(|line| line.starts_with("| `cinnabar_")) {
        let cells: Vec<&str> = line.trim_matches('|').split('|').map(|cell| cell.trim().trim_matches('`')).collect();

        if let [name, kind, _unit, _labels, _meaning] = cells[..] {
            assert!(documented.insert(name.to_owned(), kind).is_none(), "{name} is listed twice");
        }
    }
    assert_eq!(documented, find_recorded_metrics(), "left: docs/reference/metrics.md, right: the sources");

    let unknown =
        words(&page, "cinnabar_", is_metric_char).map(|(_, name)| name).filter(|name| !documented.contains_key(*name));
    assert_eq!(unknown.collect::<Vec<_>>(), Vec::<&str>::new(), "named on the page, but recorded nowhere");
}

/// Finds the metric names in a text, without the `_bucket` suffix that Prometheus adds to histograms.
fn metrics_in(text: &str) -> BTreeSet<&str> {
    words(text, "cinnabar_", is_metric_char).map(|(_, name)| name.trim_end_matches("_bucket")).collect()
}

#[test]
fn monitoring_files_match_metrics_and_documented_alerts() {
    let read = |name: &str| fs::read_to_string(root().join("deploy/monitoring").join(name)).unwrap();
    let rules = read("prometheus-rules.yml");
    let dashboard = read("grafana-dashboard.json");
    let _: serde_json::Value = serde_json::from_str(&dashboard).unwrap();

    let recorded = find_recorded_metrics();
    let unknown: Vec<_> = metrics_in(&rules)
        .into_iter()
        .chain(metrics_in(&dashboard))
        .filter(|name| !recorded.contains_key(*name))
        .collect();
    assert!(unknown.is_empty(), "recorded nowhere: {unknown:?}");

    let page = page("operations/monitoring.md");
    let documented: BTreeSet<&str> =
        page.split('`').skip(1).step_by(2).filter(|span| span.starts_with("Cinnabar")).collect();
    let alerts: BTreeSet<&str> = rules.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")).collect();
    assert!(alerts.len() > 20);
    assert_eq!(documented, alerts, "left: docs/operations/monitoring.md, right: the rules");
}

#[test]
fn metric_names_end_in_their_unit() {
    for (name, kind) in find_recorded_metrics() {
        let unit = name.rsplit('_').next().unwrap_or_default();
        let is_valid = match kind {
            "counter" => unit == "total",
            "histogram" => ["seconds", "bytes", "entries"].contains(&unit),
            _ => unit != "total",
        };
        assert!(is_valid, "{name} is a {kind}");
    }
}

/// Builds the page of all commands and options from the command grammar.
fn commands_page() -> String {
    let mut grammar = cli_core::Cli::command();
    grammar.build();

    let mut page = String::from(
        "# Commands and options\n\n\
         A test generates this page from the command grammar (`CINNABAR_REGENERATE=1`), so do not edit it by hand. \
         [CLI behaviour](cli.md) covers what all commands share. `--help` after any command prints the same text.\n\n\
         ## Global options\n",
    );
    page += &format_options(grammar.get_arguments().filter(|argument| argument.is_global_set()));

    for noun in grammar.get_subcommands().filter(|command| command.get_name() != "help" && !command.is_hide_set()) {
        write!(page, "\n## {}\n{}\n", noun.get_name(), format_help(noun.get_about())).unwrap();
        describe_command(noun, &format!("cinnabar {}", noun.get_name()), &mut page);
    }

    page += "\n## Hidden commands\nThe help omits these commands. Each has its own `--help`.\n\n";
    page += "| command | what it is |\n|---|---|\n";
    for (name, about) in list_hidden_commands(&cli_core::Cli::command(), "cinnabar") {
        writeln!(page, "| `{name}` | {about} |").unwrap();
    }
    page
}

/// Maps each hidden command below `command` to its description.
fn list_hidden_commands(command: &Command, name: &str) -> BTreeMap<String, String> {
    let mut hidden = BTreeMap::new();
    for sub in command.get_subcommands() {
        let name = format!("{name} {}", sub.get_name());
        if sub.is_hide_set() {
            hidden.insert(name, format_help(sub.get_about()));
        } else {
            hidden.extend(list_hidden_commands(sub, &name));
        }
    }
    hidden
}

#[test]
fn guides_use_no_hidden_command() {
    let hidden = list_hidden_commands(&cli_core::Cli::command(), "cinnabar");
    // An upgrade begins with the old version's commands.
    let is_exempt = |name: &String| name.starts_with("reference/") || name == "operations/upgrade.md";

    for name in references::list_manual_pages().iter().filter(|name| !is_exempt(name)) {
        let text = page(name).replace(['`', '\n'], " ");
        for command in hidden.keys() {
            assert!(!text.contains(&format!(" {command} ")), "docs/{name} uses `{command}`");
        }
    }
}

#[test]
fn only_the_upgrade_guide_names_older_releases_and_levels() {
    // Contributors need the mechanism, and benchmarks compare releases.
    let is_exempt = |name: &String| name.starts_with("internals/") || name == "operations/upgrade.md";
    let levels = (1..=state::FEATURE_LEVEL_MAX.get()).map(|level| format!("level {level}"));
    let versions = ["0.1.0", "0.2.0", "0.3.0"].into_iter().filter(|version| *version != env!("CARGO_PKG_VERSION"));
    let phrases = Vec::from_iter(levels.chain(versions.map(str::to_owned)).chain(["older release".to_owned()]));

    for name in references::list_manual_pages().iter().filter(|name| !is_exempt(name)) {
        let text = page(name).to_lowercase().replace('\n', " ");
        let found = phrases.iter().find(|phrase| text.contains(*phrase));
        assert_eq!(found, None, "move this from docs/{name} to CHANGELOG.md");
    }
}

/// Describes a command, or all commands below it.
fn describe_command(command: &Command, name: &str, page: &mut String) {
    let subcommands: Vec<&Command> =
        command.get_subcommands().filter(|sub| sub.get_name() != "help" && !sub.is_hide_set()).collect();
    for sub in &subcommands {
        describe_command(sub, &format!("{name} {}", sub.get_name()), page);
    }

    if subcommands.is_empty() {
        let values: String = command.get_positionals().map(|value| format!(" {value}")).collect();
        write!(page, "\n### `{name}{values}`\n{}\n\n", format_help(command.get_long_about().or(command.get_about())))
            .unwrap();
        *page += &format_options(command.get_arguments().filter(|argument| !argument.is_global_set()));
    }
}

/// Formats arguments as a Markdown list.
fn format_options<'a>(arguments: impl Iterator<Item = &'a Arg>) -> String {
    arguments
        .filter(|argument| !argument.is_hide_set() && !["help", "version"].contains(&argument.get_id().as_str()))
        .map(format_option)
        .collect()
}

fn format_option(argument: &Arg) -> String {
    let mut help = format_help(argument.get_long_help().or(argument.get_help()));

    let values: Vec<_> = argument.get_possible_values().iter().map(|value| format!("`{}`", value.get_name())).collect();
    if argument.get_action().takes_values() && !values.is_empty() {
        write!(help, " One of {}.", values.join(", ")).unwrap();
    }
    if let [default] = argument.get_default_values()
        && argument.get_action().takes_values()
        && !default.is_empty()
    {
        write!(help, " Default: `{}`.", default.to_string_lossy()).unwrap();
    }
    if let Some(variable) = argument.get_env() {
        write!(help, " Variable: `{}`.", variable.to_string_lossy()).unwrap();
    }

    format!("- `{argument}`: {help}\n")
}

/// Turns a help text into one paragraph that ends like a sentence.
fn format_help(text: Option<&StyledStr>) -> String {
    let text = text.map(ToString::to_string).unwrap_or_default();
    let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
    if text.is_empty() || text.ends_with(['.', ':', '?']) { text } else { text + "." }
}

#[test]
fn commands_page_matches_cli_grammar() {
    check_generated("docs/reference/commands.md", &commands_page());
}

#[test]
fn cli_page_lists_every_environment_variable() {
    let page = page("reference/cli.md");
    let sources = sources();
    let variables = sources
        .iter()
        .filter(|(path, _)| !path.starts_with(root().join("crates/tools")))
        .flat_map(|(_, text)| words(text, "\"CINNABAR_", |c| c == '"' || c == '_' || c.is_ascii_uppercase()));

    let missing: BTreeSet<&str> = variables
        .map(|(_, name)| name.trim_matches('"'))
        .filter(|name| *name != REGENERATE_VARIABLE && !name.ends_with('_') && !page.contains(&format!("`{name}`")))
        .collect();
    assert!(missing.is_empty(), "not in docs/reference/cli.md: {missing:?}");
}

/// The commands in the examples of a page: lines that begin with a prompt, up to a pipe, a redirection or a comment.
fn find_example_commands(page: &str) -> impl Iterator<Item = &str> {
    page.lines().filter_map(extract_cinnabar_arguments)
}

fn extract_cinnabar_arguments(line: &str) -> Option<&str> {
    let mut command = line.trim_start().strip_prefix("$ ")?;
    if command.starts_with("runuser ")
        && let Some((_, inner)) = command.split_once(" -- ")
    {
        command = inner;
    }

    // Skip lines in which `cinnabar` is an option's value or the data directory.
    let (before, arguments) = command.split_once("cinnabar ")?;
    if before.contains("--") || before.ends_with("/var/lib/") {
        return None;
    }

    arguments.split(['|', '<', '>', '#', '&']).next()
}

#[test]
fn example_commands_in_manual_parse() {
    let mut checked = 0;
    for name in references::list_manual_pages() {
        for line in find_example_commands(&page(&name)) {
            let line = line.replace("$(id -un)", "ana");
            let words = std::iter::once("cinnabar").chain(line.split_whitespace());
            let parsed = cli_core::Cli::try_parse_from(words);
            assert!(parsed.is_ok(), "docs/{name} shows `cinnabar {line}`: {}", parsed.unwrap_err());
            checked += 1;
        }
    }

    assert!(checked > 20, "{checked}");
}
