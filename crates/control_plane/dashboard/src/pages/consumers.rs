//! The page of a consumer: its bindings and its tokens.

use display::access::{describe_creator, describe_last_use};
use maud::{Html, html};
use wire::v1;

use super::{
    apps,
    services::{begin_page, make_url, refer_to_consumer},
};
use crate::{
    listing::{self, Listing},
    problem::Problem,
    request::{Allowed, PageRequest, PageResult, finish, quote},
    ui,
    ui::{
        Tone,
        form::{Form, input, submit},
    },
};

/// Returns the consumer named in the URL.
pub(crate) fn consumer_ref(request: &PageRequest) -> Result<Option<v1::ConsumerRef>, Problem> {
    refer_to_consumer(request, &request.params.text("kind"), request.params.text("name")).map(Some)
}

pub(crate) fn name(request: &PageRequest) -> String {
    ui::without_kind(&format!("{}/{}", request.params.text("kind"), request.params.text("name"))).to_owned()
}

pub(crate) async fn show(request: &PageRequest) -> PageResult {
    let consumer = consumer_ref(request)?;
    let name = name(request);
    let message = v1::ListBindingsRequest { account: request.account_id(), consumer: consumer.clone(), page: None };
    let describe = |binding: &v1::Binding| format!("{} {}/{}", binding.name, binding.store_name, binding.secret_name);
    let bindings = Listing::fetch(request, message, describe).await?;
    // A role for another app's store, or for a shared store, shows only the bindings.
    let tokens = match request.call(v1::ListConsumerTokensRequest { consumer: consumer.clone() }).await {
        Ok(v1::ListConsumerTokensReply { mut tokens }) => {
            tokens.sort_by(|one, other| (&one.name, one.created_ms).cmp(&(&other.name, other.created_ms)));
            Some(tokens)
        }
        Err(problem) if problem.kind != wire::ErrorKind::Denied => return Err(problem),
        Err(problem) if bindings.items.is_empty() && !request.query.has("search") => {
            return Err(Problem::new(problem.kind, "Your roles do not cover this service."));
        }
        Err(_) => None,
    };

    let app = apps::find(request, apps::By::Consumer(consumer.unwrap_or_default())).await?.pop();
    // An app's own store decides who manages it. The Deployer of a shared store may only bind that.
    let allowed = match app.as_ref().filter(|app| !app.store_name.is_empty()) {
        Some(app) => Some(request.list_allowed_in(&app.store_id).await?),
        None => None,
    };
    let may_bind = allowed.as_ref().map_or(request.may_within::<v1::BindRequest>(), Allowed::may::<v1::BindRequest>);
    let may_issue = may_bind && request.may_within::<v1::CreateConsumerTokenRequest>();
    let add = html! {
        (listing::render_search(request, "Search bindings"))
        (super::binding::render_add_button(request, may_bind))
    };
    let actions = html! {

        @if request.may::<v1::ListAccessRequest>() { a.button href=(make_url(request, "/access")) { "Who has access" } }
        @if request.may::<v1::DeleteConsumerRequest>() && app.is_none() {
            @let form = Form::new(make_url(request, "/delete"), request.command(format!("consumer delete {name}")));
            @let text = html! {
                p {
                    "This also deletes its bindings, tokens and issuer rules, so it loses access to all secrets. \
                     This cannot be undone."
                }
            };
            (form.dialog("Delete", "", &format!("Delete {name}?"), text, html! { button.danger { "Delete" } }))
        }
    };

    let page = match &app {
        Some(app) => apps::begin_page(request, "Bindings and tokens").breadcrumb(&name, apps::url_of(request, app)),
        None => begin_page(request, &name),
    };
    page.actions(actions).command(request.command(format!("consumer bindings {name}"))).show(html! {
        @if tokens.is_none() { (ui::callout(Tone::Plain, html! { p { "Only the bindings to your stores are shown." } })) }
        (ui::card("Bindings", add, render_bindings(request, &bindings, may_bind)))
        @if !bindings.items.is_empty() { (ui::card("Run it", html! {}, render_commands(request, &name))) }
        @if let Some(tokens) = tokens {
            (ui::card("Tokens", render_new_token(request, may_issue), render_tokens(request, &tokens, may_issue)))
        }
    })
}

pub(super) fn render_denial(scope: &str) -> Html {
    ui::badge(Tone::Bad, format!("Denied: it lacks the scope {scope}"))
}

pub(super) fn render_commands(request: &PageRequest, name: &str) -> Html {
    html! {
        div.fields {
            p {
                "On each machine with an edge, allow the service's user once, and then start the program as that user."
            }
            (ui::command(&format!("sudo {}", request.command(format!("app allow {name} --user USER")))))
            (ui::command(&format!("cinnabar exec {name} -- PROGRAM")))
        }
    }
}

fn render_bindings(request: &PageRequest, listing: &Listing<v1::Binding>, may_unbind: bool) -> Html {
    let rows = html! {
        @for binding in &listing.items {
            tr {
                td.top { span.name.mono { (binding.name) } }
                td.main {
                    @if binding.target_deleted {
                        (binding.store_name) "/" (binding.secret_name) " " (ui::badge(Tone::Bad, "Deleted"))
                    } @else if binding.secret_id.is_empty() {
                        a href=(request.account_url(&format!("/stores/{}", binding.store_name))) {
                            (binding.store_name)
                        }
                        span.faint { " (whole store)" }
                        @if let Some(exclusion) = &binding.exclusion {
                            @let text = ui::capitalise(&display::describe_exclusion(exclusion));
                            (ui::callout(Tone::Warn, html! { p { (ui::with_code(&text)) } }))
                        }
                    } @else {
                        a href=(request.url_of_secret(&binding.store_name, &binding.secret_name)) {
                            (binding.store_name) "/" (binding.secret_name)
                        }
                        @if !binding.missing_scope.is_empty() { " " (render_denial(&binding.missing_scope)) }
                    }
                }
                td.wide { (ui::when(binding.created_ms)) }
                td.buttons {
                    @if may_unbind {
                        @let command =
                            request.command(format!("consumer unbind {} {}", name(request), quote(&binding.name)));
                        @let form = Form::new(make_url(request, "/unbind"), command).with("variable", &binding.name);
                        @let title = format!("Remove {}?", binding.name);
                        (form.confirm("Remove", &title, "The service can no longer read it."))
                    }
                }
            }
        }
    };

    let empty = ui::empty("No bindings yet", "Add one to give this service a secret under a variable name.", html! {});
    listing.render(&["Binding name", "Secret or store", "~Added", ""], rows, empty)
}

fn render_new_token(request: &PageRequest, is_allowed: bool) -> Html {
    let form = Form::in_account(
        request,
        make_url(request, "/tokens"),
        &format!("consumer token create {}[ --name {{token_name}}][ --expires-in {{lifetime}}]", name(request)),
    );
    let fields = html! {
        (input("Name", "token_name").placeholder("web-1").hint("Who or what will hold the token.").autofocus())
        (input("Expires in", "lifetime")
            .placeholder("90d")
            .hint("Leave this empty for a token that never expires."))
    };

    html! {
        @if is_allowed {
            (form.dialog("Create token", "small", "Create token", fields, submit("Create")))
        }
    }
}

fn render_tokens(request: &PageRequest, tokens: &[v1::ConsumerToken], may_revoke: bool) -> Html {
    if tokens.is_empty() {
        return ui::empty(
            "No tokens",
            "Create one, unless the edge authenticates this service by its UNIX user.",
            html! {},
        );
    }

    let rows = html! {
        @for token in tokens {
            @let token_id = &token.token_id;
            tr {
                td.main {
                    span.name { (ui::user_text(&token.name)) } " "
                    code title=(token_id) { (ui::short_id(token_id)) }
                }
                td.wide {
                    (ui::when(token.created_ms))
                    br; small { "by " (ui::principal(describe_creator(token.ownership.as_ref()))) }
                }
                td.wide { (describe_last_use(token.ownership.as_ref())) }
                td { (ui::when(token.expires_ms)) }
                td.buttons {
                    @if may_revoke {
                        @let command = request.command(format!("consumer token revoke {} {token_id}", name(request)));
                        @let form = Form::new(make_url(request, "/revoke"), command).with("token", token_id);
                        (form.confirm("Revoke", "Revoke this token?", "All edges will reject it. This cannot be undone."))
                    }
                }
            }
        }
    };
    ui::table(&["Token", "~Created", "~Last used", "Expires", ""], rows)
}

pub(crate) async fn unbind(request: &PageRequest) -> PageResult {
    let message = v1::UnbindRequest {
        consumer: consumer_ref(request)?,
        name: request.form.text("variable"),
        request_id: request.form.request_id(),
    };
    finish(&make_url(request, ""), "unbound", request.call(message).await?.receipt)
}

pub(crate) async fn create_token(request: &PageRequest) -> PageResult {
    let lifetime_ms = request.form.duration("lifetime")?;
    let request_id = request.form.request_id();
    let message = v1::CreateConsumerTokenRequest {
        consumer: consumer_ref(request)?,
        lifetime_ms,
        request_id,
        name: request.form.text("token_name"),
    };
    let reply = request.call(message).await?;
    super::tokens::show_new_token(request, &reply.token, reply.expires_ms, &reply.warning)
}

pub(crate) async fn revoke_token(request: &PageRequest) -> PageResult {
    let token_id = request.form.text("token");
    let request_id = request.form.request_id();
    let reply =
        request.call(v1::RevokeConsumerTokenRequest { consumer: consumer_ref(request)?, token_id, request_id }).await?;
    finish(&make_url(request, ""), "revoked", reply.receipt)
}

pub(crate) async fn delete(request: &PageRequest) -> PageResult {
    let message = v1::DeleteConsumerRequest { consumer: consumer_ref(request)?, request_id: request.form.request_id() };
    let reply = request.call(message).await?;
    finish(&request.account_url("/services"), "service-deleted", reply.receipt)
}
