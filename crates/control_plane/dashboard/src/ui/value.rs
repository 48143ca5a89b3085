//! The fields for a secret's value and scopes, and how to read them.

use import_file::locked;
use maud::{Html, html};
use types::Scope;
use wire::parse::{SCOPES_NONE, SCOPES_OF_STORE};

use super::form::{checkbox, input, make_id, switch};
use crate::{fields::Fields, problem::Problem, request::PageRequest};

/// The allowed lengths of a generated value. The CLI allows the same range.
const LENGTHS: std::ops::RangeInclusive<usize> = 16..=4096;

/// Renders a masked field for a secret value. It is a textarea, because a password field would strip line breaks. Its
/// attributes disable spell checkers and password managers.
pub(crate) fn masked_field(label: &str, name: &str, example: &str, rows: u8, is_shown: bool) -> Html {
    let id = make_id();
    html! {
        div.field.masked {
            label.unseen for=(id) { (label) }
            textarea id=(id) name=(name) rows=(rows) placeholder=(example) data-value autocomplete="off"
                spellcheck="false" autocapitalize="off" data-1p-ignore data-lpignore="true" data-bwignore
                data-gramm="false" aria-describedby={ (id) "-size" } {}
            div.hint {
                span id={ (id) "-size" } data-size {}
                button.small.quiet type="button" data-trim hidden { "Remove it" }
                button.small.quiet type="button" data-reveal aria-pressed=(is_shown) { "Show" }
            }
        }
    }
}

pub(crate) fn masked_text(label: &str, example: &str, is_shown: bool) -> Html {
    masked_field(label, "value", example, 4, is_shown)
}

pub(crate) fn file(label: &str, hint: &str) -> Html {
    html! { div.field { input type="file" name="file" aria-label=(label) data-value; p.hint { (hint) } } }
}

pub(crate) fn value_fields(is_plain: bool) -> Html {
    let generator = input("Length", "length")
        .kind("number")
        .value(40)
        .hint("Random letters and digits. Only services see a secret's value.");
    let tabs = [
        ("text", "Text", masked_text("Value as text", "", is_plain)),
        ("file", "File", file("Value from a file", "Stored unchanged, up to 65,536 bytes.")),
        ("generate", "Generate", html! { (generator) }),
    ];

    html! {
        (switch("Value", "source", "text", &tabs))
        (render_override())
    }
}

/// Renders the checkbox that overrides [`check_is_readable`]. It is outside the error message, so that it stays ticked
/// when another error is shown.
pub(crate) fn render_override() -> Html {
    html! { div data-override hidden { (checkbox("Save this value anyway", "verbatim", "yes", false)) } }
}

/// Rejects a value that looks masked or encrypted, unless the user insists.
pub(crate) fn check_is_readable(form: &Fields, value: &[u8]) -> Result<(), Problem> {
    match locked::describe_mask(value).or_else(|| locked::describe_locked(value)) {
        Some(warning) if !form.has("verbatim") => Err(Problem::invalid("verbatim", format!("Not saved: {warning}."))),
        _ => Ok(()),
    }
}

/// An empty secret is usually a paste that has failed.
pub(crate) fn check_is_filled(form: &Fields, value: &[u8]) -> Result<(), Problem> {
    if value.is_empty() && !form.has("verbatim") {
        return Err(Problem::invalid("verbatim", "Not saved: the value is empty."));
    }
    Ok(())
}

/// Returns the value that the user typed, uploaded or asked to generate. It is never trimmed, because an SSH key, for
/// example, needs its last line break.
pub(crate) fn read_value(form: &Fields) -> Result<Vec<u8>, Problem> {
    match form.text("source").as_str() {
        "generate" => match form.required_number("length")? {
            length if LENGTHS.contains(&length) => Ok(display::generate_value(length).to_vec()),
            _ => Err(Problem::invalid(
                "length",
                format!("Choose a length from {} to {}.", LENGTHS.start(), LENGTHS.end()),
            )),
        },
        _ => {
            let value = read_text_or_file(form)?;
            check_is_filled(form, &value)?;
            check_is_readable(form, &value)?;
            Ok(value)
        }
    }
}

pub(crate) fn read_text_or_file(form: &Fields) -> Result<Vec<u8>, Problem> {
    match form.text("source").as_str() {
        "file" if form.has("file") => Ok(form.bytes("file").to_vec()),
        "file" => Err(Problem::invalid("file", "Choose a file that is not empty.")),
        _ => Ok(form.lines("value")),
    }
}

/// Returns the name that Cloudflare's dashboard has for a scope.
pub(crate) fn label_scope(scope: Scope) -> String {
    match scope.name() {
        "ai_gateway" => "AI Gateway".to_owned(),
        "dex" => "DEX".to_owned(),
        name => super::capitalise(name),
    }
}

/// Renders the fields that choose a secret's scopes. `own` is `None` if the secret inherits the store's scopes. An app's
/// secrets rarely have others, so the fields are folded there.
pub(crate) fn scope_fields(request: &PageRequest, store_scopes: &[String], own: Option<&[String]>) -> Html {
    let is_checked = |scope: Scope| own.unwrap_or(store_scopes).iter().any(|name| name == scope.name());
    let boxes = html! {
        div.checks {
            @for scope in Scope::all() { (checkbox(label_scope(scope), "scopes", scope.name(), is_checked(scope))) }
        }
        p.hint { "Only services of these kinds can be bound to the secret." }
    };
    let inherited =
        html! { p.hint { "The secret inherits the store's scopes: " (super::chips(store_scopes, "none")) } };

    let tabs = [("store", "Inherit from store", inherited), ("own", "Choose", boxes)];
    let fields = switch("Permission scope", "scoping", if own.is_some() { "own" } else { "store" }, &tabs);
    html! {
        @if request.app.is_some() && own.is_none() { details.more { summary { "More options" } (fields) } } @else { (fields) }
    }
}

pub(crate) fn read_scopes(form: &Fields) -> Vec<String> {
    match form.all("scopes") {
        _ if form.text("scoping") != "own" => vec![SCOPES_OF_STORE.to_owned()],
        chosen if chosen.is_empty() => vec![SCOPES_NONE.to_owned()],
        chosen => chosen,
    }
}
