//! Parses secrets from JSON, in one of three forms:
//! - `{"NAME": "…"}`
//! - `{"NAME": {"value": "…"}}`
//! - `[{"name": "NAME", "value": "…"}]`, as in the REST API
//!
//! The text is first parsed into a tree that records line numbers and keeps duplicate keys, so that one run reports
//! every error with its line.

use std::{cell::Cell, fmt, io};

use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use types::{escape_invisible, join_first};
use zeroize::Zeroizing;

use crate::{Entry, ParseError, ParsedFile, check_name};

const SHAPE: &str =
    "expected {\"NAME\": \"VALUE\", …}, {\"NAME\": {\"value\": …}, …} or [{\"name\": …, \"value\": …}, …]";
/// The fields of a secret.
const KNOWN_FIELDS: [&str; 4] = ["name", "value", "scopes", "comment"];
/// An error lists at most this many unknown fields.
const UNKNOWN_SHOWN: usize = 3;

pub(super) fn parse(text: &str) -> ParsedFile {
    let mut parsed = ParsedFile::default();
    let progress = Progress { text: text.as_bytes(), read: Cell::new(0), line: Cell::new(1) };
    let mut json = serde_json::Deserializer::from_reader(&progress);

    match TreeReader(&progress).deserialize(&mut json).and_then(|tree| json.end().map(|()| tree)) {
        Ok(Part { line, node: Node::Object(members) }) => {
            if let Some(advice) = recognise_other_file(&members) {
                parsed.errors.push(ParseError::new(line, advice));
                return parsed;
            }
            for (name, part) in members {
                let members = match part.node {
                    Node::Object(members) => members,
                    // In the short form, `"NAME": "value"`, the member is the value itself.
                    _ => vec![("value".to_owned(), Part { line: part.line, node: part.node })],
                };
                read_secret(part.line, Some(name), members, &mut parsed);
            }
        }
        Ok(Part { line, node: Node::Array(parts) }) if parts.first().is_some_and(is_key_and_value) => {
            let advice = explain_other_shape("an export of Infisical", "'map({(.key): .value}) | add'");
            parsed.errors.push(ParseError::new(line, advice));
        }
        Ok(Part { node: Node::Array(parts), .. }) => {
            for part in parts {
                match part.node {
                    Node::Object(members) => read_secret(part.line, None, members, &mut parsed),
                    other => {
                        parsed.errors.push(ParseError::new(part.line, format!("{SHAPE}, but this is {}", other.kind())))
                    }
                }
            }
        }
        Ok(Part { line, node }) => {
            parsed.errors.push(ParseError::new(line, format!("{SHAPE}, but this is {}", node.kind())))
        }
        Err(error) => parsed.errors.push(explain_syntax_error(text, &error)),
    }
    parsed
}

/// Recognises other programs' files that are not lists of secrets, and returns advice.
fn recognise_other_file(members: &[(String, Part)]) -> Option<String> {
    let has = |name: &str| members.iter().any(|(member, _)| member == name);
    let holds = |(_, part): &(String, Part), name: &str| {
        matches!(
            &part.node,
            Node::Object(inner) if inner.iter().any(|(member, _)| member == name)
        )
    };

    if has("lease_id") && has("data") {
        return Some(explain_other_shape("a full response from another secret manager", ".data.data"));
    }
    if has("apiVersion") && has("kind") && has("metadata") {
        return Some(explain_other_shape(
            "a Kubernetes object",
            r#"'.data | map_values(@base64d | if test("\ufffd") then error("binary value") else . end)'"#,
        ));
    }
    if has("ARN") && has("SecretString") {
        return Some(explain_other_shape("a response from AWS Secrets Manager", "-r .SecretString"));
    }

    let is_login = has("auths") || members.len() == 1 && members.iter().any(|member| holds(member, "client_id"));
    let advice =
        "this file is one credential, so store it as a single secret: `cinnabar secret create STORE/NAME --file FILE`";
    is_login.then(|| advice.to_owned())
}

fn is_key_and_value(part: &Part) -> bool {
    let Node::Object(members) = &part.node else { return false };
    let has = |name: &str| members.iter().any(|(member, _)| member == name);
    has("key") && has("value") && !has("name")
}

fn explain_other_shape(what: &str, arguments: &str) -> String {
    format!("{SHAPE}, but this is {what}: convert it with `jq {arguments}`")
}

/// Reads one secret from the members of its JSON object. An array element has no `key`, so its name is one of the
/// members.
fn read_secret(line: usize, key: Option<String>, members: Vec<(String, Part)>, parsed: &mut ParsedFile) {
    let mut name = key.clone();
    let mut value = None;
    let mut scopes = None;
    let mut comment = None;
    let mut errors = Vec::new();
    let mut unknown = Vec::new();

    for (member, part) in members {
        match (member.as_str(), part.node) {
            ("name", _) if key.is_some() => {
                errors.push("the key is already the secret's name, so delete `name`".to_owned())
            }
            ("name", Node::Text(text)) => name = Some(text.to_string()),
            ("value", Node::Text(text) | Node::Number(text) | Node::Bool(text)) => value = Some(text),
            ("comment", Node::Text(text)) => comment = Some(text.to_string()),
            ("comment" | "scopes", Node::Null) => {}
            ("scopes", Node::Array(parts)) => match parts.into_iter().map(|part| part.node.text()).collect() {
                Some(texts) => scopes = Some(texts),
                None => errors.push("`scopes` must be a list of strings".to_owned()),
            },
            ("scopes", other) => {
                errors.push(format!("`scopes` is {}, but must be a list such as [\"workers\"]", other.kind()))
            }
            (known, other) if KNOWN_FIELDS.contains(&known) => {
                errors.push(format!("its {known} is {}, but must be a string", other.kind()))
            }
            _ => unknown.push(format!("`{}`", escape_invisible(&member))),
        }
    }

    let has_unknown = !unknown.is_empty();
    if has_unknown {
        errors.push(format!(
            "unknown fields: {}. The known fields are `name`, `value`, `scopes` and `comment`",
            join_first(&unknown, UNKNOWN_SHOWN)
        ));
    }

    let shown = name.as_deref().map_or("this secret".into(), escape_invisible);
    match (&name, value) {
        (None, _) if errors.is_empty() || has_unknown => errors.insert(0, "`name` is missing".to_owned()),
        (_, None) if errors.is_empty() || has_unknown => errors.insert(0, "`value` is missing".to_owned()),
        (Some(name), Some(value)) if errors.is_empty() => match check_name(line, name, true) {
            Some(error) => parsed.errors.push(error),
            None => {
                let value = Zeroizing::new(value.as_bytes().to_vec());
                parsed.entries.push(Entry { name: name.clone(), value, scopes, comment, line, ..Entry::default() });
            }
        },
        _ => {}
    }

    if !errors.is_empty() {
        parsed.errors.push(ParseError::new(line, format!("{shown}: {}", errors.join("; "))));
    }
}

/// Explains why a text is not JSON. The library's own message is not shown, because it may hold a part of a value.
fn explain_syntax_error(text: &str, error: &serde_json::Error) -> ParseError {
    let start: usize = text.split_inclusive('\n').take(error.line().saturating_sub(1)).map(str::len).sum();
    // `serde_json` reports the position of a line break as column 0 of the next line.
    let at = (start + error.column()).saturating_sub(1).min(text.len());
    let (before, rest) = text.as_bytes().split_at(at);

    let why = match rest.first() {
        _ if error.is_eof() => "unexpected end of file: a quote, brace or bracket is not closed",
        Some(b'}' | b']') if before.trim_ascii_end().ends_with(b",") => "delete the comma before it",
        Some(b'/' | b'#') => "JSON has no comments: delete this one",
        Some(b'\'') => "JSON allows only double quotes",
        Some(b'\n' | b'\r') => "a line break in a value is written `\\n`",
        Some(b'"') => "a comma may be missing before it",
        _ => "unexpected character",
    };

    let (line, column) = if error.column() == 0 {
        (error.line() - 1, "the end".to_owned())
    } else {
        (error.line(), format!("column {}", error.column()))
    };
    ParseError::new(line, format!("invalid JSON at {column}: {why}"))
}

/// Feeds the parser, which reads one byte at a time, and knows how far it has come.
struct Progress<'a> {
    text: &'a [u8],
    read: Cell<usize>,
    line: Cell<usize>,
}

impl Progress<'_> {
    /// Returns the number that was just parsed, as it was written: `1.10` is a version, and not 1.1. The parser has
    /// also read the byte after it.
    fn copy_last_number(&self) -> Zeroizing<String> {
        let is_part = |byte: &u8| byte.is_ascii_digit() || b"+-.eE".contains(byte);
        let read = &self.text[..self.read.get()];
        let number = read.rsplit(|byte| !is_part(byte)).find(|part| !part.is_empty()).unwrap_or_default();
        Zeroizing::new(String::from_utf8_lossy(number).into_owned())
    }
}

impl io::Read for &Progress<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = (&self.text[self.read.get()..]).read(buffer)?;
        self.read.set(self.read.get() + read);
        self.line.set(self.line.get() + buffer[..read].iter().filter(|byte| **byte == b'\n').count());
        Ok(read)
    }
}

/// A JSON value and its first line. A string also ends on that line, because it cannot contain a raw line break.
struct Part {
    line: usize,
    node: Node,
}

enum Node {
    Null,
    Bool(Zeroizing<String>),
    Number(Zeroizing<String>),
    Text(Zeroizing<String>),
    Array(Vec<Part>),
    /// The members in file order, including duplicates.
    Object(Vec<(String, Part)>),
}

impl Node {
    fn kind(&self) -> &'static str {
        match self {
            Self::Null => "null",
            Self::Bool(_) => "true or false",
            Self::Number(_) => "a number",
            Self::Text(_) => "a string",
            Self::Array(_) => "a list",
            Self::Object(_) => "an object",
        }
    }

    fn text(self) -> Option<String> {
        if let Self::Text(text) = self { Some(text.to_string()) } else { None }
    }
}

/// Deserializes one [`Part`].
#[derive(Clone, Copy)]
struct TreeReader<'a>(&'a Progress<'a>);

impl TreeReader<'_> {
    fn at_current_line(self, node: Node) -> Part {
        Part { line: self.0.line.get(), node }
    }
}

impl<'de> DeserializeSeed<'de> for TreeReader<'_> {
    type Value = Part;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Part, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for TreeReader<'_> {
    type Value = Part;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JSON")
    }

    fn visit_unit<E: Error>(self) -> Result<Part, E> {
        Ok(self.at_current_line(Node::Null))
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<Part, E> {
        Ok(self.at_current_line(Node::Bool(Zeroizing::new(value.to_string()))))
    }

    fn visit_i64<E: Error>(self, _: i64) -> Result<Part, E> {
        Ok(self.at_current_line(Node::Number(self.0.copy_last_number())))
    }

    fn visit_u64<E: Error>(self, _: u64) -> Result<Part, E> {
        Ok(self.at_current_line(Node::Number(self.0.copy_last_number())))
    }

    fn visit_f64<E: Error>(self, _: f64) -> Result<Part, E> {
        Ok(self.at_current_line(Node::Number(self.0.copy_last_number())))
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Part, E> {
        Ok(self.at_current_line(Node::Text(Zeroizing::new(text.to_owned()))))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut sequence: A) -> Result<Part, A::Error> {
        let line = self.0.line.get();
        let mut parts = Vec::new();
        while let Some(part) = sequence.next_element_seed(self)? {
            parts.push(part);
        }
        Ok(Part { line, node: Node::Array(parts) })
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Part, A::Error> {
        let line = self.0.line.get();
        let mut members = Vec::new();
        while let Some(name) = map.next_key()? {
            let line = self.0.line.get();
            members.push((name, Part { line, ..map.next_value_seed(self)? }));
        }
        Ok(Part { line, node: Node::Object(members) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_and_booleans_keep_their_text() {
        let parsed = parse(
            "{\"A\":3000,\"B\": 1.10 ,\"C\":-1E+3\n,\"D\":true,\"E\":{\"value\":123456789012345678901234567890}}",
        );
        let values: Vec<_> = parsed.entries.iter().map(|entry| str::from_utf8(&entry.value).unwrap()).collect();
        assert_eq!(values, ["3000", "1.10", "-1E+3", "true", "123456789012345678901234567890"]);
    }

    #[test]
    fn secrets_are_parsed_from_json_objects_and_arrays() {
        let workers = vec!["workers".to_owned()];
        let both = vec!["workers".to_owned(), "ai_gateway".to_owned()];
        for (text, wanted) in [
            (r#"{"A": "1", "B": "two\nlines"}"#, vec![("A", "1", None, None), ("B", "two\nlines", None, None)]),
            (
                r#"{"A": {"value": "1", "scopes": ["workers"], "comment": "c"}, "B": "2"}"#,
                vec![("A", "1", Some(&workers), Some("c")), ("B", "2", None, None)],
            ),
            (
                r#"[{"name": "A", "value": "1", "scopes": ["workers", "ai_gateway"]}, {"name": "B", "value": "2", "comment": "", "scopes": null}]"#,
                vec![("A", "1", Some(&both), None), ("B", "2", None, Some(""))],
            ),
        ] {
            let ParsedFile { entries, errors, .. } = parse(text);
            assert!(errors.is_empty(), "{text}: {errors:?}");

            let shown: Vec<_> = entries
                .iter()
                .map(|entry| {
                    (
                        entry.name.as_str(),
                        std::str::from_utf8(&entry.value).unwrap(),
                        entry.scopes.as_ref(),
                        entry.comment.as_deref(),
                    )
                })
                .collect();
            assert_eq!(shown, wanted, "{text}");
        }
    }

    #[test]
    fn json_errors_are_explained_without_revealing_values() {
        for (text, line, words) in [
            ("{\n\"A\": null}", 2, "A: its value is null"),
            (r#"{"A": ["s3cret"]}"#, 1, "A: its value is a list"),
            (r#"{"A": {"value": "s3cret", "valeu": "s3cret"}}"#, 1, "A: unknown fields: `valeu`"),
            (r#"{"A": {"name": "B", "value": "s3cret"}}"#, 1, "delete `name`"),
            (r#"[{"value": "s3cret"}]"#, 1, "`name` is missing"),
            (
                r#"[{"name": "A", "id": "s3cret", "version": 1}]"#,
                1,
                "A: `value` is missing; unknown fields: `id`, `version`",
            ),
            (r#"[{"name": "A", "value": "s3cret", "scopes": "workers"}]"#, 1, "A: `scopes` is a string"),
            (r#"["s3cret"]"#, 1, "but this is a string"),
            (r#""s3cret""#, 1, "but this is a string"),
            (r#"{"installed": {"client_id": "a", "client_secret": "s3cret"}}"#, 1, "one credential"),
            (r#"{"auths": {"registry.example": {"auth": "s3cret"}}}"#, 1, "one credential"),
            (r#"{"lease_id": "", "data": {"data": {"A": "s3cret"}}}"#, 1, "jq .data.data"),
            (r#"{"A": "s3cret""#, 1, "unexpected end of file"),
            ("{\"A\": \"s3cret\",\n}", 2, "delete the comma"),
            ("// s3cret\n{\"A\": \"s3cret\"}", 1, "no comments"),
            ("{\"A\": \"s3cret\", // why\n}", 1, "no comments"),
            ("{'A': 's3cret'}", 1, "double quotes"),
            ("{\"A\": \"s3\ncret\"}", 1, "`\\n`"),
            (r#"{"A": "s3cret" "B": "s3cret"}"#, 1, "comma may be missing"),
            (r#"{"A": "s3cret"} s3cret"#, 1, "invalid JSON"),
        ] {
            let ParsedFile { errors, .. } = parse(text);
            assert_eq!(errors.len(), 1, "{text}: {errors:?}");
            let ParseError { line: at, what } = &errors[0];
            assert!(*at == line && what.contains(words) && !what.contains("s3"), "{text}: {errors:?}");
        }
    }

    #[test]
    fn every_json_error_is_reported() {
        let ParsedFile { entries, errors, .. } = parse(
            "[{\"name\": \"A\", \"value\": null},\n{\"name\": \"B\", \"value\": \"b\"},\n\n{\"name\": \"c.d\", \
             \"value\": \"e\"}]",
        );
        assert_eq!(errors.iter().map(|error| error.line).collect::<Vec<_>>(), [1, 4]);
        assert_eq!(entries.len(), 1);
    }
}
