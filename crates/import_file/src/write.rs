//! Writes `.env` lines that this crate reads back unchanged.

use zeroize::Zeroizing;

use crate::{FileForm, ReadOptions, parse};

/// Returns the line `NAME=VALUE` with the value in quotes, or `None` if no quoting is unambiguous. The line is also safe
/// for a shell to read, so backticks are never used as quotes.
pub fn format_env_line(name: &str, value: &str) -> Option<Zeroizing<String>> {
    let mut lines = vec![Zeroizing::new(format!("{name}='{value}'"))];
    if !value.contains(['$', '`', '\\', '"']) {
        lines.push(Zeroizing::new(format!("{name}=\"{}\"", Zeroizing::new(value.replace('\r', "\\r")).as_str())));
    }

    lines.into_iter().find(|line| {
        let entries = parse(line.as_bytes(), ReadOptions { form: Some(FileForm::Env), ..ReadOptions::default() });
        entries
            .is_ok_and(|entries| matches!(&entries[..], [only] if only.name == name && *only.value == value.as_bytes()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_gets_the_first_quoting_that_is_unambiguous() {
        for (value, line) in [
            ("", Some("A=''")),
            ("a \"$b\" # c\nd", Some("A='a \"$b\" # c\nd'")),
            ("it's", Some("A=\"it's\"")),
            ("a\r\nb", Some("A=\"a\\r\nb\"")),
            ("it's $5", None),
            ("x'\nB='y", Some("A=\"x'\nB='y\"")),
            ("\u{1b}[1m", None),
            ("ends with \\", None),
        ] {
            assert_eq!(format_env_line("A", value).as_deref().map(String::as_str), line, "{value:?}");
        }
    }
}
