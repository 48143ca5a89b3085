//! Imports a `.env` or JSON file in two steps. First, a preview shows the names of the secrets. When the user confirms,
//! the browser sends the file again, so the node need not keep the values between the steps.

mod plan;

use std::collections::BTreeMap;

use import_file::{Entry, FileForm, ParseError, ReadOptions, References, locked};
use maud::{Html, html};
use types::variables::{NameRisk, name_variable};
use wire::{ErrorKind, v1};

use self::plan::ImportPlan;
use super::rollouts;
use crate::{
    problem::{Problem, keep_answers},
    request::{PageRequest, PageResult, finish_write},
    ui,
    ui::{
        Tone,
        form::{Form, checkbox, select, switch},
        frame::{Page, show_outcome},
        value::{file, masked_text, read_text_or_file},
    },
};

/// The maximum number of secrets in one write.
const SECRETS_MAX: usize = 1000;
const ERRORS_SHOWN: usize = 50;

const FORMATS: [(&str, &str, Option<FileForm>); 5] = [
    ("", "Detect: .env or JSON", None),
    ("env", ".env or .dev.vars", Some(FileForm::Env)),
    ("json", "JSON", Some(FileForm::Json)),
    ("export", "Shell lines with export", Some(FileForm::Export)),
    ("docker", "Docker's --env-file", Some(FileForm::Docker)),
];

const REFERENCES: [(&str, &str, Option<References>); 3] = [
    ("", "Ask", None),
    ("expand", "Expand from earlier lines", Some(References::Expand)),
    ("keep", "Keep literally", Some(References::Keep)),
];

/// The parser's messages name options of the CLI. These are the form's names for them.
const OPTION_NAMES: [(&str, &str); 5] = [
    ("add --skip-empty to leave it out", "tick \"Skip empty values\""),
    ("Add `--references expand`", "Choose \"Expand from earlier lines\""),
    ("add `--references keep`", "choose \"Keep literally\""),
    ("`--references keep`", "\"Keep literally\""),
    ("add --as export", "choose the format \"Shell lines with export\""),
];

pub(super) const OPTIONS: &str = "[ --as {format}][ --references {references}][{update=yes} --update]\
    [{skip_empty=yes} --skip-empty][{force_empty=yes} --force-empty][ --plain {plain}][{now=yes} --now]";

/// Where an import goes.
pub(super) struct Destination {
    /// `None` if the store does not exist yet.
    pub(super) store: Option<v1::StoreRef>,
    /// Whether the same change creates an app, which allows the risky names in the file.
    pub(super) creates_app: bool,
}

pub(super) fn render_fields(offers_update: bool) -> Html {
    let tabs = [
        ("text", "Paste", masked_text("Lines to import", "NAME=value", false)),
        ("file", "File", file("File to import", "A .env, .dev.vars or JSON file.")),
    ];
    html! {
        (switch("Secrets", "source", "text", &tabs))
        div.pair {
            (select("Format", "format", FORMATS.map(|(key, label, _)| (key, label)), ""))
            (select("References such as ${HOST}", "references", REFERENCES.map(|(key, label, _)| (key, label)), ""))
        }
        div.checks {
            @if offers_update { (checkbox("Overwrite existing secrets", "update", "yes", false)) }
            (checkbox("Skip empty values", "skip_empty", "yes", false))
            (checkbox("Let empty values replace others", "force_empty", "yes", false))
        }
    }
}

pub(crate) async fn show(request: &PageRequest) -> PageResult {
    let store = request.call(v1::ShowStoreRequest { store: Some(request.store()) }).await?;
    let fields = html! { (render_fields(true)) (rollouts::render_skip(store.default_plan.as_ref())) };
    let form = Form::in_account(
        request,
        request.store_url("/import"),
        &format!("secret import {} {{file}}{OPTIONS}", store.name),
    );

    let lead = html! { "You can preview the names first. The import is atomic." };
    let card = form.card(fields, html! { button { "Preview" } }, &request.app_or_store_url());
    Page::in_app_or_store(request, "Import").lead(lead).show(card)
}

pub(crate) async fn send(request: &PageRequest) -> PageResult {
    let entries = parse(request)?;
    if request.form.has("confirm") {
        return finish_write(&request.app_or_store_url(), "imported", &plan::write(request, &entries).await?);
    }

    let footer = |written| match written {
        0 if request.form.has("update") => html! { p { "Nothing would change." } },
        0 => html! { p { "All of these exist. Tick \"Overwrite existing secrets\" to replace them." } },
        _ => render_confirm(&format!("Import {}", ui::count(written as u64, "secret"))),
    };
    preview(request, Destination { store: Some(request.store()), creates_app: false }, &entries, footer).await
}

pub(super) fn render_confirm(label: &str) -> Html {
    html! { div { button.primary type="button" data-confirm name="confirm" value="yes" { (label) } } }
}

pub(super) fn parse(request: &PageRequest) -> Result<Vec<Entry>, Problem> {
    let text = read_text_or_file(&request.form)?;
    if text.is_empty() {
        return Err(Problem::invalid("value", "Paste the lines to import, or choose a file."));
    }
    let format = request.form.text("format");
    let form = FORMATS.iter().find(|(key, ..)| *key == format).and_then(|(.., form)| *form);
    let chosen = request.form.text("references");
    let references = REFERENCES.iter().find(|(key, ..)| *key == chosen).and_then(|(.., references)| *references);
    let options = ReadOptions { form, skip_empty: request.form.has("skip_empty"), references };

    let entries = import_file::parse(&text, options).map_err(|errors| {
        let message = locked::explain_locked_file(&text)
            .unwrap_or_else(|| "The input is invalid. Nothing was imported.".to_owned());
        let field = if request.form.text("source") == "file" { "file" } else { "value" };
        Problem::invalid(field, message).with_offer(render_errors(&errors))
    })?;

    if entries.len() > SECRETS_MAX {
        return Err(Problem::invalid(
            "value",
            "An import is limited to 1,000 secrets. Split the file, or use the command below.",
        ));
    }
    Ok(entries)
}

fn render_errors(errors: &[ParseError]) -> Html {
    html! {
        ul {
            @for ParseError { line, what } in errors.iter().take(ERRORS_SHOWN) {
                @let what = OPTION_NAMES.iter().fold(what.clone(), |what, (option, label)| what.replace(option, label));
                li { @if *line > 0 { "Line " (line) ": " } (ui::with_code(&types::escape_invisible(&what))) }
            }
            @if errors.len() > ERRORS_SHOWN { li { "and " (errors.len() - ERRORS_SHOWN) " more" } }
        }
    }
}

/// Whether an entry replaces the existing secret of its name. In a file that people share, `NAME=` usually means "not
/// filled in".
fn replaces_existing(request: &PageRequest, entry: &Entry) -> bool {
    request.form.has("update") && (!entry.value.is_empty() || request.form.has("force_empty"))
}

/// Says whether `exec` passes a new secret whose name changes how programs run.
fn render_risk(name: &str, creates_app: bool) -> Html {
    html! {
        @match NameRisk::of(&name_variable(name)) {
            None => {}
            Some(risk) if creates_app && risk.is_allowed_by_import() => {
                " " (ui::badge(Tone::Warn, "Risky name, will be allowed"))
            }
            Some(_) => { " " (ui::badge(Tone::Warn, "Risky name, withheld unless allowed")) }
        }
    }
}

/// Renders what an import would change. `footer` is called with the number of values to write.
pub(super) async fn preview(
    request: &PageRequest,
    destination: Destination,
    entries: &[Entry],
    footer: impl FnOnce(usize) -> Html,
) -> PageResult {
    let Destination { store, creates_app } = destination;
    let names = entries.iter().map(|entry| entry.name.clone()).collect();
    let message = v1::BrowseSecretsRequest { store, take: SECRETS_MAX as u32, names, ..Default::default() };
    let has_store = message.store.is_some();
    let is_looked_up = has_store && !entries.is_empty();
    let found = if is_looked_up { request.call(message).await?.secrets } else { Vec::new() };
    let existing: BTreeMap<_, _> = found.into_iter().map(|secret| (secret.name.clone(), secret)).collect();

    // Work out what the import would change, and whether it fits the quota.
    let is_written = |entry: &&Entry| !existing.contains_key(&entry.name) || replaces_existing(request, entry);
    let longest = entries.iter().filter(is_written).map(|entry| entry.value.len()).max();
    let new_sizes = entries.iter().filter(|entry| !existing.contains_key(&entry.name)).map(import_file::Entry::measure);
    let excess = find_excess(request, display::ImportSize::new(new_sizes, longest.unwrap_or(0))).await?;

    let mut plan = None;
    if has_store && !creates_app && excess.is_none() {
        plan = ImportPlan::fetch(request, entries.iter().filter(is_written), &existing).await?;
    }
    let is_unchanged = |name: &str| plan.as_ref().is_some_and(|plan| plan.is_unchanged(name));
    let written = entries.iter().filter(is_written).filter(|entry| !is_unchanged(&entry.name)).count();

    let mut lost = BTreeMap::new();
    for entry in entries.iter().filter(is_written).filter(|entry| existing.contains_key(&entry.name)) {
        lost.insert(&entry.name, count_lost_bindings(request, entry).await?);
    }

    let rows = html! {
        @for entry in entries {
            @let Entry { name, line, scopes, value, .. } = entry;
            @let updates = replaces_existing(request, entry);
            tr {
                td.faint.wide { (line) }
                td.main {
                    span.name.mono { (name) }
                    @if let Some(scopes) = scopes { small { "Scopes: " (display::format_scopes(scopes, false)) } }
                }
                td {
                    // The "plain" box starts unticked even for an existing plain variable, so that the user
                    // must confirm that the new value is not secret.
                    @if !is_unchanged(name) && existing.get(name).is_none_or(|secret| secret.plain && updates) {
                        input type="checkbox" name="plain" value=(name) aria-label={ (name) " is plain" };
                        @if existing.contains_key(name) { " " small { "required" } }
                    }
                }
                td {
                    @match existing.get(name) {
                        _ if is_unchanged(name) => (ui::badge(Tone::Plain, "Unchanged")),
                        None => @match plan.as_ref().and_then(|plan| plan.describe_replacement(name)) {
                            Some(replacement) => (ui::badge(Tone::Warn, replacement)),
                            None => { (ui::badge(Tone::Good, "New")) (render_risk(name, creates_app)) }
                        },
                        Some(secret) if updates =>
                            (ui::badge(Tone::Warn, format!("Replaces v{}", secret.version_to_replace()))),
                        Some(_) => (ui::badge(Tone::Plain, "Exists, skipped")),
                    }
                    @if value.is_empty() { " " (ui::badge(Tone::Plain, "Empty")) }
                    @if let Some(&lost) = lost.get(name).filter(|lost| **lost > 0) {
                        " " (ui::badge(Tone::Bad, format!("Removes access for {}", ui::count(lost, "binding"))))
                    }
                }
            }
        }
    };

    let one_credential =
        "This looks like one credential that a service reads as a whole. If so, use Create secret with the file.";
    let warning = locked::explain_locked_values(entries)
        .or_else(|| import_file::is_one_credential(entries).then(|| one_credential.to_owned()));
    let masked =
        entries.iter().filter_map(|entry| Some(format!("{}: {}.", entry.name, locked::describe_mask(&entry.value)?)));
    let seen: Vec<_> = existing.iter().map(|(name, secret)| format!("{name}={}", secret.etag)).collect();

    let outcome = html! {
        div.preview data-preview {
            @for warning in warning.into_iter().chain(masked) {
                (ui::callout(Tone::Warn, html! { p { (ui::with_code(&warning)) } }))
            }
            @if let Some(plan) = &plan { (plan.render_notes()) }
            @if entries.is_empty() {
                p { "The app has no variables yet." }
            } @else {
                p.hint {
                    "Tick Plain for settings such as a port. Anyone with a role in the store can read those, and this \
                     cannot be changed later."
                }
                div.inset { (ui::table(&["~Line", "Name", "Plain", "Result"], rows)) }
            }
            (keep_answers(request))
            input type="hidden" name="seen" value=(seen.join(" "));
            @match excess {
                Some(excess) => (Problem::new(ErrorKind::QuotaExceeded, excess).render()),
                None => (footer(written)),
            }
        }
    };
    show_outcome(request, "Import", outcome)
}

/// Describes the quota that the import would exceed, if any. Users with only store-level roles cannot read the quota,
/// so they get the error from the import itself.
async fn find_excess(request: &PageRequest, size: display::ImportSize) -> Result<Option<String>, Problem> {
    if !request.sees_whole_account() {
        return Ok(None);
    }

    let quota = request.call(v1::ShowQuotaRequest { account: request.account_id() }).await?;
    let excess = display::describe_excess(&quota, size);
    Ok(excess.map(|excess| format!("{}, or under Access.", ui::capitalise(&excess.replace('`', "")))))
}

/// Counts the bindings that would lose access because a JSON file changes an existing secret's scopes.
async fn count_lost_bindings(request: &PageRequest, entry: &Entry) -> Result<u64, Problem> {
    let Some(scopes) = entry.scopes.clone() else { return Ok(0) };
    let secret = Some(v1::SecretRef { secret: entry.name.clone(), ..request.secret() });
    let edits = vec![v1::SecretEdit { edit: Some(v1::secret_edit::Edit::Scopes(v1::ScopeList { scopes })) }];
    Ok(request.call(v1::PreviewSecretChangeRequest { secret, edits }).await?.count)
}

/// Returns the etag of each secret that existed at the time of the preview, by name.
fn read_previewed(request: &PageRequest) -> BTreeMap<String, String> {
    let seen = request.form.text("seen");
    let pairs = seen.split(' ').filter_map(|pair| pair.split_once('='));
    pairs.map(|(name, etag)| (name.to_owned(), etag.to_owned())).collect()
}

/// Builds the request that writes the entries which the preview has listed as new or replaced.
fn make_confirmed_request(request: &PageRequest, entries: &[Entry]) -> v1::WriteSecretsRequest {
    let existing = read_previewed(request);
    let written =
        entries.iter().filter(|entry| !existing.contains_key(&entry.name) || replaces_existing(request, entry));

    let plain = request.form.all("plain");
    let message = plan::make_request(request, written, |name| plain.contains(name));
    v1::WriteSecretsRequest { request_id: request.form.request_id(), ..message }
}

/// Sends "no scopes" explicitly, because for a new secret an empty list means "inherit the store's scopes".
fn to_request_scopes(scopes: Vec<String>) -> Vec<String> {
    if scopes.is_empty() { vec![wire::parse::SCOPES_NONE.to_owned()] } else { scopes }
}

/// Converts the entries that the preview has listed as new.
pub(super) fn list_new_secrets(request: &PageRequest, entries: Vec<Entry>) -> Vec<v1::NewSecret> {
    let existing = read_previewed(request);
    let convert = |entry: Entry| v1::NewSecret {
        name: entry.name,
        value: entry.value.to_vec(),
        scopes: entry.scopes.map(to_request_scopes).unwrap_or_default(),
        comment: entry.comment.unwrap_or_default(),
        allow_empty: entry.value.is_empty(),
        built_from: entry.built_from,
        ..Default::default()
    };
    entries.into_iter().filter(|entry| !existing.contains_key(&entry.name)).map(convert).collect()
}
