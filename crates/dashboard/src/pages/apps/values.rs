//! The table of an app's variables. It is also a form that saves several values as one change to the app's store.
//!
//! | field | content |
//! |---|---|
//! | `secret:ID:VERSION:NAME` | a new value, or nothing to keep the value |
//! | `plain:ID:VERSION:NAME` | a plain value, which is saved if it differs from the field `old:ID` |
//! | `override:NAME` | the app's own value for a shared variable, or nothing |

use std::collections::BTreeMap;

use display::apps::{can_be_allowed, explain_status};
use maud::{Markup, html};
use wire::{
    rpc::Rpc,
    v1::{self, VariableOrigin, VariableStatus},
};

use super::{make_url, name_of, render_status};
use crate::{
    fields::Fields,
    pages::variables,
    problem::Problem,
    request::{PageRequest, PageResult, ROWS, encode, finish},
    ui::{
        self, Tone,
        form::{Form, submit},
        value::{check_is_readable, masked_field, render_override},
    },
};

/// The plain values on a page, by store and then by name.
type PlainValues = BTreeMap<String, BTreeMap<String, Vec<u8>>>;

struct Table<'a> {
    request: &'a PageRequest,
    app: &'a v1::App,
    plain: PlainValues,
    may_write: bool,
}

pub(super) async fn render_card(
    request: &PageRequest,
    app: &v1::App,
    all: &[v1::AppVariable],
) -> Result<Markup, Problem> {
    let shown: Vec<_> = all.iter().skip(request.row_offset() as usize).take(ROWS as usize).collect();
    let (plain, may_write) = futures::try_join!(fetch_plain(request, &shown), may_write(request, app))?;
    let table = Table { request, app, plain, may_write };

    let store_url = |rest| request.account_url(&format!("/stores/{}{rest}", encode(&app.store_name)));
    let actions = html! {
        @if may_write {
            a.button.small href=(store_url("/import")) { "Import" }
            a.button.small href=(store_url("/new")) { "Add variable" }
        }
    };
    let body = html! {
        @if all.is_empty() {
            (ui::empty("No variables", "A program that starts now gets none.", html! {}))
        } @else {
            (table.render(&shown))
        }
        (ui::pager::by_number(request, all.len() as u64))
    };

    Ok(html! {
        @for variable in all.iter().filter(|variable| variable.status() != VariableStatus::Passed).take(ROWS as usize) {
            (render_problem(request, app, variable))
        }
        (ui::card("Variables", actions, body))
    })
}

async fn may_write(request: &PageRequest, app: &v1::App) -> Result<bool, Problem> {
    if app.store_name.is_empty() {
        return Ok(false);
    }

    let allowed = request.call(v1::ListAllowedRequest { account: request.account_id(), store: app.store_id.clone() });
    Ok(allowed.await?.operations.iter().any(|operation| operation == v1::SetValuesRequest::OPERATION))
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
        plain.insert(store.to_owned(), variables::fetch(request, store, ids).await?);
    }
    Ok(plain)
}

fn only_source(variable: &v1::AppVariable) -> Option<&v1::VariableSource> {
    match &variable.sources[..] {
        [source] => Some(source),
        _ => None,
    }
}

fn render_problem(request: &PageRequest, app: &v1::App, variable: &v1::AppVariable) -> Markup {
    let tone = if variable.status() == VariableStatus::Conflict { Tone::Bad } else { Tone::Warn };
    let explanation = explain_status(&name_of(app), variable).unwrap_or_default();
    let allow = Form::new(make_url(request, "/allow"), "").with("variable", &variable.name);

    let body = html! {
        div.notice {
            p { (ui::with_code(&explanation)) "." }
            @if can_be_allowed(variable) && request.may_within::<v1::ChangeAppRequest>() {
                (allow.bare(html! { button.small aria-label={ "Allow " (variable.name) } { "Allow" } }))
            }
        }
    };
    ui::callout(tone, body)
}

impl Table<'_> {
    fn render(&self, shown: &[&v1::AppVariable]) -> Markup {
        let rows = html! {
            @for variable in shown {
                tr data-variable=(variable.name) {
                    td.main.top {
                        span.name.mono { (variable.name) }
                        @if variable.status() != VariableStatus::Passed { (render_status(variable.status())) }
                    }
                    td.main {
                        span data-sources { (self.link_sources(&variable.sources)) }
                        @if variable.sources.iter().all(|source| source.origin() == VariableOrigin::Binding) {
                            span.faint { " (binding)" }
                        }
                        @if !variable.hidden.is_empty() { small { "Hides " (self.link_sources(&variable.hidden)) } }
                    }
                    td.editor { (self.render_value(variable)) }
                }
            }
        };
        let table = ui::table(&["Variable", "Source", "Value"], rows);
        if !self.may_write {
            return table;
        }

        let form = Form::new(self.request.other_url_with(&make_url(self.request, "/values"), &[]), "");
        form.with("store", &self.app.store_id).wrap(&html! {
            (table)
            footer {
                (render_override())
                div.outcome {}
                div.actions { (submit("Save changes")) span.hint { "All changed values are saved together." } }
            }
        })
    }

    fn link_sources(&self, sources: &[v1::VariableSource]) -> Markup {
        html! {
            @for (index, source) in sources.iter().enumerate() {
                @if index > 0 { ", " }
                @if source.secret_id.is_empty() {
                    (source.describe())
                } @else {
                    a href=(self.request.url_of_secret(&source.store_name, &source.secret_name)) { (source.describe()) }
                }
            }
        }
    }

    fn render_value(&self, variable: &v1::AppVariable) -> Markup {
        let name = &variable.name;
        let source = only_source(variable);
        let value = source.and_then(|source| self.plain.get(&source.store_name)?.get(&source.secret_name));

        if let Some(source) = source
            && source.origin() == VariableOrigin::OwnStore
            && self.may_write
        {
            return render_editor(name, source, value);
        }

        let can_override = self.may_write
            && variable.status() != VariableStatus::Withheld
            && variable.sources.iter().all(|source| source.origin() == VariableOrigin::SharedStore);
        html! {
            @if let Some(value) = value {
                (variables::render_short(value))
            } @else if !can_override && source.is_some() {
                span.faint { "Secret" }
            }
            @if can_override {
                (masked_field(&format!("Override {name}"), &format!("override:{name}"), "Override for this app", 1, false))
            }
        }
    }
}

fn render_editor(name: &str, source: &v1::VariableSource, plain: Option<&Vec<u8>>) -> Markup {
    let key = format!("{}:{}:{}", source.secret_id, source.version, source.secret_name);
    let label = format!("New value of {name}");
    let Some(value) = plain else { return masked_field(&label, &format!("secret:{key}"), "Unchanged", 1, false) };

    let text = String::from_utf8_lossy(value);
    html! {
        div.field {
            // A browser drops a line break that directly follows the start tag.
            textarea name={ "plain:" (key) } rows="1" aria-label=(label) placeholder="Empty" spellcheck="false"
                autocapitalize="off" { "\n" (text) }
            input type="hidden" name={ "old:" (source.secret_id) } value=(text);
        }
    }
}

/// The values that a user has changed.
#[derive(Default)]
struct Edits {
    values: Vec<v1::NewValue>,
    create: Vec<v1::NewSecret>,
    plain: Vec<String>,
}

impl Edits {
    fn read(form: &Fields) -> Result<Self, Problem> {
        let mut edits = Self::default();
        for field in form.names() {
            match field.split(':').collect::<Vec<_>>()[..] {
                ["secret", id, version, name] if form.has(field) => edits.replace(form, field, id, version, name)?,
                ["plain", id, version, name] if form.lines(field) != form.lines(&format!("old:{id}")) => {
                    edits.replace(form, field, id, version, name)?;
                    edits.plain.push(name.to_owned());
                }
                ["override", name] if form.has(field) => {
                    let value = read_value(form, field, name)?;
                    edits.create.push(v1::NewSecret { name: name.to_owned(), value, ..Default::default() });
                }
                _ => {}
            }
        }
        Ok(edits)
    }

    fn replace(&mut self, form: &Fields, field: &str, id: &str, version: &str, name: &str) -> Result<(), Problem> {
        let version = version.parse().map_err(|_| Problem::invalid("", "The form data is invalid."))?;
        self.values.push(v1::NewValue {
            secret: id.to_owned(),
            value: read_value(form, field, name)?,
            expect_version: Some(version),
            allow_empty: true,
            ..Default::default()
        });
        Ok(())
    }
}

fn read_value(form: &Fields, field: &str, name: &str) -> Result<Vec<u8>, Problem> {
    let value = form.lines(field);
    check_is_readable(form, &value).map_err(|problem| problem.after(&format!("{}:", types::escape_invisible(name))))?;
    Ok(value)
}

pub(crate) async fn save(request: &PageRequest) -> PageResult {
    let Edits { values, create, plain } = Edits::read(&request.form)?;
    if values.is_empty() && create.is_empty() {
        return Err(Problem::invalid("", "No value was changed."));
    }

    let message = v1::SetValuesRequest {
        store: Some(request.store_named(&request.form.text("store"))),
        values,
        create,
        request_id: request.form.request_id(),
        ..Default::default()
    };
    let written = if plain.is_empty() {
        request.api.call(message).await
    } else {
        request.api.call(message.with_plain(plain)).await
    };

    let reply = written.map_err(|error| {
        if error.reason.ends_with("version_not_expected") {
            Problem::from(error).after("Nothing was saved, because a value has changed since you opened this page.")
        } else {
            Problem::from(error)
        }
    })?;
    let notice = if reply.rollout.is_some() { "staged" } else { "saved" };
    finish(&request.other_url_with(&make_url(request, ""), &[]), notice, reply.receipt)
}
