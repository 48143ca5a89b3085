//! Templates of sentences, such as `{secret} is bound by {bindings}[ and {more} more]`.
//!
//! A name in braces stands for an argument. A part in square brackets is left out if one of its arguments is missing.

use super::Arguments;

/// Splits a template into the text before its first argument, and each argument's name with the text that follows it.
pub(super) fn split(template: &str) -> (&str, impl Iterator<Item = (&str, &str)>) {
    let mut pieces = template.split('{');
    (pieces.next().unwrap_or_default(), pieces.filter_map(|piece| piece.split_once('}')))
}

/// Returns the text before the first part in square brackets, that part, and the text after it.
fn split_optional(template: &str) -> Option<(&str, &str, &str)> {
    let (before, rest) = template.split_once('[')?;
    rest.split_once(']').map(|(optional, after)| (before, optional, after))
}

pub(super) fn fill(template: &str, arguments: &Arguments) -> String {
    if let Some((before, optional, after)) = split_optional(template) {
        let is_complete = split(optional).1.all(|(name, _)| arguments.contains_key(name));
        return fill(&[before, if is_complete { optional } else { "" }, after].concat(), arguments);
    }

    let (start, parts) = split(template);
    let mut text = start.to_owned();
    for (name, follows) in parts {
        text.push_str(arguments.get(name).map_or("", String::as_str));
        text.push_str(follows);
    }
    text
}

/// The inverse of [`fill`]. Returns `None` if `text` does not match the template.
pub(super) fn parse(template: &str, text: &str) -> Option<Arguments> {
    if let Some((before, optional, after)) = split_optional(template) {
        return parse(&[before, optional, after].concat(), text).or_else(|| parse(&[before, after].concat(), text));
    }

    let (start, parts) = split(template);
    let mut rest = text.strip_prefix(start)?;
    let mut parts = parts.peekable();
    let mut arguments = Arguments::new();

    while let Some((name, follows)) = parts.next() {
        let (value, after) =
            if parts.peek().is_some() { rest.split_once(follows)? } else { (rest.strip_suffix(follows)?, "") };
        arguments.insert(name.to_owned(), value.to_owned());
        rest = after;
    }

    rest.is_empty().then_some(arguments)
}
