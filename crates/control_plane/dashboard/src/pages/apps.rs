//! Apps: the home page that groups them by project, the page of one app, and the form that creates one.

pub(crate) mod create;
pub(crate) mod deleted;
pub(crate) mod detail;
pub(crate) mod draft;
pub(crate) mod history;
pub(crate) mod home;
mod project;
pub(super) mod review;
mod values;

use maud::{Html, html};
pub(crate) use wire::internal::find_apps_request::By;
use wire::{internal::FindAppsRequest, v1};

use crate::{
    problem::Problem,
    request::{Allowed, PageRequest, encode},
    ui::{
        self, Tone,
        form::input,
        frame::{Page, Section},
    },
};

/// The command template for the inputs that `render_label_fields` renders.
pub(super) const LABELS: &str = "[ --project {project}][ --environment {environment}]";

/// Returns the matching apps that the user may see, without the counts of their variables.
pub(crate) async fn find(request: &PageRequest, by: By) -> Result<Vec<v1::App>, Problem> {
    Ok(request.call(FindAppsRequest { account: request.account_id(), by: Some(by) }).await?.apps)
}

async fn list_allowed(request: &PageRequest, app: &v1::App) -> Result<Allowed, Problem> {
    if app.store_name.is_empty() { Ok(Allowed::default()) } else { request.list_allowed_in(&app.store_id).await }
}

/// Names an app among those of its project: by its environment, if that tells it from the others.
fn label_in_project(app: &v1::App, project: &[v1::App]) -> String {
    let is_unique = project.iter().filter(|other| other.environment == app.environment).count() == 1;
    if is_unique && !app.environment.is_empty() { app.environment.clone() } else { name_of(app) }
}

fn shows_history(request: &PageRequest) -> bool {
    request.query.text("view") == "history"
}

fn render_views(request: &PageRequest) -> Html {
    let is_history = shows_history(request);
    let views = [
        ("Variables", make_url(request, ""), !is_history),
        ("History", make_url(request, "?view=history"), is_history),
    ];
    ui::tabs("Views", &views)
}

pub(crate) fn name_of(app: &v1::App) -> String {
    display::apps::name_app(&app.consumer.clone().unwrap_or_default())
}

pub(crate) fn url_of(request: &PageRequest, app: &v1::App) -> String {
    let consumer = app.consumer.clone().unwrap_or_default();
    request.account_url(&format!("/apps/{}", display::format_consumer(consumer.kind, &encode(&consumer.name))))
}

/// Returns the URL of the current page's app, with `rest` appended.
fn make_url(request: &PageRequest, rest: &str) -> String {
    let part = |name| encode(&request.params.text(name));
    request.account_url(&format!("/apps/{}/{}{rest}", part("kind"), part("name")))
}

pub(crate) fn begin_page(request: &PageRequest, title: impl Into<String>) -> Page<'_> {
    Page::new(request, Section::Apps, title).breadcrumb("Apps", request.account_url("/apps"))
}

pub(super) fn render_label_fields(project: &str, environment: &str) -> Html {
    html! {
        div.pair {
            (input("Project", "project").value(project).placeholder("shop").hint("Optional. Roles can name it."))
            (input("Environment", "environment").value(environment).placeholder("staging")
                .hint("Only its edges can decrypt the values. * stands for all environments."))
        }
    }
}

fn render_status(status: v1::VariableStatus) -> Html {
    let tone = match status {
        v1::VariableStatus::Passed => Tone::Good,
        v1::VariableStatus::Conflict => Tone::Bad,
        v1::VariableStatus::Withheld | v1::VariableStatus::Denied => Tone::Warn,
        v1::VariableStatus::Unspecified => Tone::Plain,
    };
    ui::badge(tone, ui::capitalise(display::apps::name_status(status)))
}
