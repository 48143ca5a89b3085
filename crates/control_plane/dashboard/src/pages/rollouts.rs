//! The list of an account's rollouts, and the rollout card with its controls on a secret's page.

use display::rollouts::{describe_edges, describe_plan, describe_stage, describe_untried, name_secrets, name_state};
use maud::{Html, html};
use wire::{
    ErrorKind,
    v1::{self, RolloutAction, RolloutState},
};

use crate::{
    problem::Problem,
    request::{PageRequest, PageResult, finish},
    ui::{
        self, Tone,
        form::{Form, input, submit},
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

pub(crate) async fn list(request: &PageRequest) -> PageResult {
    let message = v1::ListRolloutsRequest { account: request.account_id(), only_running: false };
    let v1::ListRolloutsReply { rollouts, left_out } = request.call(message).await?;

    let rows = html! {
        @for rollout in &rollouts {
            @let first = rollout.secrets.first().map_or("", |secret| secret.name.as_str());
            tr {
                td { a href=(request.url_of_secret(&rollout.store_name, first)) { (name_secrets(rollout)) } }
                td { (render_state(rollout)) }
                td { (ui::user_text(&describe_stage(rollout))) }
                td.wide { (ui::when(rollout.began_ms)) }
                td.wide { (ui::user_text(&rollout.reason)) }
            }
        }
    };

    let advice =
        ui::with_code("`cinnabar secret set STORE/NAME --stages 10%,50%` tests a new value on a few edges first.");
    Page::new(request, Section::Rollouts, "Rollouts").command(request.command("rollout list")).show(html! {
        @if left_out > 0 {
            @let text = html! { p { (left_out) " older rollouts are not shown. See each secret's page." } };
            (ui::callout(Tone::Plain, text))
        }
        div.card #rollouts data-renewed[rollouts.iter().any(|rollout| rollout.ended_ms == 0)] {
            @if rollouts.is_empty() {
                (ui::empty("No rollouts yet", advice, html! {}))
            } @else {
                (ui::table(&["Secret", "State", "Stage", "~Began", "~Reason"], rows))
            }
        }
    })
}

/// Renders the newest rollout, if any, of the secret named in the URL.
pub(crate) async fn render_card(request: &PageRequest, secret_id: &str) -> Result<Html, Problem> {
    let rollout = match request.api.call(v1::ShowRolloutRequest { secret: Some(request.secret()), id: None }).await {
        Ok(rollout) => rollout,
        Err(error) if error.kind == ErrorKind::NotFound => return Ok(Html::default()),
        Err(error) => return Err(error.into()),
    };

    let is_running = rollout.ended_ms == 0;
    let hidden_action =
        if rollout.state() == RolloutState::Paused { RolloutAction::Pause } else { RolloutAction::Resume };
    let actions = html! {
        @if is_running && request.may::<v1::SteerRolloutRequest>() {
            @for (_, word, effect) in ACTIONS.iter().filter(|(action, ..)| *action != hidden_action) {
                @let label = ui::capitalise(word);
                @let command = format!("rollout {word} {}[ --reason={{reason}}]", request.secret_path());
                @let form = Form::in_account(request, request.secret_url("/rollout"), &command);
                @let fields = html! {
                    p { (effect) }
                    (input("Reason", "reason").hint("Optional. Recorded in the audit log."))
                };
                @let form =
                    form.with("id", secret_id).with("rollout", display::format_position(rollout.id)).with("step", word);
                (form.dialog(&label, "small", &format!("{label} the rollout"), fields, submit(&label)))
            }
        }
    };

    let versions: Vec<_> =
        rollout.secrets.iter().map(|secret| format!("{} v{}", secret.name, secret.version)).collect();
    let mut facts = vec![
        ("State", html! { (render_state(&rollout)) " " (ui::user_text(&rollout.reason)) }),
        ("New values", ui::chips(&versions, "none")),
        ("Plan", ui::user_text(&rollout.plan.as_ref().map(describe_plan).unwrap_or_default())),
        ("Stage", ui::user_text(&describe_stage(&rollout))),
        if is_running { ("Began", ui::when(rollout.began_ms)) } else { ("Ended", ui::when(rollout.ended_ms)) },
    ];
    if let Some(untried) = describe_untried(&rollout) {
        facts.push(("Untried", ui::user_text(&untried)));
    }
    if !rollout.reason.contains(&rollout.warning) {
        facts.push(("Warning", ui::user_text(&rollout.warning)));
    }

    let reached: u32 = rollout.stages.iter().map(|stage| stage.edges).sum();
    let body = html! {
        @if is_running {
            div.hero {
                p.figure { "New value" }
                div.live.warn {
                    progress value=(reached) max=(rollout.edges.max(1)) aria-label="Edges that serve the new value" {}
                    span { (describe_edges(&rollout)) }
                }
            }
        }
        (ui::facts(&facts))
    };
    Ok(html! { div #rollout data-renewed[is_running] { (ui::card("Rollout", actions, body)) } })
}

pub(crate) async fn steer(request: &PageRequest) -> PageResult {
    let form = &request.form;
    let action = ACTIONS
        .iter()
        .find(|(_, word, _)| *word == form.text("step"))
        .map_or(RolloutAction::Unspecified, |(action, ..)| *action);
    let secret = request.secret_in_form();
    let reason = form.text("reason");
    let request_id = form.request_id();

    // Send the id of the rollout that the page showed. Otherwise the user could unknowingly promote a newer rollout of
    // the same secret.
    let id = form.text("rollout").parse::<types::Position>().ok().map(v1::Position::from);
    let reply = request
        .call(v1::SteerRolloutRequest { secret, action: action.into(), reason, request_id, id, etag: String::new() })
        .await?;
    finish(&request.secret_url(""), "saved", reply.receipt)
}

fn render_state(rollout: &v1::Rollout) -> Html {
    let tone = match rollout.state() {
        RolloutState::Promoted => Tone::Good,
        RolloutState::Failed => Tone::Bad,
        RolloutState::Waiting | RolloutState::Paused => Tone::Warn,
        _ => Tone::Plain,
    };
    ui::badge(tone, ui::capitalise(name_state(rollout.state())))
}
