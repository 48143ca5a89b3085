//! Fills templates, which are texts with secrets in them.
//!
//! ```text
//! password = "{{ secret("DB") }}"
//! ```
//!
//! A template shows only while it runs which secrets it needs. So it runs again with the values that it asked for, until none is missing.
//! All values of the last run come from one state of the edge.
//!
//! **Invariant**: No error shows a value. An error that could hold one is described only by its kind and its line.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    sync::Arc,
};

use minijinja::{AutoEscape, Environment, ErrorKind, UndefinedBehavior};
use parking_lot::Mutex;
use zeroize::Zeroizing;

use crate::Failure;

/// A secret as a template names it: `DB`, or `STORE/NAME`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TemplateSecret {
    pub(super) name: String,
    /// This asks for the value before the current one.
    pub(super) previous: bool,
}

/// The values that were read. A previous value that does not exist is `None`.
pub(super) type Values = BTreeMap<TemplateSecret, Option<Zeroizing<Vec<u8>>>>;

/// Fills the template, or returns the secrets that are still missing.
pub(super) fn fill(
    path: &Path,
    source: &str,
    values: &Arc<Values>,
) -> Result<Result<Zeroizing<String>, BTreeSet<TemplateSecret>>, Failure> {
    let missing = Arc::new(Mutex::new(BTreeSet::new()));
    let mut environment = Environment::new();
    environment.set_undefined_behavior(UndefinedBehavior::Strict);
    environment.set_auto_escape_callback(|_| AutoEscape::None);
    environment.set_keep_trailing_newline(true);
    for (function, previous) in [("secret", false), ("previous", true)] {
        let (values, missing) = (Arc::clone(values), Arc::clone(&missing));
        environment.add_function(function, move |name: String| look_up(&values, &missing, TemplateSecret { name, previous }));
    }
    let filled = environment.template_from_named_str("template", source).and_then(|template| template.render(()));
    let missing = std::mem::take(&mut *missing.lock());
    if !missing.is_empty() {
        // Ignore an error in this run, because a missing value may have caused it.
        return Ok(Err(missing));
    }
    filled.map(|text| Ok(Zeroizing::new(text))).map_err(|error| explain_error(path, &error))
}

fn look_up(values: &Values, missing: &Mutex<BTreeSet<TemplateSecret>>, wanted: TemplateSecret) -> Result<String, minijinja::Error> {
    match values.get(&wanted) {
        Some(Some(value)) => std::str::from_utf8(value).map(str::to_owned).map_err(|_| {
            let advice = "the value is not text: write it to a file of its own with `secret = …`";
            minijinja::Error::new(ErrorKind::BadSerialization, advice)
        }),
        Some(None) => Ok(String::new()),
        None => {
            missing.lock().insert(wanted);
            Ok(String::new())
        }
    }
}

fn explain_error(path: &Path, error: &minijinja::Error) -> Failure {
    // The details of these errors come from the template's own text, or from this file. Other details may hold a value.
    let shown = [
        ErrorKind::SyntaxError,
        ErrorKind::UnknownFilter,
        ErrorKind::UnknownFunction,
        ErrorKind::UnknownTest,
        ErrorKind::UnknownMethod,
        ErrorKind::BadSerialization,
    ];
    let detail = error.detail().filter(|_| shown.contains(&error.kind())).map(|detail| format!(": {detail}")).unwrap_or_default();
    Failure::usage(format!("{}:{}: {}{detail}", path.display(), error.line().unwrap_or(0), error.kind()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wanted(name: &str, previous: bool) -> TemplateSecret {
        TemplateSecret { name: name.into(), previous }
    }

    fn filled(source: &str, values: &Arc<Values>) -> Result<Result<Zeroizing<String>, BTreeSet<TemplateSecret>>, String> {
        fill(Path::new("app.conf"), source, values).map_err(|error| error.to_string())
    }

    #[test]
    fn template_says_what_it_needs_until_it_has_all() {
        let source = "{% if secret(\"MODE\") == 'tls' %}key={{ secret(\"shared/key\") }}\n{% endif %}old={{ previous('DB') }}\n";
        let first = filled(source, &Arc::default()).unwrap().unwrap_err();
        assert_eq!(first, BTreeSet::from([wanted("MODE", false), wanted("DB", true)]));
        let mut values = Values::from([(wanted("MODE", false), Some(b"tls".to_vec().into())), (wanted("DB", true), None)]);
        let second = filled(source, &Arc::new(values.clone())).unwrap().unwrap_err();
        assert_eq!(second, BTreeSet::from([wanted("shared/key", false)]));
        values.insert(wanted("shared/key", false), Some(b"<\"&'>".to_vec().into()));
        assert_eq!(filled(source, &Arc::new(values)).unwrap().unwrap().as_str(), "key=<\"&'>\nold=\n");
    }

    #[test]
    fn errors_name_the_line_and_never_a_value() {
        let values = |value: &[u8]| Arc::new(Values::from([(wanted("DB", false), Some(value.to_vec().into()))]));
        for (source, expected) in [
            ("a\n{{ secret(\"DB\") | int }}", "app.conf:2: invalid operation"),
            ("{{ nothing }}", "app.conf:1: undefined value"),
            ("{{ secret(\"DB\") | nofilter }}", "filter nofilter is unknown"),
            ("{% if %}", "app.conf:1: syntax error"),
            ("{{ secret() }}", "app.conf:1: missing argument"),
        ] {
            let error = filled(source, &values(b"hunter2")).unwrap_err();
            assert!(error.contains(expected) && !error.contains("hunter2"), "{source}: {error}");
        }
        let error = filled("{{ secret(\"DB\") }}", &values(b"\xff\xfe")).unwrap_err();
        assert!(error.contains("the value is not text"), "{error}");
    }
}
