//! The page of one secret: where it is live, its versions, and who reads it.

use maud::{Html, html};
use wire::{ErrorKind, v1};

use super::{live, rollouts, services::link_consumer, variables};
use crate::{
    problem::Problem,
    request::{PageRequest, PageResult, finish},
    ui,
    ui::{
        Tone,
        command_template::{ACCOUNT, SCOPES},
        form::{Form, input, submit},
        frame::Page,
        value::{read_scopes, scope_fields},
    },
};

pub(crate) async fn show(request: &PageRequest) -> PageResult {
    let secret_ref = || Some(request.secret());
    let (secret, store, versions, usage, readers) = futures::try_join!(
        request.call(v1::ShowSecretRequest { secret: secret_ref() }),
        request.call(v1::ShowStoreRequest { store: Some(request.store()) }),
        request.call(v1::ListVersionsRequest { secret: secret_ref() }),
        request.call(v1::ListUsageRequest { secret: secret_ref(), page: request.select_page() }),
        request.call(v1::ListReadersRequest { secret: secret_ref() }),
    )?;

    let live = live::fetch(request, secret.changed.unwrap_or_default().into(), Some(request.store()), 0).await?;
    let rollout = match request.call(v1::ShowRolloutRequest { secret: secret_ref(), id: None }).await {
        Err(problem) if problem.kind == ErrorKind::NotFound => None,
        rollout => Some(rollout?),
    };
    let is_rolling_out = rollout.as_ref().is_some_and(|rollout| rollout.ended_ms == 0);
    let rollout = match &rollout {
        Some(rollout) => rollouts::render_card(request, rollout, request.may::<v1::SteerRolloutRequest>()).await?,
        None => Html::default(),
    };
    let holders = render_holders(request).await?;
    let value = variables::fetch_one(request, &secret).await?;
    let rotation = super::rotators::render_card(request).await?;

    let is_writable = rotation.is_none();
    let is_changing = is_rolling_out || secret.staged_version != 0 || !live.is_everywhere();
    let actions = html! {
        @if is_writable && request.may::<v1::WriteSecretsRequest>() {
            a.button href=(request.secret_url("/delete")) { "Delete" }
        }
        @if is_writable && request.may::<v1::DuplicateSecretRequest>() { (render_duplicate(request, &secret, &store)) }
        @if request.may::<v1::ChangeSecretRequest>() { a.button href=(request.secret_url("/edit")) { "Edit" } }
        @if is_writable && request.may::<v1::WriteSecretsRequest>() {
            a.button.primary href=(request.secret_url("/value")) { "New value" }
        }
    };

    let mut facts =
        vec![("Changed", ui::when(secret.modified_ms)), ("Last read", ui::day_of_read(secret.last_read_ms))];
    if request.app.is_none() || !secret.scopes_of_store {
        let inherited = html! { @if secret.scopes_of_store { span.faint { " inherited from the store" } } };
        facts.insert(0, ("Permission scope", html! { (ui::chips(&secret.scopes, "none")) (inherited) }));
    }
    if secret.json_object {
        facts.push(("Type", html! { "JSON object" }));
    }
    if secret.expires_ms != 0 {
        facts.push(("Expires", ui::when(secret.expires_ms)));
    }
    if secret.rotate_every_ms != 0 {
        facts.push(("Rotate every", html! { (ui::approximate_duration(secret.rotate_every_ms)) }));
    }
    facts.extend(super::secrets::render_due(&secret).map(|badge| ("Reminder", badge)));

    let lead = html! { @if !secret.comment.is_empty() { (ui::user_text(&secret.comment)) } };
    let history = html! {
        @if request.may::<v1::ListAuditRequest>() {
            @let url = request.url(&format!("/audit?account={}&secret={}", store.account_id, secret.id));
            a.button.small.quiet href=(url) { "Audit log" }
        }
    };

    Page::in_app_or_store(request, &secret.name)
        .lead(lead)
        .actions(actions)
        .command(request.command(format!("secret show {}", request.secret_path())))
        .show(html! {
            div.regions #secret data-renewed[is_changing] {
                div.card {
                    div.hero {
                        p.figure { "Version " (secret.current_version) }
                        @if is_rolling_out { span { "A newer version is rolling out." } } @else { (live::render(&live, None)) }
                    }
                    (ui::facts(&facts))
                }
                @if let Some(value) = &value { (variables::render_card(value)) }
                (rotation.unwrap_or_default())
                (rollout)
                (ui::card("Used by", html! {}, render_usage(request, &usage, &readers.readers)))
                (holders)
                (ui::card("Versions", history, render_versions(request, &secret.id, &versions.versions)))
            }
        })
}

async fn render_holders(request: &PageRequest) -> Result<Html, Problem> {
    let message = v1::ListHoldersRequest { secret: Some(request.secret()), ..Default::default() };
    let reply = request.api.call(message).await?;

    let rows = html! {
        @for holder in &reply.holders {
            @let holds =
                display::holders::describe_holding(holder.version, reply.current_version, holder.certain, holder.lost);
            @let tone = if holder.version == reply.current_version && !holder.lost { Tone::Plain } else { Tone::Warn };
            tr {
                td.top { (ui::user_text(ui::without_kind(&holder.consumer))) }
                td { (ui::badge(tone, holds)) }
                td { (holder.node) }
                td.wide { (ui::when(holder.last_seen_ms)) }
                td.wide { (ui::user_text(&holder.instance)) }
            }
        }
    };

    let body = html! {
        @if reply.holders.is_empty() {
            (ui::empty("No known holders", "Services appear here shortly after they read the secret.", html! {}))
        } @else {
            (ui::table(&["Service", "Holds", "Node", "~Last seen", "~Instance"], rows))
        }
    };

    Ok(html! {
        (ui::card("Held by", html! {}, body))
        @for gap in display::holders::describe_missing_holders(&reply) {
            (ui::callout(Tone::Warn, html! { p { "Holders: " (gap) "." } }))
        }
    })
}

fn render_duplicate(request: &PageRequest, secret: &v1::Secret, store: &v1::Store) -> Html {
    let copy = format!("{}/{{name|NAME}}", store.name);
    let command = format!(
        "secret copy {} {copy}{SCOPES}[{ACCOUNT} && cinnabar secret edit {copy} --comment {{comment}}]",
        request.secret_path()
    );
    let fields = html! {
        (input("Name", "name").hint("The copy gets the current value, in the same store.").required().autofocus())
        (scope_fields(request, &store.scopes, (!secret.scopes_of_store).then_some(&secret.scopes)))
        (input("Comment", "comment"))
    };

    let form = Form::in_account(request, request.secret_url("/duplicate"), &command).with("id", &secret.id);
    form.dialog("Duplicate", "", &format!("Duplicate {}", secret.name), fields, submit("Save"))
}

fn render_versions(request: &PageRequest, id: &str, versions: &[v1::SecretVersion]) -> Html {
    let rows = html! {
        @for entry in versions {
            @let v1::SecretVersion { version, current, previous, candidate, dropped_until_ms, .. } = entry;
            tr {
                td {
                    span.name { "v" (version) } " "
                    @if *current { (ui::badge(Tone::Good, "Current")) }
                    @if *previous { (ui::badge(Tone::Plain, "Previous")) }
                    @if *candidate { (ui::badge(Tone::Warn, "Candidate")) }
                    @if *dropped_until_ms > 0 { (ui::badge(Tone::Bad, "Dropped")) }
                }
                td.wide { (ui::principal(&entry.author)) }
                td.wide { (ui::when(entry.created_ms)) }
                td.buttons {
                    @if !current && !candidate && *dropped_until_ms == 0 && request.may::<v1::MovePointerRequest>() {
                        (render_rollback(request, id, *version))
                    }
                    @if !current && request.may::<v1::DestroySecretRequest>() {
                        (render_destroy(request, id, *version))
                    }
                }
            }
        }
    };
    ui::table(&["Version", "~By", "~Written", ""], rows)
}

fn render_rollback(request: &PageRequest, id: &str, version: u64) -> Html {
    let command = request.command(format!("secret rollback {} {version}", request.secret_path()));
    let form = Form::new(request.secret_url("/rollback"), command).with("id", id).with("version", version);
    let text = html! { p { "Every edge will serve the value of this version. The current one is kept." } };
    form.dialog("Roll back", "small", &format!("Roll back to version {version}?"), text, submit("Roll back"))
}

fn render_destroy(request: &PageRequest, id: &str, version: u64) -> Html {
    let command = request.command(format!("secret destroy {} --exact {version}", request.secret_path()));
    let form = Form::new(request.secret_url("/destroy"), command).with("id", id).with("version", version);
    form.confirm("Destroy", &format!("Destroy version {version}?"), "You will not be able to roll back to it.")
}

/// Lists a secret's bindings, followed by consumers that have read the secret but are no longer bound to it.
pub(crate) fn render_usage(request: &PageRequest, usage: &v1::ListUsageReply, readers: &[v1::SecretReader]) -> Html {
    let is_only_page = usage.next_page.is_empty() && !request.query.has("after");
    let is_bound = |reader: &v1::SecretReader| {
        usage
            .uses
            .iter()
            .any(|used| (used.consumer_kind, &used.consumer_name) == (reader.consumer_kind, &reader.consumer_name))
    };
    let former: Vec<_> = readers.iter().filter(|reader| is_only_page && !is_bound(reader)).collect();

    if usage.uses.is_empty() && former.is_empty() {
        let services = html! { a.button href=(request.account_url("/services")) { "Go to Services" } };
        return ui::empty(
            "No service can read this secret",
            "Open a service, and add a binding to the secret.",
            services,
        );
    }

    let rows = html! {
        @for used in &usage.uses {
            tr {
                td.top { (link_consumer(request, used.consumer_kind, &used.consumer_name)) }
                td {
                    code { (used.binding) } @if used.via_store { span.faint { " (whole store)" } }
                    @if used.hidden { " " (ui::badge(Tone::Plain, "Overridden")) }
                    @if !used.allowed { " " (ui::badge(Tone::Bad, format!("Needs the scope {}", used.scope))) }
                }
                td { @if used.last_read_unknown { "unknown" } @else { (ui::day_of_read(used.last_read_ms)) } }
                td.wide { (display::holders::join_reading_nodes(&used.nodes, used.nodes_incomplete)) }
            }
        }
        @for reader in former {
            tr {
                td.top { (ui::without_kind(&display::format_consumer(reader.consumer_kind, &reader.consumer_name))) }
                td.faint { "no longer bound" }
                td { (ui::day_of_read(reader.last_read_ms)) }
                td.wide { (display::holders::join_reading_nodes(&reader.nodes, reader.nodes_incomplete)) }
            }
        }
    };

    html! {
        (ui::table(&["Service", "Binding", "Last read", "~At"], rows))
        (ui::pager::by_token(request, &usage.next_page))
    }
}

pub(crate) async fn duplicate(request: &PageRequest) -> PageResult {
    let form = &request.form;
    let name = form.text("name");
    let scopes = read_scopes(form);
    let comment = form.text("comment");
    let request_id = form.request_id();

    let message = v1::DuplicateSecretRequest { source: request.secret_in_form(), name, scopes, comment, request_id };
    let reply = request.call(message).await?;
    finish(&request.url_of_secret(&request.store().store, &reply.secret.unwrap_or_default().name), "duplicated", None)
}

pub(crate) async fn roll_back(request: &PageRequest) -> PageResult {
    let version = request.form.required_number("version")?;
    let request_id = request.form.request_id();
    let message = v1::MovePointerRequest {
        secret: request.secret_in_form(),
        r#move: v1::PointerMove::Rollback.into(),
        version,
        request_id,
        etag: String::new(),
    };
    request.call(message).await?;
    finish(&request.secret_url(""), "rolled-back", None)
}
