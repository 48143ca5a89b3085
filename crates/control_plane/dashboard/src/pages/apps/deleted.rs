//! Lists the deleted apps, and restores one.

use maud::{Html, html};
use wire::v1;

use super::{name_of, url_of};
use crate::{
    listing::{self, Listing},
    pages::services::refer_to_consumer,
    problem::{ACCEPTED, Problem},
    request::{PageRequest, PageResult, finish},
    ui::{
        self,
        form::{Form, submit},
    },
};

pub(super) async fn fetch_all(request: &PageRequest) -> Result<Vec<v1::App>, Problem> {
    let message = v1::ListAppsRequest { account: request.account_id(), deleted: true, ..Default::default() };
    listing::fetch_all(request, message).await
}

pub(super) async fn render_list(request: &PageRequest) -> Result<Html, Problem> {
    let mut apps = fetch_all(request).await?;
    apps.sort_by_key(|app| std::cmp::Reverse(app.deleted_ms));
    let listing = Listing::select(request, apps, |app| format!("{} {} {}", name_of(app), app.project, app.environment));

    let rows = html! {
        @for app in &listing.items {
            @let name = name_of(app);
            tr {
                td.main { span.name { (name) } small { (app.project) " " (app.environment) } }
                td { (ui::when(app.deleted_ms)) }
                td.wide { (ui::when(app.undelete_until_ms)) }
                td.buttons {
                    @if app.may_undelete {
                        @let command = request.command(format!("app delete {name} --undo"));
                        @let form = Form::new(request.account_url("/restore-app"), command).with("app", &name);
                        @let text = html! { p { "This restores its variables and bindings, but not its tokens and issuer rules." } };
                        (form.dialog("Restore", "small", &format!("Restore {name}?"), text, submit("Restore")))
                    }
                }
            }
        }
    };
    let empty =
        ui::empty("No deleted apps", "A deleted app can be restored from here during the retention period.", html! {});
    Ok(listing.render(&["App", "Deleted", "~Retained until", ""], rows, empty))
}

pub(crate) async fn restore(request: &PageRequest) -> PageResult {
    let app = request.form.text("app");
    let (kind, name) = app.split_once('/').unwrap_or(("worker", &app));
    let consumer = Some(refer_to_consumer(request, kind, name.to_owned())?);
    let reply = match request.call(v1::UndeleteAppRequest { consumer: consumer.clone() }).await {
        Err(problem) if problem.reason() == "store_exists" => {
            return Err(
                problem.with_offer(html! { p { "The app's store needs that name. Delete the other store first." } })
            );
        }
        reply => reply?,
    };

    // Normally the node has asked about these losses.
    let is_news = !request.form.has(ACCEPTED);
    if is_news && reply.secrets_lost > 0 {
        request.api.warn(format!(
            "{} had been destroyed, and did not come back",
            ui::count(reply.secrets_lost.into(), "variable")
        ));
    }
    if is_news && !reply.bindings_lost.is_empty() {
        request.api.warn(format!("these bindings could not be restored: {}", reply.bindings_lost.join(", ")));
    }
    let is_whole = reply.secrets_lost == 0 && reply.bindings_lost.is_empty();
    let notice = if is_whole { "app-restored" } else { "app-restored-partly" };
    finish(&url_of(request, &v1::App { consumer, ..Default::default() }), notice, reply.receipt)
}
