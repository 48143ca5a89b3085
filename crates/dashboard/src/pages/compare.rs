//! Compares two stores by name. Values are not compared, because even equal ones are sealed differently.

use maud::{Markup, html};
use wire::v1;

use super::stores;
use crate::{
    ui::{
        self, Tone,
        form::{checkbox, select},
        frame::{Page, Section},
    },
    visit::{Answer, ROWS, Visit, encode, quote},
};

pub(crate) async fn show(visit: &Visit) -> Answer {
    let stores = stores::fetch_all(visit).await?;
    let page = Page::new(visit, Section::Secrets, "Compare stores").below("Stores", visit.account_url("/stores"));
    let [first, second, ..] = &stores[..] else {
        return page.show(html! { div.card { (ui::empty("Nothing to compare", "Create a second store first.", html! {})) } });
    };
    let choose = |side, usual: &v1::Store| display::non_empty(visit.query.text(side)).unwrap_or_else(|| usual.name.clone());
    let (left, right, only_missing) = (choose("left", first), choose("right", second), visit.query.has("missing"));
    let refer = |store: &str| Some(v1::StoreRef { account: visit.account_id(), store: store.to_owned() });
    let request =
        v1::CompareStoresRequest { left: refer(&left), right: refer(&right), only_missing, skip: visit.count_skipped(), take: ROWS };
    let reply = visit.call(request).await?;
    let rows = html! {
        @for v1::ComparedName { name, left_version, right_version } in &reply.names {
            tr {
                td.main.top { span.name.mono { (name) } }
                td { (render_side(visit, &left, name, *left_version)) }
                td { (render_side(visit, &right, name, *right_version)) }
            }
        }
    };
    let names = || stores.iter().map(|store| (&store.name, &store.name));
    let lead = html! { (ui::count(reply.both, "name")) " in both, " (ui::number(reply.only_left)) " only in " (left) ", " (ui::number(reply.only_right)) " only in " (right) "." };
    let command = format!("store compare {} {}{}", quote(&left), quote(&right), if only_missing { " --missing" } else { "" });
    page.lead(lead).command(visit.command(command)).show(html! {
        div.card {
            form.filters action=(visit.path) {
                (select("Store", "left", names(), &left))
                (select("Compared with", "right", names(), &right))
                (checkbox("Only missing names", "missing", "yes", only_missing))
                div.actions { button { "Compare" } }
            }
            @if reply.total == 0 {
                (ui::empty("Nothing is missing", "Both stores have the same names. Their values may still differ.", html! {}))
            } @else {
                (ui::table(&["Name", &left, &right], rows))
            }
            (ui::pager::by_number(visit, reply.total))
        }
    })
}

fn render_side(visit: &Visit, store: &str, name: &str, version: u64) -> Markup {
    html! {
        span.narrow.faint { (store) " " }
        @if version > 0 {
            a href=(visit.url_of_secret(store, name)) { "v" (version) }
        } @else {
            (ui::badge(Tone::Warn, "Missing"))
            @if visit.may_within("secrets.create") {
                " " a.button.small href=(visit.account_url(&format!("/stores/{}/new?name={name}", encode(store)))) { "Create" }
            }
        }
    }
}
