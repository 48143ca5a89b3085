//! The home page: each project's environments side by side, and then the apps without a project.

use std::collections::{BTreeMap, BTreeSet};

use axum::response::{IntoResponse, Redirect};
use futures::{StreamExt, TryStreamExt, stream};
use maud::{Markup, html};
use wire::v1::{self, VariableStatus};

use super::{begin_page, fetch_all, name_of, render_status, url_of};
use crate::{
    pages::stores,
    problem::Problem,
    request::{PageRequest, PageResult, ROWS, add_query, encode},
    ui::{
        self, Tone,
        frame::{Page, Section},
    },
};

/// The home page shows this many names of a project. The project's own page shows all.
const NAMES_SHOWN: usize = 12;
/// A project's further apps are only linked.
const COLUMNS_MAX: usize = 8;
const CONCURRENT_CALLS: usize = 8;

/// The usual order of environments, by how their names begin. Other names come before `prod`.
const STAGES: [&str; 5] = ["local", "dev", "test", "qa", "stag"];

/// Redirects to the account's apps, or to its secrets if it has no app.
pub(crate) async fn open(request: &PageRequest) -> PageResult {
    if fetch_all(request).await?.is_empty() {
        return stores::open(request).await;
    }
    Ok(Redirect::to(&request.account_url("/apps")).into_response())
}

pub(crate) async fn show(request: &PageRequest) -> PageResult {
    let mut projects = group_by_project(fetch_all(request).await?);
    let others = projects.remove("").unwrap_or_default();
    if let Some((project, apps)) = projects.remove_entry(&request.query.text("project")) {
        return show_project(request, project, apps).await;
    }

    // A project counts as one row of the list, and the projects come first.
    let total = projects.len() + others.len();
    let offset = request.row_offset() as usize;
    let others = others.into_iter().skip(offset.saturating_sub(projects.len()));
    let mut cards = Vec::new();
    for (project, apps) in projects.into_iter().skip(offset).take(ROWS as usize) {
        cards.push(render_summary(request, &project, &Comparison::fetch(request, apps).await?));
    }
    let others: Vec<_> = others.take(ROWS as usize - cards.len()).collect();

    let may_create = request.may::<v1::CreateAppRequest>() && request.may::<v1::SetValuesRequest>();
    let create = html! { @if may_create { a.button.primary href=(request.account_url("/new-app")) { "Create app" } } };
    let advice = if may_create { "Create one from its .env file." } else { "Ask an Admin to create one." };

    let lead = html! { "An app is one program in one environment, with the variables that it gets." };
    let page = Page::new(request, Section::Apps, "Apps").lead(lead).actions(create);
    page.command(request.command("app list")).show(html! {
        @if total == 0 { div.card { (ui::empty("No apps yet", advice, html! {})) } }
        @for card in cards { (card) }
        @if !others.is_empty() { (ui::card("Without a project", html! {}, render_list(request, &others))) }
        @if total > ROWS as usize { div.card { (ui::pager::by_number(request, total as u64)) } }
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

fn group_by_project(mut apps: Vec<v1::App>) -> BTreeMap<String, Vec<v1::App>> {
    apps.sort_by_cached_key(|app| if app.project.is_empty() { 0 } else { rank_environment(&app.environment) });

    let mut projects: BTreeMap<String, Vec<v1::App>> = BTreeMap::new();
    for app in apps {
        projects.entry(app.project.clone()).or_default().push(app);
    }
    projects
}

fn rank_environment(name: &str) -> usize {
    let name = name.to_ascii_lowercase();
    if name.starts_with("prod") {
        return STAGES.len() + 1;
    }
    STAGES.iter().position(|stage| name.starts_with(stage)).unwrap_or(STAGES.len())
}

fn render_summary(request: &PageRequest, project: &str, comparison: &Comparison) -> Markup {
    let names = comparison.list_names();
    let gaps = names.iter().filter(|name| comparison.has_gap(name)).count();
    let status = html! {
        @if gaps > 0 { (ui::badge(Tone::Warn, format!("{} not everywhere", ui::count(gaps as u64, "name")))) }
    };

    let body = html! {
        (comparison.render(request, &names[..names.len().min(NAMES_SHOWN)]))
        @if names.len() > NAMES_SHOWN {
            div.pager {
                a href=(add_query(&request.account_url("/apps"), &[("project", project)])) {
                    "Show all " (ui::count(names.len() as u64, "name"))
                }
            }
        }
    };
    ui::card(project, status, body)
}

fn render_list(request: &PageRequest, apps: &[v1::App]) -> Markup {
    let rows = html! {
        @for app in apps {
            tr {
                td.main { a.name href=(url_of(request, app)) { (name_of(app)) } }
                td.wide { (app.environment) }
                td { (ui::number(app.passed.into())) }
                td {
                    @if app.store_name.is_empty() {
                        (ui::badge(Tone::Bad, "Store deleted"))
                    } @else if app.not_passed > 0 {
                        (ui::badge(Tone::Warn, format!("{} not passed", app.not_passed)))
                    } @else {
                        (ui::badge(Tone::Good, "Complete"))
                    }
                }
            }
        }
    };
    ui::table(&["App", "~Environment", "Variables", "Status"], rows)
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

    fn render(&self, request: &PageRequest, names: &[&str]) -> Markup {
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

    fn render_heading(&self, request: &PageRequest) -> Markup {
        let name = name_of(&self.app);
        html! {
            a href=(url_of(request, &self.app)) {
                @if self.app.environment.is_empty() { (name) } @else { (self.app.environment) " " small { (name) } }
            }
        }
    }

    fn render_cell(&self, request: &PageRequest, name: &str) -> Markup {
        let Some(variable) = self.variables.get(name) else { return self.render_missing(request, name) };
        let is_own = variable.sources.iter().all(|source| source.store_name == self.app.store_name);

        match variable.status() {
            VariableStatus::Passed if is_own => ui::badge(Tone::Good, "Set"),
            VariableStatus::Passed => ui::badge(Tone::Good, "Shared"),
            status => html! { a.name href=(url_of(request, &self.app)) { (render_status(status)) } },
        }
    }

    fn render_missing(&self, request: &PageRequest, name: &str) -> Markup {
        if !self.is_complete {
            return ui::badge(Tone::Plain, "Not visible");
        }

        let badge = ui::badge(Tone::Warn, "Missing");
        if self.app.store_name.is_empty() || !request.may_within::<v1::CreateSecretsRequest>() {
            return badge;
        }
        let create = request.account_url(&format!("/stores/{}/new", encode(&self.app.store_name)));
        html! { a.name href=(add_query(&create, &[("name", name)])) { (badge) } }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn environments_are_ordered_from_development_to_production() {
        let mut names = ["Production", "eu", "staging", "dev"];
        names.sort_by_key(|name| rank_environment(name));
        assert_eq!(names, ["dev", "staging", "eu", "Production"]);
    }
}
