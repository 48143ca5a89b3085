//! Converts between the fields of messages and the words that people and programs read and write.

use std::time::Duration;

use wire::{parse::SCOPES_NONE, v1};

/// Formats a time for people, in UTC.
pub(crate) fn format_time(millis: u64) -> String {
    if millis == 0 {
        return "-".into();
    }
    runtime::date(millis)
}

/// Formats a time for programs. 0 means that there is none.
pub(crate) fn time_or_none(millis: u64) -> Option<String> {
    (millis != 0).then(|| format_time(millis))
}

/// Formats a duration for people, such as `30d`.
pub(crate) fn format_duration(millis: u64) -> String {
    const DAY: u64 = 86_400_000;
    // The library would write 90 days as months and a remainder.
    if millis > 0 && millis.is_multiple_of(DAY) {
        return format!("{}d", millis / DAY);
    }
    humantime::format_duration(Duration::from_millis(millis)).to_string()
}

/// Formats scopes for people, and says if a secret takes them from its store.
pub(crate) fn format_scopes(scopes: &[String], of_store: bool) -> String {
    let names = if scopes.is_empty() { SCOPES_NONE.to_owned() } else { scopes.join(", ") };
    if of_store { format!("{names} (of its store)") } else { names }
}

/// Returns the consumer as people write it, such as `worker/web`.
pub(crate) fn format_consumer(kind: i32, name: &str) -> String {
    let kind = wire::parse::consumer_kind("kind", kind).map_or("unknown", types::ConsumerKind::name);
    format!("{kind}/{name}")
}

pub(crate) fn or_dash(text: &str) -> String {
    if text.is_empty() { "-".into() } else { text.into() }
}

pub(crate) fn some_or_dash(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

pub(crate) fn non_empty(text: String) -> Option<String> {
    (!text.is_empty()).then_some(text)
}

pub(crate) fn yes_or_no(is_so: bool) -> String {
    if is_so { "yes" } else { "no" }.to_owned()
}

pub(crate) fn format_position(position: Option<v1::Position>) -> String {
    some_or_dash(position.map(types::Position::from))
}

pub(crate) fn role_name(role: v1::NodeRole) -> &'static str {
    match role {
        v1::NodeRole::Control => "control",
        v1::NodeRole::Edge => "edge",
        v1::NodeRole::Relay => "relay",
        v1::NodeRole::Unspecified => "unknown",
    }
}
