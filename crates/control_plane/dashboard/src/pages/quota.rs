//! The limits of an account, and how much of them it uses.

use maud::html;
use wire::v1;

use super::members::tabbed_page;
use crate::{
    request::{PageRequest, PageResult, finish},
    ui::{
        self, Tone,
        form::{Form, input, submit},
    },
};

pub(crate) async fn show(request: &PageRequest) -> PageResult {
    let quota = request.call(v1::ShowQuotaRequest { account: request.account_id() }).await?;
    let mut uses = vec![
        ("Secrets", quota.secrets, quota.secrets_max),
        ("Stores", quota.stores, quota.stores_max),
        ("Tokens", quota.tokens, quota.tokens_max),
        ("Bytes of deleted secrets", quota.deleted_bytes, quota.undelete_bytes_max),
    ];
    if quota.undelete_secrets_max < u32::MAX.into() {
        uses.push(("Deleted secrets", quota.deleted_secrets, quota.undelete_secrets_max));
    }
    let mut limits = vec![
        ("Secrets", "secrets_max", quota.secrets_max),
        ("Stores", "stores_max", quota.stores_max),
        ("Tokens", "tokens_max", quota.tokens_max),
        ("Value size in bytes", "value_bytes_max", quota.value_bytes_max),
    ];
    if let Some(storage) = quota.storage {
        uses.push(("Bytes", storage.bytes, storage.bytes_max));
        uses.push(("Bytes in the whole cluster", storage.cluster_bytes, storage.cluster_bytes_max));
        limits.push(("Bytes", "bytes_max", storage.bytes_max));
    }

    let command = "account quota set[ --secrets {secrets_max}][ --stores {stores_max}][ --tokens {tokens_max}]\
        [ --value-bytes {value_bytes_max}][ --bytes {bytes_max}]";
    let change = html! {
        @if request.may::<v1::SetQuotaRequest>() {
            // The fields start empty, so that only the limits that the user fills in are written.
            @let fields = html! {
                div.pair {
                    @for (label, name, current) in limits {
                        (input(label, name).kind("number").placeholder(&current.to_string()))
                    }
                }
            };
            @let form = Form::in_account(request, request.account_url("/quota"), command);
            (form.dialog(
                "Change quota",
                "primary",
                "Change quota",
                html! { p { "Empty fields keep their current limit." } (fields) },
                submit("Save"),
            ))
        }
    };

    let body = html! {
        @for (label, used, limit) in uses {
            @let is_nearly_full = types::sizes::is_nearly_full(used, limit);
            div.hero {
                p.name { (label) }
                div.live.(if is_nearly_full { Tone::Warn } else { Tone::Plain }.class()) {
                    progress value=(used) max=(limit.max(1)) aria-label=(label) {}
                    span { (ui::number(used)) " of " (ui::number(limit)) }
                }
            }
        }
        (ui::facts(&[
            ("Maximum value size", html! { (ui::count(quota.value_bytes_max, "byte")) }),
            ("Deleted secrets are kept for", html! { (ui::approximate_duration(quota.undelete_window_ms)) }),
        ]))
    };

    let (page, tabs) = tabbed_page(request, "Quota");
    page.actions(change)
        .command(request.command("account quota show"))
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
        bytes_max: form.number("bytes_max")?,
        request_id: form.request_id(),
        ..Default::default()
    };

    request.call(message).await?;
    finish(&request.account_url("/quota"), "saved", None)
}
