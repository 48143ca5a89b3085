//! Expands `${NAME}` from the earlier lines of the same file, as most `.env` loaders do. The environment of the import
//! is never read, because it is not the environment in which the program will run.

use std::collections::BTreeSet;

use zeroize::Zeroizing;

use crate::Entry;

const KEEP_ADVICE: &str = "or add `--references keep` to store it literally";

/// The references of one value. See [`Entry`].
#[derive(Default)]
pub(super) struct Uses {
    pub(super) built_from: BTreeSet<String>,
    pub(super) defaults_for: BTreeSet<String>,
}

/// Returns whether some programs would replace a `$` by a variable's value.
pub(super) fn has_reference(text: &str) -> bool {
    text.match_indices('$').any(|(at, _)| text[at + 1..].starts_with(begins_reference))
}

fn begins_reference(c: char) -> bool {
    c.is_ascii_alphabetic() || matches!(c, '_' | '{' | '(')
}

/// Expands `$NAME`, `${NAME}`, `${NAME:-default}` and `${NAME-default}`. An error never quotes the text, because what
/// looks like a name may be part of a password.
pub(super) fn expand(text: &str, earlier: &[Entry], uses: &mut Uses) -> Result<String, String> {
    let mut value = Zeroizing::new(String::new());
    let mut rest = text;

    while let Some((before, after)) = rest.split_once('$') {
        value.push_str(before);
        rest = after;
        if !after.starts_with(begins_reference) {
            value.push('$');
            continue;
        }
        if before.ends_with(['\\', '$']) {
            return Err(format!("parsers disagree about `\\$` and `$$`: use single quotes, {KEEP_ADVICE}"));
        }

        let (reference, after) = split_reference(after)?;
        value.push_str(resolve(reference, earlier, uses)?);
        rest = after;

        // References can multiply a value's size with each line.
        if value.len() > types::VALUE_BYTES_MAX {
            return Err(format!("the expanded value is longer than {} bytes", types::VALUE_BYTES_MAX));
        }
    }
    Ok([value.as_str(), rest].concat())
}

/// Returns the reference that follows a `$`, with its braces if it has any.
pub(super) fn take_reference(text: &str) -> &str {
    match text.find('}') {
        Some(end) if text.starts_with('{') => &text[..=end],
        _ if text.starts_with(['{', '(']) => &text[..1],
        _ => split_name(text).0,
    }
}

/// Splits the text after a `$` into the reference, without braces, and the rest.
fn split_reference(text: &str) -> Result<(&str, &str), String> {
    let unsupported =
        || format!("only $NAME, ${{NAME}} and ${{NAME:-default}} are expanded: rewrite it, {KEEP_ADVICE}");
    match text.strip_prefix('{') {
        Some(inner) => inner.split_once('}').filter(|(inner, _)| !inner.contains('$')).ok_or_else(unsupported),
        None if text.starts_with('(') => Err(unsupported()),
        None => Ok(split_name(text)),
    }
}

fn split_name(text: &str) -> (&str, &str) {
    text.split_at(text.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(text.len()))
}

fn resolve<'a>(reference: &'a str, earlier: &'a [Entry], uses: &mut Uses) -> Result<&'a str, String> {
    let (name, suffix) = split_name(reference);
    let entry = earlier.iter().rfind(|entry| entry.name == name);
    let value = entry.and_then(|entry| std::str::from_utf8(&entry.value).ok());
    match value {
        None | Some("") => _ = uses.defaults_for.insert(name.to_owned()),
        Some(_) => _ = uses.built_from.insert(name.to_owned()),
    }

    if let Some(default) = suffix.strip_prefix(":-") {
        return Ok(value.filter(|value| !value.is_empty()).unwrap_or(default));
    }
    if let Some(default) = suffix.strip_prefix('-') {
        return Ok(value.unwrap_or(default));
    }

    match value {
        Some(value) if suffix.is_empty() => Ok(value),
        _ => Err(format!("it refers to something that no earlier line defines: define it, {KEEP_ADVICE}")),
    }
}

#[cfg(test)]
mod tests {
    use crate::{FileForm, ReadOptions, References, parse};

    fn read_last(line: &str, form: FileForm, references: Option<References>) -> Result<String, String> {
        let options = ReadOptions { form: Some(form), references, ..ReadOptions::default() };
        let entries = parse(format!("HOST=db\nEMPTY=\nRAW='$HOST'\n{line}\nLATER=1").as_bytes(), options);
        let entries = entries.map_err(|errors| errors[0].what.clone())?;
        Ok(String::from_utf8(entries[3].value.to_vec()).unwrap())
    }

    #[test]
    fn references_are_expanded_from_earlier_lines() {
        for (line, wanted) in [
            ("A=pg://${HOST}:5432/$HOST.x", "pg://db:5432/db.x"),
            ("A=\"${HOST}\\n$5 $\"", "db\n$5 $"),
            ("A='${HOST}'", "${HOST}"),
            ("A=${RAW}", "$HOST"),
            ("A=${EMPTY:-a}${EMPTY-b}${NONE-c}${HOST:-d}", "acdb"),
        ] {
            assert_eq!(read_last(line, FileForm::Env, Some(References::Expand)).as_deref(), Ok(wanted), "{line}");
        }
    }

    #[test]
    fn entry_names_its_references_and_defaults() {
        for form in [FileForm::Env, FileForm::Export] {
            let options = ReadOptions { form: Some(form), references: Some(References::Expand), skip_empty: false };
            let text = "PW=x\nEMPTY=\nURL=\"$PW${PW}${EMPTY}${HOST:-localhost}\"\nRAW='$PW'";
            let entries = parse(text.as_bytes(), options).unwrap_or_else(|errors| panic!("{errors:?}"));

            assert_eq!(entries[2].built_from, ["PW"]);
            assert_eq!(entries[2].defaults_for, ["EMPTY", "HOST"]);
            assert!(entries[3].built_from.is_empty());
        }
    }

    #[test]
    fn reference_that_cannot_be_expanded_names_the_other_option() {
        for line in ["A=$s3cret", "A=${LATER}", "A=$(id)", "A=${HOST", "A=${HOST:?x}", "A=${X:-${HOST}}", "A=\\$HOST"] {
            let error = read_last(line, FileForm::Env, Some(References::Expand)).unwrap_err();
            assert!(error.contains("--references keep") && !error.contains("s3cret"), "{line}: {error}");
        }
    }

    #[test]
    fn references_are_kept_only_on_request() {
        for form in [FileForm::Env, FileForm::Export] {
            assert_eq!(read_last("A=\"${HOST}\"", form, Some(References::Keep)).as_deref(), Ok("${HOST}"));
            assert_eq!(read_last("A=\"a${HOST}\"", form, Some(References::Expand)).as_deref(), Ok("adb"));
            assert!(read_last("A=\"${HOST}\"", form, None).unwrap_err().contains("--references"));
        }
    }

    #[test]
    fn expansion_is_bounded() {
        let lines: String = (0..40).map(|number| format!("V{}=${{V{number}}}${{V{number}}}\n", number + 1)).collect();
        let options = ReadOptions { references: Some(References::Expand), ..ReadOptions::default() };
        assert!(parse(format!("V0=x\n{lines}").as_bytes(), options).err().unwrap()[0].what.contains("longer than"));
    }
}
