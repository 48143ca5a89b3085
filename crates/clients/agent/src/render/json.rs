//! Gives templates the fields of a JSON value without changing any of them.
//!
//! Jinja's own values would print a null as `None`, `1.10` as `1.1`, and an object in Python's syntax. So those keep
//! their JSON text, and print that.

use std::{
    collections::BTreeMap,
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use minijinja::{
    Error, Value,
    value::{Enumerator, Object, ObjectRepr, ValueKind},
};
use serde::{Serialize, Serializer, ser::Error as _};
use serde_json::value::RawValue;

use super::filters::REJECTED;

pub(super) const NULL_IS_NO_TEXT: &str = "a value is null: test it with `is none`, or write it with `tojson`";

/// Notices that a null has become text. Operators and built-in filters do that without a way to fail.
#[derive(Clone, Debug, Default)]
pub(super) struct NullWatch(Arc<AtomicBool>);

impl NullWatch {
    pub(super) fn check(&self) -> Result<(), Error> {
        if self.0.load(Ordering::Relaxed) { Err(Error::new(REJECTED, NULL_IS_NO_TEXT)) } else { Ok(()) }
    }
}

#[derive(Debug)]
struct Json {
    text: Box<RawValue>,
    content: Content,
}

#[derive(Debug)]
enum Content {
    Null(NullWatch),
    /// A number that Jinja would print differently.
    Number,
    Array(Vec<Value>),
    Object(BTreeMap<String, Value>),
}

impl Object for Json {
    fn repr(self: &Arc<Self>) -> ObjectRepr {
        match self.content {
            Content::Null(_) | Content::Number => ObjectRepr::Plain,
            Content::Array(_) => ObjectRepr::Seq,
            Content::Object(_) => ObjectRepr::Map,
        }
    }

    fn get_value(self: &Arc<Self>, key: &Value) -> Option<Value> {
        match &self.content {
            Content::Null(_) | Content::Number => None,
            Content::Array(items) => items.get(key.as_usize()?).cloned(),
            Content::Object(fields) => fields.get(key.as_str()?).cloned(),
        }
    }

    fn enumerate(self: &Arc<Self>) -> Enumerator {
        match &self.content {
            Content::Null(_) | Content::Number => Enumerator::NonEnumerable,
            Content::Array(items) => Enumerator::Seq(items.len()),
            Content::Object(fields) => Enumerator::Values(fields.keys().map(Value::from).collect()),
        }
    }

    fn is_true(self: &Arc<Self>) -> bool {
        match &self.content {
            Content::Null(_) => false,
            Content::Number => self.text.get().parse() != Ok(0.0_f64),
            Content::Array(items) => !items.is_empty(),
            Content::Object(fields) => !fields.is_empty(),
        }
    }

    fn render(self: &Arc<Self>, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Content::Null(NullWatch(was_printed)) = &self.content {
            was_printed.store(true, Ordering::Relaxed);
        }
        f.write_str(self.text.get())
    }
}

pub(super) fn parse(text: &str, nulls: &NullWatch) -> Result<Value, Error> {
    // Parsing it as a tree first limits the depth. Discard the parser's message, because it could quote the value.
    let parsed = serde_json::from_str::<serde_json::Value>(text).and_then(|_| serde_json::from_str(text));
    parsed.and_then(|text| convert(text, nulls)).map_err(|_| Error::new(REJECTED, "the value is not JSON"))
}

fn convert(raw: &RawValue, nulls: &NullWatch) -> serde_json::Result<Value> {
    let text = raw.get();
    let content = match text.as_bytes().first() {
        Some(b'n') => Content::Null(nulls.clone()),
        Some(b'[') => {
            let items: Vec<&RawValue> = serde_json::from_str(text)?;
            Content::Array(items.into_iter().map(|item| convert(item, nulls)).collect::<Result<_, _>>()?)
        }
        Some(b'{') => {
            let fields: BTreeMap<String, &RawValue> = serde_json::from_str(text)?;
            let converted = fields.into_iter().map(|(name, field)| Ok((name, convert(field, nulls)?)));
            Content::Object(converted.collect::<serde_json::Result<_>>()?)
        }
        _ => {
            let value = Value::from_serialize(serde_json::from_str::<serde_json::Value>(text)?);
            if value.kind() != ValueKind::Number || value.to_string() == text {
                return Ok(value);
            }
            Content::Number
        }
    };
    Ok(Value::from_object(Json { text: raw.to_owned(), content }))
}

pub(super) fn is_null(value: &Value) -> bool {
    value.is_none() || value.downcast_object_ref::<Json>().is_some_and(|json| matches!(json.content, Content::Null(_)))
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
        let parts = value.try_iter().into_iter().flatten();
        match (value.kind(), value.downcast_object_ref::<Json>()) {
            (ValueKind::Seq | ValueKind::Iterable, _) => serializer.collect_seq(parts.map(Self)),
            (ValueKind::Map, _) => {
                serializer.collect_map(parts.map(|key| (key.clone(), Self(value.get_item(&key).unwrap_or_default()))))
            }
            (ValueKind::Undefined, _) => Err(S::Error::custom("a field is missing")),
            (_, Some(json)) => json.text.serialize(serializer),
            (_, None) => value.serialize(serializer),
        }
    }
}
