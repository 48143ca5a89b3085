//! Shows a project's environments side by side.

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt, TryStreamExt, stream};
use maud::{Html, html};
use wire::v1::{self, VariableStatus};

use super::{begin_page, list_allowed, name_of, render_status, review::Editing, url_of};
use crate::{
    problem::Problem,
    request::{PageRequest, PageResult, ROWS, add_query},
    ui::{self, Tone},
};

/// A project's further apps are only linked.
const COLUMNS_MAX: usize = 8;
const CONCURRENT_CALLS: usize = 8;

pub(super) async fn show(request: &PageRequest, project: String, apps: Vec<v1::App>) -> PageResult {
    let comparison = Comparison::fetch(request, apps).await?;
    let names = comparison.list_names();
    let shown: Vec<_> = names.iter().copied().skip(request.row_offset() as usize).take(ROWS as usize).collect();

    let lead = html! { "Variables of the same name may have different values." };
    begin_page(request, project).lead(lead).command(request.command("app list")).show(html! {
        div.card { (comparison.render(request, &shown)) (ui::pager::by_number(request, names.len() as u64)) }
    })
}

/// The variables of a project's apps.
struct Comparison {
    columns: Vec<Column>,
    further_apps: Vec<v1::App>,
}

struct Column {
    app: v1::App,
    variables: BTreeMap<String, v1::AppVariable>,
    /// False if the app has variables that the user may not see.
    is_complete: bool,
    may_edit: bool,
}

impl Comparison {
    async fn fetch(request: &PageRequest, mut apps: Vec<v1::App>) -> Result<Self, Problem> {
        let further_apps = apps.split_off(apps.len().min(COLUMNS_MAX));
        let columns = stream::iter(apps).map(|app| Column::fetch(request, app)).buffered(CONCURRENT_CALLS);
        Ok(Self { columns: columns.try_collect().await?, further_apps })
    }

    /// Lists all names, beginning with those that some app does not get.
    fn list_names(&self) -> Vec<&str> {
        let all = self.columns.iter().flat_map(|column| column.variables.keys().map(String::as_str));
        let mut names = Vec::from_iter(BTreeSet::from_iter(all));
        names.sort_by_cached_key(|name| !self.has_gap(name));
        names
    }

    fn has_gap(&self, name: &str) -> bool {
        let is_passed = |column: &Column| {
            column.variables.get(name).is_some_and(|variable| variable.status() == VariableStatus::Passed)
        };
        !self.columns.iter().all(is_passed)
    }

    /// A name that is a secret anywhere is added as a secret.
    fn is_plain(&self, name: &str) -> bool {
        let variables = self.columns.iter().filter_map(|column| column.variables.get(name));
        variables.flat_map(|variable| &variable.sources).all(|source| source.plain)
    }

    fn render(&self, request: &PageRequest, names: &[&str]) -> Html {
        html! {
            div.scrolls tabindex="0" role="group" aria-label="Environments" {
                table.environments {
                    thead {
                        tr {
                            th scope="col" { "Variable" }
                            @for column in &self.columns { th scope="col" { (column.render_heading(request)) } }
                        }
                    }
                    tbody {
                        @for name in names {
                            tr {
                                td.main { span.name.mono { (name) } }
                                @for column in &self.columns { td { (column.render_cell(request, name, self.is_plain(name))) } }
                            }
                        }
                    }
                }
            }
            @if !self.further_apps.is_empty() {
                div.pager.chips {
                    "Also:"
                    @for app in &self.further_apps { a.chip href=(url_of(request, app)) { (name_of(app)) } }
                }
            }
        }
    }
}

impl Column {
    async fn fetch(request: &PageRequest, app: v1::App) -> Result<Self, Problem> {
        let reply = request.call(v1::ShowAppRequest { consumer: app.consumer.clone() }).await?;
        let may_edit = Editing::choose(&list_allowed(request, &app).await?, reply.is_protected) != Editing::Nothing;
        let variables = reply.variables.into_iter().map(|variable| (variable.name.clone(), variable)).collect();
        Ok(Self { app, variables, is_complete: reply.left_out == 0, may_edit })
    }

    fn render_heading(&self, request: &PageRequest) -> Html {
        let name = name_of(&self.app);
        html! {
            a href=(url_of(request, &self.app)) {
                @if self.app.environment.is_empty() { (name) } @else { (self.app.environment) " " small { (name) } }
            }
        }
    }

    fn render_cell(&self, request: &PageRequest, name: &str, is_plain: bool) -> Html {
        let Some(variable) = self.variables.get(name) else { return self.render_missing(request, name, is_plain) };
        let is_own = variable.sources.iter().all(|source| source.store_name == self.app.store_name);

        html! {
            a.name href=(add_query(&url_of(request, &self.app), &[("search", name)])) {
                @match variable.status() {
                    VariableStatus::Passed => span.faint { @if is_own { "Own" } @else { "Shared" } },
                    status => (render_status(status)),
                }
            }
        }
    }

    fn render_missing(&self, request: &PageRequest, name: &str, is_plain: bool) -> Html {
        let badge = ui::badge(Tone::Warn, if self.is_complete { "Missing" } else { "Missing, or hidden from you" });
        if !self.may_edit {
            return badge;
        }
        let query = [("add", name), ("plain", if is_plain { "yes" } else { "" })];
        html! { a.name href=(add_query(&url_of(request, &self.app), &query)) { (badge) } }
    }
}
