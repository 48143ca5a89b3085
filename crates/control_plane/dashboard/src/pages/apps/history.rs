//! Lists the changes to an app's variables, and reverts one.

use display::{
    changes::{describe_author, describe_cause},
    format_position,
};
use maud::{Html, html};
use types::Position;
use wire::v1;

use super::{
    make_url, render_views,
    review::{self, Editing},
};
use crate::{
    pages::consumers,
    problem::Problem,
    request::{PageRequest, PageResult, finish},
    ui,
};

/// A larger change, such as an import, is folded.
const ROWS_UNFOLDED: usize = 10;

pub(super) async fn render_card(request: &PageRequest, editing: Editing) -> Result<Html, Problem> {
    let before = request.query.text("after").parse::<Position>().ok().map(Into::into);
    let message = v1::ListAppHistoryRequest { consumer: consumers::consumer_ref(request)?, before };
    let body = render_list(request, &request.call(message).await?, editing);
    Ok(html! { section.card { div.toolbar { (render_views(request)) } (body) } })
}

fn render_list(request: &PageRequest, reply: &v1::ListAppHistoryReply, editing: Editing) -> Html {
    let next = match reply.changes.last() {
        Some(last) if reply.more => format_position(last.id),
        _ => String::new(),
    };
    html! {
        @if reply.changes.is_empty() { (ui::empty("No history yet", "The next change will be listed here.", html! {})) }
        @for change in &reply.changes { (render_change(request, change, editing)) }
        (ui::pager::by_token(request, &next))
        @if reply.incomplete && !reply.more {
            div.pager { "Older changes were dropped. The audit log may still have them." }
        }
    }
}

fn render_change(request: &PageRequest, change: &v1::AppChange, editing: Editing) -> Html {
    let id = format_position(change.id);
    let rows = review::render_rows(&change.variables);
    html! {
        article.change {
            header {
                p {
                    strong { (ui::user_text(&describe_author(change))) } " "
                    span.faint { (describe_cause(change)) " " (ui::when(change.time_ms)) " · " (id) }
                }
                @if editing != Editing::Nothing && change.shared_store.is_empty() {
                    (editing.make_form(make_url(request, "/rollback")).with("change", &id).wrap(&html! {
                        button.small aria-label={ "Roll back " (id) } { "Roll back" }
                        (review::render_dialog(&format!("Roll back the change {id}"), html! {}))
                    }))
                }
            }
            @if change.variables.len() > ROWS_UNFOLDED {
                details { summary { (ui::count(change.variables.len() as u64, "variable")) } (rows) }
            } @else {
                (rows)
            }
        }
    }
}

pub(crate) async fn roll_back(request: &PageRequest) -> PageResult {
    let change = request.form.text("change").parse::<Position>();
    let change = Some(change.map_err(|_| Problem::invalid("", "The form data is invalid."))?.into());
    let message = v1::RollBackAppRequest { consumer: consumers::consumer_ref(request)?, change, ..Default::default() };
    let render_review = async || {
        let planned = request.call(v1::RollBackAppRequest { dry_run: true, ..message.clone() }).await?;
        Ok::<_, Problem>(review::render(request, &planned.plan.unwrap_or_default(), &[], "Revert"))
    };

    let Some(base) = review::read_confirmed_base(request) else { return review::show(request, render_review().await?) };
    let confirmed = v1::RollBackAppRequest { base, request_id: request.form.request_id(), ..message.clone() };
    let result = request.call(confirmed).await;
    review::conclude(request, result, render_review(), |reply| {
        finish(&make_url(request, "?view=history"), "rolled-back", reply.receipt)
    })
    .await
}
