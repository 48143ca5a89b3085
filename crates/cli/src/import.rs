//! Reads the secrets to import from files, or their names from an API. The crate `import_file` parses the files.

pub(crate) mod api;
pub(crate) mod vault;

use std::{path::Path, time::Duration};

use cli_core::{Failure, value};
use import_file::{Entry, Fault, ReadOptions, locked};

/// A rejection shows at most this many faults.
const FAULTS_SHOWN: usize = 40;

/// Reads a file, or stdin for `-`, within this time.
///
/// # Errors
/// [`Failure`] with exit code 2. It names all faults with their lines, but never repeats a value.
pub(crate) fn read(path: &Path, reading: ReadOptions, timeout: Duration) -> Result<Vec<Entry>, Failure> {
    let bytes = value::read_file(path, timeout)?;
    let shown = if path == Path::new("-") { "stdin".to_owned() } else { path.display().to_string() };
    import_file::parse(&bytes, reading).map_err(|faults| {
        let rejection = reject_file(&shown, &faults);
        match locked::explain_locked_file(&bytes) {
            Some(cause) => Failure::usage(format!("{rejection}\n  {cause}")),
            None => rejection,
        }
    })
}

/// Reads values that each have a file of their own, such as a certificate and its key. Each of `pairs` is `NAME=FILE`.
/// `say` receives messages for the person.
///
/// # Errors
/// [`Failure`] with exit code 2. It repeats no text that may be a value.
pub(crate) fn read_value_files(pairs: &[String], timeout: Duration, say: impl Fn(&str)) -> Result<Vec<Entry>, Failure> {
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
        let value =
            value::read_secret(Some(Path::new(file)), false, &prompt, timeout, |said| say(&format!("{name}: {said}")))?;
        entries.push(Entry { name: name.to_owned(), value, scopes: None, comment: None, line: 0 });
    }
    Ok(entries)
}

fn reject_file(file: &str, faults: &[Fault]) -> Failure {
    let place = |fault: &Fault| match fault.line {
        0 => format!("{file}: {}", fault.what),
        line => format!("{file}:{line}: {}", fault.what),
    };
    if let [only] = faults {
        return Failure::usage(format!("{}; nothing was done", place(only)));
    }
    let mut text = format!("nothing was done, because {file} has {} errors:", faults.len());
    for fault in faults.iter().take(FAULTS_SHOWN) {
        text.push_str("\n  ");
        text.push_str(&place(fault));
    }
    if faults.len() > FAULTS_SHOWN {
        text.push_str(&format!("\n  and {} more", faults.len() - FAULTS_SHOWN));
    }
    Failure::usage(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejection_shows_each_fault_on_its_line() {
        let faults: Vec<_> = (1..=50).map(|line| Fault { line, what: "odd".into() }).collect();
        assert_eq!(reject_file("f", &faults[..1]).to_string(), "f:1: odd; nothing was done");
        let text = reject_file("f", &faults).to_string();
        assert!(
            text.contains("f has 50 errors:\n  f:1: odd\n") && text.ends_with("\n  f:40: odd\n  and 10 more"),
            "{text}"
        );
    }
}
