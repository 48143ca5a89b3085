//! Parses files with lines NAME=VALUE, in one of three forms.
//!
//! **`.env` and `.dev.vars`.** A value is bare, or enclosed in single quotes, double quotes or backticks. A quoted
//! value may span lines. In double quotes, `\n` and `\r` are line breaks. A comment begins with `#`. Parsers disagree
//! about the following cases, so such a line is rejected with advice on how to write it unambiguously:
//! - `#` in a bare value without a blank before it, or within a quote or bracket. Some programs read a comment, others
//!   a part of the value.
//! - `$NAME` and `${NAME}` outside single quotes and backticks. Some programs replace them, others keep them.
//!   The caller can choose either with [`References`].
//! - In double quotes, any escape other than `\n` and `\r`. In single quotes or backticks, `\` before the closing
//!   quote.
//!
//! **Exported files.** Shells and secret managers write each value as a word that a shell reads back, such as
//! `A='it'\''s'` or `A="va\"l"`.
//!
//! **Files for `docker run --env-file`.** The value is the rest of the line verbatim, including quotes.

use std::cell::RefCell;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use types::{CURLY_QUOTES, describe_invisible, is_visible};
use zeroize::Zeroizing;

use crate::{
    Entry, FileForm, ParseError, ParsedFile, References, check_name, is_surely_name,
    references::{Uses, expand, has_reference, take_reference},
};

pub(super) fn parse(text: &str, form: FileForm, references: Option<References>) -> ParsedFile {
    // Normalise line breaks, so that a value does not depend on the editor that wrote the file.
    let text = Zeroizing::new(text.replace("\r\n", "\n").replace('\r', "\n"));
    let mut rest = Cursor { text: &text, line: 1 };
    let mut parsed = ParsedFile::default();
    let mut strays = StrayLines::default();

    loop {
        rest.skip_blanks();
        match rest.peek() {
            None => break,
            Some('\n') => rest.advance(1),
            Some('#') => {
                parsed.mark.read_comment(rest.line_text());
                rest.skip_line();
            }
            // Skip `export NAME` without `=`, which sets no value.
            Some(_) if form == FileForm::Export && strip_export(rest.line_text()).is_some_and(is_name) => {
                rest.skip_line()
            }
            Some(_) => match take_name(&mut rest, !strays.is_empty()) {
                None => {
                    strays.add(&rest, form);
                    rest.skip_line();
                }
                Some(name) => {
                    strays.report(&mut parsed.errors);
                    read_entry(&mut rest, &name, form, references, &mut parsed);
                    rest.skip_line();
                }
            },
        }
    }

    strays.report(&mut parsed.errors);
    parsed
}

/// The text that is not parsed yet, and its line number.
#[derive(Clone, Copy)]
struct Cursor<'a> {
    text: &'a str,
    line: usize,
}

impl<'a> Cursor<'a> {
    fn peek(&self) -> Option<char> {
        self.text.chars().next()
    }

    /// Skips this many bytes, and counts the lines in them.
    fn advance(&mut self, bytes: usize) {
        let (skipped, rest) = self.text.split_at(bytes);
        self.line += skipped.matches('\n').count();
        self.text = rest;
    }

    fn take(&mut self) -> Option<char> {
        let next = self.peek()?;
        self.advance(next.len_utf8());
        Some(next)
    }

    fn skip_blanks(&mut self) {
        self.text = self.text.trim_start_matches([' ', '\t']);
    }

    fn skip_line(&mut self) {
        self.advance(self.text.find('\n').map_or(self.text.len(), |at| at + 1));
    }

    /// Returns the rest of the line.
    fn line_text(&self) -> &'a str {
        self.text.split('\n').next().unwrap_or_default()
    }
}

/// Consecutive lines that are not NAME=VALUE. They are reported as one error, because they are often parts of one
/// value.
#[derive(Default)]
struct StrayLines {
    first: usize,
    count: usize,
    hint: String,
}

impl StrayLines {
    fn is_empty(&self) -> bool {
        self.count == 0
    }

    fn add(&mut self, rest: &Cursor<'_>, form: FileForm) {
        let line = rest.line_text();
        if self.count == 0 {
            self.first = rest.line;
            let before_value = line.split_once('=').map_or(line, |(name, _)| name);
            if let Some(character) = before_value.chars().find(|c| !is_visible(*c) && *c != '\t') {
                self.hint = format!("Delete the invisible character {} in it", character.escape_unicode());
            } else {
                self.hint = explain_stray_line(line, form);
            }
        }
        self.count += 1;
    }

    fn report(&mut self, errors: &mut Vec<ParseError>) {
        let Self { first, count, hint } = std::mem::take(self);
        let more = if count > 1 { format!(" in this line and the {} after it", count - 1) } else { String::new() };
        if count > 0 {
            errors.push(ParseError::new(first, format!("expected NAME=VALUE{more}. {hint}")));
        }
    }
}

/// Guesses what a line that is not NAME=VALUE is, and returns advice.
fn explain_stray_line(line: &str, form: FileForm) -> String {
    let is_too_long =
        |(name, _): (&str, &str)| name.len() > types::SecretName::BYTES_MAX && name.get(..1).is_some_and(is_name);
    let hint = match line {
        _ if line.starts_with("```") => "This is a Markdown fence: delete it",
        _ if line.starts_with('{') => "This looks like JSON: delete the lines before it",
        _ if form == FileForm::Docker && is_name(line.trim_end()) => {
            "Docker reads this value from its environment: add the value to the file"
        }
        _ if line.starts_with('[') => {
            "This is a section of an INI or TOML file: delete it, or store the whole file as one secret"
        }
        _ if line.starts_with("-----BEGIN") => {
            "Store a key or certificate separately: `cinnabar secret create STORE/NAME --file FILE`"
        }
        _ if is_base64_value(line.trim_end()) => {
            "This looks like Base64. Store one value with `cinnabar secret create STORE/NAME`, put a value that spans \
             several lines in quotes, or write an empty variable as NAME=\"\""
        }
        _ if line.split_once(':').is_some_and(|(name, _)| types::SecretName::new(name).is_ok()) => {
            "Write `=` instead of `:`"
        }
        _ if line.split_once('=').is_some_and(is_too_long) => {
            return format!("A name has at most {} characters", types::SecretName::BYTES_MAX);
        }
        _ => "A value that spans several lines must be in quotes",
    };
    hint.to_owned()
}

/// Consumes a line's name and `=`. Returns `None` if the text is unlikely to be a name: it may be part of a value, and
/// must not appear in a message. `after_stray` is true if the previous line was not NAME=VALUE.
fn take_name(rest: &mut Cursor<'_>, after_stray: bool) -> Option<String> {
    let line = rest.line_text();
    let (name, value) = line.split_once('=')?;
    let bytes = name.len() + 1;
    let name = name.trim_end();
    let name = strip_export(name).unwrap_or(name);

    let is_namelike =
        name.len() <= 64 && name.chars().all(|c| c.is_alphanumeric() || "_-.:/".contains(c)) && !name.contains("//");
    // Detect a line of Base64, whose trailing `=` padding would make it look like `NAME=`.
    let is_base64 = name.contains(['/', '+']) && matches!(value.trim_end(), "" | "=");
    if name.is_empty()
        || !is_name(name) && (!is_namelike || is_base64)
        || after_stray && ends_like_base64(line.trim_end())
        || is_base64_value(line.trim_end())
    {
        return None;
    }

    let name = name.to_owned();
    rest.advance(bytes);
    Some(name)
}

/// Strips a leading `export`, or its equivalent in another shell.
fn strip_export(line: &str) -> Option<&str> {
    let after = |word| line.strip_prefix(word).and_then(|rest: &str| rest.strip_prefix([' ', '\t']));
    ["export", "declare -x", "set -gx"].into_iter().find_map(after).map(str::trim)
}

fn is_name(text: &str) -> bool {
    types::SecretName::new(text).is_ok()
}

/// Returns whether the line could be the end of a value in Base64, with `=` as its padding.
fn ends_like_base64(line: &str) -> bool {
    let digits = line.trim_end_matches('=');
    let padding = line.len() - digits.len();
    matches!(padding, 1 | 2)
        && line.len().is_multiple_of(4)
        && digits.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"+/".contains(&byte))
}

/// Returns whether the line is padded Base64 that looks random. As NAME=VALUE, it would put a secret into a name, and
/// names are not encrypted.
fn is_base64_value(line: &str) -> bool {
    let has = |is_of_kind: fn(&u8) -> bool| line.as_bytes().iter().any(is_of_kind);
    let looks_random =
        has(u8::is_ascii_lowercase) && has(u8::is_ascii_uppercase) && (has(u8::is_ascii_digit) || line.ends_with("=="));
    looks_random && ends_like_base64(line) && STANDARD.decode(line).is_ok()
}

/// Reads a secret's value, and leaves the cursor on its last line.
fn read_entry(
    rest: &mut Cursor<'_>,
    name: &str,
    form: FileForm,
    references: Option<References>,
    parsed: &mut ParsedFile,
) {
    let line = rest.line;
    let bad_name = check_name(line, name, is_surely_name(name));
    let is_valid = bad_name.is_none();
    parsed.errors.extend(bad_name);

    // What looks like a name may be one line of a multi-line secret. If in doubt, messages show the placeholder `NAME`.
    let shown = if is_valid || is_surely_name(name) { name } else { "NAME" };
    let uses = RefCell::default();
    let scope = ReferenceScope { references, earlier: &parsed.entries, uses: &uses };
    let value = match form {
        FileForm::Docker => read_to_line_end(rest),
        FileForm::Export => read_shell_word(rest, scope),
        FileForm::Env | FileForm::Json => {
            let after_blank = rest.text.starts_with([' ', '\t']);
            rest.skip_blanks();
            match rest.peek() {
                Some(quote @ ('\'' | '"' | '`')) => read_quoted(rest, shown, quote, scope),
                _ => read_bare(rest, shown, after_blank, scope),
            }
        }
    };

    let Uses { built_from, defaults_for } = uses.into_inner();
    match value {
        Ok(value) if is_valid => parsed.entries.push(Entry {
            name: name.to_owned(),
            value: Zeroizing::new(value.into_bytes()),
            scopes: None,
            comment: None,
            line,
            built_from: Vec::from_iter(built_from),
            defaults_for: Vec::from_iter(defaults_for),
        }),
        Ok(_) => {}
        Err(what) => parsed.errors.push(ParseError::new(line, format!("{shown}: {what}"))),
    }
}

/// What to do with the references in a value, and the entries that they can refer to.
#[derive(Clone, Copy)]
struct ReferenceScope<'a> {
    references: Option<References>,
    earlier: &'a [Entry],
    uses: &'a RefCell<Uses>,
}

impl ReferenceScope<'_> {
    /// `quoting` explains how to keep a `$` literal by editing the file.
    fn apply(self, text: &str, quoting: &str) -> Result<String, String> {
        match self.references {
            Some(References::Expand) => expand(text, self.earlier, &mut self.uses.borrow_mut()),
            None if has_reference(text) => Err(advise_on_reference(quoting)),
            Some(References::Keep) | None => Ok(text.to_owned()),
        }
    }
}

/// Reads a bare value, which ends at a comment or with the line.
fn read_bare(
    rest: &mut Cursor<'_>,
    name: &str,
    after_blank: bool,
    scope: ReferenceScope<'_>,
) -> Result<String, String> {
    let text = rest.line_text();
    if text.starts_with("-----BEGIN ") && !text.contains("-----END ") {
        // Skip the whole PEM block, so that its lines are not parsed as entries.
        let end = rest.text.find("-----END ").unwrap_or(rest.text.len());
        rest.advance(end);
        return Err("a value that spans several lines must be in quotes".to_owned());
    }
    rest.advance(text.len());

    // A `#` unambiguously starts a comment only after a blank, and outside quotes and brackets.
    let end = text.find('#').unwrap_or(text.len());
    let value = &text[..end];
    if end < text.len() {
        let follows_blank = if value.is_empty() { after_blank } else { value.ends_with([' ', '\t']) };
        let is_enclosed = value.starts_with(['{', '[']) || value.matches('"').count() % 2 == 1;
        if !follows_blank || is_enclosed {
            return Err(format!(
                "some parsers treat this `#` as a comment and others do not: {}{}",
                advise_quoting(name, text),
                if follows_blank { "" } else { ". To keep it as a shell would, add --as export" }
            ));
        }
    }

    let value = value.trim_end_matches([' ', '\t']);
    if value.starts_with(CURLY_QUOTES) || value.ends_with(CURLY_QUOTES) {
        return Err(format!(
            "typographic quotes would become part of the value: {}, with straight quotes",
            advise_quoting(name, value)
        ));
    }
    match find_invisible(value) {
        Some(character) => {
            Err(format!("{character}: delete it. If it belongs to the value, {}", advise_quoting(name, value)))
        }
        None => scope.apply(value, &advise_quoting(name, value)),
    }
}

/// Reads a value in quotes. Only a comment may follow the closing quote.
fn read_quoted(rest: &mut Cursor<'_>, name: &str, quote: char, scope: ReferenceScope<'_>) -> Result<String, String> {
    rest.advance(1);
    let Some(end) = rest.text.find(quote) else {
        rest.advance(rest.text.len());
        return Err(format!(
            "the quote {quote} that opens here is never closed, so the lines after it were not checked"
        ));
    };

    let inner = &rest.text[..end];
    if inner.ends_with('\\') {
        // A backslash precedes this quote, so most parsers would not end the value here. Skip the rest of the line.
        let line_end = rest.text[end..].find('\n').map_or(rest.text.len(), |at| end + at);
        let line = &rest.text[..line_end];
        rest.advance(line_end);
        return Err(if quote == '"' {
            advise_on_escapes(name, line.rfind(quote).map_or(line, |last| &line[..last]))
        } else {
            format!("some parsers end the value at `\\{quote}` and others do not: put this value into a JSON file")
        });
    }

    rest.advance(end + 1);
    let trailing = rest.line_text().trim_end();
    rest.skip_blanks();
    if !matches!(rest.peek(), None | Some('\n' | '#')) {
        // Detect unescaped quotes inside the value, as in JSON within double quotes. Exclude a shell's `'it'\''s'`,
        // which gets other advice.
        if let Some(more) = trailing.strip_suffix(quote)
            && !more.starts_with(['\\', quote])
        {
            return Err(format!(
                "the value contains the same quote {quote} that surrounds it: {}",
                advise_quoting(name, &format!("{inner}{quote}{more}"))
            ));
        }
        return Err(format!(
            "unexpected text after the closing quote {quote}. If a shell or another program exported this file, \
             add --as export"
        ));
    }

    if let Some(character) = inner.chars().find(|c| is_control(*c)) {
        return Err(format!(
            "the value contains the invisible control character {}: delete it",
            character.escape_unicode()
        ));
    }

    // Only double quotes have variables and escapes.
    if quote != '"' {
        return Ok(inner.to_owned());
    }
    let text = Zeroizing::new(unescape_line_breaks(inner).ok_or_else(|| advise_on_escapes(name, inner))?);
    scope.apply(&text, &advise_quoting(name, &text))
}

/// Returns advice on how to quote a value unambiguously.
fn advise_quoting(name: &str, value: &str) -> String {
    match ['\'', '`'].into_iter().find(|quote| !value.contains(*quote) && !value.ends_with('\\')) {
        Some(quote) => format!("write {name}={quote}…{quote}"),
        None => "put this value into a JSON file".to_owned(),
    }
}

/// Returns advice about `$`. `quoting` explains how to keep it literal.
fn advise_on_reference(quoting: &str) -> String {
    format!(
        "some parsers expand `$` as a variable. Add `--references expand` to use the values of earlier lines, or \
         `--references keep` to store it literally. For a literal `$` in this value only, {quoting}"
    )
}

/// Returns advice about `\` in double quotes. `inner` is the text between them.
fn advise_on_escapes(name: &str, inner: &str) -> String {
    let quoting = advise_quoting(name, &inner.replace('\\', ""));
    let quoting = if quoting.contains('…') {
        format!("{quoting}, with each character written literally, without `\\`")
    } else {
        quoting
    };
    format!(
        "parsers disagree about `\\` in double quotes. If another program exported this file, add --as export. \
         Otherwise {quoting}"
    )
}

fn is_control(c: char) -> bool {
    c.is_control() && !matches!(c, '\t' | '\n')
}

/// Describes the first invisible character, if any.
fn find_invisible(text: &str) -> Option<String> {
    let (at, character) = text.chars().enumerate().find(|(_, c)| !is_visible(*c) && *c != '\t')?;
    Some(describe_invisible(at, character))
}

/// Decodes `\n` and `\r`. Returns `None` for any other escape.
fn unescape_line_breaks(text: &str) -> Option<String> {
    let mut value = String::with_capacity(text.len());
    let mut characters = text.chars();
    while let Some(character) = characters.next() {
        value.push(match character {
            '\\' => match characters.next()? {
                'n' => '\n',
                'r' => '\r',
                _ => return None,
            },
            _ => character,
        });
    }
    Some(value)
}

/// Reads the rest of the line verbatim, as Docker does.
fn read_to_line_end(rest: &mut Cursor<'_>) -> Result<String, String> {
    let text = rest.line_text();
    rest.advance(text.len());
    match find_invisible(text) {
        Some(character) => {
            Err(format!("{character}: delete it. If it belongs to the value, put this value into a JSON file"))
        }
        None => Ok(text.to_owned()),
    }
}

/// Reads one word as a shell does, such as `'it'\''s'`. Unlike a shell, decodes `\n` in double quotes, because secret
/// managers export line breaks that way.
fn read_shell_word(rest: &mut Cursor<'_>, scope: ReferenceScope<'_>) -> Result<String, String> {
    let mut value = Zeroizing::new(Vec::new());
    let mut quote = None;
    let mut was_quoted = false;

    while let Some(character) = rest.peek() {
        if quote.is_none() && matches!(character, ' ' | '\t' | '\n') {
            break;
        }
        rest.advance(character.len_utf8());
        match (quote, character) {
            (Some(open), _) if character == open => {
                quote = None;
                was_quoted = true;
            }
            (Some('\''), _) => push(&mut value, character),
            (None, '\'' | '"') => quote = Some(character),
            // `$'…'` of bash.
            (None, '$') if rest.text.starts_with('\'') => {
                rest.advance(1);
                read_dollar_quoted(rest, &mut value)?;
            }
            (_, '\\') => push(
                &mut value,
                match (quote, rest.take()) {
                    (Some(_), Some('n')) => '\n',
                    (Some(_), Some('r')) => '\r',
                    (Some(_), Some(next @ ('"' | '\\' | '$' | '`' | '!'))) => next,
                    (None, Some(next)) if next != '\n' => next,
                    _ => return Err(AMBIGUOUS_ESCAPE.to_owned()),
                },
            ),
            (_, '$') if has_reference(&format!("${}", rest.peek().unwrap_or(' '))) => {
                let reference = take_reference(rest.line_text());
                rest.advance(reference.len());
                value.extend(Zeroizing::new(scope.apply(&format!("${reference}"), "write `\\$`")?).as_bytes());
            }
            (_, '`') | (None, ';' | '&' | '|' | '<' | '>' | '(' | ')') => {
                return Err(format!(
                    "a shell would not read `{character}` as a part of the value: put the value into single quotes"
                ));
            }
            // Reject bare text after a quoted part. No program exports a value that way, and a shell would drop the
            // inner quotes.
            (None, _) if was_quoted => {
                return Err("the value contains the same quotes that surround it: put it into single quotes".to_owned());
            }
            _ => push(&mut value, character),
        }
    }

    if quote.is_some() {
        return Err("a quote is never closed, so the lines after it were not checked".to_owned());
    }
    rest.skip_blanks();
    if !matches!(rest.peek(), None | Some('\n' | '#')) {
        return Err("unexpected text after the value: use single quotes if the value contains spaces".to_owned());
    }

    let value = std::str::from_utf8(&value)
        .map_err(|_| "the value is not text: store it separately with `cinnabar secret create --file`")?;
    match value.chars().find(|c| is_control(*c) && *c != '\r') {
        Some(character) => {
            Err(format!("the value contains the invisible control character {}", character.escape_unicode()))
        }
        None => Ok(value.to_owned()),
    }
}

const AMBIGUOUS_ESCAPE: &str = "the `\\` in it is ambiguous: put this value into a JSON file";

fn push(value: &mut Vec<u8>, character: char) {
    value.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
}

/// Reads the rest of a bash `$'…'` string. Without a UTF-8 locale, bash writes non-ASCII characters as octal bytes,
/// such as `\303\251` for `é`.
fn read_dollar_quoted(rest: &mut Cursor<'_>, value: &mut Vec<u8>) -> Result<(), String> {
    loop {
        let character = match rest.take() {
            Some('\'') => return Ok(()),
            Some('\\') => match rest.take() {
                Some('n') => '\n',
                Some('r') => '\r',
                Some('t') => '\t',
                Some('e' | 'E') => '\u{1b}',
                Some(next @ ('\'' | '"' | '\\' | '?')) => next,
                Some(first @ '0'..='3') => {
                    let digits: String = [Some(first), rest.take(), rest.take()].into_iter().flatten().collect();
                    match u8::from_str_radix(&digits, 8) {
                        Ok(byte) if digits.len() == 3 => value.push(byte),
                        _ => return Err(AMBIGUOUS_ESCAPE.to_owned()),
                    }
                    continue;
                }
                _ => return Err(AMBIGUOUS_ESCAPE.to_owned()),
            },
            Some(character) => character,
            None => return Err("a quote is never closed, so the lines after it were not checked".to_owned()),
        };
        push(value, character);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str, form: FileForm) -> ParsedFile {
        super::parse(text, form, None)
    }

    fn read(text: &str, form: FileForm) -> Vec<(String, String)> {
        let parsed = parse(text, form);
        assert!(parsed.errors.is_empty(), "{text}: {:?}", parsed.errors);
        parsed.entries.into_iter().map(|entry| (entry.name, String::from_utf8(entry.value.to_vec()).unwrap())).collect()
    }

    fn pairs(wanted: &[(&str, &str)]) -> Vec<(String, String)> {
        wanted.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn unambiguous_env_lines_are_parsed() {
        for (text, wanted) in [
            ("A=1", &[("A", "1")][..]),
            ("A=1\r\nB=2\r\n", &[("A", "1"), ("B", "2")]),
            ("  export A = two words  # why\n", &[("A", "two words")]),
            ("# c\n\nA='with # and $HOME and \\n and \"'\n", &[("A", "with # and $HOME and \\n and \"")]),
            ("A=\"a\\nb\" # c", &[("A", "a\nb")]),
            ("A=`it's \"so\"`", &[("A", "it's \"so\"")]),
            (
                "PEM=\"-----BEGIN-----\nabc=\n-----END-----\"\nB=2",
                &[("PEM", "-----BEGIN-----\nabc=\n-----END-----"), ("B", "2")],
            ),
            ("A='x\ny'\nB=2", &[("A", "x\ny"), ("B", "2")]),
            (
                "PEM=\"-----BEGIN-----\r\nabc=\r\n-----END-----\"\r\nB=2\r\n",
                &[("PEM", "-----BEGIN-----\nabc=\n-----END-----"), ("B", "2")],
            ),
            ("A='x\r\ny'\r\nB=`x\r\ny`\r\nC=\"x\\r\\ny\"", &[("A", "x\ny"), ("B", "x\ny"), ("C", "x\r\ny")]),
            ("A=1\rB='x\ry'\r", &[("A", "1"), ("B", "x\ny")]),
            ("URL=postgres://u:p@h/db?a=b&c=d", &[("URL", "postgres://u:p@h/db?a=b&c=d")]),
            ("A=price is 5$ or $5", &[("A", "price is 5$ or $5")]),
            ("A='äöü €'", &[("A", "äöü €")]),
            ("A='\u{a0}\u{201c}x\u{201d}'", &[("A", "\u{a0}\u{201c}x\u{201d}")]),
            ("A=", &[("A", "")]),
            ("A= # later", &[("A", "")]),
            ("A=''", &[("A", "")]),
            ("A=it's", &[("A", "it's")]),
            ("export=1", &[("export", "1")]),
            ("CorsOrigins=\nS3BucketKey=\nS3REGIO=", &[("CorsOrigins", ""), ("S3BucketKey", ""), ("S3REGIO", "")]),
            ("googleOAuth2ClientToken=", &[("googleOAuth2ClientToken", "")]),
            ("s3BucketIds=\"\"", &[("s3BucketIds", "")]),
        ] {
            assert_eq!(read(text, FileForm::Env), pairs(wanted), "{text}");
        }
    }

    #[test]
    fn ambiguous_env_lines_are_rejected_with_advice() {
        for (text, line, advice) in [
            ("A=1\nB=pa#ss", 2, "B='…'"),
            ("A=1\r\nB=pa#ss", 2, "B='…'"),
            ("B=pa#s's", 1, "B=`…`"),
            ("B=pa#s's`", 1, "JSON"),
            ("A=1\nB='a\u{1b}[1m'", 2, "\\u{1b}"),
            ("A=a\u{0}b", 1, "\\u{0}"),
            ("A=#", 1, "A='…'"),
            ("A={\"text\": \"Sale # 1\"}", 1, "A='…'"),
            ("A=pa$WORD", 1, "A='…'"),
            ("A=${WORD}", 1, "A='…'"),
            ("A=\"$WORD\"", 1, "A='…'"),
            ("A=\"a\\\"b\"", 1, "--as export"),
            ("A=\"a\\tb\"", 1, "--as export"),
            ("A='it'\\''s'", 1, "--as export"),
            ("A='a\\' # '", 1, "JSON"),
            ("A='open\nB=2", 1, "not checked"),
            ("A=1\n\nB=\"open", 3, "not checked"),
            ("A='a' b", 1, "--as export"),
            ("A='x\ny' z", 1, "--as export"),
            ("A=\u{a0}tok", 1, "character 1 of the value is invisible: \\u{a0}"),
            ("A=tok\u{200b}", 1, "character 4 of the value is invisible: \\u{200b}"),
            ("A=\u{201c}tok\u{201d}", 1, "straight quotes"),
            ("A=-----BEGIN KEY-----\nabc=\n-----END KEY-----\nB=2", 1, "in quotes"),
            ("justaword", 1, "in quotes"),
            ("A=1\nTUlJ/+\nabc=\nde/f==\nB=2", 2, "and the 2 after it"),
            ("A=1\nc2l4dGVlbiBieXRlcyAxNg==\nB=2", 2, "looks like Base64"),
            ("A=c2VjcmV0IHRoYXQgaGFzIDMy\nIGJ5dGVzIGluIGFsbCE=", 2, "looks like Base64"),
            ("c2hvcnQ=", 1, "looks like Base64"),
            ("```\nA=1", 1, "fence"),
            ("[default]\nA=1", 1, "section"),
            ("A: 1", 1, "instead of `:`"),
            ("J=\"{\"open\":1}\"", 1, "J='…'"),
            ("J=\"it's \\\"open\\\"\"", 1, "J=`…`"),
            ("A\u{200b}=1", 1, "\\u{200b}"),
            ("\u{a0}A=1", 1, "\\u{a0}"),
            ("# open\n{\"A\": 1}", 2, "JSON"),
            ("db.example:5432:open:WORD:s3cr=et", 1, "not `.`"),
            ("open/WORD=two", 1, "not `/`"),
            ("A=1\nB5\nexport B6=1\nB7=2", 2, "expected NAME=VALUE. "),
            ("=1", 1, "expected"),
            ("export A", 1, "expected"),
        ] {
            let errors = parse(text, FileForm::Env).errors;
            assert_eq!(errors.len(), 1, "{text:?}: {errors:?}");
            assert!(errors[0].line == line && errors[0].what.contains(advice), "{text:?}: {errors:?}");
            let words = errors[0].what.split([' ', ':']).collect::<Vec<_>>();
            assert!(!["open", "WORD", "pa", "ss", "tok", "abc"].iter().any(|part| words.contains(part)), "{errors:?}");
        }
    }

    #[test]
    fn exported_values_follow_shell_quoting() {
        for (text, value) in [
            ("E=\"va\\\"l\"", "va\"l"),
            ("export E='it'\\''s'", "it's"),
            ("declare -x E=\"a \\$b \\\\ c\"", "a $b \\ c"),
            ("E=\"a\\nb\" # why", "a\nb"),
            ("E=$'a\\nb\\'c'", "a\nb'c"),
            ("E=$'\\303\\274ber'", "über"),
            ("declare -x OLDPWD\nexport NOTHING\nE=a", "a"),
            ("E='a\nb'", "a\nb"),
            ("E=a\\ b", "a b"),
            ("E=5$", "5$"),
            ("E=", ""),
        ] {
            assert_eq!(
                read(&format!("{text}\nNEXT=2"), FileForm::Export),
                pairs(&[("E", value), ("NEXT", "2")]),
                "{text}"
            );
        }

        for text in [
            "E=\"a\\db\"",
            "E=\"$HOME\"",
            "E=`id`",
            "E=a;b",
            "E=two words",
            "E='open",
            "E=$'a\\x41'",
            "E=\\",
            "E=\"{\"a\":1}\"",
            "E=$'\\377'",
        ] {
            assert_eq!(parse(text, FileForm::Export).errors.len(), 1, "{text}");
        }
    }

    #[test]
    fn docker_values_are_verbatim() {
        let text = "# c\nA=\"12345\"\nB=pa#ss # $HOME '\nC=$2b$12$abc\n";
        assert_eq!(
            read(text, FileForm::Docker),
            pairs(&[("A", "\"12345\""), ("B", "pa#ss # $HOME '"), ("C", "$2b$12$abc")])
        );
        assert!(parse("FROM_OUTSIDE", FileForm::Docker).errors[0].what.contains("from its environment"));
    }
}
