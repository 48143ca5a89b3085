//! Writes lines that this crate reads back unchanged.

use zeroize::Zeroizing;

use crate::{FileForm, ReadOptions, parse};

/// Docker and Compose read lines of up to 64 KiB, including the line break.
const DOCKER_LINE_BYTES_MAX: usize = (64 << 10) - 1;

/// Returns the line that sets a variable, or `None` if this form has no unambiguous way to write its value.
pub fn format_line(form: FileForm, name: &str, value: &str) -> Option<Zeroizing<String>> {
    let line = Zeroizing::new(match form {
        FileForm::Env => format!("{name}={}", quote_for_dotenv(value)?.as_str()),
        FileForm::Export => format!("export {name}='{}'", Zeroizing::new(value.replace('\'', r"'\''")).as_str()),
        FileForm::Docker if name.len() + 1 + value.len() <= DOCKER_LINE_BYTES_MAX => format!("{name}={value}"),
        FileForm::Docker | FileForm::Json => return None,
    });

    let entries = parse(line.as_bytes(), ReadOptions { form: Some(form), ..ReadOptions::default() }).ok()?;
    matches!(&entries[..], [only] if only.name == name && *only.value == value.as_bytes()).then_some(line)
}

/// `.env` parsers disagree on escapes. This picks quotes in which no parser alters the value, and in which a shell that
/// sources the file executes nothing. Even in single quotes, python-dotenv expands `${` and treats `\\` and `\'` as
/// escapes.
pub fn quote_for_dotenv(value: &str) -> Option<Zeroizing<String>> {
    if value.contains(['\0', '\r']) || value.contains("${") || value.contains(r"\\") || value.ends_with('\\') {
        return None;
    }
    if !value.contains('\'') {
        return Some(Zeroizing::new(format!("'{value}'")));
    }
    (!value.contains(['"', '\\', '$', '`'])).then(|| Zeroizing::new(format!("\"{value}\"")))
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
            ("a\r\nb", None),
            ("p${x}q", None),
            (r"\\host\share", None),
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
            (FileForm::Docker, &"x".repeat(65_534), None),
        ] {
            assert_eq!(format_line(form, "A", value).as_deref().map(String::as_str), line, "{value:?}");
        }
    }
}
