//! The list of an account's rollouts, and the card with a rollout's state and controls.

use display::{
    format_position,
    rollouts::{describe_edges, describe_plan, describe_stage, describe_untried, name_secrets, name_state},
};
use maud::{Html, html};
use wire::{
    ErrorKind,
    v1::{self, RolloutAction, RolloutState},
};

use crate::{
    fields::Fields,
    listing::{self, Listing},
    problem::Problem,
    request::{PageRequest, PageResult, add_query, encode, finish},
    ui::{
        self, Tone,
        form::{Form, checkbox, input, submit},
        frame::{Page, Section},
    },
};

/// Each action with its CLI subcommand and a description of its effect.
const ACTIONS: [(RolloutAction, &str, &str); 4] = [
    (RolloutAction::Pause, "pause", "The rollout stays at its current stage. A failure still rolls it back."),
    (RolloutAction::Resume, "resume", "The rollout advances when its stage is healthy."),
    (RolloutAction::Promote, "promote", "The new value becomes current on all edges, skipping the remaining stages."),
    (RolloutAction::Abort, "abort", "All edges roll back to the old value. You can retry the new one later."),
];
const RECENT_MS: u64 = 60_000;

/// Returns the account's running rollouts and its last finished ones, newest first.
pub(crate) async fn fetch_all(request: &PageRequest) -> Result<Vec<v1::Rollout>, Problem> {
    Ok(request.call(v1::ListRolloutsRequest { account: request.account_id(), only_running: false }).await?.rollouts)
}

pub(crate) fn make_url(request: &PageRequest, rollout: &v1::Rollout) -> String {
    add_query(&request.account_url("/rollouts"), &[("id", &format_position(rollout.id))])
}

pub(crate) async fn list(request: &PageRequest) -> PageResult {
    let message = v1::ListRolloutsRequest { account: request.account_id(), only_running: false };
    let v1::ListRolloutsReply { rollouts, left_out } = request.call(message).await?;
    if request.query.has("id") {
        return show(request, &rollouts).await;
    }

    let listing = Listing::select(request, rollouts, |rollout| {
        let names = rollout.secrets.iter().map(|secret| format!("{}/{} ", rollout.store_name, secret.name));
        names.collect::<String>() + name_state(rollout.state())
    });
    let rows = html! {
        @for rollout in &listing.items {
            tr {
                td.main { a href=(make_url(request, rollout)) { (name_secrets(rollout)) } }
                td { (render_state(rollout)) }
                td { (ui::user_text(&describe_stage(rollout))) }
                td.wide { (ui::when(rollout.began_ms)) }
                td.wide { (ui::user_text(&rollout.reason)) }
            }
        }
    };

    let advice =
        ui::with_code("`cinnabar secret set STORE/NAME --stages 10%,50%` tests a new value on a few edges first.");
    let page =
        Page::new(request, Section::Rollouts, "Rollouts").actions(listing::render_search(request, "Search rollouts"));
    page.command(request.command("rollout list")).show(html! {
        @if left_out > 0 {
            (ui::callout(Tone::Plain, html! { p { (left_out) " older rollouts are not shown. See each secret's page." } }))
        }
        div.card #rollouts data-renewed[listing.items.iter().any(|rollout| rollout.ended_ms == 0)] {
            (listing.render(&["Secret", "State", "Stage", "~Began", "~Reason"], rows, ui::empty("No rollouts yet", advice, html! {})))
        }
    })
}

/// Shows one rollout, even if its secrets were deleted.
async fn show(request: &PageRequest, all: &[v1::Rollout]) -> PageResult {
    let rollout = all.iter().find(|rollout| format_position(rollout.id) == request.query.text("id"));
    let rollout = rollout.ok_or_else(|| Problem::new(ErrorKind::NotFound, "This rollout is no longer listed."))?;
    let secrets = fetch_secrets(request, rollout).await?;
    let may_steer =
        !secrets.is_empty() && request.list_allowed_in(&rollout.store_id).await?.may::<v1::SteerRolloutRequest>();

    let lead = html! {
        @for secret in &secrets { a href=(request.url_of_secret(&secret.store_name, &secret.name)) { (secret.name) } }
        @if secrets.is_empty() { "Its secrets have been deleted." }
    };
    let card = render_card(request, rollout, may_steer).await?;
    Page::new(request, Section::Rollouts, name_secrets(rollout))
        .breadcrumb("Rollouts", request.account_url("/rollouts"))
        .lead(lead)
        .command(request.command("rollout list"))
        .show(html! { div #rollout data-renewed[rollout.ended_ms == 0] { (card) } })
}

/// Returns the rollout's secrets that still exist.
async fn fetch_secrets(request: &PageRequest, rollout: &v1::Rollout) -> Result<Vec<v1::Secret>, Problem> {
    let names = Vec::from_iter(rollout.secrets.iter().filter_map(|secret| display::non_empty(secret.name.clone())));
    let store = Some(request.store_named(&rollout.store_id));
    let message = v1::BrowseSecretsRequest { store, take: names.len() as u32, names, ..Default::default() };
    let mut secrets = match request.call(message).await {
        Err(problem) if problem.kind == ErrorKind::NotFound => Vec::new(),
        found => found?.secrets,
    };
    secrets.retain(|secret| rollout.secrets.iter().any(|own| own.id == secret.id));
    Ok(secrets)
}

/// Finds a secret whose dropped value the rollout can try again.
async fn find_dropped<'a>(
    request: &PageRequest,
    rollout: &'a v1::Rollout,
) -> Result<Option<&'a v1::RolloutSecret>, Problem> {
    if !matches!(rollout.state(), RolloutState::Failed | RolloutState::Aborted) {
        return Ok(None);
    }
    let secrets = fetch_secrets(request, rollout).await?;
    let is_dropped =
        |own: &&v1::RolloutSecret| secrets.iter().any(|secret| secret.id == own.id && secret.rollout == "dropped");
    Ok(rollout.secrets.iter().find(is_dropped))
}

pub(crate) async fn can_retry(request: &PageRequest, rollout: &v1::Rollout) -> Result<bool, Problem> {
    Ok(find_dropped(request, rollout).await?.is_some())
}

pub(crate) fn is_recent(rollout: &v1::Rollout) -> bool {
    runtime::RealClock::wall_millis().saturating_sub(rollout.ended_ms) < RECENT_MS
}

pub(crate) async fn render_card(
    request: &PageRequest,
    rollout: &v1::Rollout,
    may_steer: bool,
) -> Result<Html, Problem> {
    let is_running = rollout.ended_ms == 0;
    let dropped = if may_steer { find_dropped(request, rollout).await? } else { None };
    let make_form = |secret: &v1::RolloutSecret, route: &str, words: &str| {
        let url = format!("/stores/{}/secrets/{}/{route}", encode(&rollout.store_name), encode(&secret.name));
        let command = words.replace("SECRET", &format!("{}/{}", rollout.store_name, secret.name));
        Form::in_account(request, request.account_url(&url), &command)
            .with("id", &secret.id)
            .with("back", request.url_with(&[]))
    };

    let hidden_action =
        if rollout.state() == RolloutState::Paused { RolloutAction::Pause } else { RolloutAction::Resume };
    let actions = html! {
        @if is_running && may_steer && let Some(secret) = rollout.secrets.first() {
            @for (_, word, effect) in ACTIONS.iter().filter(|(action, ..)| *action != hidden_action) {
                @let label = ui::capitalise(word);
                @let form = make_form(secret, "rollout", &format!("rollout {word} SECRET[ --reason={{reason}}]"));
                @let form = form.with("rollout", format_position(rollout.id)).with("step", word);
                @let fields = html! { p { (effect) } (input("Reason", "reason").hint("Optional. Recorded in the audit log.")) };
                (form.dialog(&label, "small", &format!("{label} the rollout"), fields, submit(&label)))
            }
        }
        @if let Some(secret) = dropped {
            @let form = make_form(secret, "retry", "rollout retry SECRET").with("version", secret.version);
            @let text = html! { p { "The same values are rolled out again, from the first stage." } };
            (form.dialog("Retry", "small", "Retry the rollout", text, submit("Retry")))
        }
    };
    Ok(ui::card("Rollout", actions, render_progress(rollout)))
}

fn render_progress(rollout: &v1::Rollout) -> Html {
    let is_running = rollout.ended_ms == 0;
    let mut versions =
        Vec::from_iter(rollout.secrets.iter().map(|secret| format!("{} v{}", secret.name, secret.version)));
    versions.extend((rollout.secrets_left_out > 0).then(|| format!("and {} more", rollout.secrets_left_out)));

    let mut facts = vec![
        ("State", render_state(rollout)),
        ("New values", ui::chips(&versions, "none")),
        ("Plan", ui::user_text(&rollout.plan.as_ref().map(describe_plan).unwrap_or_default())),
        ("Stage", ui::user_text(&describe_stage(rollout))),
        if is_running { ("Began", ui::when(rollout.began_ms)) } else { ("Ended", ui::when(rollout.ended_ms)) },
    ];
    if !rollout.reason.is_empty() {
        facts.insert(1, ("Reason", ui::user_text(&rollout.reason)));
    }
    if let Some(untried) = describe_untried(rollout) {
        facts.push(("Untried", ui::user_text(&untried)));
    }
    if !rollout.reason.contains(&rollout.warning) {
        facts.push(("Warning", ui::user_text(&rollout.warning)));
    }

    let reached: u32 = rollout.stages.iter().map(|stage| stage.edges).sum();
    html! {
        @if is_running {
            div.hero {
                p.figure { "New value" }
                div.live.warn {
                    progress value=(reached) max=(rollout.edges.max(1)) aria-label="Edges that serve the new value" {}
                    span { (describe_edges(rollout)) }
                }
            }
        }
        (ui::facts(&facts))
    }
}

/// Renders the choice to skip a store's default plan, if it has one.
pub(crate) fn render_skip(plan: Option<&v1::RolloutPlan>) -> Html {
    html! {
        @if let Some(plan) = plan {
            div {
                (checkbox("Skip the rollout, and change all edges at once", "now", "yes", false))
                p.hint { "Otherwise new values follow the plan " (ui::user_text(&describe_plan(plan))) "." }
            }
        }
    }
}

pub(crate) fn read_skip(form: &Fields) -> Option<v1::RolloutPlan> {
    form.has("now").then(v1::RolloutPlan::default)
}

/// Returns to the page that has shown the card.
fn go_back(request: &PageRequest, notice: &str) -> PageResult {
    let back = Some(request.form.text("back")).filter(|url| url.starts_with(&request.url("/accounts/")));
    let back = back.filter(|url| url.bytes().all(|byte| byte.is_ascii_graphic()));
    finish(&back.unwrap_or_else(|| request.secret_url("")), notice, None)
}

pub(crate) async fn steer(request: &PageRequest) -> PageResult {
    let form = &request.form;
    let step = form.text("step");
    let action =
        ACTIONS.iter().find(|(_, word, _)| *word == step).map_or(RolloutAction::Unspecified, |(action, ..)| *action);

    let message = v1::SteerRolloutRequest {
        secret: request.secret_in_form(),
        action: action.into(),
        reason: form.text("reason"),
        request_id: form.request_id(),
        // Without the id that the page showed, the user could unknowingly promote a newer rollout of the same secret.
        id: form.text("rollout").parse::<types::Position>().ok().map(v1::Position::from),
        etag: String::new(),
    };
    request.call(message).await?;
    go_back(request, &step)
}

pub(crate) async fn retry(request: &PageRequest) -> PageResult {
    let version = request.form.required_number("version")?;
    let request_id = request.form.request_id();
    let message =
        v1::RetryRolloutRequest { secret: request.secret_in_form(), version, request_id, ..Default::default() };
    let rollout = request.call(message).await?.rollout.unwrap_or_default();

    // The page of the earlier rollout would not show the new one.
    if request.form.text("back").starts_with(&request.account_url("/rollouts")) {
        return finish(&make_url(request, &rollout), "retry", None);
    }
    go_back(request, "retry")
}

pub(crate) fn render_state(rollout: &v1::Rollout) -> Html {
    let tone = match rollout.state() {
        RolloutState::Promoted => Tone::Good,
        RolloutState::Failed => Tone::Bad,
        RolloutState::Waiting | RolloutState::Paused => Tone::Warn,
        _ => Tone::Plain,
    };
    ui::badge(tone, ui::capitalise(name_state(rollout.state())))
}
