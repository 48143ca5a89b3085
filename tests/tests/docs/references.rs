//! Every link, path and configuration key that a page names must exist. The pages are all Markdown files of the
//! repository.

use std::{collections::BTreeSet, fs, path::Path, process::Command};

use pulldown_cmark::{Event, Options, Parser, Tag, TagEnd};

use crate::{
    root,
    schema::{Section, read_files},
    words,
};

/// A word with one of these extensions is a file name, even if it looks like a key, as `node.pem` does.
const FILE_EXTENSIONS: &[&str] = &[".toml", ".rs", ".md", ".pem", ".key", ".sock", ".token", ".yaml", ".jsonl", ".gz"];

/// Lists the files of the checkout, including new ones that git does not ignore.
fn list_files() -> Vec<String> {
    let output = Command::new("git")
        .args(["ls-files", "--cached", "--others", "--exclude-standard"])
        .current_dir(root())
        .output()
        .unwrap();
    assert!(output.status.success(), "git ls-files: {}", String::from_utf8_lossy(&output.stderr));

    String::from_utf8(output.stdout)
        .unwrap()
        .lines()
        .filter(|path| root().join(path).is_file())
        .map(str::to_owned)
        .collect()
}

/// Lists the manual's pages, relative to `docs`.
pub(super) fn list_manual_pages() -> Vec<String> {
    list_files()
        .iter()
        .filter_map(|path| path.strip_prefix("docs/"))
        .filter(|name| name.ends_with(".md") && *name != "SUMMARY.md")
        .map(str::to_owned)
        .collect()
}

#[derive(Default)]
struct Page {
    path: String,
    /// The targets of links and images.
    links: Vec<String>,
    /// The anchors that GitHub gives to the headings.
    anchors: Vec<String>,
    /// The text between backticks.
    spans: Vec<String>,
    /// The text of the code blocks.
    blocks: String,
}

fn read_page(path: &str) -> Page {
    let text = fs::read_to_string(root().join(path)).unwrap();
    let mut page = Page { path: path.to_owned(), ..Page::default() };

    // The text since the start of the last heading or code block.
    let mut collected = String::new();
    for event in Parser::new_ext(&text, Options::ENABLE_TABLES) {
        match event {
            Event::Start(Tag::Link { dest_url, .. } | Tag::Image { dest_url, .. }) => {
                page.links.push(dest_url.into_string())
            }
            Event::Start(Tag::Heading { .. } | Tag::CodeBlock(_)) => collected.clear(),
            Event::Text(text) => collected += &text,
            Event::Code(span) => {
                collected += &span;
                page.spans.push(span.into_string());
            }
            Event::End(TagEnd::Heading(_)) => page.anchors.push(heading_to_anchor(&collected)),
            Event::End(TagEnd::CodeBlock) => page.blocks += &collected,
            _ => {}
        }
    }
    page
}

fn heading_to_anchor(heading: &str) -> String {
    heading.to_lowercase().replace(' ', "-").replace(|c: char| !c.is_alphanumeric() && !"-_".contains(c), "")
}

fn read_pages() -> Vec<Page> {
    list_files().iter().filter(|path| path.ends_with(".md")).map(|path| read_page(path)).collect()
}

/// Asserts that no page has a broken reference. `find` lists a page's references, each with whether its target exists.
fn check_pages(find: impl Fn(&Page) -> Vec<(String, bool)>) {
    let pages = read_pages();
    let found: Vec<_> = pages.iter().flat_map(|page| find(page).into_iter().map(|found| (&page.path, found))).collect();
    assert!(found.len() > 50, "only {} references were found", found.len());

    let missing: Vec<_> =
        found.iter().filter(|(_, (_, exists))| !exists).map(|(page, (name, _))| format!("{page}: {name}")).collect();
    assert!(missing.is_empty(), "these do not exist:\n{}", missing.join("\n"));
}

fn link_target_exists(link: &str, source: &Page, pages: &[Page]) -> bool {
    let (path, anchor) = link.split_once('#').unwrap_or((link, ""));
    let source_path = root().join(&source.path);
    let target = if path.is_empty() { source_path } else { source_path.with_file_name(path) };
    let Ok(target) = target.canonicalize() else { return false };

    let is_target = |page: &&Page| root().join(&page.path).canonicalize().unwrap() == target;
    anchor.is_empty()
        || pages.iter().find(is_target).is_some_and(|page| page.anchors.iter().any(|known| known == anchor))
}

#[test]
fn markdown_links_point_to_existing_files_and_headings() {
    let pages = read_pages();
    check_pages(|page| {
        let local_links = page.links.iter().filter(|link| !link.contains("://"));
        local_links.map(|link| (link.clone(), link_target_exists(link, page, &pages))).collect()
    });
}

#[test]
fn table_of_contents_lists_every_page() {
    assert_eq!(BTreeSet::from_iter(read_page("docs/SUMMARY.md").links), BTreeSet::from_iter(list_manual_pages()));
}

/// A word counts as a path if it begins with a top-level directory or names a source file. Leading directories may be
/// omitted, as in `api/serve.rs`.
#[test]
fn file_paths_mentioned_in_markdown_exist() {
    let files = list_files();
    let dirs: BTreeSet<&str> = files.iter().filter_map(|path| Some(path.split_once('/')?.0)).collect();
    let is_path = |word: &&str| {
        let is_plain = word.chars().all(|c| c.is_ascii_alphanumeric() || "/._-".contains(c));
        is_plain
            && (word.ends_with(".rs")
                || word.ends_with(".proto")
                || word.split_once('/').is_some_and(|(top, _)| dirs.contains(top)))
    };
    let exists =
        |path: &str| files.iter().flat_map(|file| Path::new(file).ancestors()).any(|known| known.ends_with(path));

    check_pages(|page| {
        let words = page.spans.iter().chain([&page.blocks]).flat_map(|text| text.split_whitespace());
        words
            .map(|word| word.trim_start_matches("./"))
            .filter(is_path)
            .map(|path| (path.to_owned(), exists(path)))
            .collect()
    });
}

/// A page names a key as `listen.grpc` or `[listen] grpc`, and a section as `[listen]` or `[[peer]]`.
#[test]
fn configuration_keys_mentioned_in_markdown_exist() {
    let sections: Vec<Section> = read_files().into_iter().flat_map(|file| file.sections).collect();
    let keys = sections.iter().flat_map(|section| section.keys.iter().map(|key| section.qualify(&key.name)));
    let paths = sections.iter().map(|section| section.path.clone());
    let mut known: BTreeSet<String> = keys.chain(paths).chain(list_chart_values()).collect();
    // The last line of an access file.
    known.insert("end".to_owned());

    let is_name = |name: &str| {
        name.split('.').all(|part| !part.is_empty() && part.chars().all(|c| c.is_ascii_lowercase() || c == '_'))
    };
    let read_key = |span: &String| {
        let name = span.split(" = ").next()?.replace("] ", ".").replace(['[', ']'], "");
        let is_in_section =
            name.split_once('.').is_some_and(|(first, _)| sections.iter().any(|section| section.path == first));
        let is_file = FILE_EXTENSIONS.iter().any(|extension| name.ends_with(extension));
        let looks_like_key = is_name(&name) && (span.starts_with('[') || is_in_section);
        if looks_like_key && !is_file && name != types::CONTROL_SERVER_NAME { Some(name) } else { None }
    };

    check_pages(|page| {
        page.spans.iter().filter_map(read_key).map(|name| (name.clone(), known.contains(&name))).collect()
    });
}

/// Lists the Helm chart's values of the form `edge.affinity`, which look like configuration keys.
fn list_chart_values() -> Vec<String> {
    let schema = fs::read(root().join("deploy/helm/values.schema.json")).unwrap();
    let schema: serde_json::Value = serde_json::from_slice(&schema).unwrap();

    let mut values = Vec::new();
    for (section, inner) in schema["properties"].as_object().unwrap() {
        let names = inner["properties"].as_object().into_iter().flat_map(serde_json::Map::keys);
        values.extend(names.map(|name| format!("{section}.{name}")));
    }
    values
}

/// Messages, comments, scripts and alerts also refer to manual pages.
#[test]
fn pages_cited_in_other_files_exist() {
    let exists = |name: &str| {
        let (path, anchor) = name.split_once('#').unwrap_or((name, ""));
        root().join(path).exists() && (anchor.is_empty() || read_page(path).anchors.iter().any(|known| known == anchor))
    };

    let mut missing = Vec::new();
    // Skip the files of past releases, because they are never updated.
    for path in list_files().iter().filter(|path| !path.starts_with("tests/released/")) {
        let Ok(text) = fs::read_to_string(root().join(path)) else { continue };
        let named = words(&text, "docs/", |c| c.is_ascii_lowercase() || c.is_ascii_digit() || "/-.#".contains(c))
            .filter(|(before, _)| !before.rsplit(char::is_whitespace).next().is_some_and(|word| word.contains("://")))
            .map(|(_, name)| name.trim_end_matches('.'));
        missing.extend(
            named
                .filter(|name| (name.ends_with(".md") || name.contains(".md#")) && !exists(name))
                .map(|name| format!("{path}: {name}")),
        );
    }

    assert!(missing.is_empty(), "these do not exist:\n{}", missing.join("\n"));
}

/// Lists the test names in a text. They are recognised by their number of words, which few other identifiers reach.
fn list_named_tests(text: &str) -> impl Iterator<Item = &str> {
    let is_name = |span: &&str| {
        span.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_') && !span.starts_with("cinnabar_")
    };
    text.split('`').filter(is_name).filter(|name| name.matches('_').count() >= 3)
}

#[test]
fn tests_cited_in_manual_exist() {
    let read = |path: &String| std::fs::read_to_string(super::root().join(path)).unwrap();
    let sources: String = list_files().iter().filter(|path| path.ends_with(".rs")).map(read).collect();
    let functions: BTreeSet<&str> = sources.split("fn ").filter_map(|rest| rest.split('(').next()).collect();

    let pages = [
        "reference/guarantees.md",
        "concepts/security.md",
        "reference/threat-model.md",
        "internals/testing.md",
        "reference/failure-modes.md",
    ]
    .map(super::page)
    .concat();

    let is_json_key = |name: &str| sources.contains(&format!("\"{name}\":"));
    assert_eq!(
        list_named_tests(&pages).filter(|name| !functions.contains(name) && !is_json_key(name)).collect::<Vec<_>>(),
        [""; 0]
    );
}

#[test]
fn documented_journalctl_patterns_match_log_messages() {
    let sources: String = super::sources().into_iter().map(|(_, text)| text).collect();
    let calls: Vec<&str> = sources.split("tracing::").filter_map(|call| call.split(");").next()).collect();

    let text = fs::read_to_string(root().join("deploy/monitoring/prometheus-rules.yml")).unwrap()
        + &list_manual_pages().iter().map(|name| super::page(name)).collect::<String>();
    let text = text + &sources.replace("\\\"", "\"");
    let patterns = text.lines().filter_map(|line| Some(line.split_once("journalctl")?.1.split_once(" -g ")?.1));
    let phrases: BTreeSet<&str> = patterns
        .filter_map(|rest| match rest.strip_prefix('"') {
            Some(quoted) => quoted.split('"').next(),
            None => rest.split(|c: char| !c.is_alphanumeric()).next(),
        })
        .filter(|phrase| *phrase != "ERROR")
        .collect();

    assert!(phrases.contains("backup failed"));
    for phrase in phrases {
        assert!(calls.iter().any(|call| call.contains(phrase)), "nothing logs {phrase:?}");
    }
}
