//! Gives templates the fields of a JSON value without changing any of them.
//!
//! Jinja's own values would print a null as `None`, `1.10` as `1.1`, and an object in Python's syntax. So those keep
//! their JSON text, and print that.

use std::{
    collections::BTreeMap,
    fmt,
    sync::{Arc, OnceLock},
};

use minijinja::{
    Error, Value,
    value::{Enumerator, Object, ObjectRepr, ValueKind},
};
use serde::{Serialize, Serializer, ser::Error as _};
use serde_json::value::RawValue;

use super::filters::REJECTED;

pub(super) const NULL_IS_NO_TEXT: &str = "a value is null: test it with `is none`, or write it with `tojson`";

const TEXT_IS_NO_NUMBER: &str = "a number such as 1.10 keeps its JSON text: to compare it, add `| float`";

/// Notices that a null has become text, or that a number's text was compared. Operators and built-in filters do that
/// without a way to fail.
#[derive(Clone, Debug, Default)]
pub(super) struct MisuseWatch(Arc<OnceLock<&'static str>>);

impl MisuseWatch {
    fn note(&self, misuse: &'static str) {
        self.0.get_or_init(|| misuse);
    }

    pub(super) fn check(&self) -> Result<(), Error> {
        self.0.get().map_or(Ok(()), |misuse| Err(Error::new(REJECTED, *misuse)))
    }
}

#[derive(Debug)]
struct Json {
    text: Box<RawValue>,
    content: Content,
}

#[derive(Debug)]
enum Content {
    Null(MisuseWatch),
    /// A number that Jinja would print differently.
    Number(MisuseWatch),
    Array(Vec<Value>),
    Object(BTreeMap<String, Value>),
}

impl Object for Json {
    fn repr(self: &Arc<Self>) -> ObjectRepr {
        match &self.content {
            Content::Null(_) => ObjectRepr::Plain,
            // Jinja would order it by this kind, and not by its value.
            Content::Number(watch) => {
                watch.note(TEXT_IS_NO_NUMBER);
                ObjectRepr::Plain
            }
            Content::Array(_) => ObjectRepr::Seq,
            Content::Object(_) => ObjectRepr::Map,
        }
    }

    fn get_value(self: &Arc<Self>, key: &Value) -> Option<Value> {
        match &self.content {
            Content::Null(_) | Content::Number(_) => None,
            Content::Array(items) => items.get(key.as_usize()?).cloned(),
            Content::Object(fields) => fields.get(key.as_str()?).cloned(),
        }
    }

    fn enumerate(self: &Arc<Self>) -> Enumerator {
        match &self.content {
            Content::Null(_) | Content::Number(_) => Enumerator::NonEnumerable,
            Content::Array(items) => Enumerator::Seq(items.len()),
            Content::Object(fields) => Enumerator::Values(fields.keys().map(Value::from).collect()),
        }
    }

    fn is_true(self: &Arc<Self>) -> bool {
        match &self.content {
            Content::Null(_) => false,
            Content::Number(_) => self.text.get().parse() != Ok(0.0_f64),
            Content::Array(items) => !items.is_empty(),
            Content::Object(fields) => !fields.is_empty(),
        }
    }

    fn render(self: &Arc<Self>, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Content::Null(watch) = &self.content {
            watch.note(NULL_IS_NO_TEXT);
        }
        f.write_str(self.text.get())
    }
}

pub(super) fn parse(text: &str, watch: &MisuseWatch) -> Result<Value, Error> {
    // Parsing it as a tree first limits the depth. Discard the parser's message, because it could quote the value.
    let parsed = serde_json::from_str::<serde_json::Value>(text).and_then(|_| serde_json::from_str(text));
    parsed.and_then(|text| convert(text, watch)).map_err(|_| Error::new(REJECTED, "the value is not JSON"))
}

fn convert(raw: &RawValue, watch: &MisuseWatch) -> serde_json::Result<Value> {
    let text = raw.get();
    let content = match text.as_bytes().first() {
        Some(b'n') => Content::Null(watch.clone()),
        Some(b'[') => {
            let items: Vec<&RawValue> = serde_json::from_str(text)?;
            Content::Array(items.into_iter().map(|item| convert(item, watch)).collect::<Result<_, _>>()?)
        }
        Some(b'{') => {
            let fields: BTreeMap<String, &RawValue> = serde_json::from_str(text)?;
            let converted = fields.into_iter().map(|(name, field)| Ok((name, convert(field, watch)?)));
            Content::Object(converted.collect::<serde_json::Result<_>>()?)
        }
        _ => {
            let value = match text.parse::<i128>() {
                Ok(integer) if i64::try_from(integer).is_err() => Value::from(integer),
                _ => Value::from_serialize(serde_json::from_str::<serde_json::Value>(text)?),
            };
            if value.kind() != ValueKind::Number || value.to_string() == text {
                return Ok(value);
            }
            Content::Number(watch.clone())
        }
    };
    Ok(Value::from_object(Json { text: raw.to_owned(), content }))
}

pub(super) fn is_null(value: &Value) -> bool {
    value.is_none() || value.downcast_object_ref::<Json>().is_some_and(|json| matches!(json.content, Content::Null(_)))
}

/// Returns the text of a number that Jinja would print differently.
pub(super) fn find_number_text(value: &Value) -> Option<&str> {
    let json = value.downcast_object_ref::<Json>()?;
    matches!(json.content, Content::Number(_)).then(|| json.text.get())
}

/// Returns `None` if Jinja's own `tojson` writes the value exactly.
pub(super) fn encode_if_exact(value: &Value, is_indented: bool) -> Option<Result<String, Error>> {
    if !has_exact_part(value) {
        return None;
    }
    let encode = if is_indented { serde_json::to_string_pretty } else { serde_json::to_string };
    Some(encode(&Exact(value.clone())).map_err(|_| Error::new(REJECTED, "the value cannot be written as JSON")))
}

fn has_exact_part(value: &Value) -> bool {
    if find_number_text(value).is_some() {
        return true;
    }
    let mut parts = value.try_iter().into_iter().flatten();
    match value.kind() {
        ValueKind::Seq | ValueKind::Iterable => parts.any(|item| has_exact_part(&item)),
        ValueKind::Map => parts.any(|key| value.get_item(&key).is_ok_and(|field| has_exact_part(&field))),
        _ => value.downcast_object_ref::<Json>().is_some(),
    }
}

struct Exact(Value);

impl Serialize for Exact {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let value = &self.0;
        if let Some(json @ Json { content: Content::Null(_) | Content::Number(_), .. }) = value.downcast_object_ref() {
            return json.text.serialize(serializer);
        }

        let parts = value.try_iter().into_iter().flatten();
        match value.kind() {
            ValueKind::Seq | ValueKind::Iterable => serializer.collect_seq(parts.map(Self)),
            ValueKind::Map => {
                serializer.collect_map(parts.map(|key| (key.clone(), Self(value.get_item(&key).unwrap_or_default()))))
            }
            ValueKind::Undefined => Err(S::Error::custom("a field is missing")),
            _ => value.serialize(serializer),
        }
    }
}
