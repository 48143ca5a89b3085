//! Shows a secret's automatic rotation.

use maud::{Html, html};
use wire::v1::{self, UserState};

use crate::{
    problem::Problem,
    request::PageRequest,
    ui::{self, Tone},
};

pub(super) async fn render_card(request: &PageRequest) -> Result<Option<Html>, Problem> {
    let message = v1::ListRotatorsRequest { secret: Some(request.secret()), ..Default::default() };
    let Some(group) = request.call(message).await?.rotators.pop() else { return Ok(None) };

    let schedule = group.schedule.unwrap_or_default();
    let mut facts = vec![
        ("Secrets", ui::chips(&group.secrets, "")),
        ("Every", html! { (ui::approximate_duration(schedule.every_ms)) }),
        ("Next due", if group.paused { ui::badge(Tone::Warn, "Paused") } else { ui::when(group.due_ms) }),
    ];
    if !schedule.window.is_empty() {
        facts.push(("Window", html! { (schedule.window) " UTC" }));
    }

    let body = html! {
        @if !group.problem.is_empty() { (ui::callout(Tone::Bad, ui::user_text(&group.problem))) }
        (ui::facts(&facts))
        (ui::table(&["User", "State", "Waiting for"], html! { @for user in &group.users { (render_user(user)) } }))
    };
    Ok(Some(ui::card("Automatic rotation", html! {}, body)))
}

fn render_user(user: &v1::RotatedUser) -> Html {
    let tone = if user.state() == UserState::Current { Tone::Good } else { Tone::Warn };
    html! {
        tr {
            td.main { code { (user.name) } }
            td {
                (ui::badge(tone, ui::capitalise(&display::name_user_state(user))))
                @if user.missing && !user.locked { " " (ui::badge(Tone::Bad, "Not in the database")) }
            }
            td { @for reason in &user.waiting_for { div { (reason) } } }
        }
    }
}
