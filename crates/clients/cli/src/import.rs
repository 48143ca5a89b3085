//! Reads the secrets to import from files, or their names from an API. The crate `import_file` parses the files.

pub(crate) mod api;
pub(crate) mod vault;

use std::{path::Path, time::Duration};

use cli_core::{Failure, value};
use import_file::{Entry, ParseError, ReadOptions, locked};
use zeroize::Zeroizing;

const ERRORS_SHOWN: usize = 40;

pub(crate) struct ImportFile {
    pub(crate) entries: Vec<Entry>,
    pub(crate) bytes: Zeroizing<Vec<u8>>,
}

/// Reads and parses a file, or stdin for `-`.
///
/// # Errors
/// [`Failure`] with exit code 2. It lists the errors with their line numbers, but never includes a value.
pub(crate) fn read(path: &Path, options: ReadOptions, timeout: Duration) -> Result<ImportFile, Failure> {
    let bytes = value::read_file(path, timeout)?;
    let file_name = if path == Path::new("-") { "stdin".to_owned() } else { path.display().to_string() };

    let entries = import_file::parse(&bytes, options).map_err(|errors| {
        let rejection = reject_file(&file_name, &errors);
        match locked::explain_locked_file(&bytes) {
            Some(cause) => Failure::usage(format!("{rejection}\n  {cause}")),
            None => rejection,
        }
    })?;
    Ok(ImportFile { entries, bytes })
}

/// Reads values that each have a file of their own, such as a certificate and its key. Each of `pairs` is `NAME=FILE`.
/// `notify` receives messages for the user.
///
/// # Errors
/// [`Failure`] with exit code 2. The message omits any text that could be a secret value.
pub(crate) fn read_value_files(
    pairs: &[String],
    timeout: Duration,
    notify: impl Fn(&str),
) -> Result<Vec<Entry>, Failure> {
    let mut entries = Vec::<Entry>::new();
    for pair in pairs {
        let parts = pair
            .split_once('=')
            .filter(|(name, file)| types::SecretName::new(*name).is_ok() && !file.trim_matches('=').is_empty());
        let (name, file) = parts.ok_or_else(|| {
            Failure::usage(
                "--from-file takes NAME=FILE, such as TLS_KEY=key.pem. Names can contain only letters, digits, \
                 `-` and `_`",
            )
        })?;
        if entries.iter().any(|entry| entry.name == name) {
            return Err(Failure::usage(format!("--from-file specifies {name} twice; nothing was done")));
        }

        let prompt = format!("value of {name}");
        let value = value::read_secret(Some(Path::new(file)), false, &prompt, timeout, |message| {
            notify(&format!("{name}: {message}"))
        })?;
        entries.push(Entry { name: name.to_owned(), value, ..Entry::default() });
    }
    Ok(entries)
}

fn reject_file(file: &str, errors: &[ParseError]) -> Failure {
    let describe = |error: &ParseError| match error.line {
        0 => format!("{file}: {}", error.what),
        line => format!("{file}:{line}: {}", error.what),
    };
    if let [only] = errors {
        return Failure::usage(format!("{}; nothing was done", describe(only)));
    }

    let mut text = format!("nothing was done, because {file} has {} errors:", errors.len());
    for error in errors.iter().take(ERRORS_SHOWN) {
        text.push_str("\n  ");
        text.push_str(&describe(error));
    }
    if errors.len() > ERRORS_SHOWN {
        text.push_str(&format!("\n  and {} more", errors.len() - ERRORS_SHOWN));
    }
    Failure::usage(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parse_errors_are_listed_with_line_numbers() {
        let errors: Vec<_> = (1..=50).map(|line| ParseError { line, what: "odd".into() }).collect();
        assert_eq!(reject_file("f", &errors[..1]).to_string(), "f:1: odd; nothing was done");

        let text = reject_file("f", &errors).to_string();
        assert!(
            text.contains("f has 50 errors:\n  f:1: odd\n") && text.ends_with("\n  f:40: odd\n  and 10 more"),
            "{text}"
        );
    }
}
