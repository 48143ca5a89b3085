//! Lists accounts. Also redirects URLs without an account to the account that the user last opened.

use axum::response::{IntoResponse, Redirect};
use maud::{Html, html};
use wire::v1;

use crate::{
    listing::{self, Listing},
    problem::Problem,
    request::{PageRequest, PageResult, finish},
    ui::{
        self,
        form::{Form, input, submit},
        frame::{Page, Section},
    },
};

pub(crate) async fn open_home(request: &PageRequest) -> PageResult {
    redirect_to_account(request, "").await
}

pub(crate) async fn open_apps(request: &PageRequest) -> PageResult {
    redirect_to_account(request, "/apps").await
}

pub(crate) async fn open_secrets(request: &PageRequest) -> PageResult {
    redirect_to_account(request, "/secrets").await
}

pub(crate) async fn open_services(request: &PageRequest) -> PageResult {
    redirect_to_account(request, "/services").await
}

pub(crate) async fn open_rollouts(request: &PageRequest) -> PageResult {
    redirect_to_account(request, "/rollouts").await
}

pub(crate) async fn open_quota(request: &PageRequest) -> PageResult {
    redirect_to_account(request, "/quota").await
}

async fn redirect_to_account(request: &PageRequest, rest: &str) -> PageResult {
    let accounts = match fetch_all(request).await {
        // Redirect to the fleet page, which is the only page that works without a quorum and explains the outage.
        Err(problem) if problem.kind.retryable() && rest.is_empty() && request.may::<v1::ListFleetRequest>() => {
            return Ok(Redirect::to(&request.url("/fleet")).into_response());
        }
        accounts => accounts?,
    };

    let chosen = accounts.iter().find(|account| account.id == request.last_account).or(accounts.first());
    let path = match chosen {
        Some(account) if request.may::<v1::ListStoresRequest>() => format!("/accounts/{}{rest}", account.id),
        _ => "/accounts".to_owned(),
    };
    Ok(Redirect::to(&request.url(&path)).into_response())
}

/// Returns the accounts to offer in a picker, sorted by name.
pub(crate) async fn fetch_all(request: &PageRequest) -> Result<Vec<v1::Account>, Problem> {
    if !request.may_anywhere::<v1::ListStoresRequest>() {
        return Ok(Vec::new());
    }

    let mut accounts = listing::fetch_all(request, v1::ListAccountsRequest::default()).await?;

    accounts.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(accounts)
}

pub(crate) async fn list(request: &PageRequest) -> PageResult {
    let accounts =
        Listing::select(request, fetch_all(request).await?, |account| format!("{} {}", account.name, account.id));

    let create = html! {
        (listing::render_search(request, "Search accounts"))
        @if request.may::<v1::CreateAccountRequest>() {
            @let name = html! { (input("Name", "name").required().autofocus()) };
            @let form = Form::from_template(request.url("/accounts"), "cinnabar account create {name}");
            (form.dialog("Create account", "primary", "Create account", name, submit("Create")))
        }
    };

    let rows = html! {
        @for account in &accounts.items {
            tr {
                td {
                    a.name href=(request.url(&format!("/accounts/{}", account.id))) { (ui::user_text(&account.name)) }
                }
                td.wide { code { (account.id) } (ui::copy_button("the id")) }
                td { (ui::when(account.created_ms)) }
                td.buttons { @if request.may::<v1::EditAccountRequest>() { (render_rename(request, account)) } }
            }
        }
    };

    let advice = if request.may::<v1::CreateAccountRequest>() {
        "An account owns stores and services. Create one first."
    } else {
        "Your token has no role in an account. Ask a Super Administrator for one."
    };

    let page = Page::new(request, Section::None, "Accounts").actions(create);
    page.command("cinnabar account list".to_owned()).show(html! {
        div.card { (accounts.render(&["Name", "~Id", "Created", ""], rows, ui::empty("No accounts", advice, html! {}))) }
    })
}

fn render_rename(request: &PageRequest, account: &v1::Account) -> Html {
    let command = format!("cinnabar account edit {} --name {{name}}", account.id);
    let form = Form::from_template(request.url(&format!("/accounts/{}/rename", account.id)), command);
    let name =
        input("New name", "name").hint("Commands and files that use the old name must then use this one.").required();
    let title = format!("Rename {}", types::escape_invisible(&account.name));
    form.dialog("Rename", "small quiet", &title, html! { (name) }, submit("Rename"))
}

pub(crate) async fn rename(request: &PageRequest) -> PageResult {
    let name = Some(request.form.text("name"));
    let request_id = request.form.request_id();
    request
        .call(v1::EditAccountRequest { account: request.account_id(), name, request_id, default_domain: None })
        .await?;
    finish(&request.url("/accounts"), "saved", None)
}

pub(crate) async fn create(request: &PageRequest) -> PageResult {
    let message = v1::CreateAccountRequest {
        name: request.form.text("name"),
        request_id: request.form.request_id(),
        ..Default::default()
    };
    let account = request.call(message).await?.account.unwrap_or_default();
    finish(&request.url(&format!("/accounts/{}/stores", account.id)), "account-created", None)
}
