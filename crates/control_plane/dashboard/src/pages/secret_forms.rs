//! The forms that create a secret, give it a new value, and edit it.

use maud::{Html, html};
use wire::{ErrorKind, parse::SCOPES_OF_STORE, v1, v1::secret_edit::Edit};

use super::{services::link_consumer, variables};
use crate::{
    fields::Fields,
    problem::{ACCEPTED, LEAVE_OUTDATED, Problem},
    request::{PageRequest, PageResult, finish},
    ui,
    ui::{
        Tone,
        command_template::{COMMENT, SCOPES, VALUE},
        form::{Form, checkbox, input, submit, switch},
        frame::Page,
        value::{read_scopes, read_value, scope_fields, value_fields},
    },
};

pub(crate) async fn show_create(request: &PageRequest) -> PageResult {
    let store = request.call(v1::ShowStoreRequest { store: Some(request.store()) }).await?;

    let name = input("Name", "name").value(request.query.text("name")).placeholder("STRIPE_KEY").required().autofocus();
    let fields = html! {
        div data-name {
            (name.hint("Letters, digits, - and _. It cannot be changed later."))
            p.hint data-pasted hidden {
                "This looks like a line of a .env file. " a href=(request.store_url("/import")) { "Import" }
                " reads those."
            }
        }
        (value_fields(false))
        (checkbox(
            "Plain variable: anyone with a role in this store can read it. This cannot be changed later.",
            "plain",
            "yes",
            request.query.has("plain"),
        ))
        (scope_fields(request, &store.scopes, None))
        (input("Comment", "comment")
            .hint("Optional. Stored unencrypted, and visible to anyone with a role in this store."))
    };

    let buttons = html! { (submit("Save")) button name="again" value="yes" { "Save and add another" } };
    let form = Form::in_account(
        request,
        request.store_url("/new"),
        &format!("secret create {}/{{name}}{VALUE}{SCOPES}{COMMENT}[{{plain=yes}} --plain]", store.name),
    );
    Page::in_store(request, "Create secret").show(form.card(fields, buttons, &request.store_url("")))
}

/// Creates the secret that a form describes.
pub(crate) async fn create_in(
    request: &PageRequest,
    store: v1::StoreRef,
    scopes: Vec<String>,
) -> Result<v1::WriteSecretsReply, Problem> {
    let form = &request.form;
    let put = v1::SecretPut {
        name: form.text("name"),
        value: read_value(form)?,
        must_not_exist: true,
        allow_empty: true,
        scopes: Some(v1::ScopeList { scopes }),
        comment: Some(form.text("comment")),
        plain: form.has("plain"),
        ..Default::default()
    };
    let request_id = form.request_id();
    let message = v1::WriteSecretsRequest { store: Some(store), put: vec![put], request_id, ..Default::default() };

    match request.api.call(message).await {
        Ok(reply) => Ok(reply),
        Err(error) if ["condition_failed", "secret_exists"].contains(&error.reason.as_str()) => {
            let message = format!("A secret named {} already exists in this store.", form.text("name"));
            Err(Problem::new(ErrorKind::AlreadyExists, message).at_field("name"))
        }
        Err(error) => Err(error.into()),
    }
}

pub(crate) async fn create(request: &PageRequest) -> PageResult {
    let notice = if request.form.has("plain") { "variable" } else { "created" };
    let receipt = create_in(request, request.store(), read_scopes(&request.form)).await?.receipt;
    if request.form.has("again") {
        return finish(&request.store_url("/new"), notice, receipt);
    }
    finish(&request.url_of_secret(&request.store().store, &request.form.text("name")), notice, None)
}

pub(crate) async fn show_value(request: &PageRequest) -> PageResult {
    let secret = request.call(v1::ShowSecretRequest { secret: Some(request.secret()) }).await?;
    let replaced = secret.version_to_replace();
    let current = variables::fetch_one(request, &secret).await?;

    let options = "[{plain=yes} --plain][{rollout=now} --now][ --stages {stages:words}][ --soak {soak}]";
    let command = format!("secret set {} --cas {replaced}{VALUE}{options}", request.secret_path());
    let form = Form::in_account(request, request.secret_url("/value"), &command)
        .with("id", secret.id)
        .with("expect_version", replaced);

    let plan = request.call(v1::ShowStoreRequest { store: Some(request.store()) }).await?.default_plan;
    let stages = html! {
        div.pair {
            (input("Stages", "stages").placeholder("canary=true, 10%, 50%"))
            (input("Soak time", "soak").placeholder("5m").hint("The least duration of each stage."))
        }
    };
    let mut tabs = match plan {
        Some(plan) if !secret.plan_exempt => vec![
            ("default", "Store's plan", html! { p.hint { (display::rollouts::describe_plan(&plan)) } }),
            ("now", "All edges", html! {}),
        ],
        _ => vec![("default", "All edges", html! {})],
    };
    tabs.push(("stages", "In stages", stages));

    let fields = html! {
        @if let Some(current) = &current {
            (ui::callout(
                Tone::Warn,
                html! { p { "This is a plain variable. Anyone with a role in this store can read what you save." } },
            ))
            input type="hidden" name="plain" value="yes";
            p { "Current value: " (variables::render_short(current)) }
        }
        (value_fields(secret.plain))
        (switch("Rollout", "rollout", "default", &tabs))
    };

    let lead = html! {
        "It replaces version " (secret.current_version) ". You can roll back afterwards."
        @if secret.json_object { " It must be a JSON object with all fields." }

    };
    let page = Page::in_app_or_store(request, "New value")
        .breadcrumb(request.secret().secret, request.secret_url(""))
        .lead(lead);
    page.show(form.card(fields, submit(if secret.plain { "Save as plain" } else { "Save" }), &request.secret_url("")))
}

pub(crate) async fn set_value(request: &PageRequest) -> PageResult {
    let secret = request.secret_in_form();
    let form = &request.form;
    let put = v1::SecretPut {
        secret: secret.clone().unwrap_or_default().secret,
        value: read_value(form)?,
        expect_version: form.number("expect_version")?,
        allow_empty: true,
        plain: form.has("plain"),
        ..Default::default()
    };
    let message = v1::WriteSecretsRequest {
        store: Some(request.store()),
        put: vec![put],
        request_id: form.request_id(),
        plan: read_plan(form)?,
        leave_outdated: form.has(LEAVE_OUTDATED),
        ..Default::default()
    };

    match request.api.call(message).await {
        Ok(reply) if reply.rollout.is_some() => finish(&request.secret_url(""), "staged", None),
        Ok(_) => finish(&request.secret_url(""), if form.has("plain") { "variable" } else { "value" }, None),
        Err(error) if ["version_not_expected", "staged_version_not_expected"].contains(&error.reason.as_str()) => {
            let secret = request.call(v1::ShowSecretRequest { secret }).await?;
            let version = secret.version_to_replace();
            let change = match secret.staged_version {
                0 => format!("Version {version} has become current"),
                _ => format!("Another user has started rolling out version {version}"),
            };
            let explanation = format!("{change} since you opened this page. Your value was not saved.");
            let offer = checkbox(format!("Replace version {version} anyway"), "expect_version", version, false);
            Err(Problem::new(error.kind, explanation).with_offer(offer))
        }
        Err(error) if error.reason == "no_secret" => Err(Problem::new(
            error.kind,
            "This secret was deleted after you opened the page. Your value was not saved.",
        )),
        Err(error) => Err(error.into()),
    }
}

fn read_plan(form: &Fields) -> Result<Option<v1::RolloutPlan>, Problem> {
    match (form.text("rollout").as_str(), form.words("stages")) {
        ("stages", stages) if stages.is_empty() => {
            Err(Problem::invalid("stages", "Enter labels or percentages, such as 10%, 50%."))
        }
        ("stages", stages) => {
            Ok(Some(v1::RolloutPlan { stages, soak_ms: form.duration("soak")?, ..Default::default() }))
        }
        ("now", _) => Ok(Some(v1::RolloutPlan::default())),
        _ => Ok(None),
    }
}

/// Renders the form that edits a secret. The form also submits its initial values, so that only changed fields are
/// written and concurrent edits of different fields both succeed.
pub(crate) async fn show_edit(request: &PageRequest) -> PageResult {
    let (secret, store) = futures::try_join!(
        request.call(v1::ShowSecretRequest { secret: Some(request.secret()) }),
        request.call(v1::ShowStoreRequest { store: Some(request.store()) })
    )?;

    let comment = secret.comment.replace(['\r', '\n'], " ");
    let expires = display::time_or_none(secret.expires_ms)
        .and_then(|time| Some(time.split_once('T')?.0.to_owned()))
        .unwrap_or_default();
    let rotate =
        if secret.rotate_every_ms == 0 { String::new() } else { display::format_duration(secret.rotate_every_ms) };
    let scopes = if secret.scopes_of_store { SCOPES_OF_STORE.to_owned() } else { secret.scopes.join(",") };

    let fields = html! {
        (scope_fields(request, &store.scopes, (!secret.scopes_of_store).then_some(&secret.scopes)))
        (input("Comment", "comment").value(&comment))
        div.pair {
            (input("Expires", "expires")
                .kind("date")
                .value(&expires)
                .hint("A reminder only. The secret stays readable."))
            (input("Rotate every", "rotate")
                .value(&rotate)
                .placeholder("90d")
                .hint("A reminder only. Rotation is not automatic."))
        }
    };

    let options = "[{scoping=store} --scope store][ --comment {comment|}][ --expires {expires|never}]\
        [ --rotate-every {rotate|never}]";
    let form = Form::in_account(
        request,
        request.secret_url("/edit"),
        &format!("secret edit {}{SCOPES}{options}", request.secret_path()),
    );
    let form = form
        .with("id", &secret.id)
        .with("old_scopes", scopes)
        .with("old_scoping", if secret.scopes_of_store { "store" } else { "own" })
        .with("old_comment", comment)
        .with("old_expires", expires)
        .with("old_rotate", rotate);

    let page = Page::in_app_or_store(request, "Edit").breadcrumb(secret.name, request.secret_url(""));
    page.show(form.card(fields, submit("Save"), &request.secret_url("")))
}

pub(crate) async fn edit(request: &PageRequest) -> PageResult {
    let secret = request.secret_in_form();
    let edits: Vec<_> =
        list_edits(&request.form)?.into_iter().map(|edit| v1::SecretEdit { edit: Some(edit) }).collect();
    if edits.is_empty() {
        return finish(&request.secret_url(""), "", None);
    }

    let change = v1::ChangeSecretRequest {
        secret: secret.clone(),
        edits: edits.clone(),
        lost_access_tag: Some(request.form.number("cut_off")?.unwrap_or(0)),
        request_id: request.form.request_id(),
        etag: String::new(),
    };
    match request.api.call(change).await {
        Err(error) if error.reason == "lost_access_not_expected" => {
            let lost = request.call(v1::PreviewSecretChangeRequest { secret, edits }).await?;
            let message = format!(
                "These scopes would remove access for {}. Nothing was saved.",
                ui::count(lost.count, "binding")
            );
            Err(Problem::invalid("", message).with_offer(render_lost(request, &lost)))
        }
        Err(error) => Err(error.into()),
        Ok(_) => finish(&request.secret_url(""), "saved", None),
    }
}

fn render_lost(request: &PageRequest, lost: &v1::LostAccess) -> Html {
    html! {
        ul {
            @for used in &lost.first {
                li { (link_consumer(request, used.consumer_kind, &used.consumer_name)) " as " code { (used.binding) } }
            }
        }
        (checkbox("Remove their access", "cut_off", lost.tag, false))
        input type="hidden" name=(ACCEPTED) value=(wire::reason::VARIABLE_AFFECTED);
    }
}

fn list_edits(form: &Fields) -> Result<Vec<Edit>, Problem> {
    let is_changed = |name: &str| form.text(name) != form.text(&format!("old_{name}"));
    let mut edits = list_scope_edits(form);

    if is_changed("comment") {
        edits.push(Edit::Comment(form.text("comment")));
    }
    if is_changed("expires") {
        let time = display::non_empty(form.text("expires")).map(|text| runtime::parse_time(&text)).transpose();
        let time = time.map_err(|error| Problem::invalid("expires", format!("The expiry date {error}.")))?;
        edits.push(Edit::ExpiresMs(time.map_or(0, |time| time.get().max(1))));
    }
    if is_changed("rotate") {
        edits.push(Edit::RotateEveryMs(form.duration("rotate")?));
    }
    Ok(edits)
}

fn list_scope_edits(form: &Fields) -> Vec<Edit> {
    let old: Vec<_> = form.text("old_scopes").split_terminator(',').map(str::to_owned).collect();
    let inherited_before = old == [SCOPES_OF_STORE];
    let inherits_now = form.text("scoping") != "own";
    if inherited_before != inherits_now {
        return vec![Edit::Scopes(v1::ScopeList { scopes: read_scopes(form) })];
    }
    if inherits_now {
        return Vec::new();
    }

    let new = form.all("scopes");
    let only_in = |these: &[String], those: &[String]| {
        let scopes: Vec<_> = these.iter().filter(|scope| !those.contains(scope)).cloned().collect();
        (!scopes.is_empty()).then_some(v1::ScopeList { scopes })
    };
    [only_in(&new, &old).map(Edit::AddScopes), only_in(&old, &new).map(Edit::RemoveScopes)]
        .into_iter()
        .flatten()
        .collect()
}
