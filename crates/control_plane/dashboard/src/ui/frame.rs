//! The frame around a page: navigation, heading, and the notice about the last change.

use axum::response::{self, IntoResponse, Response};
use maud::{DOCTYPE, Html, html};
use wire::v1;

use super::{Tone, callout, form::Form, icon, user_text};
use crate::{
    pages::apps,
    problem::Problem,
    request::{PageRequest, PageResult, encode},
};

/// The confirmation messages shown after a write. The URL selects one by key, so a crafted link cannot display
/// arbitrary text.
const NOTICES: &[(&str, &str)] = &[
    ("account-created", "Account created."),
    ("store-created", "Store created."),
    ("store-deleted", "Store deleted."),
    ("created", "Secret saved. Its value will not be shown again."),
    ("value", "New value saved. It will not be shown again."),
    ("staged", "Saved, with a rollout in stages."),
    ("pause", "You have paused the rollout."),
    ("resume", "You have resumed the rollout."),
    ("promote", "You have promoted the rollout."),
    ("abort", "You have aborted the rollout."),
    ("retry", "You have started the rollout again."),
    ("created-for-binding", "Secret saved, and selected below. Add the binding next."),
    ("app-restored", "App restored. Its tokens and issuer rules were not, so create those again."),
    ("store-restored", "Store restored."),
    (
        "app-restored-partly",
        "Only a part of the app is restored. Its tokens and issuer rules were not, so create those again.",
    ),
    ("store-restored-partly", "Only a part of the store is restored."),
    ("offboarded", "Their own access is removed."),
    ("offboarded-partly", "Only a part of their access is removed."),
    ("variable", "Variable saved."),
    ("app-created", "App created. Run it with the commands below."),
    ("app-deleted", "App deleted."),
    ("name-allowed", "Name allowed. Changing its value now also needs the role Deployer."),
    ("copied", "Secrets copied."),
    ("copied-some", "Copied, except the names that the target already had or the source lacks."),
    ("deleted-several", "Secrets deleted."),
    ("saved", "Changes saved."),
    ("duplicated", "Secret duplicated."),
    ("rolled-back", "Rolled back."),
    ("deleted", "Secret deleted."),
    ("restored", "Secret restored with its versions and bindings."),
    ("destroyed", "Permanently destroyed."),
    ("imported", "Secrets imported."),
    ("service-created", "Service created. Bind a secret to it next."),
    ("service-deleted", "Service deleted."),
    ("bound", "Binding added."),
    ("unbound", "Binding removed."),
    ("deployed", "Deployment created."),
    ("version-saved", "Version saved. It receives no traffic until you deploy it."),
    ("granted", "Role granted."),
    ("member-created", "Member created with this role. It has no token yet."),
    ("role-revoked", "Role removed."),
    ("member-deleted", "Member deleted and its tokens revoked."),
    ("revoked", "Token revoked."),
    ("issuer-created", "Issuer saved. Its rules determine what its JWTs can access."),
    ("issuer-deleted", "Issuer deleted, along with its rules and logins."),
    (
        "scope-unlisted",
        "Issuer saved, but the provider does not list one of its scopes. If sign-in fails, replace the issuer \
         without it.",
    ),
    ("proposed", "Proposal saved. Nothing changes until it is approved."),
    ("proposal-applied", "Approved, and applied."),
    ("proposal-staged", "Approved. Its values are rolled out in stages: see Rollouts."),
    ("proposal-approved", "Your approval is saved."),
    ("proposal-rejected", "Proposal rejected. Nothing was changed."),
    ("rule-created", "Rule added."),
    ("rule-deleted", "Rule deleted."),
];

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Section {
    Apps,
    Secrets,
    Services,
    Rollouts,
    Proposals,
    Fleet,
    Audit,
    Access,
    None,
}

struct Breadcrumb {
    label: String,
    url: String,
}

pub(crate) struct Page<'a> {
    request: &'a PageRequest,
    section: Section,
    title: String,
    breadcrumbs: Vec<Breadcrumb>,
    lead: Option<Html>,
    actions: Html,
    command: String,
}

impl<'a> Page<'a> {
    pub(crate) fn new(request: &'a PageRequest, section: Section, title: impl Into<String>) -> Self {
        Self {
            request,
            section,
            title: title.into(),
            breadcrumbs: Vec::new(),
            lead: None,
            actions: Html::default(),
            command: String::new(),
        }
    }

    /// Begins a page whose breadcrumbs lead to the store named in the URL.
    pub(crate) fn in_store(request: &'a PageRequest, title: impl Into<String>) -> Self {
        Self::new(request, Section::Secrets, title)
            .breadcrumb("Stores", request.account_url("/stores"))
            .breadcrumb(request.store().store, request.store_url(""))
    }

    /// Like [`Self::in_store`], but leads to the app if the store has one.
    pub(crate) fn in_app_or_store(request: &'a PageRequest, title: impl Into<String>) -> Self {
        match &request.app {
            Some(app) => apps::begin_page(request, title).breadcrumb(apps::name_of(app), apps::url_of(request, app)),
            None => Self::in_store(request, title),
        }
    }

    pub(crate) fn breadcrumb(mut self, label: impl Into<String>, url: String) -> Self {
        self.breadcrumbs.push(Breadcrumb { label: label.into(), url });
        self
    }

    /// Sets the line below the heading.
    pub(crate) fn lead(self, lead: Html) -> Self {
        let lead = Some(lead).filter(|lead| !lead.clone().into_string().is_empty());
        Self { lead, ..self }
    }

    pub(crate) fn actions(self, actions: Html) -> Self {
        Self { actions, ..self }
    }

    /// Sets the page's CLI equivalent.
    pub(crate) fn command(self, command: String) -> Self {
        Self { command, ..self }
    }

    pub(crate) fn show(self, body: Html) -> PageResult {
        Ok(self.render(&body).into_response())
    }

    fn render(&self, body: &Html) -> response::Html<String> {
        let page = html! {
            a.skip href="#main" { "Skip to the content" }
            (self.render_sidebar())
            main #main {
                @if !self.breadcrumbs.is_empty() {
                    nav.trail aria-label="Breadcrumb" {
                        @for crumb in &self.breadcrumbs { a href=(crumb.url) { (crumb.label) } }
                    }
                }
                div.heading {
                    div { h1 { (self.title) } @if let Some(lead) = &self.lead { div.lead { (lead) } } }
                    div.actions { (self.actions) }
                }
                (render_notice(self.request))
                (body)
                @if !self.command.is_empty() { (super::command(&self.command)) }
            }
        };
        document(&self.title, "app", &page)
    }

    fn render_sidebar(&self) -> Html {
        let request = self.request;
        let access = if request.may_anywhere::<v1::ListMembersRequest>() { "/members" } else { "/quota" };
        let links = [
            (Section::Apps, "Apps", "/apps", request.may_anywhere::<v1::ListAppsRequest>()),
            (Section::Secrets, "Secrets", "/secrets", request.may_anywhere::<v1::ListStoresRequest>()),
            (Section::Services, "Services", "/services", request.may_anywhere::<v1::ListConsumersRequest>()),
            (Section::Rollouts, "Rollouts", "/rollouts", request.may_anywhere::<v1::ListRolloutsRequest>()),
            (Section::Proposals, "Proposals", "/proposals", request.may_anywhere::<v1::ListProposalsRequest>()),
            (Section::Fleet, "Fleet", "/fleet", request.may_anywhere::<v1::ListFleetRequest>()),
            (Section::Audit, "Audit", "/audit", request.may_anywhere::<v1::ListAuditRequest>()),
            (Section::Access, "Access", access, request.may_anywhere::<v1::ShowQuotaRequest>()),
        ];

        let is_offered =
            |path: &str, is_allowed: bool| is_allowed && (path != "/quota" || request.sees_whole_account());
        // Link to the account in this page's URL. The account cookie is less reliable, because another tab may have
        // changed it.
        let find_url = |path: &str| match path {
            "/apps" | "/secrets" | "/services" | "/rollouts" | "/quota" if request.account.is_some() => {
                request.account_url(path)
            }
            _ => request.url(path),
        };

        html! {
            header.sidebar {
                a.brand href=(request.url("/")) { (brand()) }
                a.account href=(request.url("/accounts")) {
                    span {
                        small { "Account" } " "
                        (user_text(request.account.as_ref().map_or("All accounts", |account| &account.name)))
                    }
                    (icon("switch"))
                }
                nav aria-label="Sections" {
                    @for (section, label, path, _) in
                        links.iter().filter(|(.., path, is_allowed)| is_offered(path, *is_allowed))
                    {
                        a href=(find_url(path)) aria-current=[(*section == self.section).then_some("page")] {
                            (icon(label))
                            (label)
                        }
                    }
                }
                div.visitor {
                    span {
                        (super::principal(&request.who.name)) " "
                        small { (request.who.roles.join(", ")) @if request.who.permission == "read" { ", read only" } }
                    }
                    (Form::new(request.url("/sign-out"), "").bare(html! { button.small.quiet { "Sign out" } }))
                }
            }
        }
    }
}

fn render_notice(request: &PageRequest) -> Html {
    let done = request.query.text("done");
    let Some((_, text)) = NOTICES.iter().find(|(key, _)| *key == done) else { return Html::default() };

    let body = html! {
        div.notice role="status" {
            p { (text) }
            @if let Ok(position) = request.query.text("at").parse::<types::Position>() {
                div.live data-poll=(request.live_url(position, Some(request.store()))) {}
            }
            @if let Some(undo) = make_undo_form(request, &done) { (undo.bare(html! { button.small { "Undo" } })) }
            @if done == "deleted-several" { a.button.small href=(request.store_url("?view=deleted")) { "Show deleted secrets" } }
        }
    };
    callout(if done.ends_with("-partly") { Tone::Bad } else { Tone::Good }, body)
}

/// The query's `undo` names what the notice `done` reports as deleted.
fn make_undo_form(request: &PageRequest, done: &str) -> Option<Form> {
    let deleted = display::non_empty(request.query.text("undo"))?;
    match done {
        "deleted" if request.may::<v1::UndeleteSecretRequest>() => {
            Some(Form::new(request.store_url(&format!("/secrets/{}/undelete", encode(&deleted))), ""))
        }
        "app-deleted" if request.may_within::<v1::UndeleteAppRequest>() => {
            Some(Form::new(request.account_url("/restore-app"), "").with("app", deleted))
        }
        "store-deleted" if request.may_within::<v1::UndeleteStoreRequest>() => {
            Some(Form::new(request.account_url("/restore-store"), "").with("store", deleted))
        }
        _ => None,
    }
}

fn brand() -> Html {
    html! { img src="/assets/icon.svg" alt="" width="24" height="24"; "Cinnabar" }
}

fn document(title: &str, class: &str, body: &Html) -> response::Html<String> {
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { (title) " · Cinnabar" }
                link rel="icon" href="/assets/icon.svg";
                link rel="stylesheet" href="/assets/style.css";
                script type="module" src="/assets/script.js" {}
            }
            body class=(class) { (body) }
        }
    };
    response::Html(page.into_string())
}

/// Renders a page without navigation, for a user who is not signed in.
pub(crate) fn render_public_page(title: &str, body: &Html) -> response::Html<String> {
    document(title, "gate", &html! { main { p.brand { (brand()) } div.card { h1 { (title) } (body) } } })
}

/// Responds to a submitted form with a page that contains `outcome`. `script.js` copies `outcome` into the form, so the
/// user stays on the same page.
pub(crate) fn show_outcome(request: &PageRequest, title: &str, outcome: Html) -> PageResult {
    Page::new(request, Section::None, title).show(html! { div #part { (outcome) } })
}

/// Replaces the redirect after a write with the warnings about it that the user has not seen, if there are any.
pub(crate) fn add_warnings(request: &PageRequest, response: Response) -> PageResult {
    let warnings = request.api.take_unseen_warnings();
    if warnings.is_empty() {
        return Ok(response);
    }
    let next = response.headers().get(http::header::LOCATION).and_then(|url| url.to_str().ok());
    let Some(next) = next else { return Ok(response) };

    let list = html! {
        p { "The change is saved. Please note:" }
        ul { @for warning in &warnings { li { (super::with_code(warning)) "." } } }
    };
    let outcome = html! {
        div data-once role="status" { (callout(Tone::Warn, list)) p { a.button.primary href=(next) { "Continue" } } }
    };
    show_outcome(request, "Saved with warnings", outcome)
}

/// Responds to the script with an HTML fragment.
pub(crate) fn show_part(part: Html) -> PageResult {
    Ok(response::Html(html! { div #part { (part) } }.into_string()).into_response())
}

pub(crate) fn reject(request: &PageRequest, problem: &Problem) -> Response {
    let body =
        html! { div #part { (problem.render()) } p { a.button href=(request.url("/")) { "Go to the home page" } } };
    (problem.status(), Page::new(request, Section::None, problem.title()).render(&body)).into_response()
}

pub(crate) fn reject_unauthenticated(problem: &Problem) -> Response {
    let body = html! { div #part { (problem.render()) } p { a.button href="/" { "Go to the home page" } } };
    (problem.status(), render_public_page(problem.title(), &body)).into_response()
}
