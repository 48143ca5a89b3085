//! Shows how many edges have received a write. `script.js` polls until every edge has it.
//!
//! Server-sent events would keep one connection open per tab. Browsers allow only six connections per host, so the
//! seventh tab would hang.

use maud::{Html, html};
use types::{Position, join_first, join_first_of};
use wire::{ErrorKind, v1};

use crate::{
    problem::Problem,
    request::{PageRequest, PageResult},
    ui::{self, Tone, frame::show_part},
};

/// The long-poll timeout. The node responds earlier if every edge has the change.
const WAIT_MS: u64 = 400;
const NAMES_SHOWN: usize = 3;

pub(crate) async fn show(request: &PageRequest) -> PageResult {
    let position =
        request.query.text("at").parse().map_err(|_| Problem::invalid("", "The URL has no valid position."))?;
    let store = display::non_empty(request.query.text("store"))
        .map(|store| v1::StoreRef { account: request.query.text("account"), store });
    let reply = fetch(request, position, store.clone(), WAIT_MS).await?;
    show_part(render(&reply, (!reply.is_everywhere()).then(|| request.live_url(position, store))))
}

/// Asks how many edges have reached `position`. If `store` is set, only edges that hold its key domain count.
pub(crate) async fn fetch(
    request: &PageRequest,
    position: Position,
    store: Option<v1::StoreRef>,
    deadline_ms: u64,
) -> Result<v1::WaitLiveReply, Problem> {
    let message = v1::WaitLiveRequest { position: Some(position.into()), deadline_ms, store, rollout: None };
    match request.call(message.clone()).await {
        Err(problem) if problem.kind == ErrorKind::NotLive => {
            request.call(v1::WaitLiveRequest { deadline_ms: 0, ..message }).await
        }
        result => result,
    }
}

/// With a `poll_url`, the script keeps it up to date.
pub(crate) fn render(reply: &v1::WaitLiveReply, poll_url: Option<String>) -> Html {
    let v1::WaitLiveReply { edges_live, edges_known, controls_unheard, edges_away, edges_lingering, .. } = *reply;
    let is_done = reply.is_everywhere();

    let lagging = edges_known.saturating_sub(edges_live + edges_lingering) as usize;
    let names = match reply.behind.len() {
        0 => String::new(),
        _ if lagging > NAMES_SHOWN => {
            format!(
                "{} and {} more",
                reply.behind[..NAMES_SHOWN.min(reply.behind.len())].join(", "),
                lagging - NAMES_SHOWN
            )
        }
        _ => join_first(&reply.behind, NAMES_SHOWN),
    };

    let tone = if is_done { Tone::Good } else { Tone::Warn };
    html! {
        div.live.(tone.class()) data-poll=[poll_url] {
            @if edges_known > 0 {
                progress value=(edges_live) max=(edges_known) aria-label="Edges that have the change" {}
            }
            span {
                @if edges_known == 0 {
                    "No edge has reported in the last 10 minutes."
                } @else {
                    "Live on " (ui::number(edges_live.into())) " of " (ui::count((edges_known + edges_away).into(), "edge"))
                    @if !names.is_empty() {
                        "; " strong { (names) }
                        @if lagging == 1 { " is behind" } @else { " are behind" }
                    }
                    @if !reply.behind_relays.is_empty() {
                        ": " (display::tree::describe_missing(&reply.behind_relays, NAMES_SHOWN))
                    }
                    @if edges_away > 0 { "; " (display::tree::describe_away(reply)) }
                    @if edges_lingering > 0 { "; " strong { (describe_lingering(reply)) } }
                    @if controls_unheard > 0 {
                        "; edges connected to " (ui::count(controls_unheard.into(), "control node")) " are not counted"
                    }
                }
            }
        }
    }
}

fn describe_lingering(reply: &v1::WaitLiveReply) -> String {
    let who = match &reply.lingering[..] {
        [] => "an edge that is away".to_owned(),
        names => join_first_of(names, NAMES_SHOWN, reply.edges_lingering as usize),
    };
    match reply.lingering_until_ms {
        0 => format!("{who} may still accept what was withdrawn"),
        time => format!("{who} may accept what was withdrawn until {}", runtime::date(time)),
    }
}
