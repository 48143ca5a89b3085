//! Access reviews of a store, a service or a person, and offboarding.

use display::access::{PROVIDER_NOTE, RELATIONS, describe_entry, describe_incomplete, list_review_notes, sort_entries};
use maud::{Html, html};
use wire::v1::{self, list_access_request::Target};

use super::{
    consumers,
    members::{tabbed_page, url_of_person},
    services,
};
use crate::{
    problem::Problem,
    request::{PageRequest, PageResult, quote},
    ui::{
        self, Tone,
        form::{Form, checkbox, input},
        frame::{Page, Section, show_outcome},
    },
};

pub(crate) async fn review_store(request: &PageRequest) -> PageResult {
    let review = fetch_review(request, Target::Store(request.store())).await?;
    let command = request.command(format!("access list --store {}", quote(&request.params.text("store"))));
    Page::in_store(request, "Who has access").command(command).show(render_review(request, &review))
}

pub(crate) async fn review_consumer(request: &PageRequest) -> PageResult {
    let name = consumers::name(request);
    let review = fetch_review(request, Target::Consumer(consumers::consumer_ref(request)?.unwrap_or_default())).await?;

    Page::new(request, Section::Services, "Who has access")
        .breadcrumb("Services", request.account_url("/services"))
        .breadcrumb(&name, services::make_url(request, ""))
        .command(request.command(format!("access list --consumer {name}")))
        .show(render_review(request, &review))
}

pub(crate) async fn review_person(request: &PageRequest) -> PageResult {
    let name = request.query.text("person");
    let (page, tabs) = tabbed_page(request, "People");
    let search = html! {
        (tabs)
        div.card {
            form.filters action=(request.path) autocomplete="off" {
                (input("Person", "person").value(&name).placeholder("ana@example.com").required())
                div.actions { button { "Review access" } }
            }
        }
    };
    if name.is_empty() {
        return page.command("cinnabar access list --person NAME".to_owned()).show(search);
    }

    let review = fetch_review(request, Target::Person(name.clone())).await?;
    let may_offboard = request.may::<v1::OffboardRequest>() && !review.entries.is_empty();
    let actions = html! { @if may_offboard { (render_offboard_dialog(request, &name)) } };
    page.actions(actions).command(format!("cinnabar access list --person {}", quote(&name))).show(html! {
        (search)
        @if review.entries.is_empty() {
            div.card { (ui::empty("Nothing found", "This name holds no access that you can list.", html! {})) }
        }
        @for (heading, entries) in group_by_relation(&review) { (ui::card(heading, html! {}, render_table(&entries))) }
        (ui::pager::by_token(request, &review.next_page))
        (render_notes("Stores whose values they can read", &review))
    })
}

fn render_offboard_dialog(request: &PageRequest, name: &str) -> Html {
    let command = "cinnabar access offboard {person}[{revoke_created=yes} --revoke-created]";
    let form = Form::from_template(request.url("/people/offboard"), command).with("person", name);
    let revoke = "Also revoke the credentials that they created. Services that use one lose access.";
    let fields = html! {
        p { "This removes their roles, read grants, tokens and logins in every account that you manage." }
        (checkbox(revoke, "revoke_created", "yes", false))
    };

    let title = format!("Offboard {}?", types::escape_invisible(name));
    form.dialog("Offboard", "", &title, fields, html! { button.danger { "Offboard" } })
}

pub(crate) async fn offboard(request: &PageRequest) -> PageResult {
    let person = request.form.text("person");
    let revoke_created = request.form.has("revoke_created");

    // The stores cannot be listed once the access is gone.
    let stores = fetch_review(request, Target::Person(person.clone())).await?.stores;
    let reply = request.call(v1::OffboardRequest { person: person.clone(), revoke_created }).await?;
    let remaining = v1::ListAccessReply { stores, ..fetch_review(request, Target::Person(person.clone())).await? };

    let outcome = html! {
        @if let Some(problem) = describe_incomplete(&reply) {
            (ui::callout(Tone::Bad, html! { p { (ui::user_text(&ui::capitalise(&problem))) "." } }))
        } @else {
            p { "Their own access is removed. " (PROVIDER_NOTE) }
        }
        @for (heading, entries) in group_by_relation(&remaining) { p { (heading) ": " (entries.len()) } }
        (render_notes("Rotate the values that they could read, in", &remaining))
        p { a.button href=(url_of_person(request, &person)) { "Show what remains" } }
    };
    show_outcome(request, "Offboarding", outcome)
}

pub(super) async fn fetch_review(request: &PageRequest, target: Target) -> Result<v1::ListAccessReply, Problem> {
    let page = request.select_page().map(|page| v1::Page { size: wire::PAGE_MAX as u32, ..page });
    let mut review = request.call(v1::ListAccessRequest { target: Some(target), page }).await?;
    sort_entries(&mut review.entries);
    Ok(review)
}

fn group_by_relation(review: &v1::ListAccessReply) -> impl Iterator<Item = (&'static str, Vec<v1::AccessEntry>)> {
    let select = |relation| Vec::from_iter(review.entries.iter().filter(|entry| entry.relation == relation).cloned());
    RELATIONS
        .map(|(relation, heading)| (heading, select(relation)))
        .into_iter()
        .filter(|(_, entries)| !entries.is_empty())
}

fn render_review(request: &PageRequest, review: &v1::ListAccessReply) -> Html {
    html! {
        div.card {
            @if review.entries.is_empty() {
                (ui::empty("Nobody to list", "Your role may not list those who have access.", html! {}))
            } @else {
                (render_table(&review.entries))
            }
            (ui::pager::by_token(request, &review.next_page))
        }
        (render_notes("Other services may read the same values, so also review", review))
    }
}

pub(super) fn render_table(entries: &[v1::AccessEntry]) -> Html {
    let rows = html! {
        @for entry in entries {
            @let cells = describe_entry(entry);
            tr {
                td.main.top {
                    span.name { (ui::principal(&cells.name)) }
                    small { (entry.kind) " " code title=(entry.token_id) { (ui::short_id(&entry.token_id)) } }
                }
                td { (cells.ability) br; small { (ui::user_text(&entry.paths.join(", "))) } }
                td.wide { (ui::principal(&cells.creator)) }
                td.wide { (cells.last_use) }
            }
        }
    };
    ui::table(&["Name", "Access to values", "~Created by", "~Last used"], rows)
}

fn render_notes(stores_label: &str, review: &v1::ListAccessReply) -> Html {
    let notes = html! {
        @if !review.stores.is_empty() { p { (stores_label) ": " (ui::user_text(&review.stores.join(", "))) } }
        @for note in list_review_notes(review) { p { (ui::with_code(&note)) } }
    };
    ui::callout(Tone::Warn, notes)
}
