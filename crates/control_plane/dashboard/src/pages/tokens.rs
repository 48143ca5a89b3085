//! The tokens of people and pipelines.

use display::access::{describe_creator, describe_last_use};
use maud::{Html, html};
use runtime::RealClock;
use wire::v1;

use super::{
    accounts,
    members::{describe_grant, describe_segment, read_role, role_fields, tabbed_page},
};
use crate::{
    problem::Problem,
    request::{PageRequest, PageResult, finish},
    ui::{
        self, Tone,
        command_template::ROLE_TARGET,
        form::{Form, checkbox, input, select, show_token, submit, switch},
        frame::show_outcome,
    },
};

pub(crate) async fn list(request: &PageRequest) -> PageResult {
    let reply = request.call(v1::ListTokensRequest { page: request.select_page() }).await?;
    let create = if request.may::<v1::CreateTokenRequest>() {
        render_create(request).await?
    } else {
        html! {}
    };

    let rows = html! {
        @for token in &reply.tokens {
            tr {
                td.main {
                    span.name { (ui::user_text(&token.name)) }
                    small {
                        code { (ui::short_id(&token.token_id)) } @if token.member.is_some() { ", member token" }
                        @if token.permission == "read" { ", read only" }
                        @if token.uses_read_grants { ", uses read grants" }
                        @for reach in &token.reach {
                            (describe_segment(", within ", &reach.account_name, &reach.account))
                            (describe_segment("/", &reach.store_name, &reach.store))
                        }
                    }
                }
                td.wide { (ui::chips(&token.grants.iter().map(describe_grant).collect::<Vec<_>>(), "none")) }
                td.wide {
                    (ui::when(token.created_ms))
                    br; small { "by " (ui::principal(describe_creator(token.ownership.as_ref()))) }
                }
                td.wide { (describe_last_use(token.ownership.as_ref())) }
                td.wide {
                    @if is_expired(token) { (ui::badge(Tone::Bad, "Expired")) } @else { (ui::when(token.expires_ms)) }
                }
                td.buttons { (render_buttons(request, token)) }
            }
        }
    };

    let (page, tabs) = tabbed_page(request, "Tokens");
    page.actions(create).command("cinnabar token list".to_owned()).show(html! {
        (tabs)
        div.card {
            @if reply.tokens.is_empty() {
                (ui::empty("No tokens here", "Create one for each person and pipeline.", html! {}))
            } @else {
                (ui::table(&["Name", "~Roles", "~Created", "~Last used", "~Expires", ""], rows))
            }
            (ui::pager::by_token(request, &reply.next_page))
        }
    })
}

fn is_expired(token: &v1::OperatorToken) -> bool {
    (1..RealClock::wall_millis()).contains(&token.expires_ms)
}

fn render_buttons(request: &PageRequest, token: &v1::OperatorToken) -> Html {
    let id = &token.token_id;
    let name = types::escape_invisible(&token.name);
    let form = |verb| {
        Form::from_template(
            request.url(&format!("/tokens/{verb}")),
            format!("cinnabar token {verb} {id}[ --grace {{grace}}]"),
        )
        .with("token", id)
    };
    let grace = input("Grace period", "grace")
        .value("1h")
        .hint("How long the old token stays valid. If empty, it and its sessions expire immediately.");
    let own = if token.name == request.who.name { " If you signed in with it, you will be signed out." } else { "" };

    html! {
        @if request.may::<v1::RollTokenRequest>() && !is_expired(token) {
            @let title = format!("Replace the token of {name}");
            (form("roll").dialog("Roll", "small quiet", &title, html! { (grace) }, submit("Roll")))
        }
        @if request.may::<v1::RevokeTokenRequest>() {
            @let title = format!("Revoke the token of {name}?");
            (form("revoke").confirm("Revoke", &title, format!("It stops working immediately.{own}")))
        }
    }
}

async fn fetch_members(request: &PageRequest) -> Result<Vec<v1::RoleMember>, Problem> {
    let mut members = Vec::new();
    let mut page = super::largest_page();
    while let Some(v1::Page { size, .. }) = page {
        let reply = request.call(v1::ListMembersRequest { account: String::new(), page }).await?;
        members.extend(reply.members);
        page = display::non_empty(reply.next_page).map(|token| v1::Page { size, token });
    }
    Ok(members)
}

async fn render_create(request: &PageRequest) -> Result<Html, Problem> {
    let (members, accounts) = futures::try_join!(fetch_members(request), accounts::fetch_all(request))?;

    // Option values are `ACCOUNT_ID/NAME`. This is unambiguous, because account ids contain no slash.
    let options = members.iter().map(|member| {
        let home = if member.account_id.is_empty() { String::new() } else { format!(" of {}", member.account_name) };
        (format!("{}/{}", member.account_id, member.name), format!("{}{home}", member.name))
    });
    let mut tabs = vec![(
        "own",
        "A specific role",
        html! { (input("Name", "name").placeholder("deploy-pipeline")) (role_fields(request, &accounts)) },
    )];
    if !members.is_empty() {
        let fields = html! {
            (select("Member", "member", options, ""))
            (checkbox("Can read secret values under the member's read grants", "use_read_grants", "yes", false))
        };
        tabs.insert(0, ("member", "A member's roles", fields));
    }

    let fields = html! {
        (switch("Permissions", "holder", tabs[0].0, &tabs))
        (input("Expires in", "lifetime").value("90d").hint("Leave this empty for a token that never expires."))
        (checkbox("Read-only", "read_only", "yes", false))
    };

    let options = "[ --member {member:tail}][ --account {member:head}][ --expires-in {lifetime}]\
        [{read_only=yes} --permission read][{use_read_grants=yes} --use-read-grants]";
    let form = Form::from_template(
        request.url("/tokens"),
        format!("cinnabar token create[ {{name|NAME}} --grant {{role}}]{ROLE_TARGET}{options}"),
    );
    Ok(form.dialog("Create token", "primary", "Create token", fields, submit("Create")))
}

pub(crate) async fn create(request: &PageRequest) -> PageResult {
    let form = &request.form;
    let permission = if form.has("read_only") { "read" } else { "edit" }.to_owned();
    let mut message = v1::CreateTokenRequest {
        expires_in_ms: form.duration("lifetime")?,
        request_id: form.request_id(),
        permission,
        ..Default::default()
    };

    if form.text("holder") == "member"
        && let Some((home, name)) = form.text("member").split_once('/')
    {
        message.member = Some(v1::MemberRef { account: home.to_owned(), name: name.to_owned() });
        message.use_read_grants = form.has("use_read_grants");
    } else {
        message.name = form.text("name");
        message.grants = vec![read_role(form)];
    }

    let reply = request.call(message).await?;
    show_new_token(request, &reply.token, &reply.warning)
}

pub(crate) async fn roll(request: &PageRequest) -> PageResult {
    let token_id = request.form.text("token");
    let grace_ms = request.form.duration("grace")?;
    let request_id = request.form.request_id();
    let reply = request.call(v1::RollTokenRequest { token_id, grace_ms, request_id, ..Default::default() }).await?;
    show_new_token(request, &reply.token, &reply.warning)
}

pub(crate) async fn revoke(request: &PageRequest) -> PageResult {
    let message =
        v1::RevokeTokenRequest { token_id: request.form.text("token"), request_id: request.form.request_id() };
    request.call(message).await?;
    finish(&request.url("/tokens"), "revoked", None)
}

pub(crate) fn show_new_token(request: &PageRequest, token: &str, warning: &str) -> PageResult {
    let body = html! {
        @if !warning.is_empty() { (ui::callout(Tone::Warn, html! { p { (ui::capitalise(warning)) "." } })) }
        (show_token(token))
    };
    show_outcome(request, "New token", body)
}
