//! Generates `docs/reference/configuration.md` and the sample configurations in `deploy` from the code, so that each
//! key is described only once.
//!
//! Each sample must load. The tests of `runtime::config` also show that the defaults found here are the real ones.

use std::fmt::Write as _;

use crate::{
    check_generated,
    schema::{File, Key, Presence, Section, read_files},
};

const INTRODUCTION: &str = r#"# Configuration

This page lists every key of every configuration file. A test generates it from the code (`CINNABAR_REGENERATE=1`), so do not edit it by hand.

| file | usually at | for |
|---|---|---|
| [`control.toml`](#controltoml) | `/etc/cinnabar` | a [control node](../getting-started/production-cluster.md) |
| [`edge.toml`](#edgetoml) | `/etc/cinnabar` | an edge or relay |
| [`workers.toml`](#workerstoml) | `/etc/cinnabar` | the [Worker runner](../operations/worker-runner.md) |
| [`gateway.toml`](#gatewaytoml) | `/etc/cinnabar` | the [gateway](../guides/gateway.md) |
| [`rotator.toml`](#rotatortoml) | `/etc/cinnabar` | the [rotator](../guides/rotate-database-passwords.md) |
| [`render.toml`](#rendertoml) | `/etc/cinnabar` | [writing secrets to files](../guides/secret-files.md) |
| [`contexts.toml`](#contextstoml) | `~/.config/cinnabar` | the [CLI](../guides/connect.md), which also reads [environment variables](cli.md#environment-variables) |

Omitted keys take their defaults. An unknown key is an error. After a change, [restart the server](../operations/restart.md), or reload it
for `[[peer]]`, `[[unit]]` and `[[upstream]]`. `deploy/` and `/usr/share/cinnabar` contain samples.

```console
$ cinnabar server config check --role edge /etc/cinnabar/edge.toml     # validates the file
$ cinnabar server config show --role edge /etc/cinnabar/edge.toml      # prints the effective values
```

Values of these types are quoted strings:

| type | examples |
|---|---|
| duration | `"500ms"`, `"30s"`, `"5m"`, `"1h 30m"`, `"7d"` |
| size | `"512B"`, `"64KiB"`, `"64MiB"`, `"1GiB"` |
| IP:PORT | `"127.0.0.1:7400"`, `"[::]:7400"`; no names |
| HOST:PORT | `"control-1.example:7400"`, `"10.0.0.11:7400"` |
| mode | `"0660"`, in octal |
| id | 32 hex digits |
"#;

/// The width of comments in a sample.
const COLUMNS: usize = 120;

fn write_page(files: &[File]) -> String {
    let mut page = INTRODUCTION.to_owned();
    for (number, file) in files.iter().enumerate() {
        for section in &file.sections {
            match section.path.as_str() {
                "" => writeln!(page, "\n## {}.toml", file.name),
                _ => writeln!(page, "\n### {} `{}`", file.name, section.header()),
            }
            .unwrap();
            if !section.meaning.is_empty() {
                writeln!(page, "{}", section.meaning).unwrap();
            }
            if section.keys.is_empty() {
                continue;
            }

            // Link to an identical section of an earlier file instead of repeating its table.
            let has_same_keys = |other: &Section| other.path == section.path && other.keys == section.keys;
            match files[..number].iter().find(|earlier| earlier.sections.iter().any(has_same_keys)) {
                Some(File { name, .. }) => {
                    writeln!(page, "\nSame keys as in [`{name}.toml`](#{name}-{}).", section.path).unwrap()
                }
                None => page += &write_table(section),
            }
        }
    }

    page
}

fn describe_key(key: &Key, section: &Section) -> String {
    let default_needs_absent_section = key.required && key.default.is_some() && section.presence == Presence::Defaulted;
    format!("{}{}", key.meaning, if default_needs_absent_section { " Required if the section is present." } else { "" })
}

fn write_table(section: &Section) -> String {
    let mut table = String::from("\n| key | type | default | meaning |\n|---|---|---|---|\n");
    for key in &section.keys {
        let (default, example) = match &key.default {
            Some(sample) if key.required && section.presence == Presence::Required => {
                ("required".to_owned(), Some(sample))
            }
            Some(default) => (format!("`{default}`"), None),
            None => (if key.required { "required" } else { "-" }.to_owned(), key.example.as_ref()),
        };
        let example = example.map(|example| format!(" Example: `{example}`.")).unwrap_or_default();

        writeln!(
            table,
            "| `{}` | {} | {default} | {}{example} |",
            section.qualify(&key.name),
            key.kind,
            describe_key(key, section)
        )
        .unwrap();
    }
    table
}

fn write_sample(file: &File) -> String {
    let (top, sections) = file.sections.split_first().unwrap();
    let mut sample = write_comment(&top.meaning);
    writeln!(
        sample,
        "# This sample is generated from the code. It lists every key with its default value.\n# Lines that begin \
         with \"#\" and no space are optional keys and sections, with examples. You can repeat a section in [[ \
         ]].\n# Check your file with: cinnabar server config check --role {0} {0}.toml",
        file.name
    )
    .unwrap();

    sample.extend(top.keys.iter().map(|key| write_key(key, top)));
    for section in sections {
        let comment_marker = if section.is_always_present() { "" } else { "#" };
        writeln!(sample, "\n{}{comment_marker}{}", write_comment(&section.meaning), section.header()).unwrap();
        sample.extend(section.keys.iter().map(|key| write_key(key, section)));
    }
    sample
}

fn write_key(key: &Key, section: &Section) -> String {
    let is_set = section.is_always_present() && key.default.is_some();
    let comment = write_comment(&describe_key(key, section));
    format!(
        "{comment}{}{} = {}\n",
        if is_set { "" } else { "#" },
        key.name,
        key.default.as_deref().unwrap_or_else(|| key.example())
    )
}

fn write_comment(text: &str) -> String {
    let mut lines: Vec<String> = Vec::new();
    // A value in quotes needs no backticks as well.
    for word in text.replace("`\"", "\"").replace("\"`", "\"").split_whitespace() {
        match lines.last_mut() {
            Some(line) if line.len() + word.len() < COLUMNS => write!(line, " {word}").unwrap(),
            _ => lines.push(format!("# {word}")),
        }
    }
    lines.into_iter().map(|line| line + "\n").collect()
}

#[test]
fn configuration_page_and_samples_match_code() {
    let files = read_files();
    check_generated("docs/reference/configuration.md", &write_page(&files));

    for (file, load_sample) in files.iter().filter_map(|file| Some((file, file.load_sample?))) {
        let sample = write_sample(file);
        assert_eq!(load_sample(&sample), Ok(()), "{}", file.name);
        check_generated(&format!("deploy/{}.toml", file.name), &sample);
    }
}
