//! The pages of a deployed worker: its deployments and versions, and its settings with the bindings.

use maud::{Html, html};
use wire::{ErrorKind, PublicError, v1, v1::worker_binding::Target};

use super::services::{begin_page, make_url, render_state};
use crate::{
    problem::Problem,
    request::{PageRequest, PageResult, finish, quote},
    ui,
    ui::{
        Tone,
        form::{Form, checkbox, input, select, submit},
        frame::Page,
    },
};

/// 100% in basis points. The shares of a deployment add up to this.
const ALL_REQUESTS: u32 = 10_000;

type Versions = v1::ListWorkerVersionsReply;

pub(super) fn worker_ref(request: &PageRequest) -> Option<v1::WorkerRef> {
    Some(v1::WorkerRef { account: request.account_id(), name: request.params.text("worker") })
}

pub(crate) async fn fetch(request: &PageRequest) -> Result<(v1::Worker, Versions), Problem> {
    futures::try_join!(
        request.call(v1::ShowWorkerRequest { worker: worker_ref(request) }),
        request.call(v1::ListWorkerVersionsRequest { worker: worker_ref(request) })
    )
}

fn list_shares(worker: &v1::Worker) -> &[v1::WorkerShare] {
    worker.deployments.first().map_or(&[], |deployment| &deployment.shares)
}

fn find_version<'a>(versions: &'a Versions, id: &str) -> Option<&'a v1::WorkerVersion> {
    versions.versions.iter().find(|version| version.id == id)
}

fn list_newest_bindings(versions: &Versions) -> &[v1::WorkerBinding] {
    find_version(versions, &versions.newest_id)
        .and_then(|version| version.script.as_ref())
        .map_or(&[], |script| &script.bindings)
}

fn is_newest_deployed(worker: &v1::Worker, versions: &Versions) -> bool {
    matches!(list_shares(worker), [only] if only.version_id == versions.newest_id)
}

fn name_version(versions: &Versions, id: &str) -> String {
    find_version(versions, id)
        .map_or_else(|| format!("Version {}", ui::short_id(id)), |version| format!("Version {}", version.number))
}

fn format_share(basis_points: u32) -> String {
    format!("{}%", f64::from(basis_points) / 100.0)
}

fn tabbed_page<'a>(request: &'a PageRequest, worker: &v1::Worker, is_settings: bool) -> (Page<'a>, Html) {
    let lead = html! { (render_state(worker)) @for route in &worker.routes { span { (route) } } };
    let tabs = ui::tabs(
        "Worker",
        &[
            ("Deployments", make_url(request, ""), !is_settings),
            ("Settings", make_url(request, "/settings"), is_settings),
        ],
    );

    let command = request.command(format!("worker versions {}", worker.name));
    (begin_page(request, &worker.name).lead(lead).command(command), tabs)
}

pub(crate) async fn show_deployments(request: &PageRequest) -> PageResult {
    let (worker, versions) = fetch(request).await?;
    let (page, tabs) = tabbed_page(request, &worker, false);

    let active = html! {
        @for share in list_shares(&worker) {
            div.hero {
                p.figure { (name_version(&versions, &share.version_id)) }
                div.live.good {
                    progress value=(share.basis_points) max=(ALL_REQUESTS) aria-label="Share of the requests" {}
                    span { (format_share(share.basis_points)) " of the requests" }
                }
            }
        }
        @for run in worker.runs.iter().filter(|run| run.failed > 0) {
            @let text = html! {
                p {
                    (name_version(&versions, &run.version_id)) " failed to start on " (run.failed_at) ": "
                    (ui::user_text(&run.reason))
                }
            };
            div.fields { (ui::callout(Tone::Bad, text)) }
        }
        @if worker.deployments.is_empty() {
            (ui::empty("Nothing is deployed", "Deploy one of the versions below.", html! {}))
        }
    };

    let history = html! {
        @for deployment in &worker.deployments {
            tr {
                td.main {
                    @let describe = |share: &v1::WorkerShare| {
                        format!("{} ({})", name_version(&versions, &share.version_id), format_share(share.basis_points))
                    };
                    (deployment.shares.iter().map(describe).collect::<Vec<_>>().join(", "))
                    @if !deployment.message.is_empty() { small { (ui::user_text(&deployment.message)) } }
                }
                td.wide { (ui::user_text(&deployment.author)) }
                td { (ui::when(deployment.created_ms)) }
            }
        }
    };

    page.show(html! {
        (tabs)
        (ui::card("Active deployment", render_split(request, &worker, &versions), active))
        (ui::card("Versions", html! {}, render_versions(request, &worker, &versions)))
        @if !worker.deployments.is_empty() {
            (ui::card("History", html! {}, ui::table(&["Deployment", "~By", "Made"], history)))
        }
    })
}

fn render_split(request: &PageRequest, worker: &v1::Worker, versions: &Versions) -> Html {
    let [newest, older, ..] = &versions.versions[..] else { return html! {} };
    if !request.may::<v1::DeployWorkerRequest>() {
        return html! {};
    }

    let (first, second, share) = match list_shares(worker) {
        [first, second] => (&first.version_id, &second.version_id, first.basis_points),
        [only] if only.version_id != newest.id => (&newest.id, &only.version_id, ALL_REQUESTS / 10),
        _ => (&newest.id, &older.id, ALL_REQUESTS / 10),
    };

    let options = || versions.versions.iter().map(|version| (&version.id, format!("Version {}", version.number)));
    let fields = html! {
        div.pair {
            (select("Version", "version", options(), first))
            (input("Share in percent", "share").value(f64::from(share) / 100.0).required())
        }
        (select("The rest goes to", "rest", options(), second))
        (input("Message", "message"))
    };

    let command = format!(
        "worker deploy {} {{version}}={{share}} {{rest}}={{share:remainder}}[ --message={{message}}]",
        worker.name
    );
    let form = Form::in_account(request, make_url(request, "/deploy"), &command);
    form.dialog("Split traffic", "small", "Split traffic", fields, submit("Deploy"))
}

fn render_versions(request: &PageRequest, worker: &v1::Worker, versions: &Versions) -> Html {
    let shares = list_shares(worker);
    let deployed = shares
        .iter()
        .filter_map(|share| find_version(versions, &share.version_id))
        .map(|version| version.number)
        .max()
        .unwrap_or(0);

    let rows = html! {
        @for version in &versions.versions {
            @let share =
                shares.iter().find(|share| share.version_id == version.id).map_or(0, |share| share.basis_points);
            tr {
                td.main {
                    span.name { "Version " (version.number) } " "
                    @if share > 0 { (ui::badge(Tone::Good, format_share(share))) }
                    @let message = version.script.as_ref().and_then(|script| script.annotations.get("workers/message"));
                    @if let Some(message) = message { small { (ui::user_text(message)) } }
                }
                td.wide { code { (ui::short_id(&version.id)) } }
                td.wide { (ui::user_text(&version.author)) }
                td.wide { (ui::when(version.created_ms)) }
                td.buttons {
                    @if share < ALL_REQUESTS && request.may::<v1::DeployWorkerRequest>() {
                        (render_deploy(request, worker, version, version.number < deployed))
                    }
                }
            }
        }
    };
    ui::table(&["Version", "~Id", "~By", "~Saved", ""], rows)
}

fn render_deploy(request: &PageRequest, worker: &v1::Worker, version: &v1::WorkerVersion, is_rollback: bool) -> Html {
    let (label, title) = if is_rollback { ("Roll back", "Roll back to") } else { ("Deploy", "Deploy") };
    let command = request.command(format!("worker deploy {} {}", worker.name, version.number));
    let form = Form::new(make_url(request, "/deploy"), command).with("version", &version.id);

    let fields = html! {
        p { "This version will serve all requests, with its own code and bindings." }
        (input("Message", "message"))
    };
    form.dialog(label, "small", &format!("{title} version {}?", version.number), fields, submit(label))
}

/// Converts a percentage to basis points. Empty text means 100%.
fn read_share(text: &str) -> Result<u32, Problem> {
    if text.is_empty() {
        return Ok(ALL_REQUESTS);
    }

    match text.trim_end_matches('%').replace(',', ".").parse::<f64>() {
        Ok(percent) if (0.0..=100.0).contains(&percent) => Ok((percent * 100.0).round() as u32),
        _ => Err(Problem::invalid("share", "Enter a share from 0 to 100.")),
    }
}

pub(crate) async fn deploy(request: &PageRequest) -> PageResult {
    let form = &request.form;
    let share = read_share(&form.text("share"))?;
    let shares = [(form.text("version"), share), (form.text("rest"), ALL_REQUESTS - share)]
        .into_iter()
        .filter(|(_, share)| *share > 0);
    let shares = shares.map(|(version_id, basis_points)| v1::WorkerShare { version_id, basis_points }).collect();

    let message = form.text("message");
    let request_id = form.request_id();
    let force = form.has("force");
    let deployment = v1::DeployWorkerRequest { worker: worker_ref(request), shares, message, request_id, force };

    match request.api.call(deployment).await {
        Err(error) if error.reason == "secrets_changed" => {
            let offer = checkbox("Also roll back these secrets to their old values", "force", "yes", false);
            Err(Problem::from(error).with_offer(offer))
        }
        reply => finish(&make_url(request, ""), "deployed", reply?.receipt),
    }
}

pub(crate) async fn show_settings(request: &PageRequest) -> PageResult {
    let (worker, versions) = fetch(request).await?;
    let bindings = list_newest_bindings(&versions);
    let (page, tabs) = tabbed_page(request, &worker, true);

    // Build a table row for each binding, and `wrangler.toml` lines for each Secrets Store binding.
    let mut rows = Vec::new();
    let mut lines = Vec::new();
    for v1::WorkerBinding { name, target } in bindings {
        let (kind, shown) = match target {
            Some(Target::Secret(bound)) => {
                let secret = request
                    .call(v1::ShowSecretRequest {
                        secret: Some(v1::SecretRef { account: request.account_id(), ..bound.clone() }),
                    })
                    .await;
                let store = Some(v1::StoreRef { account: request.account_id(), store: bound.store.clone() });
                let store = request.call(v1::ShowStoreRequest { store }).await.ok();
                let store = store.as_ref();
                if let (Ok(secret), Some(store)) = (&secret, store) {
                    lines.push(format!(
                        "[[secrets_store_secrets]]\nbinding = \"{name}\"\nstore_id = \"{}\"\nsecret_name = \"{}\"",
                        store.id, secret.name
                    ));
                }
                let lacks_scope =
                    secret.as_ref().is_ok_and(|secret| secret.scopes.iter().all(|scope| scope != "workers"));
                let denial = html! { @if lacks_scope { " " (super::consumers::render_denial("workers")) } };
                ("Secrets Store", html! { (render_secret(request, secret)?) (denial) })
            }
            Some(Target::OwnSecret(_)) => ("Secret", html! { span.faint { "value encrypted" } }),
            Some(Target::Text(text) | Target::Json(text)) => {
                ("Variable", html! { small { code { (ui::user_text(text)) } } })
            }
            Some(Target::Worker(other)) => (
                "Service",
                html! { a href=(request.account_url(&format!("/workers/{}", other.name))) { (other.name) } },
            ),
            _ => ("Version metadata", html! {}),
        };

        let is_removable = matches!(target, Some(Target::Secret(_))) && request.may::<v1::UploadWorkerRequest>();
        rows.push(html! {
            tr {
                td.top { span.name.mono { (name) } }
                td.wide { (kind) }
                td.main { (shown) }
                td.buttons { @if is_removable { (render_unbind(request, &worker, name)) } }
            }
        });
    }

    let add = super::binding::render_add_button(request, request.may::<v1::UploadWorkerRequest>());
    let list = if rows.is_empty() {
        ui::empty(
            "No bindings yet",
            ui::with_code("Add one to make a secret available in the Worker's `env`."),
            html! {},
        )
    } else {
        ui::table(&["Variable name", "~Type", "Bound to", ""], html! { @for row in rows { (row) } })
    };
    let for_wrangler = html! {
        div.fields {
            p {
                (ui::with_code(
                    "`wrangler deploy` keeps only the bindings in its configuration. Add those that `wrangler.toml` \
                     lacks to its end.",
                ))
            }
            @for binding in &lines { div.command.lines { code { (binding) } (ui::copy_button("the lines")) } }
        }
    };

    page.show(html! {
        (tabs)
        (warn_if_undeployed(&worker, &versions))
        (ui::card("Bindings", add, list))
        @if !lines.is_empty() { (ui::card("Keep them at the next deploy", html! {}, for_wrangler)) }
    })
}

fn render_secret(request: &PageRequest, secret: Result<v1::Secret, Problem>) -> Result<Html, Problem> {
    match secret {
        Ok(v1::Secret { store_name, name, .. }) => {
            Ok(html! { a href=(request.url_of_secret(&store_name, &name)) { (store_name) "/" (name) } })
        }
        Err(problem) if matches!(problem.kind, ErrorKind::NotFound | ErrorKind::Denied) => {
            Ok(ui::badge(Tone::Bad, "Deleted, or hidden from you"))
        }
        Err(problem) => Err(problem),
    }
}

fn render_unbind(request: &PageRequest, worker: &v1::Worker, variable: &str) -> Html {
    let form = Form::new(
        make_url(request, "/unbind"),
        request.command(format!("worker unbind {} {}", worker.name, quote(variable))),
    );
    let text = html! { p { "This creates a new Worker version without access to the secret." } };
    form.with("variable", variable).dialog(
        "Remove",
        "small quiet",
        &format!("Remove {variable}?"),
        text,
        render_deploy_buttons(),
    )
}

pub(crate) fn render_deploy_buttons() -> Html {
    html! { (submit("Deploy")) button name="save_version" value="yes" { "Save version" } }
}

pub(crate) fn warn_if_undeployed(worker: &v1::Worker, versions: &Versions) -> Html {
    let text = html! {
        p {
            (name_version(versions, &versions.newest_id))
            " is the newest but is not fully deployed. Binding changes are based on it, so use "
            strong { "Save version" } " and deploy the result yourself."
        }
    };
    html! { @if !is_newest_deployed(worker, versions) { (ui::callout(Tone::Warn, text)) } }
}

fn reject_deploy() -> Problem {
    let message =
        "The newest version is not fully deployed, and Deploy would release its code too. Choose Save version.";
    Problem::new(ErrorKind::Precondition, message)
}

pub(crate) async fn unbind(request: &PageRequest) -> PageResult {
    patch(request, Vec::new(), vec![request.form.text("variable")], request.form.request_id()).await
}

/// Updates a Worker's bindings. Only the changed bindings are sent, and the cluster applies them to the Worker's newest
/// version, so concurrent edits are not lost.
pub(crate) async fn patch(
    request: &PageRequest,
    bindings: Vec<v1::WorkerBinding>,
    removed_bindings: Vec<String>,
    request_id: String,
) -> PageResult {
    let script = Some(v1::WorkerScript { bindings, ..Default::default() });
    let deploy = !request.form.has("save_version");
    let message = v1::UploadWorkerRequest {
        worker: worker_ref(request),
        script,
        request_id,
        patch: true,
        removed_bindings,
        deploy,
        ..Default::default()
    };
    finish_upload(request, request.api.call(message).await)
}

pub(super) fn finish_upload(request: &PageRequest, reply: Result<v1::UploadWorkerReply, PublicError>) -> PageResult {
    let deploy = !request.form.has("save_version");
    let receipt = match reply {
        Err(error) if error.reason == "newest_not_deployed" => return Err(reject_deploy()),
        reply => reply?.receipt,
    };

    if deploy {
        finish(&make_url(request, "/settings"), "deployed", receipt)
    } else {
        finish(&make_url(request, "/settings"), "version-saved", None)
    }
}
