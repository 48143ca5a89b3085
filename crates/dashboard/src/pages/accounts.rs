//! The list of accounts, and the addresses that lead into the account that the visitor was in last.

use axum::response::{IntoResponse, Redirect};
use maud::html;
use wire::v1;

use crate::{
    problem::Problem,
    ui::{
        self,
        form::{Form, input, submit},
        frame::{Page, Section},
    },
    visit::{Answer, Visit, finish},
};

pub(crate) async fn open_secrets(visit: &Visit) -> Answer {
    open(visit, "").await
}

pub(crate) async fn open_services(visit: &Visit) -> Answer {
    open(visit, "/services").await
}

pub(crate) async fn open_rollouts(visit: &Visit) -> Answer {
    open(visit, "/rollouts").await
}

pub(crate) async fn open_quota(visit: &Visit) -> Answer {
    open(visit, "/quota").await
}

async fn open(visit: &Visit, rest: &str) -> Answer {
    let accounts = match fetch_all(visit).await {
        // Without a quorum, only the fleet can be shown, and it says why.
        Err(problem) if problem.kind.retryable() && rest.is_empty() && visit.may("fleet.list") => {
            return Ok(Redirect::to(&visit.url("/fleet")).into_response());
        }
        accounts => accounts?,
    };
    let chosen = accounts.iter().find(|account| account.id == visit.last_account).or(accounts.first());
    let path =
        chosen.filter(|_| visit.may("stores.list")).map_or("/accounts".to_owned(), |account| format!("/accounts/{}{rest}", account.id));
    Ok(Redirect::to(&visit.url(&path)).into_response())
}

/// Returns the accounts that a picker offers, by name.
pub(crate) async fn fetch_all(visit: &Visit) -> Result<Vec<v1::Account>, Problem> {
    if !visit.may_anywhere("stores.list") {
        return Ok(Vec::new());
    }
    let mut accounts = visit.call(v1::ListAccountsRequest { page: super::whole_page() }).await?.accounts;
    accounts.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(accounts)
}

pub(crate) async fn list(visit: &Visit) -> Answer {
    let reply = if visit.may("stores.list") {
        visit.call(v1::ListAccountsRequest { page: visit.select_page() }).await?
    } else {
        Default::default()
    };
    let create = html! {
        @if visit.may("accounts.create") {
            @let name = html! { (input("Name", "name").required().first()) };
            @let form = Form::from_template(visit.url("/accounts"), "cinnabar account create {name}");
            (form.dialog(("Create account", "primary"), "Create account", name, submit("Create")))
        }
    };
    let rows = html! {
        @for account in &reply.accounts {
            tr {
                td { a.name href=(visit.url(&format!("/accounts/{}", account.id))) { (ui::user_text(&account.name)) } }
                td.wide { code { (account.id) } (ui::copy_button("the id")) }
                td { (ui::when(account.created_ms)) }
            }
        }
    };
    let advice = if visit.may("accounts.create") {
        "An account owns stores and services. Create one first."
    } else {
        "Your token has no role in an account. Ask a Super Administrator for one."
    };
    Page::new(visit, Section::None, "Accounts").actions(create).command("cinnabar account list".to_owned()).show(html! {
        div.card {
            @if reply.accounts.is_empty() { (ui::empty("No accounts", advice, html! {})) } @else { (ui::table(&["Name", "~Id", "Created"], rows)) }
            (ui::pager::by_token(visit, &reply.next_page))
        }
    })
}

pub(crate) async fn create(visit: &Visit) -> Answer {
    let request = v1::CreateAccountRequest { name: visit.form.text("name"), request_id: visit.form.request_id(), ..Default::default() };
    let account = visit.call(request).await?.account.unwrap_or_default();
    finish(&visit.url(&format!("/accounts/{}/stores", account.id)), "account-created", None)
}
