//! The page of a consumer: its bindings and its tokens.

use display::access::{describe_creator, describe_last_use};
use maud::{Html, html};
use wire::v1;

use super::services::{begin_page, make_url, refer_to_consumer};
use crate::{
    problem::Problem,
    request::{PageRequest, PageResult, finish, quote},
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
    format!("{}/{}", request.params.text("kind"), request.params.text("name"))
}

pub(crate) async fn show(request: &PageRequest) -> PageResult {
    let consumer = consumer_ref(request)?;
    let name = name(request);
    let message = v1::ListBindingsRequest {
        account: request.account_id(),
        consumer: consumer.clone(),
        page: request.select_page(),
    };
    let bindings = request.call(message).await?;
    // A role for another app's store, or for a shared store, shows only the bindings.
    let tokens = match request.api.call(v1::ListConsumerTokensRequest { consumer }).await {
        Ok(reply) => Some(reply.tokens),
        Err(error) if error.kind == wire::ErrorKind::Denied => None,
        Err(error) => return Err(error.into()),
    };

    let add = super::binding::render_add_button(request, request.may_within::<v1::BindRequest>());
    let this_consumer = super::apps::By::Consumer(consumer_ref(request)?.unwrap_or_default());
    let open_app = super::apps::link_matching(request, this_consumer).await;
    let actions = html! {
        (open_app)
        @if request.may::<v1::ListAccessRequest>() { a.button href=(make_url(request, "/access")) { "Who has access" } }
        @if request.may::<v1::DeleteConsumerRequest>() {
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

    begin_page(request, &name).actions(actions).command(request.command(format!("consumer bindings {name}"))).show(
        html! {
            (ui::card("Bindings", add, render_bindings(request, &bindings)))
            @if !bindings.bindings.is_empty() { (ui::card("Run it", html! {}, render_commands(request, &name))) }
            @if let Some(tokens) = tokens {
                (ui::card("Tokens", render_new_token(request), render_tokens(request, &tokens)))
            }
        },
    )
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

fn render_bindings(request: &PageRequest, reply: &v1::ListBindingsReply) -> Html {
    if reply.bindings.is_empty() {
        return ui::empty("No bindings yet", "Add one to give this service a secret under a variable name.", html! {});
    }

    let rows = html! {
        @for binding in &reply.bindings {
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
                    }
                }
                td.wide { (ui::when(binding.created_ms)) }
                td.buttons {
                    @if request.may_within::<v1::UnbindRequest>() {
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

    html! {
        (ui::table(&["Binding name", "Secret or store", "~Added", ""], rows))
        (ui::pager::by_token(request, &reply.next_page))
    }
}

fn render_new_token(request: &PageRequest) -> Html {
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
        @if request.may_within::<v1::CreateConsumerTokenRequest>() {
            (form.dialog("Create token", "small", "Create token", fields, submit("Create")))
        }
    }
}

fn render_tokens(request: &PageRequest, tokens: &[v1::ConsumerToken]) -> Html {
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
                    @if request.may_within::<v1::RevokeConsumerTokenRequest>() {
                        @let command = request.command(format!("consumer token revoke {} {token_id}", name(request)));
                        @let form = Form::new(make_url(request, "/revoke"), command).with("token", token_id);
                        (form.confirm("Revoke", "Revoke this token?", "All edges will reject it."))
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
    super::tokens::show_new_token(request, &reply.token, &reply.warning)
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
