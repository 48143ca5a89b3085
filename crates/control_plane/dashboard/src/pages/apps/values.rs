//! The table of an app's variables. It is also the form of a draft, which [`super::draft`] reads, and which
//! `assets/editor.js` tracks.

use std::collections::BTreeMap;

use display::apps::{can_be_allowed, explain_status};
use maud::{Html, html};
use wire::v1::{self, VariableOrigin, VariableStatus};

use super::{
    draft::shorten_etag,
    make_url, name_of, render_status, render_views,
    review::{self, Editing},
};
use crate::{
    pages::{rollouts, variables},
    problem::Problem,
    request::{Allowed, PageRequest, ROWS, encode},
    ui::{
        self, Tone,
        form::{Form, checkbox},
        value::{masked_field, render_override},
    },
};

/// The plain values on a page, by store and then by name.
type PlainValues = BTreeMap<String, BTreeMap<String, Vec<u8>>>;

struct Table<'a> {
    request: &'a PageRequest,
    plain: PlainValues,
    may_write: bool,
    editing: Editing,
    is_paged: bool,
    default_plan: Option<v1::RolloutPlan>,
}

pub(super) async fn render_card(
    request: &PageRequest,
    app: &v1::App,
    all: &[v1::AppVariable],
    editing: Editing,
    allowed: &Allowed,
) -> Result<Html, Problem> {
    let is_cut = all.len() > ROWS as usize;
    let search = request.query.text("search").to_ascii_uppercase().replace('-', "_");
    let found: Vec<_> =
        all.iter().filter(|variable| !is_cut || variable.name.to_ascii_uppercase().contains(&search)).collect();
    let shown: Vec<_> = found.iter().copied().skip(request.row_offset() as usize).take(ROWS as usize).collect();

    let may_write = editing != Editing::Nothing;
    let store = v1::ShowStoreRequest { store: Some(request.store_named(&app.store_id)) };
    let default_plan = if may_write { request.call(store).await?.default_plan } else { None };
    let plain = fetch_plain(request, &shown).await?;
    let table = Table { request, plain, may_write, editing, is_paged: is_cut, default_plan };
    let store_url = |rest| request.account_url(&format!("/stores/{}{rest}", encode(&app.store_name)));

    Ok(html! {
        @for variable in all.iter().filter(|variable| variable.status() != VariableStatus::Passed).take(ROWS as usize) {
            (render_problem(request, app, variable, allowed))
        }
        section.card data-editor {
            div.toolbar {
                (render_views(request))
                div.actions {
                    form.search role="search" action=(request.path) autocomplete="off" data-complete[!is_cut] {
                        input type="search" name="search" value=(request.query.text("search"))
                            placeholder="Filter" aria-label="Filter by name";
                    }
                    @if allowed.may::<v1::WriteSecretsRequest>() { a.button href=(store_url("/import")) { "Import" } }
                    @if table.may_write { button type="button" data-add { "Add variable" } }
                }
            }
            (table.render(app, &shown))
            (ui::pager::by_number(request, found.len() as u64))
        }
        script type="module" src="/assets/editor.js" {}
    })
}

async fn fetch_plain(request: &PageRequest, shown: &[&v1::AppVariable]) -> Result<PlainValues, Problem> {
    let mut ids: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for source in shown.iter().filter_map(|variable| only_source(variable)).filter(|source| source.plain) {
        ids.entry(&source.store_name).or_default().push(source.secret_id.clone());
    }

    let mut plain = PlainValues::new();
    for (store, mut ids) in ids {
        ids.sort();
        ids.dedup();
        for part in ids.chunks(ROWS as usize) {
            plain.entry(store.to_owned()).or_default().extend(variables::fetch(request, store, part.to_vec()).await?);
        }
    }
    Ok(plain)
}

fn only_source(variable: &v1::AppVariable) -> Option<&v1::VariableSource> {
    match &variable.sources[..] {
        [source] => Some(source),
        _ => None,
    }
}

fn render_problem(request: &PageRequest, app: &v1::App, variable: &v1::AppVariable, allowed: &Allowed) -> Html {
    let tone = if variable.status() == VariableStatus::Conflict { Tone::Bad } else { Tone::Warn };
    let explanation = explain_status(&name_of(app), variable).unwrap_or_default();
    let allow = Form::new(make_url(request, "/allow"), "").with("variable", &variable.name);

    let body = html! {
        div.notice {
            p { (ui::with_code(&explanation)) "." }
            @if can_be_allowed(variable) && allowed.may::<v1::ChangeAppRequest>() {
                (allow.bare(html! { button.small aria-label={ "Allow " (variable.name) } { "Allow" } }))
            }
        }
    };
    ui::callout(tone, body)
}

impl Table<'_> {
    fn render(&self, app: &v1::App, shown: &[&v1::AppVariable]) -> Html {
        let rows = html! { @for variable in shown { (self.render_row(variable)) } };
        let table = html! {
            div.variables { (ui::table(&["Variable", "Value", "~Last change", ""], rows)) }
            div data-empty hidden[!shown.is_empty()] {
                @if shown.is_empty() && !self.request.query.has("search") {
                    (ui::empty("No variables", "A program that starts now gets none.", html! {}))
                } @else if self.is_paged && !shown.is_empty() {
                    (ui::empty("Nothing on this page matches", "Press Enter to search all variables.", html! {}))
                } @else {
                    (ui::empty("Nothing matches", "Try a shorter part of a name.", html! {}))
                }
            }
        };
        if !self.may_write {
            return table;
        }

        let form = self.editing.make_form(make_url(self.request, "/values")).with("store", &app.store_id);
        form.wrap(&html! {
            (table)
            template { (render_new_row()) }
            div.bar data-bar hidden {
                span role="status" { "Nothing is saved before the review." }
                button.quiet type="button" data-discard { "Discard" }
                button.primary data-review { "Review" }
            }
            (review::render_dialog(&format!("Changes to {}", name_of(app)), html! {
                div.options data-resubmit { (rollouts::render_skip(self.default_plan.as_ref())) (render_override()) }
            }))
        })
    }

    fn render_row(&self, variable: &v1::AppVariable) -> Html {
        let source = only_source(variable);
        let own = source.filter(|source| source.origin() == VariableOrigin::OwnStore);
        html! {
            tr data-variable=(variable.name) data-source=[source.map(v1::VariableSource::describe)] {
                td.main.top {
                    a.name.mono href=[source.and_then(|source| self.find_url(source))] { (variable.name) }
                    @if variable.status() != VariableStatus::Passed { (render_status(variable.status())) }
                    span.badge.warn data-state hidden {}
                    @if let Some(staged) = source.filter(|source| source.staged) {
                        small id={ "staged-" (variable.name) } data-renewed { a href=[self.find_url(staged)] { "A newer value is rolling out" } }
                    }
                    @if own.is_none() { small { "From " (self.link_sources(&variable.sources)) } }
                    @if !variable.hidden.is_empty() { small { "Hides " (self.link_sources(&variable.hidden)) } }
                }
                td.editor { (self.render_value(variable)) }
                td.wide.last {
                    @if let Some(source) = source.filter(|source| source.written_ms > 0) {
                        (ui::when(source.written_ms)) small { (ui::principal(&source.author)) }
                    }
                }
                td.buttons {
                    @if self.may_write { (render_buttons(&variable.name, own)) }
                }
            }
        }
    }

    fn find_url(&self, source: &v1::VariableSource) -> Option<String> {
        (!source.secret_id.is_empty()).then(|| self.request.url_of_secret(&source.store_name, &source.secret_name))
    }

    fn link_sources(&self, sources: &[v1::VariableSource]) -> Html {
        html! {
            @for (index, source) in sources.iter().enumerate() {
                @if index > 0 { ", " }
                a href=[self.find_url(source)] { (source.describe()) }
                @if source.origin() == VariableOrigin::Binding { " (binding)" }
            }
        }
    }

    fn render_value(&self, variable: &v1::AppVariable) -> Html {
        let name = &variable.name;
        let source = only_source(variable);
        let value = source.and_then(|source| self.plain.get(&source.store_name)?.get(&source.secret_name));
        let can_override = variable.status() != VariableStatus::Withheld
            && variable.sources.iter().all(|source| source.origin() == VariableOrigin::SharedStore);

        match source.filter(|source| source.origin() == VariableOrigin::OwnStore) {
            Some(own) if self.may_write => {
                let key = format!("{}:{}", shorten_etag(own), own.secret_name);
                render_field(&format!("New value of {name}"), &key, value, "Secret. Type to replace")
            }
            None if self.may_write && can_override => {
                render_field(&format!("Override {name}"), &format!(":{name}"), value, "Secret. Type to override")
            }
            _ => html! {
                @if let Some(value) = value {
                    (variables::render_short(value))
                } @else if source.is_some() {
                    span.faint { "Secret" }
                }
            },
        }
    }
}

fn render_field(label: &str, key: &str, plain: Option<&Vec<u8>>, placeholder: &str) -> Html {
    let Some(value) = plain else { return masked_field(label, &format!("secret:{key}"), placeholder, 1, false) };
    html! {
        div.field {
            // A browser drops a line break that directly follows the start tag.
            textarea name={ "plain:" (key) } rows="1" aria-label=(label) placeholder="Empty" spellcheck="false"
                autocapitalize="off" { "\n" (String::from_utf8_lossy(value)) }
            div.hint { span data-size {} button.small.quiet type="button" data-trim hidden { "Remove it" } }
        }
    }
}

fn render_buttons(name: &str, own: Option<&v1::VariableSource>) -> Html {
    html! {
        @if let Some(own) = own {
            input type="hidden" name={ "delete:" (shorten_etag(own)) ":" (own.secret_name) } value="yes" disabled;
            button.small.quiet type="button" data-delete aria-label={ "Delete " (name) } { "Delete" }
        }
        button.small.quiet type="button" data-undo aria-label={ "Undo the change to " (name) } hidden { "Undo" }
    }
}

/// The script replaces the `#` in each field's name with a number.
fn render_new_row() -> Html {
    html! {
        tr data-new {
            td.main.top {
                input.mono type="text" name="name:#" aria-label="Name of the new variable" placeholder="NAME"
                    spellcheck="false" autocapitalize="off" data-1p-ignore;
            }
            td.editor { (masked_field("Value of the new variable", "value:#", "Value", 1, false)) }
            td.last title="Anyone with a role in the store can read a plain value." {
                (checkbox("Plain", "is_plain:#", "yes", false))
            }
            td.buttons { button.small.quiet type="button" data-undo aria-label="Undo this addition" { "Undo" } }
        }
    }
}
