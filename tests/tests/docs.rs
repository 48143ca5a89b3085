//! The manual must agree with the code about every metric, command, option, variable, configuration key, path and link.
#![allow(
    clippy::expect_used,
    clippy::unwrap_used,
    clippy::panic,
    reason = "this is a test: it fails where it stands, and says so"
)]

#[path = "docs/configuration.rs"]
mod configuration;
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

/// A variable that only tests read.
const OF_TESTS: &str = "CINNABAR_REGENERATE";

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("tests lies in the root").to_owned()
}

fn page(name: &str) -> String {
    fs::read_to_string(root().join("docs").join(name)).unwrap_or_else(|error| panic!("docs/{name}: {error}"))
}

/// Compares a generated file with the content that it must have. With `CINNABAR_REGENERATE`, it writes the file
/// instead.
fn check_generated(path: &str, content: &str) {
    let file = root().join(path);
    if std::env::var_os(OF_TESTS).is_some() {
        fs::write(&file, content).unwrap();
    }
    assert!(
        fs::read_to_string(file).is_ok_and(|found| found == content),
        "{path} is out of date: run this test with {OF_TESTS}=1"
    );
}

/// The production code of all crates except the simulation. Each file is cut where its tests begin.
fn sources() -> Vec<(PathBuf, String)> {
    let mut dirs: Vec<PathBuf> =
        fs::read_dir(root().join("crates")).unwrap().map(|entry| entry.unwrap().path().join("src")).collect();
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

/// Finds the words in `text` that start with `prefix` and go on with characters that `part` accepts. Returns each with
/// the text before it.
fn words<'a>(text: &'a str, prefix: &'a str, part: fn(char) -> bool) -> impl Iterator<Item = (&'a str, &'a str)> {
    text.match_indices(prefix).map(move |(at, _)| {
        let length = text[at..].find(|c| !part(c)).unwrap_or(text.len() - at);
        (&text[..at], &text[at..at + length])
    })
}

fn of_a_metric(c: char) -> bool {
    c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_'
}

/// The metrics that the code records, with their types.
fn recorded() -> BTreeMap<String, &'static str> {
    let mut found = BTreeMap::new();
    for (path, text) in sources() {
        for (before, name) in words(&text, "cinnabar_", of_a_metric).filter(|(before, _)| before.ends_with('"')) {
            let call = before.trim_end_matches('"').trim_end().trim_end_matches('(').trim_end_matches('!');
            // The status of an edge sets its gauges through two closures, `gauge` and `flag`.
            let kinds = [("counter", "counter"), ("histogram", "histogram"), ("gauge", "gauge"), ("flag", "gauge")];
            let kind = kinds.iter().find(|(end, _)| call.ends_with(end));
            let (_, kind) =
                kind.unwrap_or_else(|| panic!("{}: how is {name} recorded? teach it to this test", path.display()));
            let before = found.insert(name.to_owned(), *kind);
            assert!(before.is_none_or(|before| before == *kind), "{name} is of two types");
        }
    }
    found
}

#[test]
fn page_of_metrics_names_what_is_recorded_and_its_type() {
    let page = page("reference/metrics.md");
    let mut shown = BTreeMap::new();
    for line in page.lines().filter(|line| line.starts_with("| `cinnabar_")) {
        let cells: Vec<&str> = line.trim_matches('|').split('|').map(|cell| cell.trim().trim_matches('`')).collect();

        if let [name, kind, _unit, _labels, _meaning] = cells[..] {
            assert!(shown.insert(name.to_owned(), kind).is_none(), "{name} stands there twice");
        }
    }
    assert_eq!(shown, recorded(), "left: docs/reference/metrics.md, right: the sources");
    let alarms = words(&page, "cinnabar_", of_a_metric).map(|(_, name)| name).filter(|name| !shown.contains_key(*name));
    assert_eq!(alarms.collect::<Vec<_>>(), Vec::<&str>::new(), "named on the page, but recorded nowhere");
}

/// The names of metrics in a text. Prometheus adds `_bucket` to the name of a histogram, and this removes it.
fn metrics_in(text: &str) -> BTreeSet<&str> {
    words(text, "cinnabar_", of_a_metric).map(|(_, name)| name.trim_end_matches("_bucket")).collect()
}

#[test]
fn rules_and_dashboard_for_prometheus_ask_for_what_there_is_and_no_alarm_is_missing() {
    let read = |name: &str| fs::read_to_string(root().join("deploy/monitoring").join(name)).unwrap();
    let rules = read("prometheus-rules.yml");
    let dashboard = read("grafana-dashboard.json");
    let _: serde_json::Value = serde_json::from_str(&dashboard).unwrap();
    let recorded = recorded();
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
fn metrics_end_in_their_unit() {
    for (name, kind) in recorded() {
        let unit = name.rsplit('_').next().unwrap_or_default();
        let good = match kind {
            "counter" => unit == "total",
            "histogram" => ["seconds", "bytes", "entries"].contains(&unit),
            _ => unit != "total",
        };
        assert!(good, "{name} is a {kind}");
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
    page += &options(grammar.get_arguments().filter(|argument| argument.is_global_set()));
    for noun in grammar.get_subcommands().filter(|command| command.get_name() != "help") {
        write!(page, "\n## {}\n{}\n", noun.get_name(), told(noun.get_about())).unwrap();
        describe(noun, &format!("cinnabar {}", noun.get_name()), &mut page);
    }
    page
}

/// Describes a command, or all commands below it.
fn describe(command: &Command, name: &str, page: &mut String) {
    let nouns: Vec<&Command> =
        command.get_subcommands().filter(|sub| sub.get_name() != "help" && !sub.is_hide_set()).collect();
    for sub in &nouns {
        describe(sub, &format!("{name} {}", sub.get_name()), page);
    }
    if nouns.is_empty() {
        let values: String = command.get_positionals().map(|value| format!(" {value}")).collect();
        write!(page, "\n### `{name}{values}`\n{}\n\n", told(command.get_long_about().or(command.get_about()))).unwrap();
        *page += &options(command.get_arguments().filter(|argument| !argument.is_global_set()));
    }
}

/// Lists arguments, one item for each.
fn options<'a>(arguments: impl Iterator<Item = &'a Arg>) -> String {
    let own = arguments
        .filter(|argument| !argument.is_hide_set() && !["help", "version"].contains(&argument.get_id().as_str()));
    own.map(|argument| {
        let mut told = told(argument.get_long_help().or(argument.get_help()));
        let words: Vec<_> =
            argument.get_possible_values().iter().map(|value| format!("`{}`", value.get_name())).collect();
        if argument.get_action().takes_values() && !words.is_empty() {
            write!(told, " One of {}.", words.join(", ")).unwrap();
        }
        if let [default] = argument.get_default_values()
            && argument.get_action().takes_values()
            && !default.is_empty()
        {
            write!(told, " Default: `{}`.", default.to_string_lossy()).unwrap();
        }
        if let Some(variable) = argument.get_env() {
            write!(told, " Variable: `{}`.", variable.to_string_lossy()).unwrap();
        }
        format!("- `{argument}`: {told}\n")
    })
    .collect()
}

/// Turns a help text into one paragraph that ends like a sentence.
fn told(text: Option<&StyledStr>) -> String {
    let text = text.map(ToString::to_string).unwrap_or_default();
    let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
    if text.is_empty() || text.ends_with(['.', ':', '?']) { text } else { text + "." }
}

#[test]
fn page_of_commands_is_as_the_grammar_has_them() {
    check_generated("docs/reference/commands.md", &commands_page());
}

#[test]
fn page_of_the_command_line_names_every_variable() {
    let page = page("reference/cli.md");
    let sources = sources();
    let variables = sources
        .iter()
        .flat_map(|(_, text)| words(text, "\"CINNABAR_", |c| c == '"' || c == '_' || c.is_ascii_uppercase()));
    let missing: BTreeSet<&str> = variables
        .map(|(_, name)| name.trim_matches('"'))
        .filter(|name| *name != OF_TESTS && !page.contains(&format!("`{name}`")))
        .collect();
    assert!(missing.is_empty(), "not in docs/reference/cli.md: {missing:?}");
}

/// The commands in the examples of a page: lines that begin with a prompt, up to a pipe, a redirection or a comment.
fn typed(page: &str) -> impl Iterator<Item = &str> {
    let prompts = page.lines().filter_map(|line| line.trim_start().strip_prefix("$ "));
    let prompts = prompts.map(|line| {
        line.split_once(" -- ").filter(|_| line.starts_with("runuser ")).map_or(line, |(_, command)| command)
    });
    let ours = prompts.filter_map(|line| {
        line.split_once("cinnabar ")
            .filter(|(before, _)| !before.contains("--") && !before.ends_with("/var/lib/"))
            .map(|(_, rest)| rest)
    });
    ours.map(|rest| rest.split(['|', '<', '>', '#', '&']).next().unwrap_or_default())
}

#[test]
fn pages_show_only_commands_that_are_understood() {
    let mut seen = 0;
    for name in references::list_manual_pages() {
        for line in typed(&page(&name)) {
            let line = line.replace("$(id -un)", "ana");
            let words = std::iter::once("cinnabar").chain(line.split_whitespace());
            let parsed = cli_core::Cli::try_parse_from(words);
            assert!(parsed.is_ok(), "docs/{name} shows `cinnabar {line}`: {}", parsed.unwrap_err());
            seen += 1;
        }
    }
    assert!(seen > 20, "{seen}");
}
