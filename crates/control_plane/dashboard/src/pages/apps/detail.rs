//! The page of an app. It shows what `cinnabar app show` does.

use display::apps::{describe_outdated, describe_unreported, list_notes};
use maud::{Html, html};
use wire::v1::{self, list_access_request::Target};

use super::{
    By, LABELS, begin_page, deleted, find, history, label_in_project, list_allowed, make_url, name_of,
    render_label_fields, review::Editing, shows_history, url_of, values,
};
use crate::{
    pages::{access, consumers, rollouts, services},
    problem::Problem,
    request::{Allowed, PageRequest, PageResult, ROWS, add_query, encode, finish},
    ui::{
        self, Tone,
        form::{Form, checkbox, input, submit},
    },
};

pub(crate) async fn show(request: &PageRequest) -> PageResult {
    let reply = request.call(v1::ShowAppRequest { consumer: consumers::consumer_ref(request)? }).await?;
    let app = reply.app.clone().unwrap_or_default();
    let name = name_of(&app);
    let (environments, allowed) = futures::try_join!(render_environments(request, &app), list_allowed(request, &app))?;
    let editing = Editing::choose(&allowed, reply.is_protected);
    // Without its store, only a role for the account covers the app.
    let may_delete_app = allowed.may::<v1::DeleteAppRequest>() || request.may::<v1::DeleteAppRequest>();
    let store_stays = reply.store_is_shared || app.store_name.is_empty();
    let may_delete = may_delete_app && (store_stays || allowed.may::<v1::DeleteStoreRequest>());

    let actions = html! {
        a.button href=(services::make_url(request, "")) { "Bindings and tokens" }
        @if allowed.may::<v1::RenameAppRequest>() && allowed.may::<v1::MoveStoreRequest>() {
            (render_edit_dialog(request, &app))
            (render_rename_dialog(request, &app))
        }
        @if may_delete { (render_delete_dialog(request, &app, reply.store_is_shared)) }
    };

    let page = begin_page(request, &name).lead(render_lead(request, &app, reply.is_protected)).actions(actions);
    if shows_history(request) {
        let changes = history::render_card(request, editing).await?;
        return page.command(request.command(format!("app history {name}"))).show(html! { (environments) (changes) });
    }

    let variables = values::render_card(request, &app, &reply.variables, editing, &allowed);
    let (variables, readers, rollouts) =
        futures::try_join!(variables, render_readers(request, &app), render_rollouts(request, &app, &allowed))?;
    page.command(request.command(format!("app show {name}"))).show(html! {
        (environments)
        @for note in list_notes(&reply) { (render_note(&ui::capitalise(&note))) }
        (rollouts)
        (variables)
        (ui::card("Instances with old values", html! {}, render_outdated(&reply)))
        (ui::card("Who can read it", html! {}, readers))
        (ui::card("Run it", html! {}, consumers::render_commands(request, &name)))
    })
}

/// Renders the running rollouts of the app's own variables, and the last one if it was just promoted or can be retried.
async fn render_rollouts(request: &PageRequest, app: &v1::App, allowed: &Allowed) -> Result<Html, Problem> {
    let all = rollouts::fetch_all(request).await?;
    let mut cards = Vec::new();
    let mut is_running = false;
    for (index, rollout) in all.iter().filter(|rollout| rollout.store_id == app.store_id).enumerate() {
        is_running |= rollout.ended_ms == 0;
        let is_news = index == 0
            && (request.query.has("done") && rollouts::is_recent(rollout)
                || rollouts::can_retry(request, rollout).await?);
        if rollout.ended_ms == 0 || is_news {
            cards.push(rollouts::render_card(request, rollout, allowed.may::<v1::SteerRolloutRequest>()).await?);
        }
    }
    Ok(html! { div.regions #rollouts data-renewed[is_running] { @for card in cards { (card) } } })
}

/// Renders a tab for each app of the project. Switching keeps the view.
async fn render_environments(request: &PageRequest, app: &v1::App) -> Result<Html, Problem> {
    let project =
        if app.project.is_empty() { Vec::new() } else { find(request, By::Project(app.project.clone())).await? };

    let view = if shows_history(request) { "history" } else { "" };
    Ok(html! {
        @if project.len() > 1 {
            nav.switcher aria-label="Environments" {
                @for other in &project {
                    a href=(add_query(&url_of(request, other), &[("view", view)]))
                        aria-current=[(other.consumer == app.consumer).then_some("page")] { (label_in_project(other, &project)) }
                }
                a.more href=(add_query(&request.account_url("/apps"), &[("project", &app.project)])) { "Compare" }
            }
        }
    })
}

fn render_note(text: &str) -> Html {
    ui::callout(Tone::Warn, html! { p { (ui::with_code(text)) "." } })
}

fn render_lead(request: &PageRequest, app: &v1::App, is_protected: bool) -> Html {
    html! {
        @if !app.project.is_empty() { span { "Project " strong { (app.project) } } }
        @if !app.environment.is_empty() { span { "Environment " strong { (app.environment) } } }
        @if is_protected { (ui::badge(Tone::Warn, "Changes need approval")) }
        @if app.store_name.is_empty() {
            (ui::badge(Tone::Bad, "Store deleted"))
        } @else {
            span {
                "Store " a href=(request.account_url(&format!("/stores/{}", encode(&app.store_name)))) { (app.store_name) }
            }
        }
        @if !app.allowed.is_empty() { span { "Allowed names " (ui::chips(&app.allowed, "")) } }
    }
}

fn render_edit_dialog(request: &PageRequest, app: &v1::App) -> Html {
    let form = Form::in_account(request, make_url(request, "/edit"), &format!("app create {}{LABELS}", name_of(app)));
    let form = form
        .with("store_id", &app.store_id)
        .with("old_project", &app.project)
        .with("old_environment", &app.environment);
    form.dialog(
        "Edit",
        "",
        "Project and environment",
        render_label_fields(&app.project, &app.environment),
        submit("Save"),
    )
}

fn render_rename_dialog(request: &PageRequest, app: &v1::App) -> Html {
    let form =
        Form::in_account(request, make_url(request, "/rename"), &format!("app rename {} {{name}}", name_of(app)));
    let hint = "Programs and the machines' rules can go on using the old name.";
    form.with("store_id", &app.store_id).dialog(
        "Rename",
        "",
        "Rename app",
        html! { (input("New name", "name").hint(hint).required()) },
        submit("Rename"),
    )
}

fn render_delete_dialog(request: &PageRequest, app: &v1::App, store_is_shared: bool) -> Html {
    let name = name_of(app);
    let store = if store_is_shared { "Its store stays, because others bind it." } else { "So is its store." };
    let text = html! {
        p { "Its programs can no longer read their variables. Its bindings, tokens and issuer rules are deleted with it. " (store) }
        p {
            (ui::with_code(&format!(
                "As long as the account retains its secrets, all but the tokens and rules can be restored. \
             The `[[peer]]` rules on your machines stay: remove them with `cinnabar app deny {name}`."
            )))
        }
    };

    let form = Form::new(make_url(request, "/delete"), request.command(format!("app delete {name}")));
    form.with("store_id", &app.store_id).dialog(
        "Delete",
        "",
        &format!("Delete {name}?"),
        text,
        html! { button.danger { "Delete" } },
    )
}

fn render_holders(entries: &[&v1::OutdatedHolder]) -> Html {
    let rows = html! {
        @for entry in entries.iter().take(ROWS as usize) {
            @let holder = entry.holder.clone().unwrap_or_default();
            tr {
                td.main.top { span.name { (holder.node) } small { (ui::user_text(&holder.instance)) } }
                td { code { (entry.variable) } }
                td { (ui::badge(if holder.is_restart_blocked() { Tone::Bad } else { Tone::Warn }, describe_outdated(entry))) }
                td.wide { (ui::when(holder.last_seen_ms)) }
            }
        }
    };
    html! {
        (ui::table(&["Instance", "Variable", "Holds", "~Last seen"], rows))
        @if entries.len() > ROWS as usize {
            div.pager { "The command below lists " (entries.len() - ROWS as usize) " more." }
        }
    }
}

fn render_outdated(reply: &v1::ShowAppReply) -> Html {
    let is_certain = |entry: &&v1::OutdatedHolder| entry.holder.as_ref().is_some_and(|holder| holder.certain);
    let (certain, uncertain): (Vec<_>, Vec<_>) = reply.outdated.iter().partition(is_certain);

    html! {
        @for holder in reply.failing.iter().take(ROWS as usize) {
            div.fields { p { (ui::badge(Tone::Bad, "Failing")) " " (ui::with_code(&holder.describe_failing())) } }
        }
        @if reply.failing.len() > ROWS as usize {
            div.pager { "The command below lists " (reply.failing.len() - ROWS as usize) " more that are failing." }
        }
        @if certain.is_empty() {
            div.fields { p.faint { "No instance is known to hold an old value." } }
        } @else {
            (render_holders(&certain))
        }
        @if !uncertain.is_empty() {
            details.folded {
                summary { (ui::count(uncertain.len() as u64, "old read")) " by programs that may have exited since" }
                (render_holders(&uncertain))
            }
        }
        @if let Some(note) = describe_unreported(reply) { div.fields { (render_note(&ui::capitalise(&note))) } }
    }
}

/// A user with roles only in the app's store may review only that store.
async fn render_readers(request: &PageRequest, app: &v1::App) -> Result<Html, Problem> {
    let target = if request.may::<v1::ListAccessRequest>() {
        Target::Consumer(app.consumer.clone().unwrap_or_default())
    } else if request.may_within::<v1::ListAccessRequest>() && !app.store_name.is_empty() {
        Target::Store(request.store_named(&app.store_id))
    } else {
        return Ok(html! { div.fields { p.faint { "Your role may not list those who have access." } } });
    };

    let mut review = access::fetch_review(request, target).await?;
    review.entries.retain(|entry| entry.reads);
    Ok(html! {
        @if !review.entries.is_empty() { (access::render_table(&review.entries)) }
        div.pager {
            span {
                (ui::with_code("The users and units in each machine's `[[peer]]` rules can read it, and are not listed."))
                @if review.hidden > 0 { " Entries that you may not list: " (review.hidden) "." }
                @if !review.next_page.is_empty() { " The command below lists more." }
            }
        }
    })
}

/// Returns the app that the URL names, unless the form was opened for an earlier app of that name.
async fn find_app_of_form(request: &PageRequest) -> Result<Option<v1::ConsumerRef>, Problem> {
    let consumer = consumers::consumer_ref(request)?;
    // If the app is gone, this may be a retry, to which the node has the response.
    if request.form.has("store_id")
        && let Ok(apps) = find(request, By::Consumer(consumer.clone().unwrap_or_default())).await
        && apps.iter().any(|app| app.store_id != request.form.text("store_id"))
    {
        return Err(Problem::invalid("", "Another app has this name now, so nothing was changed. Reload the page."));
    }
    Ok(consumer)
}

pub(crate) async fn rename(request: &PageRequest) -> PageResult {
    let consumer = find_app_of_form(request).await?;
    let name = request.form.text("name");
    let renamed = display::format_consumer(consumer.as_ref().map_or(0, |consumer| consumer.kind), &encode(&name));

    let reply = request.call(v1::RenameAppRequest { consumer, name, request_id: request.form.request_id() }).await?;
    finish(&request.account_url(&format!("/apps/{renamed}")), "saved", reply.receipt)
}

pub(crate) async fn edit(request: &PageRequest) -> PageResult {
    let form = &request.form;
    // A field that was left as it was must not undo somebody else's change.
    let read_changed = |name: &str| Some(form.text(name)).filter(|text| *text != form.text(&format!("old_{name}")));
    // An answer holds only for the environment that the question named.
    let consent = format!("to:{}", form.text("environment"));
    let message = v1::ChangeAppRequest {
        consumer: find_app_of_form(request).await?,
        request_id: form.request_id(),
        project: read_changed("project"),
        environment: read_changed("environment"),
        leave_environment: form.text("leave_environment") == consent,
        force: form.text("force") == consent,
        ..Default::default()
    };
    if message.project.is_none() && message.environment.is_none() {
        return finish(&make_url(request, ""), "", None);
    }

    request.api.call(message).await.map_err(|error| {
        let offer = match error.reason.as_str() {
            "values_leave_environment" => checkbox("Move the values", "leave_environment", &consent, false),
            wire::reason::READERS_CUT_OFF => checkbox("Cut off these readers", "force", &consent, false),
            _ => return Problem::from(error),
        };
        Problem::from(error).with_offer(offer)
    })?;
    finish(&make_url(request, ""), "saved", None)
}

pub(crate) async fn allow(request: &PageRequest) -> PageResult {
    let message = v1::ChangeAppRequest {
        consumer: consumers::consumer_ref(request)?,
        request_id: request.form.request_id(),
        allow: vec![request.form.text("variable")],
        ..Default::default()
    };
    finish(&make_url(request, ""), "name-allowed", request.call(message).await?.receipt)
}

pub(crate) async fn delete(request: &PageRequest) -> PageResult {
    let consumer = find_app_of_form(request).await?;
    let reply = request.call(v1::DeleteAppRequest { consumer, request_id: request.form.request_id() }).await?;

    let name = consumers::name(request);
    let deleted = deleted::fetch_all(request).await.unwrap_or_default();
    let may_undo = deleted.iter().any(|app| app.may_undelete && name_of(app) == name);
    let next = add_query(&request.account_url("/apps"), &[("undo", if may_undo { &name } else { "" })]);
    finish(&next, "app-deleted", reply.receipt)
}
