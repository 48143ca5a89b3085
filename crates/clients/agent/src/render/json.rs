//! Gives templates the fields of a JSON value without changing any of them.
//!
//! Jinja's own values would print a null as `None`, `1.10` as `1.1`, and an object in Python's syntax. So their JSON text
//! is kept, and printed instead.

use std::{
    collections::BTreeMap,
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use minijinja::{
    Error, ErrorKind, Value,
    value::{Enumerator, Object, ObjectRepr, Serde, ValueKind},
};
use parking_lot::Mutex;
use serde::{Serialize, Serializer, ser::Error as _};
use serde_json::{ser::PrettyFormatter, value::RawValue};

use super::filters::REJECTED;

const NULL_IS_NO_TEXT: &str = "a value is null: test it with `is none`, or write it with `tojson`";
const NUMBER_IS_AMBIGUOUS: &str =
    "two equal numbers are written differently, such as 1.1 and 1.10: store them as strings";

/// Turns values into text during one run of a template.
#[derive(Debug, Default)]
pub(super) struct Printer {
    /// Whether a null becomes Jinja's own `none`.
    uses_none: bool,
    has_parsed_null: AtomicBool,
    /// Operators and built-in filters turn a null into text without a way to fail.
    has_printed_null: AtomicBool,
    /// The JSON text of each fraction that was parsed, by its value, which must stay a number to be compared. `None` if
    /// it has several.
    fractions: Mutex<BTreeMap<String, Option<String>>>,
}

impl Printer {
    /// Jinja would print its own `none` unnoticed, but `== none` is false for anything else. So a template that parses a
    /// null runs with both kinds, and must give one result.
    pub(super) fn run(render: impl Fn(&Arc<Self>) -> Result<String, Error>) -> Result<String, Error> {
        let printer = Arc::new(Self::default());
        let text = render(&printer)?;
        if !printer.has_parsed_null.load(Ordering::Relaxed) {
            return Ok(text);
        }

        let with_none = Arc::new(Self { uses_none: true, ..Self::default() });
        if printer.has_printed_null.load(Ordering::Relaxed) || render(&with_none)? != text {
            return Err(Error::new(REJECTED, NULL_IS_NO_TEXT));
        }
        Ok(text)
    }

    /// Writes a value as `get --field` prints it. A missing field and a null fail: Jinja would turn them into an empty
    /// string or `None`, which a service would then use as its password.
    pub(super) fn print(&self, value: &Value) -> Result<String, Error> {
        match value.kind() {
            ValueKind::Undefined => Err(ErrorKind::UndefinedError.into()),
            _ if is_null(value) => Err(Error::new(REJECTED, NULL_IS_NO_TEXT)),
            ValueKind::Bool => Ok(value.is_true().to_string()),
            ValueKind::Number => {
                let text = value.to_string();
                let original = self.fractions.lock().get(&text).cloned().unwrap_or(Some(text));
                original.ok_or_else(|| Error::new(REJECTED, NUMBER_IS_AMBIGUOUS))
            }
            _ if is_collection(value) && value.downcast_object_ref::<Json>().is_none() => self.encode(value, None),
            _ => Ok(value.to_string()),
        }
    }

    pub(super) fn parse(self: &Arc<Self>, text: &str) -> Result<Value, Error> {
        // Parsing it as a tree first limits the depth. Discard the parser's message, because it could quote the value.
        let parsed = serde_json::from_str::<serde_json::Value>(text).and_then(|_| serde_json::from_str(text));
        parsed.and_then(|raw| self.convert(raw)).map_err(|_| Error::new(REJECTED, "the value is not JSON"))
    }

    fn convert(self: &Arc<Self>, raw: &RawValue) -> serde_json::Result<Value> {
        let text = raw.get();
        let content = match text.as_bytes().first() {
            Some(b'n') if self.uses_none => return Ok(Value::from(())),
            Some(b'n') => {
                self.has_parsed_null.store(true, Ordering::Relaxed);
                Content::Null(Arc::clone(self))
            }
            Some(b'[') => {
                let items: Vec<&RawValue> = serde_json::from_str(text)?;
                Content::Array(items.into_iter().map(|item| self.convert(item)).collect::<Result<_, _>>()?)
            }
            Some(b'{') => {
                let fields: BTreeMap<String, &RawValue> = serde_json::from_str(text)?;
                let converted = fields.into_iter().map(|(name, field)| Ok((name, self.convert(field)?)));
                Content::Object(converted.collect::<serde_json::Result<_>>()?)
            }
            _ => return self.convert_scalar(text),
        };
        Ok(Value::from_object(Json { text: raw.to_owned(), content }))
    }

    fn convert_scalar(&self, text: &str) -> serde_json::Result<Value> {
        let value = Value::from(Serde(serde_json::from_str::<serde_json::Value>(text)?));
        if !is_fraction(&value) {
            return Ok(value);
        }
        // The parser makes fractions of large integers, and of -0.
        if let Ok(integer) = text.parse::<i128>()
            && integer != 0
        {
            return Ok(Value::from(integer));
        }

        let mut fractions = self.fractions.lock();
        let known = fractions.entry(value.to_string()).or_insert_with(|| Some(text.to_owned()));
        known.take_if(|known| known != text);
        Ok(value)
    }

    /// Writes a value as JSON: compact, or with this many spaces for each level.
    pub(super) fn encode(&self, value: &Value, indent: Option<u8>) -> Result<String, Error> {
        let exact = Exact { value: value.clone(), printer: self };
        let mut encoded = Vec::new();
        let written = match indent.map(|spaces| vec![b' '; spaces.into()]) {
            Some(indent) => exact.serialize(&mut serde_json::Serializer::with_formatter(
                &mut encoded,
                PrettyFormatter::with_indent(&indent),
            )),
            None => serde_json::to_writer(&mut encoded, &exact),
        };
        written.map_err(|_| Error::new(REJECTED, "the value cannot be written as JSON"))?;
        Ok(String::from_utf8_lossy(&encoded).into_owned())
    }
}

#[derive(Debug)]
struct Json {
    text: Box<RawValue>,
    content: Content,
}

#[derive(Debug)]
enum Content {
    Null(Arc<Printer>),
    Array(Vec<Value>),
    Object(BTreeMap<String, Value>),
}

impl Object for Json {
    fn repr(self: &Arc<Self>) -> ObjectRepr {
        match self.content {
            Content::Null(_) => ObjectRepr::Plain,
            Content::Array(_) => ObjectRepr::Seq,
            Content::Object(_) => ObjectRepr::Map,
        }
    }

    fn get_value(self: &Arc<Self>, key: &Value) -> Option<Value> {
        match &self.content {
            Content::Null(_) => None,
            Content::Array(items) => items.get(key.as_usize()?).cloned(),
            Content::Object(fields) => fields.get(key.as_str()?).cloned(),
        }
    }

    fn enumerate(self: &Arc<Self>) -> Enumerator {
        match &self.content {
            Content::Null(_) => Enumerator::NonEnumerable,
            Content::Array(items) => Enumerator::Seq(items.len()),
            Content::Object(fields) => Enumerator::Values(fields.keys().map(Value::from).collect()),
        }
    }

    fn is_true(self: &Arc<Self>) -> bool {
        match &self.content {
            Content::Null(_) => false,
            Content::Array(items) => !items.is_empty(),
            Content::Object(fields) => !fields.is_empty(),
        }
    }

    fn render(self: &Arc<Self>, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Content::Null(printer) = &self.content {
            printer.has_printed_null.store(true, Ordering::Relaxed);
        }
        f.write_str(self.text.get())
    }
}

pub(super) fn is_null(value: &Value) -> bool {
    value.is_none() || value.downcast_object_ref::<Json>().is_some_and(|json| matches!(json.content, Content::Null(_)))
}

fn is_collection(value: &Value) -> bool {
    matches!(value.kind(), ValueKind::Seq | ValueKind::Iterable | ValueKind::Map)
}

fn is_fraction(value: &Value) -> bool {
    value.is_number() && !value.is_integer()
}

struct Exact<'a> {
    value: Value,
    printer: &'a Printer,
}

impl Serialize for Exact<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self { value, printer } = self;
        let wrap = |value| Self { value, printer };
        let parts = value.try_iter().into_iter().flatten();
        match value.kind() {
            ValueKind::Seq | ValueKind::Iterable => serializer.collect_seq(parts.map(wrap)),
            ValueKind::Map => {
                serializer.collect_map(parts.map(|key| (key.clone(), wrap(value.get_item(&key).unwrap_or_default()))))
            }
            ValueKind::Undefined => Err(S::Error::custom("a field is missing")),
            ValueKind::Number => {
                let text = printer.print(value).map_err(S::Error::custom)?;
                RawValue::from_string(text).map_err(S::Error::custom)?.serialize(serializer)
            }
            _ if is_null(value) => serializer.serialize_none(),
            _ => value.serialize(serializer),
        }
    }
}
