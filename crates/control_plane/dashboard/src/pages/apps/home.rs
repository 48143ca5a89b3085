//! The home page: what needs attention, and the projects by environment.

use std::collections::BTreeSet;

use axum::response::{IntoResponse, Redirect};
use futures::{StreamExt, TryStreamExt, stream};
use maud::{Html, html};
use runtime::RealClock;
use wire::{
    internal::{ListProjectsReply, ListProjectsRequest, Project},
    v1::{self, ProposalState, RolloutState},
};

use super::{By, deleted, find, name_of, project, url_of};
use crate::{
    listing,
    pages::{proposals, rollouts, stores},
    problem::Problem,
    request::{PageRequest, PageResult, ROWS, add_query},
    ui::{
        self, DAY_MS, Tone,
        frame::{Page, Section},
    },
};

/// The environments with the most apps get a column. The others share one.
const COLUMNS_MAX: usize = 4;
const ATTENTION_ROWS_MAX: usize = 8;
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
    let name = request.query.text("project");
    let apps = if name.is_empty() { Vec::new() } else { find(request, By::Project(name.clone())).await? };
    if !apps.is_empty() {
        return project::show(request, name, apps).await;
    }

    let may_create =
        request.may_in_place::<v1::CreateAppWithValuesRequest>() && request.may_in_place::<v1::WriteSecretsRequest>();
    let create = html! { @if may_create { a.button.primary href=(request.account_url("/new-app")) { "Create app" } } };
    let lead = html! { "An app is one program in one environment, with the variables that it gets." };
    let page = Page::new(request, Section::Apps, "Apps").lead(lead).actions(create);
    let toolbar = listing::render_toolbar(request, "Search apps and variables");
    if listing::shows_deleted(request) {
        let list = deleted::render_list(request).await?;
        return page.command(request.command("app list --deleted")).show(html! { div.card { (toolbar) (list) } });
    }

    let search = request.query.text("search");
    let message = ListProjectsRequest {
        account: request.account_id(),
        search: search.clone(),
        skip: request.row_offset(),
        take: ROWS,
    };
    let (listed, activity, variables) =
        futures::try_join!(request.call(message), Activity::fetch(request), search_variables(request, &search))?;

    let advice = if may_create { "Create one from its .env file." } else { "Ask an Admin to create one." };
    page.command(request.command("app list")).show(html! {
        @if search.is_empty() { (activity.render(request)) }
        div.card.projects {
            (toolbar)
            @if listed.total > 0 {
                (Grid::new(request, &listed, &activity).render())
            } @else if search.is_empty() {
                (ui::empty("No apps yet", advice, html! {}))
            } @else if variables.is_none() {
                (ui::empty("Nothing matches", "Try a shorter part of a name.", html! {}))
            }
            (ui::pager::by_number(request, listed.total))
        }
        (variables.unwrap_or_default())
    })
}

/// Lists the variables whose name or comment has this text, each with its app or shared store.
async fn search_variables(request: &PageRequest, search: &str) -> Result<Option<Html>, Problem> {
    if search.is_empty() {
        return Ok(None);
    }
    let filter = Some(v1::SecretFilter { search: search.to_owned(), unused_for_ms: None });
    let store = Some(request.store_named(""));
    let found = request.call(v1::BrowseSecretsRequest { store, take: ROWS, filter, ..Default::default() }).await?;

    let stores = BTreeSet::from_iter(found.secrets.iter().map(|secret| secret.store_id.clone()));
    let apps = stream::iter(stores).map(|store| find(request, By::Store(store))).buffered(CONCURRENT_CALLS);
    let apps: Vec<_> = apps.try_concat().await?;

    let rows = html! {
        @for secret in &found.secrets {
            @let app = apps.iter().find(|app| app.store_id == secret.store_id);
            @let url = match app {
                Some(app) => add_query(&url_of(request, app), &[("search", &secret.name)]),
                None => request.url_of_secret(&secret.store_name, &secret.name),
            };
            tr {
                td.main { a.name.mono href=(url) { (secret.name) } }
                td.main { (secret.store_name) @if app.is_none() { span.faint { " (shared store)" } } }
                td.wide { (ui::when(secret.modified_ms)) }
            }
        }
    };
    let body = html! {
        (ui::table(&["Variable", "App", "~Changed"], rows))
        @if found.total > ROWS.into() {
            p.pager {
                a href=(add_query(&request.account_url("/search"), &[("search", search)])) { "Show all " (ui::number(found.total)) }
            }
        }
    };
    Ok((found.total > 0).then(|| ui::card("Variables", html! {}, body)))
}

/// What is under way in the account.
struct Activity {
    proposals: Vec<v1::Proposal>,
    /// Those that are running, and those that have failed today without a successor.
    rollouts: Vec<v1::Rollout>,
}

impl Activity {
    async fn fetch(request: &PageRequest) -> Result<Self, Problem> {
        let proposals = request.call(v1::ListProposalsRequest { account: request.account_id() });
        let (listed, mut rollouts) = futures::try_join!(proposals, rollouts::fetch_all(request))?;
        let mut proposals = listed.proposals;
        proposals.retain(|proposal| proposal.state() == ProposalState::Pending && !proposal.outdated);
        proposals.sort_by_key(|proposal| !proposal.may_approve);

        let mut stores = BTreeSet::new();
        rollouts.retain(|rollout| {
            let is_newest = stores.insert(rollout.store_id.clone());
            let is_recent = RealClock::wall_millis().saturating_sub(rollout.ended_ms) < DAY_MS;
            rollout.ended_ms == 0 || is_newest && is_recent && rollout.state() == RolloutState::Failed
        });
        Ok(Self { proposals, rollouts })
    }

    fn render(&self, request: &PageRequest) -> Html {
        let proposals = self.proposals.iter().map(|proposal| {
            let state = if proposal.may_approve { "Waits for you" } else { "Waits for approval" };
            let title = proposal.summary.first().unwrap_or(&proposal.id).clone();
            (proposals::make_url(request, &proposal.id), title, ui::badge(Tone::Warn, state), proposal.created_ms)
        });
        let rollouts = self.rollouts.iter().map(|rollout| {
            let title = format!("rollout of {}", display::rollouts::name_secrets(rollout));
            (rollouts::make_url(request, rollout), title, rollouts::render_state(rollout), rollout.began_ms)
        });

        let total = self.proposals.len() + self.rollouts.len();
        let rows = html! {
            @for (url, title, state, since) in proposals.chain(rollouts).take(ATTENTION_ROWS_MAX) {
                tr {
                    td.main { a.name href=(url) { (ui::user_text(&ui::capitalise(&title))) } }
                    td { (state) }
                    td.wide { (ui::when(since)) }
                }
            }
        };
        let body = html! {
            (ui::table(&["Change", "State", "~Began"], rows))
            @if total > ATTENTION_ROWS_MAX {
                p.pager { "Proposals and Rollouts list " (total - ATTENTION_ROWS_MAX) " more." }
            }
        };
        html! { @if total > 0 { (ui::card("Needs attention", html! {}, body)) } }
    }

    fn render_badges(&self, app: &v1::App) -> Html {
        let rollouts = || self.rollouts.iter().filter(|rollout| rollout.store_id == app.store_id);
        let proposals = self.proposals.iter().filter(|proposal| proposal.store == app.store_name).count();
        html! {
            @if rollouts().any(|rollout| rollout.ended_ms == 0) { (ui::badge(Tone::Plain, "Rolling out")) }
            @if rollouts().any(|rollout| rollout.ended_ms > 0) { (ui::badge(Tone::Bad, "Rolled back")) }
            @if proposals > 0 { (ui::badge(Tone::Warn, format!("{proposals} to approve"))) }
        }
    }
}

/// The table that has a row for each project, or app without one.
struct Grid<'a> {
    request: &'a PageRequest,
    projects: &'a [Project],
    activity: &'a Activity,
    columns: Vec<&'a str>,
}

impl<'a> Grid<'a> {
    fn new(request: &'a PageRequest, listed: &'a ListProjectsReply, activity: &'a Activity) -> Self {
        let apps = listed.projects.iter().flat_map(|project| &project.apps);
        let mut most_used = Vec::from_iter(listed.environments.iter().map(String::as_str));
        most_used
            .sort_by_cached_key(|name| std::cmp::Reverse(apps.clone().filter(|app| app.environment == *name).count()));
        most_used.truncate(COLUMNS_MAX);

        let columns = listed.environments.iter().map(String::as_str).filter(|name| most_used.contains(name)).collect();
        Self { request, projects: &listed.projects, activity, columns }
    }

    fn render(&self) -> Html {
        let is_elsewhere = |app: &v1::App| !self.columns.contains(&app.environment.as_str());
        let has_others = self.projects.iter().flat_map(|project| &project.apps).any(is_elsewhere);
        let others = has_others.then_some(if self.columns.is_empty() { "Apps" } else { "Other" });
        let headings = [&["Project"][..], &self.columns, others.as_slice(), &[""]].concat();

        let rows = html! {
            @for project in self.projects.iter().filter(|project| !project.apps.is_empty()) {
                @let first = &project.apps[0];
                @let title = if first.project.is_empty() { name_of(first) } else { first.project.clone() };
                @let comparison = add_query(&self.request.account_url("/apps"), &[("project", &title)]);
                tr {
                    td.main.top {
                        a.name href=(url_of(self.request, first)) { (title) }
                        @if project.total > project.apps.len() as u64 { small { (ui::count(project.total, "app")) } }
                    }
                    @for column in &self.columns {
                        td { (self.render_cell(project, Some(column), &comparison, |app| app.environment == *column)) }
                    }
                    @if has_others { td { (self.render_cell(project, None, &comparison, is_elsewhere)) } }
                    td.buttons {
                        @if project.apps.len() > 1 {
                            a.button.small.quiet href=(comparison) aria-label={ "Compare " (title) } { "Compare" }
                        }
                    }
                }
            }
        };
        ui::table(&headings, rows)
    }

    fn render_cell(
        &self,
        project: &Project,
        environment: Option<&str>,
        comparison: &str,
        belongs: impl Fn(&v1::App) -> bool,
    ) -> Html {
        let apps = Vec::from_iter(project.apps.iter().zip(&project.missing).filter(|(app, _)| belongs(app)));
        let is_obvious = apps.len() == 1 && (environment.is_some() || project.apps.len() == 1);
        html! {
            @for (app, missing) in &apps {
                div.app-cell {
                    @if let Some(environment) = environment { span.narrow.faint { (environment) } }
                    a href=(url_of(self.request, app)) title=(name_of(app)) {
                        @if is_obvious { (ui::count(app.passed.into(), "variable")) } @else { (name_of(app)) }
                    }
                    @if app.store_name.is_empty() {
                        (ui::badge(Tone::Bad, "Store deleted"))
                    } @else {
                        @if **missing > 0 { a.name href=(comparison) { (ui::badge(Tone::Warn, format!("{missing} missing"))) } }
                        @if app.not_passed > 0 { (ui::badge(Tone::Warn, format!("{} not passed", app.not_passed))) }
                        (self.activity.render_badges(app))
                    }
                }
            }
        }
    }
}
