//! Walks a TOML document, with a line number for every value. Serde would be shorter, but its errors repeat the value
//! that it has rejected, and somebody may have pasted a secret there.

use std::{fmt::Display, str::FromStr};

use cli_core::option_values::parse_duration;
use toml::de::DeValue;
use types::to_millis;

use crate::problem::{Line, Problem, find_similar};

/// An unknown key that is longer than this may be a secret, and is not repeated.
const KEY_SHOWN_MAX: usize = 32;

/// The offset at which each line of a text begins.
pub(super) struct LineStarts(Vec<usize>);

impl LineStarts {
    pub(super) fn new(text: &str) -> Self {
        Self(Vec::from_iter([0].into_iter().chain(text.match_indices('\n').map(|(offset, _)| offset + 1))))
    }

    pub(super) fn find_line(&self, offset: usize) -> Line {
        self.0.partition_point(|start| *start <= offset)
    }
}

/// A value with its key. The items of a list have the list's key.
#[derive(Clone, Copy)]
pub(super) struct Node<'a> {
    pub(super) key: &'a str,
    pub(super) line: Line,
    value: &'a DeValue<'a>,
    starts: &'a LineStarts,
}

/// A table whose keys are all known.
pub(super) struct Fields<'a> {
    table: Node<'a>,
    entries: Vec<Node<'a>>,
}

impl<'a> Node<'a> {
    pub(super) const fn root(value: &'a DeValue<'a>, starts: &'a LineStarts) -> Self {
        Self { key: "", line: 1, value, starts }
    }

    pub(super) fn problem(self, message: impl Display) -> Problem {
        // A line break in a key must not add a line to the posted plan.
        Problem::new(self.line, types::escape_invisible(&message.to_string()))
    }

    fn expected(self, what: &str) -> Problem {
        self.problem(format!("expected {what}, but found a value of type {}", self.value.type_str()))
    }

    pub(super) fn text(self) -> Result<&'a str, Problem> {
        self.value.as_str().ok_or_else(|| self.expected("text in double quotes"))
    }

    pub(super) fn name<T: FromStr<Err: Display>>(self) -> Result<T, Problem> {
        self.text()?.parse().map_err(|error| self.problem(error))
    }

    pub(super) fn key_as_name<T: FromStr<Err: Display>>(self) -> Result<T, Problem> {
        self.key.parse().map_err(|error| self.problem(error))
    }

    pub(super) fn flag(self) -> Result<bool, Problem> {
        self.value.as_bool().ok_or_else(|| self.expected("true or false"))
    }

    pub(super) fn number(self, min: u32) -> Result<u32, Problem> {
        let integer = self.value.as_integer().ok_or_else(|| self.expected("a whole number"))?;
        match u32::from_str_radix(integer.as_str(), integer.radix()) {
            Ok(number) if number >= min => Ok(number),
            _ => Err(self.problem(format!("`{}` must be between {min} and {}", self.key, u32::MAX))),
        }
    }

    /// Reads a claim's value. Issuers send ids and flags as text, as numbers or as booleans.
    pub(super) fn scalar(self) -> Result<String, Problem> {
        match self.value {
            DeValue::String(text) => Ok(text.to_string()),
            DeValue::Boolean(flag) => Ok(flag.to_string()),
            DeValue::Integer(integer) if integer.radix() == 10 => Ok(integer.as_str().to_owned()),
            DeValue::Array(_) => Err(self.problem("a claim has one value: write one rule for each")),
            _ => Err(self.expected("text in double quotes")),
        }
    }

    pub(super) fn millis(self) -> Result<u64, Problem> {
        let text = self.value.as_str().ok_or_else(|| self.expected("a duration in quotes, such as \"30d\""))?;
        parse_duration(text).map(to_millis).map_err(|error| self.problem(error))
    }

    /// Reads a duration for which the API would take 0 to mean its default.
    pub(super) fn positive_millis(self) -> Result<u64, Problem> {
        match self.millis()? {
            0 => Err(self.problem(format!("`{}` cannot be zero: leave it out for the default", self.key))),
            millis => Ok(millis),
        }
    }

    pub(super) fn items(self) -> Result<Vec<Self>, Problem> {
        let items = self.value.as_array().ok_or_else(|| self.expected("a list such as [\"a\", \"b\"]"))?;
        let line = |start| self.starts.find_line(start);
        Ok(items.iter().map(|item| Self { line: line(item.span().start), value: item.get_ref(), ..self }).collect())
    }

    /// Like [`Node::items`], but also accepts one text without brackets.
    pub(super) fn one_or_more(self) -> Result<Vec<Self>, Problem> {
        if self.value.is_str() { Ok(vec![self]) } else { self.items() }
    }

    /// Reads a table whose keys are names, in the order of the file.
    pub(super) fn entries(self) -> Result<Vec<Self>, Problem> {
        let table = self.value.as_table().ok_or_else(|| self.expected("a table"))?;
        let mut entries = Vec::new();
        for (key, value) in table {
            let line = self.starts.find_line(key.span().start);
            entries.push(Self { key: key.get_ref(), line, value: value.get_ref(), ..self });
        }
        entries.sort_by_key(|entry| entry.line);
        Ok(entries)
    }

    /// Reads a table that may have the keys in `known`.
    pub(super) fn fields(self, known: &[&str]) -> Result<Fields<'a>, Problem> {
        let entries = self.entries()?;
        match entries.iter().find(|entry| !known.contains(&entry.key)) {
            Some(unknown) => Err(unknown.explain_unknown_key(known)),
            None => Ok(Fields { table: self, entries }),
        }
    }

    fn explain_unknown_key(self, known: &[&str]) -> Problem {
        let key = self.key;
        let is_variable = !key.contains(|character: char| character.is_ascii_lowercase());
        let fix = if let Some(similar) = find_similar(key, known) {
            format!("did you mean `{similar}`?")
        } else if is_variable || ["secret", "secrets", "token", "value", "values", "variables", "vars"].contains(&key) {
            "this file never holds values. List names in `needs`, and write values with `cinnabar secret import`".into()
        } else if known.is_empty() {
            "move it above [end]".to_owned()
        } else if self.value.is_table() {
            format!("use one of {}. A name with a dot needs double quotes", known.join(", "))
        } else {
            format!("use one of {}", known.join(", "))
        };

        if key.len() > KEY_SHOWN_MAX {
            return self.problem(format!("unknown key: {fix}"));
        }
        self.problem(format!("unknown key `{key}`: {fix}"))
    }
}

impl<'a> Fields<'a> {
    pub(super) fn get(&self, key: &str) -> Option<Node<'a>> {
        self.entries.iter().find(|entry| entry.key == key).copied()
    }

    /// Returns a key's value. `example` shows what to write if it is missing.
    pub(super) fn require(&self, key: &str, example: &str) -> Result<Node<'a>, Problem> {
        self.get(key)
            .ok_or_else(|| self.table.problem(format!("`{key}` is missing: add a line such as {key} = {example}")))
    }

    pub(super) fn read<T>(
        &self,
        key: &str,
        read: impl FnOnce(Node<'a>) -> Result<T, Problem>,
    ) -> Result<Option<T>, Problem> {
        self.get(key).map(read).transpose()
    }

    /// Returns a list's items, or none if the key is absent.
    pub(super) fn items(&self, key: &str) -> Result<Vec<Node<'a>>, Problem> {
        Ok(self.read(key, Node::items)?.unwrap_or_default())
    }

    /// Returns a table's entries, or none if the key is absent.
    pub(super) fn entries(&self, key: &str) -> Result<Vec<Node<'a>>, Problem> {
        Ok(self.read(key, Node::entries)?.unwrap_or_default())
    }
}
