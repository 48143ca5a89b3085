//! The tokens of people and pipelines.

use display::access::{describe_creator, describe_last_use};
use maud::{Html, html};
use runtime::RealClock;
use wire::v1;

use super::{
    accounts,
    members::{self, describe_grant, describe_segment, read_role, role_fields, tabbed_page},
};
use crate::{
    listing::{self, Listing},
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
    let mut tokens = listing::fetch_all(request, v1::ListTokensRequest::default()).await?;
    tokens.sort_by_cached_key(|token| (token.name.to_lowercase(), token.created_ms));
    let tokens = Listing::select(request, tokens, |token| {
        format!(
            "{} {} {}",
            token.name,
            token.token_id,
            Vec::from_iter(token.grants.iter().map(describe_grant)).join(" ")
        )
    });
    let create = if request.may::<v1::CreateTokenRequest>() {
        render_create(request).await?
    } else {
        html! {}
    };

    let rows = html! {
        @for token in &tokens.items {
            tr {
                td.main {
                    span.name { (ui::user_text(&token.name)) }
                    small {
                        code { (ui::short_id(&token.token_id)) } @if token.is_login { ", login" } @else if token.member.is_some() { ", member token" }
                        @if token.token_id == request.who.token_id { ", in use here" }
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
    let empty = ui::empty("No tokens here", "Create one for each person and pipeline.", html! {});
    let actions = html! { (listing::render_search(request, "Search tokens")) (create) };
    page.actions(actions).command("cinnabar token list".to_owned()).show(html! {
        (tabs)
        div.card { (tokens.render(&["Name", "~Roles", "~Created", "~Last used", "~Expires", ""], rows, empty)) }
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
            format!("cinnabar token {verb} {id}[ --grace {{grace}}][ --expires-in {{lifetime}}]"),
        )
        .with("token", id)
    };
    let is_own = *id == request.who.token_id;
    let fields = html! {
        @if is_own {
            @let text = "You are signed in with this token, and will be signed out when the grace period ends. Without \
                         one, that is at once, so copy the new token before you close this.";
            (ui::callout(Tone::Warn, html! { p { (text) } }))
        }
        (input("Grace period", "grace")
            .value("1h")
            .hint("How long the old token stays valid. If empty, it and its sessions expire immediately."))
        @let expiry = match token.expires_ms {
            0 => "If empty, it never expires, like the old one.".to_owned(),
            time => format!(
                "If empty, it expires with the old one, in {}.",
                ui::approximate_duration(time.saturating_sub(RealClock::wall_millis()))
            ),
        };
        (input("New token expires in", "lifetime").placeholder("90d").hint(&expiry))
    };

    let own = if is_own { " You will be signed out." } else { "" };
    html! {
        @if request.may::<v1::RollTokenRequest>() && !is_expired(token) && !token.is_login {
            (form("roll").dialog("Roll", "small quiet", &format!("Replace the token of {name}"), fields, submit("Roll")))
        }
        @if request.may::<v1::RevokeTokenRequest>() {
            @let consequence =
                format!("It stops working immediately. This cannot be undone.{own}");
            (form("revoke").confirm("Revoke", &format!("Revoke the token of {name}?"), consequence))
        }
    }
}

async fn render_create(request: &PageRequest) -> Result<Html, Problem> {
    let (members, accounts) = futures::try_join!(members::fetch_all(request), accounts::fetch_all(request))?;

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
    show_new_token(request, &reply.token, reply.expires_ms, &reply.warning)
}

pub(crate) async fn roll(request: &PageRequest) -> PageResult {
    let token_id = request.form.text("token");
    let grace_ms = request.form.duration("grace")?;
    let request_id = request.form.request_id();
    let expires_in_ms = request.form.duration("lifetime")?;
    let reply = request
        .call(v1::RollTokenRequest { token_id, grace_ms, expires_in_ms, request_id, ..Default::default() })
        .await?;
    show_new_token(request, &reply.token, reply.expires_ms, &reply.warning)
}

pub(crate) async fn revoke(request: &PageRequest) -> PageResult {
    let message =
        v1::RevokeTokenRequest { token_id: request.form.text("token"), request_id: request.form.request_id() };
    request.call(message).await?;
    finish(&request.url("/tokens"), "revoked", None)
}

pub(crate) fn show_new_token(request: &PageRequest, token: &str, expires_ms: u64, warning: &str) -> PageResult {
    let body = html! {
        @if !warning.is_empty() { (ui::callout(Tone::Warn, html! { p { (ui::capitalise(warning)) "." } })) }
        (show_token(token))
        p { @if expires_ms == 0 { "It never expires." } @else { "It expires " (ui::when(expires_ms)) "." } }
    };
    show_outcome(request, "New token", body)
}
