//! Deleting and restoring a secret, and destroying it or one of its versions.

use maud::{Html, html};
use wire::{reason, v1};

use super::secret::render_usage;
use crate::{
    problem::{ACCEPTED, Problem, render_warnings},
    request::{PageRequest, PageResult, add_query, finish},
    ui,
    ui::{
        Tone,
        form::{Form, checkbox, input},
        frame::Page,
    },
};

pub(crate) async fn show(request: &PageRequest) -> PageResult {
    let (secret, preview, usage) = futures::try_join!(
        request.call(v1::ShowSecretRequest { secret: Some(request.secret()) }),
        request.call(v1::PreviewDeleteRequest { store: Some(request.store()), secrets: vec![request.secret().secret] }),
        request.call(v1::ListUsageRequest { secret: Some(request.secret()), page: request.select_page() }),
    )?;

    let dependents = preview.dependents.clone().unwrap_or_default();
    let force = if dependents.bound { " --force" } else { "" };
    let form = Form::new(
        request.secret_url("/delete"),
        request.command(format!("secret delete {}{force}", request.secret_path())),
    );
    let form = form
        .with("id", &secret.id)
        .with("seen", dependents.tag)
        .with("undo", if preview.kept > 0 { "yes" } else { "" });

    let fields = html! {
        @if dependents.count == 0 {
            (ui::callout(Tone::Good, html! { p { "No service can read this secret, so none will lose access." } }))
        } @else {
            (ui::callout(Tone::Warn, html! { p { "The services below lose access to this secret immediately." } }))
            div.inset { (render_usage(request, &usage, &[])) }
        }
        (describe_retention(&preview))
        (render_consequences(request, std::slice::from_ref(&secret.name)).await)
        (input(&format!("Type {} to confirm", secret.name), "name").required().autofocus())
    };

    let page = Page::in_app_or_store(request, format!("Delete {}", secret.name))
        .breadcrumb(&secret.name, request.secret_url(""));
    page.show(form.card(fields, html! { button.danger { "Delete" } }, &request.secret_url("")))
}

/// Renders what deleting these secrets does to the apps' variables. The page has already said what cannot be undone.
pub(super) async fn render_consequences(request: &PageRequest, names: &[String]) -> Html {
    let message = v1::WriteSecretsRequest {
        store: Some(request.store()),
        delete: names.iter().map(|name| v1::SecretDeletion { name: name.clone(), ..Default::default() }).collect(),
        force: true,
        dry_run: true,
        ..Default::default()
    };
    // If the dry run fails, the deletion itself reports why, or asks.
    let warnings = request.call(message).await.map(|reply| reply.warnings).unwrap_or_default();
    request.api.take_warnings();

    html! {
        @for warning in warnings {
            @if warning.reason == reason::DELETION_IS_PERMANENT {
                input type="hidden" name=(ACCEPTED) value=(warning.message);
            } @else {
                (render_warnings(&[warning.message]))
            }
        }
    }
}

pub(super) fn describe_retention(preview: &v1::PreviewDeleteReply) -> Html {
    html! {
        p {
            @if preview.kept == preview.secrets {
                "You can undo this within the account's retention period."
            } @else {
                strong { "This cannot be undone, because the account does not retain all of these deleted secrets." }
            }
            @if preview.displaced > 0 {
                " To make room, it destroys " (ui::count(preview.displaced, "secret")) " that you deleted earlier."
            }
            @if !preview.destroyed.is_empty() {
                " The destroyed secrets include " (preview.destroyed.join(", ")) "."
            }
        }
    }
}

pub(crate) async fn delete(request: &PageRequest) -> PageResult {
    let form = &request.form;
    let name = request.secret().secret;
    if form.text("name") != name {
        return Err(Problem::invalid("name", "That is not the name of this secret. Nothing was deleted."));
    }

    let id = display::non_empty(form.text("id")).unwrap_or(name);
    let reply = delete_as_previewed(request, vec![id.clone()]).await?;
    finish(
        &add_query(&request.store_url(""), &[("undo", if form.has("undo") { &id } else { "" })]),
        "deleted",
        reply.receipt,
    )
}

pub(super) async fn delete_as_previewed(
    request: &PageRequest,
    secrets: Vec<String>,
) -> Result<v1::WriteSecretsReply, Problem> {
    let message = v1::WriteSecretsRequest {
        store: Some(request.store()),
        delete: secrets.into_iter().map(|secret| v1::SecretDeletion { secret, ..Default::default() }).collect(),
        lost_access_tag: Some(request.form.number("seen")?.unwrap_or(0)),
        request_id: request.form.request_id(),
        ..Default::default()
    };
    let deleted = request.api.call(message).await;

    deleted.map_err(|error| match error.reason.as_str() {
        "lost_access_not_expected" => Problem::invalid(
            "",
            "The affected services have changed. Nothing was deleted. Reload this page to review them.",
        ),
        _ => error.into(),
    })
}

pub(crate) async fn undelete(request: &PageRequest) -> PageResult {
    let message = v1::UndeleteSecretRequest {
        secret: Some(request.secret()),
        request_id: request.form.request_id(),
        etag: String::new(),
    };
    let reply = request.call(message).await?;
    finish(&request.url_of_secret(&request.store().store, &reply.secret.unwrap_or_default().name), "restored", None)
}

pub(crate) async fn destroy(request: &PageRequest) -> PageResult {
    let form = &request.form;
    let version = form.number("version")?.map_or(0, std::num::NonZeroU64::get);
    let force = form.has("force");
    let request_id = form.request_id();

    let message =
        v1::DestroySecretRequest { secret: request.secret_in_form(), version, request_id, force, etag: String::new() };
    let destroyed = request.api.call(message).await;
    let reply = destroyed.map_err(|error| match error.reason.as_str() {
        "secret_in_use" => Problem::from(error).with_offer(checkbox("Destroy it anyway", "force", "yes", false)),
        _ => error.into(),
    })?;

    let next = if version == 0 { request.store_url("?view=deleted") } else { request.secret_url("") };
    finish(&next, "destroyed", reply.receipt)
}
