//! Parses secrets from `.env`, `.dev.vars` and JSON files. This crate does no I/O, so every front end can use it.
//!
//! Parsing is all-or-nothing, and reports every error with its line number. Lines that `.env` parsers interpret
//! differently (see `env.rs`) are rejected, because a wrong guess could silently truncate a value.
//!
//! **Invariants**
//! 1. Messages never contain any part of a value, only the line number and, if known, the secret's name.
//! 2. The result depends only on the file, never on the environment.

mod env;
mod export_mark;
pub mod fields;
mod json;
pub mod locked;
mod references;
pub mod vault;
mod write;

use std::collections::BTreeMap;

use types::{escape_invisible, sizes::SecretSize};
use zeroize::Zeroizing;

pub use export_mark::ExportMark;
pub use write::{format_line, quote_for_dotenv};

/// The form of a file of secrets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileForm {
    /// Lines NAME=VALUE, as in `.env` and `.dev.vars`.
    Env,
    Json,
    /// Lines whose values are quoted as for a shell.
    Export,
    /// Lines for `docker run --env-file`, where quotes and `#` are a part of the value.
    Docker,
}

/// A secret as a file describes it.
#[derive(Clone, Default)]
pub struct Entry {
    /// A valid name for a secret.
    pub name: String,
    /// The value has up to 65,536 bytes, and may be empty.
    pub value: Zeroizing<Vec<u8>>,
    /// The secret's scopes, if the file specifies them. An empty list lets no service use the secret.
    pub scopes: Option<Vec<String>>,
    pub comment: Option<String>,
    /// The line on which the entry begins, counted from 1. It is 0 if the value is the content of a whole file.
    pub line: usize,
    /// The earlier entries whose values were expanded into this one.
    pub built_from: Vec<String>,
    /// The names to which no earlier entry gave a value, so that a default or nothing was inserted. They may be parts of
    /// a password.
    pub defaults_for: Vec<String>,
}

impl Entry {
    pub fn measure(&self) -> SecretSize {
        let comment = self.comment.as_ref().map_or(0, String::len);
        SecretSize { name: self.name.len(), value: self.value.len(), comment }
    }
}

/// An error in a file. `line` is 0 if it concerns the whole file.
#[derive(Debug)]
pub struct ParseError {
    pub line: usize,
    pub what: String,
}

impl ParseError {
    fn new(line: usize, what: impl Into<String>) -> Self {
        Self { line, what: what.into() }
    }
}

#[derive(Default)]
struct ParsedFile {
    entries: Vec<Entry>,
    errors: Vec<ParseError>,
    mark: ExportMark,
}

#[derive(Clone, Copy, Default)]
pub struct ReadOptions {
    /// If `None`, the form (`.env` or JSON) is detected from the start of the file.
    pub form: Option<FileForm>,
    /// Leave out names without a value.
    pub skip_empty: bool,
    /// If `None`, a reference is an error.
    pub references: Option<References>,
}

/// What to do with `${NAME}` outside single quotes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum References {
    /// Replace it with the value from an earlier line.
    Expand,
    /// Store it literally.
    Keep,
}

/// Returns the secrets of a file, or all its errors in line order.
pub fn parse(bytes: &[u8], options: ReadOptions) -> Result<Vec<Entry>, Vec<ParseError>> {
    let text = types::decode_text(bytes).map(Zeroizing::new).map_err(|error| {
        vec![ParseError::new(
            error.line,
            format!("{error}. Store a binary value separately with `cinnabar secret create --file`"),
        )]
    })?;

    let ParsedFile { mut entries, mut errors, .. } = match options.form {
        None if begins_like_json(&text) => json::parse(&text),
        Some(FileForm::Json) => json::parse(&text),
        form => env::parse(&text, form.unwrap_or(FileForm::Env), options.references),
    };
    if options.skip_empty {
        entries.retain(|entry| !entry.value.is_empty());
    }

    check_entries(&entries, &mut errors);
    if text.trim_start().starts_with('[') {
        check_template_is_filled(&entries, &mut errors);
    }
    if entries.is_empty() && errors.is_empty() {
        errors.push(ParseError::new(0, "it contains no secrets"));
    }

    errors.sort_by_key(|error| error.line);
    if errors.is_empty() { Ok(entries) } else { Err(errors) }
}

/// Returns the mark of a `.env` file that was exported from the store with this id.
pub fn find_export_mark(bytes: &[u8], store_id: &str) -> Option<ExportMark> {
    let text = Zeroizing::new(types::decode_text(bytes).ok()?);
    let marks = [FileForm::Env, FileForm::Export].map(|form| env::parse(&text, form, Some(References::Keep)).mark);
    marks.into_iter().find(|mark| mark.is_of_store(store_id))
}

/// Whether the file is meant as JSON, even if comments precede its first brace. A first line such as `[default]` is an
/// INI or TOML section instead.
fn begins_like_json(text: &str) -> bool {
    let text = text.trim_start();
    let line = text.lines().next().unwrap_or_default().trim_end();
    let is_section = |inner: &str| {
        !inner.is_empty() && inner.chars().all(|c| c.is_alphanumeric() || matches!(c, ' ' | '_' | '-' | '.'))
    };
    match line.strip_prefix('[').and_then(|line| line.strip_suffix(']')) {
        Some(inner) if is_section(inner) => false,
        _ => text.starts_with(['{', '[']) || text.starts_with("//") || text.starts_with("/*"),
    }
}

/// Checks what the cluster would reject, so that a dry run finds it too.
fn check_entries(entries: &[Entry], errors: &mut Vec<ParseError>) {
    let mut seen = BTreeMap::new();
    for Entry { name, value, line, scopes, comment, .. } in entries {
        let mut report = |what| errors.push(ParseError::new(*line, what));
        if value.len() > types::VALUE_BYTES_MAX {
            report(format!("the value of {name} is longer than {} bytes", types::VALUE_BYTES_MAX));
        }
        if let Some(error) = scopes.as_deref().and_then(|scopes| wire::parse::scopes("scopes", scopes).err()) {
            report(format!("{name}: {}; scopes are written in lower case", error.reason));
        }
        if let Some(error) = comment.as_deref().and_then(|comment| types::Comment::new(comment).err()) {
            report(format!("{name}: {error}"));
        }
        if let Some(before) = seen.insert(name, *line) {
            report(format!("{name} is already defined in line {before}"));
        }
    }
}

/// Rejects empty values in a JSON array. That is the form of the template from `--from-api`, in which they are values
/// that a person has yet to fill in.
fn check_template_is_filled(entries: &[Entry], errors: &mut Vec<ParseError>) {
    let empty = entries.iter().filter(|entry| entry.value.is_empty());
    let empty: Vec<_> = empty.map(|entry| (entry.line, entry.name.as_str())).collect();

    match empty.as_slice() {
        [] => {}
        [(line, name)] => errors.push(ParseError::new(*line, format!("{name} has no value. {SKIP_EMPTY_ADVICE}"))),
        [(first, _), ..] => {
            let names: Vec<_> = empty.iter().map(|(line, name)| format!("{name} (line {line})")).collect();
            errors.push(ParseError::new(*first, format!("no value for {}. {SKIP_EMPTY_ADVICE}", names.join(", "))));
        }
    }
}

const SKIP_EMPTY_ADVICE: &str = "Fill it in, or add --skip-empty to leave it out";

/// Whether the text before `=` is clearly meant as a name, valid or not. Any other text may be part of a secret value.
fn is_surely_name(text: &str) -> bool {
    let is_word = text.chars().all(|c| c.is_alphabetic() || "_-.".contains(c));
    is_word && !(text.contains(char::is_lowercase) && text.contains(char::is_uppercase))
}

/// Returns an error for an invalid name, with a suggested replacement. If `is_sure` is false, the text may be part of a
/// value, and is not shown.
fn check_name(line: usize, name: &str, is_sure: bool) -> Option<ParseError> {
    let error = types::SecretName::new(name).err()?;
    if let Some(invalid) = name.chars().find(|c| !c.is_ascii_alphanumeric() && !"_-".contains(*c))
        && !is_sure
    {
        return Some(ParseError::new(
            line,
            format!("a name may contain only letters, digits, `-` and `_`, not `{invalid}`"),
        ));
    }

    let suggestion: String =
        name.chars().map(|c| if c.is_ascii_alphanumeric() || c == '-' { c } else { '_' }).collect();
    let what = match types::SecretName::new(suggestion.as_str()) {
        // Suggest nothing if most characters were replaced by `_`, as in a name in a non-Latin script.
        Ok(suggestion) if suggestion.as_str().matches('_').count() * 2 <= name.chars().count() => {
            format!(
                "{}: names may contain only letters, digits, `-` and `_`. {suggestion} would work",
                escape_invisible(name)
            )
        }
        _ => error.to_string(),
    };
    Some(ParseError::new(line, what))
}

/// Whether the entries look like the fields of one credential file, such as a service account key.
pub fn is_one_credential(entries: &[Entry]) -> bool {
    let has = |name: &str| entries.iter().any(|entry| entry.name == name);
    // Every JSON Web Key has `kty`.
    has("type") && ["private_key", "client_secret", "refresh_token"].into_iter().any(has) || has("kty")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn parse_as(text: &[u8], form: Option<FileForm>) -> Result<Vec<Entry>, Vec<ParseError>> {
        parse(text, ReadOptions { form, ..ReadOptions::default() })
    }

    fn shown(entries: &[Entry]) -> Vec<String> {
        entries.iter().map(|entry| format!("{}={}", entry.name, String::from_utf8_lossy(&entry.value))).collect()
    }

    #[test]
    fn file_format_is_detected_by_default() {
        for (text, form, wanted) in [
            ("A=1", None, "A=1"),
            ("\u{feff}A=1", None, "A=1"),
            ("\n {\"A\": \"1\"}", None, "A=1"),
            ("[{\"name\": \"A\", \"value\": \"1\"}]", None, "A=1"),
            ("{\"A\": \"1\"}", Some(FileForm::Json), "A=1"),
        ] {
            let entries = parse_as(text.as_bytes(), form).unwrap_or_else(|errors| panic!("{text}: {errors:?}"));
            assert_eq!(shown(&entries), [wanted]);
        }
        assert!(parse_as(b"{\"A\": \"1\"}", Some(FileForm::Env)).is_err());
    }

    /// The errors must not reveal any secret value either.
    #[test]
    fn errors_are_sorted_by_line_number() {
        for (text, wanted) in [
            ("A=s3cret\nA=s3cret2", &[(2, "A is already defined in line 1")][..]),
            ("[\n{\"name\":\"B\",\"value\":\"\"}]", &[(2, "B has no value")]),
            ("a.b=s3cret", &[(1, "a.b: names may contain only letters, digits, `-` and `_`. a_b would work")]),
            (
                "A=1\nH=s3#cret\nE=\napp.key=s3cret\nA=2",
                &[(2, "H='…'"), (4, "app_key"), (5, "already defined in line 1")],
            ),
            ("", &[(0, "no secret")]),
            ("# nothing\n", &[(0, "no secret")]),
            ("{\"A\": \"s3cret\",\n \"A\": \"s3cret\"}", &[(2, "already defined in line 1")]),
            (
                "[{\"name\":\"A\",\"value\":\"s3cret\"},\n{\"name\":\"A\",\"value\":\"x\"}]",
                &[(2, "already defined in line 1")],
            ),
            (
                "{\"A\": {\"value\": \"s3cret\", \"scopes\": [\"Workers\"]}}",
                &[(1, "A: unknown scope: use one of workers")],
            ),
            ("{\"A\": {\"value\": \"s3cret\", \"comment\": \"\\u0000\"}}", &[(1, "A: a comment")]),
        ] {
            let errors = parse_as(text.as_bytes(), None).err().unwrap_or_else(|| panic!("{text} is accepted"));
            assert_eq!(
                errors.iter().map(|error| error.line).collect::<Vec<_>>(),
                wanted.iter().map(|(line, _)| *line).collect::<Vec<_>>()
            );
            for (error, (_, words)) in errors.iter().zip(wanted) {
                assert!(
                    error.what.contains(words) && !error.what.contains("s3") && !error.what.contains("#cret"),
                    "{text}: {error:?}"
                );
            }
        }

        assert_eq!(parse_as(b"A=1\nB=\xff", None).err().unwrap()[0].line, 2);
        let long = format!("A={}", "x".repeat(types::VALUE_BYTES_MAX + 1));
        assert!(parse_as(long.as_bytes(), None).is_err());
    }

    #[test]
    fn name_without_a_value_is_an_empty_variable() {
        assert_eq!(shown(&parse_as(b"A=\nB= # later\nC=\"\"", None).unwrap()), ["A=", "B=", "C="]);
        assert_eq!(shown(&parse_as(br#"{"A": ""}"#, None).unwrap()), ["A="]);
    }

    #[test]
    fn skip_empty_option_omits_entries_without_values() {
        let text = b"API_KEY=abc\nSENTRY_DSN=\nDEBUG_TOKEN= # only on staging\nPROXY=\"\"\n";
        assert_eq!(
            shown(&parse(text, ReadOptions { skip_empty: true, ..ReadOptions::default() }).unwrap()),
            ["API_KEY=abc"]
        );
        assert!(
            parse(b"A=", ReadOptions { skip_empty: true, ..ReadOptions::default() }).err().unwrap()[0]
                .what
                .contains("no secret")
        );
    }

    #[test]
    fn credential_files_are_detected() {
        let account = br#"{"type": "service_account", "project_id": "p", "private_key": "k", "client_email": "a@b"}"#;
        assert!(is_one_credential(&parse_as(account, None).unwrap()));
        assert!(is_one_credential(&parse_as(br#"{"kty": "RSA", "n": "1", "e": "AQAB", "d": "2"}"#, None).unwrap()));
        assert!(!is_one_credential(&parse_as(b"type=a\nAPI_KEY=b", None).unwrap()));
    }

    proptest! {
        #[test]
        fn parsing_arbitrary_text_never_panics(text in "[A-Z=\"'`\\\\#$ \t\r\n{}\\[\\]:,a-zé]{0,80}", form in 0_u8..5) {
            let forms =
                [None, Some(FileForm::Env), Some(FileForm::Json), Some(FileForm::Export), Some(FileForm::Docker)];
            let form = forms[usize::from(form)];
            if let Ok(entries) = parse_as(text.as_bytes(), form) {
                prop_assert!(entries.iter().all(|entry| types::SecretName::new(&entry.name).is_ok()));
            }
        }

        #[test]
        fn single_quoted_value_is_verbatim(value in r"([^'\\\p{Cc}]|\n|\t){1,60}") {
            let entries = parse_as(format!("BEFORE=1\nA='{value}' # why\nAFTER=2").as_bytes(), None);
            let entries = entries.map_err(|errors| TestCaseError::fail(format!("{errors:?}")))?;
            prop_assert_eq!(entries.len(), 3);
            prop_assert_eq!(&entries[1].value[..], value.as_bytes());
        }
    }
}
