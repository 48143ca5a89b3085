//! Renders Jinja templates that refer to secrets.
//!
//! ```text
//! password = {{ secret("DB") | tojson }}
//! ```
//!
//! **Invariant**: No error reveals a value. An error that could contain one is reduced to its kind and line.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::Path,
    sync::Arc,
};

use cli_core::Failure;
use minijinja::{AutoEscape, Environment, ErrorKind, UndefinedBehavior, syntax::SyntaxConfig};
use parking_lot::Mutex;
use zeroize::Zeroizing;

use super::{
    filters::{self, REJECTED},
    json::Printer,
};

/// A template that loops for ever must not keep the other files from being written.
const STEPS_MAX: u64 = 5_000_000;
const OUTPUT_MIB_MAX: usize = 64;

#[derive(Default)]
struct LimitedOutput(Zeroizing<Vec<u8>>);

impl io::Write for LimitedOutput {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.0.len() + bytes.len() > OUTPUT_MIB_MAX << 20 {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A secret as a template names it: `DB`, or `STORE/NAME`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TemplateSecret {
    pub(super) name: String,
    /// Selects the previous value instead of the current one.
    pub(super) previous: bool,
}

/// The secrets that were read. If a template requests a secret's previous value and there is none, the entry holds an
/// empty value.
pub(super) type Values = BTreeMap<TemplateSecret, Result<Zeroizing<Vec<u8>>, Failure>>;

/// The reason why a file has no content.
#[derive(Debug)]
pub(super) enum ContentError {
    /// The template is wrong.
    Template(Failure),
    /// A secret cannot be read, or its value is unsuitable. A change in the cluster can fix this.
    Value(Failure),
}

/// Renders the template, and adds the secrets that it uses to `wanted`. A secret missing from `values` renders as
/// empty, which makes the result meaningless. An unreadable secret is an error only if this run uses it.
pub(super) fn fill(
    path: &Path,
    source: &str,
    values: &Arc<Values>,
    wanted: &mut BTreeSet<TemplateSecret>,
) -> Result<Zeroizing<Vec<u8>>, ContentError> {
    let requested = Arc::new(Mutex::new(Vec::new()));
    let render = |printer: &Arc<Printer>| {
        let mut environment = Environment::new();
        environment.set_undefined_behavior(UndefinedBehavior::Strict);
        environment.set_auto_escape_callback(|_| AutoEscape::None);
        environment.set_syntax(SyntaxConfig::builder().keep_trailing_newline(true).build()?);
        environment.set_fuel(Some(STEPS_MAX));
        filters::add_all(&mut environment, printer);

        for (function, previous) in [("secret", false), ("previous", true)] {
            let values = Arc::clone(values);
            let requested = Arc::clone(&requested);
            environment.add_function(function, move |name: String| {
                let secret = TemplateSecret { name, previous };
                let text = look_up(&values, &secret);
                requested.lock().push(secret);
                text
            });
        }

        let mut output = LimitedOutput::default();
        environment.template_from_named_str("template", source)?.render_captured_to((), &mut output)?;
        Ok(String::from_utf8_lossy(&output.0).into_owned())
    };

    let filled = Printer::run(render);
    let requested = std::mem::take(&mut *requested.lock());
    let unreadable = requested.iter().find_map(|secret| {
        let failure = values.get(secret)?.as_ref().err()?;
        Some(explain_unreadable(path, source, secret, failure))
    });
    wanted.extend(requested);

    match unreadable {
        Some(failure) => Err(ContentError::Value(failure)),
        None => filled.map(|text| Zeroizing::new(text.into_bytes())).map_err(|error| explain_error(path, &error)),
    }
}

/// Renders a template for the fuzzer. The secret `A` has this value.
pub fn fill_template(source: &str, value: &str) -> Result<String, String> {
    let secret = TemplateSecret { name: "A".to_owned(), previous: false };
    let values = Values::from([(secret, Ok(value.as_bytes().to_vec().into()))]);
    match fill(Path::new("template"), source, &Arc::new(values), &mut BTreeSet::new()) {
        Ok(text) => Ok(String::from_utf8_lossy(&text).into_owned()),
        Err(ContentError::Template(failure) | ContentError::Value(failure)) => Err(failure.to_string()),
    }
}

/// Builds the error for a secret that cannot be read. `failure` contains the secret's name, so it is shown only if that
/// name is written literally in the template. A computed name could reveal a secret value, as in
/// `secret(secret("DB"))`.
fn explain_unreadable(path: &Path, source: &str, secret: &TemplateSecret, failure: &Failure) -> Failure {
    let is_literal = ['"', '\''].iter().any(|quote| source.contains(&format!("{quote}{}{quote}", secret.name)));
    if is_literal {
        return failure.clone();
    }

    let advice = "cannot read a secret whose name is computed. Pass `secret` and `previous` the name of a binding, not \
         a value";
    Failure::with_code(failure.code(), format!("{}: {advice}", path.display()))
}

fn look_up(values: &Values, secret: &TemplateSecret) -> Result<String, minijinja::Error> {
    let Some(Ok(value)) = values.get(secret) else { return Ok(String::new()) };
    let advice = "the value is not text: write it to a separate file with `secret = …`";
    std::str::from_utf8(value).map(str::to_owned).map_err(|_| minijinja::Error::new(REJECTED, advice))
}

fn explain_error(path: &Path, error: &minijinja::Error) -> ContentError {
    let explain =
        |reason: String| Failure::usage(format!("{}:{}: {reason}", path.display(), error.line().unwrap_or(0)));
    let kind = error.kind();
    let detail = error.detail().unwrap_or_default();

    match kind {
        // The details of these errors come from the template's own text. Other details may hold a value.
        ErrorKind::SyntaxError
        | ErrorKind::UnknownFilter
        | ErrorKind::UnknownFunction
        | ErrorKind::UnknownTest
        | ErrorKind::UnknownMethod => ContentError::Template(explain(format!("{kind}: {detail}"))),
        ErrorKind::MissingArgument | ErrorKind::TooManyArguments => ContentError::Template(explain(kind.to_string())),
        ErrorKind::OutOfFuel => ContentError::Value(explain(format!("the template takes more than {STEPS_MAX} steps"))),
        ErrorKind::WriteFailure => {
            ContentError::Value(explain(format!("the template's output is larger than {OUTPUT_MIB_MAX} MiB")))
        }
        REJECTED => ContentError::Value(explain(detail.to_owned())),
        _ => ContentError::Value(explain(kind.to_string())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn secret(name: &str, previous: bool) -> TemplateSecret {
        TemplateSecret { name: name.into(), previous }
    }

    /// Returns the text or the error, and the names that the template requested.
    fn fill_with(source: &str, values: &Values) -> (String, Vec<String>) {
        let mut wanted = BTreeSet::new();
        let text = match fill(Path::new("app.conf"), source, &Arc::new(values.clone()), &mut wanted) {
            Ok(text) => String::from_utf8(text.to_vec()).unwrap(),
            Err(ContentError::Template(failure)) => format!("mistake: {failure}"),
            Err(ContentError::Value(failure)) => format!("value: {failure}"),
        };
        (text, wanted.into_iter().map(|secret| secret.name).collect())
    }

    #[test]
    fn list_of_a_template_is_printed_as_json() {
        for source in ["{{ 'a,b' | split(',') }}", "{{ ['a', 'b'] }}", "{{ ['a', 'b'] | tojson }}"] {
            assert_eq!(fill_with(source, &Values::new()).0, r#"["a","b"]"#, "{source}");
        }
    }

    #[test]
    fn only_an_inline_if_may_print_nothing() {
        let fill = |source| fill_with(source, &Values::new()).0;
        assert_eq!(fill("{% for n in [1, 2] %}{{ n }}{{ ',' if not loop.last }}{% endfor %}"), "1,2");
        for missing in ["{{ unknown }}", "{{ ('{}' | fromjson).password }}", "{{ [] | first }}", "{{ [1][5] }}"] {
            assert!(fill(missing).contains("undefined"), "{missing}: {}", fill(missing));
        }
    }

    #[test]
    fn tojson_indents_and_escapes_as_jinja_does() {
        let fill = |source| fill_with(source, &Values::new()).0;
        assert_eq!(fill("{{ [1.5] | tojson(indent=4) }}"), "[\n    1.5\n]");
        assert_eq!(fill("{{ [\"<'\", 1] | tojson(false) }}"), r#"["\u003c\u0027",1]"#);
    }

    #[test]
    fn template_has_a_budget_of_steps_and_output() {
        let endless = "{% for a in range(100000) %}{% for b in range(100000) %}{% endfor %}{% endfor %}";
        assert_eq!(
            fill_with(endless, &Values::new()).0,
            "value: app.conf:1: the template takes more than 5000000 steps"
        );

        let huge = "{% for a in range(300) %}{{ 'x' * 1000000 }}{% endfor %}";
        let (error, _) = fill_with(huge, &Values::new());
        assert!(error.ends_with("the template's output is larger than 64 MiB"), "{error:.100}");
    }

    #[test]
    fn template_requests_only_secrets_in_executed_branches() {
        let source = "{% if secret('MODE') == 'tls' %}key={{ secret('shared/key') }}{% else %}{{ secret('PLAIN') }}{% \
             endif %} old={{ previous('DB') }}\n";
        assert_eq!(fill_with(source, &Values::new()).1, ["DB", "MODE", "PLAIN"]);

        let mut values = Values::from([
            (secret("MODE", false), Ok(b"tls".to_vec().into())),
            (secret("PLAIN", false), Err(Failure::failed("PLAIN is gone"))),
            (secret("DB", true), Ok(Zeroizing::default())),
        ]);
        assert_eq!(fill_with(source, &values).1, ["DB", "MODE", "shared/key"]);

        values.insert(secret("shared/key", false), Ok(b"<\"&'>".to_vec().into()));
        assert_eq!(fill_with(source, &values).0, "key=<\"&'> old=\n");

        values.insert(secret("MODE", false), Ok(b"plain".to_vec().into()));
        assert_eq!(fill_with(source, &values).0, "value: PLAIN is gone");
    }

    #[test]
    fn fromjson_reads_fields_and_rejects_missing_ones() {
        let source = "{% set db = secret('DB') | fromjson %}{{ db.user }}:{{ db.password | urlencode }}@{{ db.hosts[0] \
             }}:{{ db['the-port'] }}";
        assert_eq!(fill_with(source, &Values::new()).1, ["DB"]);

        let json = br#"{"user": "shop", "password": "a/\u00e4", "hosts": ["db"], "the-port": 5432}"#;
        let values = Values::from([(secret("DB", false), Ok(json.to_vec().into()))]);
        assert_eq!(fill_with(source, &values).0, "shop:a%2F%C3%A4@db:5432");

        for filter in ["", "| tojson", "| urlencode", "| quote", "| dotenv", "| b64encode"] {
            let source = format!("{{{{ (secret('DB') | fromjson).pasword {filter} }}}}");
            assert_eq!(fill_with(&source, &values).0, "value: app.conf:1: undefined value", "{filter}");
        }
    }

    #[test]
    fn errors_do_not_reveal_computed_secret_names() {
        let mut values = Values::from([(secret("DB", false), Ok(b"hunter2".to_vec().into()))]);
        for (name, previous) in [("hunter2", false), ("hunter2", true), ("web/HUNTER2", false)] {
            values.insert(secret(name, previous), Err(Failure::failed(format!("{name} is not bound"))));
        }

        for call in ["secret(db)", "previous(db)", "secret('web/' ~ db | upper)"] {
            let (error, _) = fill_with(&format!("{{% set db = secret('DB') %}}{{{{ {call} }}}}"), &values);
            assert!(
                error.starts_with("value: app.conf: cannot read") && !error.to_lowercase().contains("hunter2"),
                "{error}"
            );
        }
    }

    #[test]
    fn template_errors_give_line_number_without_secret_values() {
        let values = |value: &[u8]| Values::from([(secret("DB", false), Ok(value.to_vec().into()))]);
        for (source, value, expected) in [
            ("a\n{{ secret('DB') | int }}", &b"hunter2"[..], "value: app.conf:2: invalid operation"),
            ("{{ nothing }}", b"hunter2", "value: app.conf:1: undefined value"),
            (
                "{{ secret('DB') | nofilter }}",
                b"hunter2",
                "mistake: app.conf:1: unknown filter: filter nofilter is unknown",
            ),
            ("{% if %}", b"hunter2", "mistake: app.conf:1: syntax error"),
            ("{{ secret() }}", b"hunter2", "mistake: app.conf:1: missing argument"),
            ("{{ secret('DB') }}", b"hunter2\xff", "value: app.conf:1: the value is not text"),
            ("{{ secret('DB') | fromjson }}", b"{hunter2", "value: app.conf:1: the value is not JSON"),
            ("{{ secret('DB') | quote }}", b"hunter2\0", "value: app.conf:1: the value contains a NUL byte"),
            (
                "{{ secret('DB') | dotenv }}",
                b"hunter2${X}",
                "value: app.conf:1: the value cannot be quoted safely for .env files",
            ),
            ("{{ secret('DB') | b64decode }}", b"hunter2!", "value: app.conf:1: the value is not base64"),
            ("{{ secret('DB') | b64decode }}", b"hunter2/", "value: app.conf:1: the decoded value is not text"),
        ] {
            let (error, _) = fill_with(source, &values(value));
            assert!(error.starts_with(expected) && !error.contains("hunter2"), "{source}: {error}");
        }
    }
}
