//! Writes lines that this crate reads back unchanged.

use zeroize::Zeroizing;

use crate::{FileForm, ReadOptions, parse};

/// Returns the line that sets a variable, or `None` if this form has no unambiguous way to write its value.
pub fn format_line(form: FileForm, name: &str, value: &str) -> Option<Zeroizing<String>> {
    let lines = match form {
        FileForm::Env => list_quotings(name, value),
        FileForm::Export => {
            vec![Zeroizing::new(format!("export {name}='{}'", Zeroizing::new(value.replace('\'', r"'\''")).as_str()))]
        }
        FileForm::Docker => vec![Zeroizing::new(format!("{name}={value}"))],
        FileForm::Json => Vec::new(),
    };

    lines.into_iter().find(|line| {
        let entries = parse(line.as_bytes(), ReadOptions { form: Some(form), ..ReadOptions::default() });
        entries
            .is_ok_and(|entries| matches!(&entries[..], [only] if only.name == name && *only.value == value.as_bytes()))
    })
}

/// A `.env` line must also be safe for a shell to read, so backticks are never used as quotes.
fn list_quotings(name: &str, value: &str) -> Vec<Zeroizing<String>> {
    let mut lines = vec![Zeroizing::new(format!("{name}='{value}'"))];
    if !value.contains(['$', '`', '\\', '"']) {
        lines.push(Zeroizing::new(format!("{name}=\"{}\"", Zeroizing::new(value.replace('\r', "\\r")).as_str())));
    }
    lines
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
            assert_eq!(format_line(FileForm::Env, "A", value).as_deref().map(String::as_str), line, "{value:?}");
        }
    }

    #[test]
    fn shell_and_docker_lines_keep_what_env_lines_cannot() {
        for (form, value, line) in [
            (FileForm::Export, "it's$HOME\n\\", Some("export A='it'\\''s$HOME\n\\'")),
            (FileForm::Export, "a\rb", None),
            (FileForm::Docker, " it's$HOME # \"x\"", Some("A= it's$HOME # \"x\"")),
            (FileForm::Docker, "a\nB=b", None),
        ] {
            assert_eq!(format_line(form, "A", value).as_deref().map(String::as_str), line, "{value:?}");
        }
    }
}
