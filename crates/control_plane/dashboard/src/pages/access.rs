//! Access reviews of a store, a service or a person, and offboarding.

use std::collections::BTreeSet;

use display::access::{
    PROVIDER_NOTE, RELATIONS, describe_entry, describe_former_stores, describe_incomplete, list_review_notes,
    sort_entries,
};
use maud::{Html, html};
use wire::v1::{self, list_access_request::Target};

use super::{
    consumers,
    members::{self, tabbed_page, url_of_person},
    services,
};
use crate::{
    listing,
    problem::Problem,
    request::{PageRequest, PageResult, ROWS, finish, quote},
    ui::{
        self, Tone,
        form::{Form, checkbox, input},
        frame::{Page, Section},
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
    let similar = find_similar_names(request, &name).await?;
    let former = describe_former_stores(&review);
    let may_offboard = request.may::<v1::OffboardRequest>() && !review.entries.is_empty();
    let actions = html! { @if may_offboard { (render_offboard_dialog(request, &name)) } };
    page.actions(actions).command(format!("cinnabar access list --person {}", quote(&name))).show(html! {
        (search)
        @if let Some(former) = &former { (ui::callout(Tone::Warn, html! { p { (ui::user_text(former)) "." } p { (PROVIDER_NOTE) } })) }
        @if !similar.is_empty() {
            (ui::card("Similar names", html! {}, html! {
                div.pager.chips { @for name in &similar { a.chip href=(url_of_person(request, name)) { (ui::user_text(name)) } } }
            }))
        } @else if review.entries.is_empty() && former.is_none() {
            div.card { (ui::empty("Nothing found", "This name holds no access that you can list.", html! {})) }
        }
        @for (heading, entries) in group_by_relation(&review) { (ui::card(heading, html! {}, render_table(&entries))) }
        (ui::pager::by_token(request, &review.next_page))
        (render_notes("Stores whose values they can read", &review))
    })
}

/// Finds the members, tokens and logins whose name contains this one.
async fn find_similar_names(request: &PageRequest, name: &str) -> Result<Vec<String>, Problem> {
    let tokens = listing::fetch_all(request, v1::ListTokensRequest::default());
    let (members, tokens) = futures::try_join!(members::fetch_all(request), tokens)?;
    let logins = tokens
        .iter()
        .map(|token| types::PrincipalName::split_label(&token.name).map_or(&*token.name, |(label, _)| label));
    let names = BTreeSet::from_iter(members.iter().map(|member| member.name.as_str()).chain(logins));

    let wanted = name.to_lowercase();
    let is_similar = |other: &&str| other.to_lowercase().contains(&wanted) && other.to_lowercase() != wanted;
    Ok(names.into_iter().filter(is_similar).take(ROWS as usize).map(str::to_owned).collect())
}

fn render_offboard_dialog(request: &PageRequest, name: &str) -> Html {
    let command = "cinnabar access offboard {person}[{revoke_created=yes} --revoke-created]";
    let form = Form::from_template(request.url("/people/offboard"), command).with("person", name);
    let revoke = "Also revoke the credentials that they created. Services that use one lose access.";
    let fields = html! {
        p { "This removes their roles, read grants, tokens and logins in every account that you manage. It cannot be undone." }
        (checkbox(revoke, "revoke_created", "yes", false))
    };

    let title = format!("Offboard {}?", types::escape_invisible(name));
    form.dialog("Offboard", "", &title, fields, html! { button.danger { "Offboard" } })
}

pub(crate) async fn offboard(request: &PageRequest) -> PageResult {
    let person = request.form.text("person");
    let revoke_created = request.form.has("revoke_created");

    let stores = fetch_review(request, Target::Person(person.clone())).await?.stores;
    let reply = request.call(v1::OffboardRequest { person: person.clone(), revoke_created }).await?;
    // The next page lists what each removal has left.
    request.api.take_warnings();

    // Until the feature level is raised after an upgrade, the cluster does not remember the stores.
    if !stores.is_empty() && fetch_review(request, Target::Person(person.clone())).await?.former_stores.is_empty() {
        request.api.warn(format!("rotate the values that they could read, in {}", stores.join(", ")));
    }
    let problem = describe_incomplete(&reply);
    let notice = if problem.is_some() { "offboarded-partly" } else { "offboarded" };
    problem.into_iter().for_each(|problem| request.api.warn(problem));
    finish(&url_of_person(request, &person), notice, reply.receipt)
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
                    span.name { (ui::principal(ui::without_kind(&cells.name))) }
                    small { (name_kind(&entry.kind)) " " code title=(entry.token_id) { (ui::short_id(&entry.token_id)) } }
                }
                td { (cells.ability) br; small { (ui::user_text(&Vec::from_iter(entry.paths.iter().map(|path| ui::without_kind(path))).join(", "))) } }
                td.wide { (ui::principal(&cells.creator)) }
                td.wide { (cells.last_use) }
            }
        }
    };
    ui::table(&["Name", "Access to values", "~Created by", "~Last used"], rows)
}

/// The pages call a consumer a service.
fn name_kind(kind: &str) -> String {
    kind.replace("consumer", "service").replace('-', " ")
}

fn render_notes(stores_label: &str, review: &v1::ListAccessReply) -> Html {
    let notes = html! {
        @if !review.stores.is_empty() { p { (stores_label) ": " (ui::user_text(&review.stores.join(", "))) } }
        @for note in list_review_notes(review) { p { (ui::with_code(&note)) } }
    };
    ui::callout(Tone::Warn, notes)
}
