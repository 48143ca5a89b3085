//! Writes an event as JSON, or as text for a chat.

use display::{changes::name_person, format_position, format_time, non_empty, time_or_none};
use serde_json::json;
use types::escape_invisible;
use wire::v1::{self, EventType};

const NAMES_IN_CHAT_MAX: usize = 10;

pub(super) fn name_type(event: &v1::Event) -> String {
    event.r#type().as_str_name().trim_start_matches("EVENT_TYPE_").to_ascii_lowercase()
}

/// Has the three fields that the Standard Webhooks specification recommends, and the id.
pub(super) fn to_json(event: &v1::Event) -> String {
    let text = |text: &String| non_empty(text.clone());
    let data = json!({
        "account": text(&event.account),
        "project": text(&event.project),
        "environment": text(&event.environment),
        "store": text(&event.store),
        "apps": event.apps,
        "names": event.names,
        "names_left_out": event.names_left_out,
        "actor": text(&event.actor),
        "detail": event.detail,
        "proposal": text(&event.proposal),
        "proposed_by": text(&event.proposed_by),
        "approved_by": event.approved_by,
        "position": event.position.map(|_| format_position(event.position)),
        "due": time_or_none(event.due_ms),
    });
    json!({ "id": event.id, "type": name_type(event), "timestamp": format_time(event.time_ms), "data": data })
        .to_string()
}

/// Returns the body for an incoming webhook of Slack, which Mattermost and others accept too.
pub(super) fn to_chat(event: &v1::Event) -> String {
    let mut text = format!("*{}*", name_type(event).replace('_', " "));
    let place = [&event.account, &event.store].map(String::as_str).join("/");
    if !event.account.is_empty() {
        text += &format!(" {}", quote(place.trim_end_matches('/')));
    }
    if !event.environment.is_empty() {
        text += &format!(" in {}", quote(&event.environment));
    }

    // A word with anything but letters is a name.
    let is_prose = |word: &str| word.trim_end_matches(',').bytes().all(|byte| byte.is_ascii_alphabetic());
    let words = event.detail.split(' ').map(|word| match word.strip_suffix(',') {
        _ if is_prose(word) => word.to_owned(),
        Some(name) => quote(name) + ",",
        None => quote(word),
    });
    text += &format!(": {}", Vec::from_iter(words).join(" "));
    if event.due_ms > 0 {
        text += &format!(" at {}", format_time(event.due_ms));
    }

    let actor = if event.actor.is_empty() || !event.proposed_by.is_empty() && event.r#type() != EventType::Rejected {
        &[][..]
    } else {
        std::slice::from_ref(&event.actor)
    };
    let proposer = if event.proposed_by.is_empty() { &[][..] } else { std::slice::from_ref(&event.proposed_by) };
    let apps = if event.apps == [event.store.clone()] { &[][..] } else { &event.apps };
    text += &list("Names", event.names.iter().map(String::as_str), event.names_left_out as usize);
    text += &list("Apps", apps.iter().map(String::as_str), 0);
    for (label, people) in [("By", actor), ("Proposed by", proposer), ("Approved by", &event.approved_by)] {
        text += &list(label, people.iter().map(|person| name_person(person)), 0);
    }
    if !event.proposal.is_empty() {
        text += &format!("\nSee {}", quote(&format!("cinnabar proposal show {}", event.proposal)));
    }

    text += &format!("\n{} {}", format_time(event.time_ms), quote(&event.id));
    json!({ "text": text, "unfurl_links": false, "unfurl_media": false }).to_string()
}

fn list<'a>(label: &str, names: impl ExactSizeIterator<Item = &'a str>, left_out: usize) -> String {
    let more = match names.len().saturating_sub(NAMES_IN_CHAT_MAX) + left_out {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    let shown = Vec::from_iter(names.take(NAMES_IN_CHAT_MAX).map(quote)).join(", ");
    if shown.is_empty() { shown } else { format!("\n{label}: {shown}{more}") }
}

/// Inside backticks, a name is neither formatted nor a mention. Slack reads `<` even there.
fn quote(name: &str) -> String {
    let name = escape_invisible(name).replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
    format!("`{}`", name.replace('`', "'"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_stay_text_in_chat() {
        let event = v1::Event {
            id: "evt_1".into(),
            r#type: EventType::RolledBack.into(),
            time_ms: 1000,
            account: "<!channel>".into(),
            store: "shop".into(),
            names: vec!["_DB_".into()],
            actor: "a`*b*\n@here & co".into(),
            detail: "failed at worker/_web_ on e-1, twice".into(),
            ..Default::default()
        };
        let body: serde_json::Value = serde_json::from_str(&to_chat(&event)).unwrap();
        assert_eq!(
            body["text"],
            "*rolled back* `&lt;!channel&gt;/shop`: failed at `worker/_web_` on `e-1`, twice\nNames: `_DB_`\n\
             By: `a'*b*\\n@here &amp; co`\n1970-01-01T00:00:01Z `evt_1`"
        );
    }
}
