//! The home page, which lists the projects, and the page that shows one project's environments side by side.

use std::collections::{BTreeMap, BTreeSet};

use axum::response::{IntoResponse, Redirect};
use futures::{StreamExt, TryStreamExt, stream};
use maud::{Html, html};
use wire::{
    internal::{ListProjectsRequest, Project},
    v1::{self, VariableStatus},
};

use super::{By, begin_page, find, label_in_project, name_of, render_status, url_of};
use crate::{
    pages::stores,
    problem::Problem,
    request::{PageRequest, PageResult, ROWS, add_query},
    ui::{
        self, Tone,
        frame::{Page, Section},
    },
};

/// A project's further apps are only linked.
const COLUMNS_MAX: usize = 8;
const CONCURRENT_CALLS: usize = 8;

/// Redirects to the account's apps, or to its secrets if it has no app.
pub(crate) async fn open(request: &PageRequest) -> PageResult {
    let count = ListProjectsRequest { account: request.account_id(), ..Default::default() };
    if request.call(count).await?.total == 0 {
        return stores::open(request).await;
    }
    Ok(Redirect::to(&request.account_url("/apps")).into_response())
}

pub(crate) async fn show(request: &PageRequest) -> PageResult {
    let project = request.query.text("project");
    let apps = if project.is_empty() { Vec::new() } else { find(request, By::Project(project.clone())).await? };
    if !apps.is_empty() {
        return show_project(request, project, apps).await;
    }

    let search = request.query.text("search");
    let is_search = !search.is_empty();
    let page = ListProjectsRequest { account: request.account_id(), search, skip: request.row_offset(), take: ROWS };
    let listed = request.call(page).await?;
    let rows = html! { @for project in &listed.projects { (render_row(request, project)) } };

    let may_create =
        request.may_in_place::<v1::CreateAppWithValuesRequest>() && request.may_in_place::<v1::WriteSecretsRequest>();
    let advice = if may_create { "Create one from its .env file." } else { "Ask an Admin to create one." };
    let actions = html! {
        form.search role="search" action=(request.path) autocomplete="off" {
            input type="search" name="search" value=(request.query.text("search")) placeholder="Search projects and apps"
                aria-label="Search projects and apps";
        }
        @if may_create { a.button.primary href=(request.account_url("/new-app")) { "Create app" } }
    };

    let lead = html! { "An app is one program in one environment, with the variables that it gets." };
    let page = Page::new(request, Section::Apps, "Apps").lead(lead).actions(actions);
    page.command(request.command("app list")).show(html! {
        div.card.projects {
            @if listed.total == 0 && !is_search {
                (ui::empty("No apps yet", advice, html! {}))
            } @else if listed.total == 0 {
                (ui::empty("Nothing matches", "Try a shorter part of a name.", html! {}))
            } @else {
                (ui::table(&["Project", "Environments", "~Variables", ""], rows))
            }
            (ui::pager::by_number(request, listed.total))
        }
    })
}

async fn show_project(request: &PageRequest, project: String, apps: Vec<v1::App>) -> PageResult {
    let comparison = Comparison::fetch(request, apps).await?;
    let names = comparison.list_names();
    let shown: Vec<_> = names.iter().copied().skip(request.row_offset() as usize).take(ROWS as usize).collect();

    let lead = html! { "Variables of the same name may have different values." };
    begin_page(request, project).lead(lead).command(request.command("app list")).show(html! {
        div.card { (comparison.render(request, &shown)) (ui::pager::by_number(request, names.len() as u64)) }
    })
}

/// Renders a project, or an app that has none.
fn render_row(request: &PageRequest, project: &Project) -> Html {
    let apps = &project.apps;
    let further = project.total - apps.len() as u64;
    let Some(first) = apps.first() else { return Html::default() };
    let title = if first.project.is_empty() { name_of(first) } else { first.project.clone() };
    let counts = || apps.iter().map(|app| u64::from(app.passed));
    let [least, most] = [counts().min(), counts().max()].map(Option::unwrap_or_default);

    html! {
        tr {
            td.main.top { a.name href=(url_of(request, first)) { (title) } }
            td {
                span.chips {
                    @for app in apps { (render_environment(request, app, apps)) }
                    @if further > 0 { span.faint { "and " (further) " more" } }
                }
            }
            td.wide.faint { (ui::number(least)) @if most > least { " to " (ui::number(most)) } }
            td.buttons {
                @if apps.len() > 1 {
                    a.button.small.quiet href=(add_query(&request.account_url("/apps"), &[("project", &title)]))
                        aria-label={ "Compare " (title) } { "Compare" }
                }
            }
        }
    }
}

fn render_environment(request: &PageRequest, app: &v1::App, project: &[v1::App]) -> Html {
    html! {
        @if !app.project.is_empty() || !app.environment.is_empty() {
            a.chip href=(url_of(request, app)) title=(name_of(app)) { (label_in_project(app, project)) }
        }
        @if app.store_name.is_empty() {
            (ui::badge(Tone::Bad, "Store deleted"))
        } @else if app.not_passed > 0 {
            (ui::badge(Tone::Warn, format!("{} not passed", app.not_passed)))
        }
    }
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
        self.columns.iter().any(|column| match column.variables.get(name) {
            Some(variable) => variable.status() != VariableStatus::Passed,
            None => column.is_complete,
        })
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
                                @for column in &self.columns { td { (column.render_cell(request, name)) } }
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
        let variables = reply.variables.into_iter().map(|variable| (variable.name.clone(), variable)).collect();
        Ok(Self { app, variables, is_complete: reply.left_out == 0 })
    }

    fn render_heading(&self, request: &PageRequest) -> Html {
        let name = name_of(&self.app);
        html! {
            a href=(url_of(request, &self.app)) {
                @if self.app.environment.is_empty() { (name) } @else { (self.app.environment) " " small { (name) } }
            }
        }
    }

    fn render_cell(&self, request: &PageRequest, name: &str) -> Html {
        let Some(variable) = self.variables.get(name) else { return self.render_missing(request, name) };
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

    fn render_missing(&self, request: &PageRequest, name: &str) -> Html {
        if !self.is_complete {
            return ui::badge(Tone::Plain, "Not visible");
        }

        let badge = ui::badge(Tone::Warn, "Missing");
        if self.app.store_name.is_empty() || !request.may_within::<v1::WriteSecretsRequest>() {
            return badge;
        }
        html! { a.name href=(add_query(&url_of(request, &self.app), &[("add", name)])) { (badge) } }
    }
}
