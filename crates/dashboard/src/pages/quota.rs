//! The limits of an account, and how much of them it uses.

use maud::html;
use wire::v1;

use super::members::frame;
use crate::{
    request::{PageRequest, PageResult, finish},
    ui::{
        self, Tone,
        form::{Form, input, submit},
    },
};

pub(crate) async fn show(request: &PageRequest) -> PageResult {
    let quota = request.call(v1::ShowQuotaRequest { account: request.account_id() }).await?;
    let uses = [
        ("Secrets", quota.secrets, quota.secrets_max),
        ("Stores", quota.stores, quota.stores_max),
        ("Tokens", quota.tokens, quota.tokens_max),
        ("Deleted secrets", quota.deleted_secrets, quota.undelete_secrets_max),
    ];
    let limits = [
        ("Secrets", "secrets_max", quota.secrets_max),
        ("Stores", "stores_max", quota.stores_max),
        ("Tokens", "tokens_max", quota.tokens_max),
        ("Value size in bytes", "value_bytes_max", quota.value_bytes_max),
    ];
    let command = "quota set[ --secrets {secrets_max}][ --stores {stores_max}][ --tokens {tokens_max}][ --value-bytes \
         {value_bytes_max}]";
    let change = html! {
        @if request.may("accounts.set_quota") {
            // The fields begin empty, so that a limit that the visitor leaves alone is not written.
            @let fields = html! { div.pair { @for (label, name, now) in limits { (input(label, name).kind("number").example(&now.to_string())) } } };
            @let form = Form::in_account(request, request.account_url("/quota"), command);
            (form.dialog(("Change quota", "primary"), "Change quota", html! { p { "Empty fields keep their current limit." } (fields) }, submit("Save")))
        }
    };
    let body = html! {
        @for (label, used, most) in uses {
            div.hero {
                p.name { (label) }
                div.live.(if used.saturating_mul(10) >= most.saturating_mul(9) { Tone::Warn } else { Tone::Plain }.class()) {
                    progress value=(used) max=(most.max(1)) aria-label=(label) {}
                    span { (ui::number(used)) " of " (ui::number(most)) }
                }
            }
        }
        (ui::facts(&[
            ("Maximum value size", html! { (ui::count(quota.value_bytes_max, "byte")) }),
            ("Deleted secrets are kept for", html! { (ui::span_of_time(quota.undelete_window_ms)) }),
        ]))
    };
    let (page, tabs) = frame(request, "Quota");
    page.actions(change)
        .command(request.command("quota show"))
        .show(html! { (tabs) (ui::card(&format!("Quota of {}", request.account_name()), html! {}, body)) })
}

pub(crate) async fn change(request: &PageRequest) -> PageResult {
    let form = &request.form;
    let message = v1::SetQuotaRequest {
        account: request.account_id(),
        secrets_max: form.number("secrets_max")?,
        stores_max: form.number("stores_max")?,
        tokens_max: form.number("tokens_max")?,
        value_bytes_max: form.number("value_bytes_max")?,
        request_id: form.request_id(),
        ..Default::default()
    };
    request.call(message).await?;
    finish(&request.account_url("/quota"), "saved", None)
}
