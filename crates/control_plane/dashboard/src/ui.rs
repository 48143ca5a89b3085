//! Shared UI components. `assets/style.css` styles them, and `assets/script.js` acts on their `data-` attributes.

pub(crate) mod command_template;
pub(crate) mod form;
pub(crate) mod frame;
pub(crate) mod pager;
pub(crate) mod value;

use maud::{Html, ToHtml, html};
use runtime::RealClock;

const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;
pub(crate) const DAY_MS: u64 = 24 * HOUR_MS;

/// The colour of a status. Colour is never the only indicator: a label always accompanies it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Tone {
    Bad,
    Warn,
    Good,
    Plain,
}

impl Tone {
    pub(crate) const fn class(self) -> &'static str {
        match self {
            Self::Bad => "bad",
            Self::Warn => "warn",
            Self::Good => "good",
            Self::Plain => "plain",
        }
    }
}

pub(crate) fn icon(name: &str) -> Html {
    let path = match name {
        "Apps" => "M4 4h7v7H4zM13 4h7v7h-7zM4 13h7v7H4zM13 13h7v7h-7z",
        "Secrets" => "M5 11h14v9H5zM8 11V8a4 4 0 0 1 8 0v3M12 14.5v2",
        "Services" => "M12 3l8 4.5v9L12 21l-8-4.5v-9zM4 7.5l8 4.5 8-4.5M12 12v9",
        "Rollouts" => "M4 20v-5h5v-5h5V5h6v15z",
        "Proposals" => "M6 3h12v18H6zM9 12.5l2 2 4-5",
        "Fleet" => "M4 4h16v7H4zM4 13h16v7H4zM7.5 7.5h1M7.5 16.5h1",
        "Audit" => "M6 3h9l4 4v14H6zM9.5 11h6M9.5 14h6M9.5 17h3",
        "Access" => "M12 12a4 4 0 1 0 0-8 4 4 0 0 0 0 8zM4.5 20.5c.8-3.6 3.7-5.5 7.5-5.5s6.7 1.9 7.5 5.5",
        "warning" => "M12 4l9 16H3zM12 10v4.5M12 17.2v.1",
        "check" => "M5 12.5l4.5 4.5L19 7.5",
        "info" => "M12 21a9 9 0 1 0 0-18 9 9 0 0 0 0 18zM12 11v5.5M12 7.7v.1",
        _ => "M8 9.5l4-4 4 4M8 14.5l4 4 4-4",
    };
    html! { svg.icon viewBox="0 0 24 24" aria-hidden="true" { path d=(path) {} } }
}

pub(crate) fn badge(tone: Tone, text: impl ToHtml) -> Html {
    html! { span.badge.(tone.class()) { (text) } }
}

pub(crate) fn callout(tone: Tone, body: Html) -> Html {
    let name = match tone {
        Tone::Good => "check",
        Tone::Plain => "info",
        Tone::Bad | Tone::Warn => "warning",
    };
    html! { div.callout.(tone.class()) { (icon(name)) div { (body) } } }
}

pub(crate) fn card(title: &str, actions: Html, body: Html) -> Html {
    html! { section.card { header { h2 { (title) } div.actions { (actions) } } (body) } }
}

/// Renders a table. A leading `~` marks a column that is hidden on narrow screens; its cells need the class `wide`. An
/// empty heading marks the column of row buttons.
pub(crate) fn table(headings: &[&str], rows: Html) -> Html {
    html! {
        table {
            thead {
                tr {
                    @for heading in headings {
                        th.wide[heading.starts_with('~')] scope="col" {
                            @if heading.is_empty() {
                                span.unseen { "Actions" }
                            } @else {
                                (heading.trim_start_matches('~'))
                            }
                        }
                    }
                }
            }
            tbody { (rows) }
        }
    }
}

/// Renders the placeholder for an empty list, with a suggested first step.
pub(crate) fn empty(title: &str, advice: impl ToHtml, action: Html) -> Html {
    html! { div.empty { p.title { (title) } p { (advice) } div.actions { (action) } } }
}

pub(crate) fn facts(rows: &[(&str, Html)]) -> Html {
    html! { dl.facts { @for (name, value) in rows { div { dt { (name) } dd { (value) } } } } }
}

/// Renders a tab bar. Each view is `(label, URL, is_current)`.
pub(crate) fn tabs(name: &str, views: &[(&str, String, bool)]) -> Html {
    html! {
        nav.tabs aria-label=(name) {
            @for (label, url, is_current) in views {
                a href=(url) aria-current=[is_current.then_some("page")] { (label) }
            }
        }
    }
}

pub(crate) fn copy_button(what: &str) -> Html {
    html! { button.small.quiet type="button" data-copy aria-label={ "Copy " (what) } { "Copy" } }
}

/// Renders the CLI equivalent of a page or form.
pub(crate) fn command(line: &str) -> Html {
    html! { div.command { code { (line) } (copy_button("the command")) } }
}

/// Renders user-supplied text. Characters that could hide or reorder the surrounding text are escaped.
pub(crate) fn user_text(text: &str) -> Html {
    html! {
        bdi { @for (index, line) in text.lines().enumerate() { @if index > 0 { " " } (types::escape_invisible(line)) } }
    }
}

/// Renders a person's name. The tooltip has the full identity, including the OIDC subject.
pub(crate) fn principal(name: &str) -> Html {
    html! {
        span title=(types::escape_invisible(name)) {
            (user_text(types::PrincipalName::split_label(name).map_or(name, |(label, _)| label)))
        }
    }
}

/// Renders text between backticks as `<code>`.
pub(crate) fn with_code(text: &str) -> Html {
    html! {
        @for (index, part) in text.split('`').enumerate() { @if index % 2 == 1 { code { (part) } } @else { (part) } }
    }
}

pub(crate) fn chips(names: &[String], if_none: &str) -> Html {
    html! {
        span.chips { @for name in names { span.chip { (name) } " " } @if names.is_empty() { span.faint { (if_none) } } }
    }
}

/// Formats a number with thousands separators.
pub(crate) fn number(count: u64) -> String {
    if count < 1000 { count.to_string() } else { format!("{},{:03}", number(count / 1000), count % 1000) }
}

pub(crate) fn count(count: u64, noun: &str) -> String {
    format!("{} {noun}{}", number(count), if count == 1 { "" } else { "s" })
}

pub(crate) fn capitalise(text: &str) -> String {
    let mut letters = text.chars();
    letters.next().map(|first| first.to_uppercase().chain(letters).collect()).unwrap_or_default()
}

pub(crate) fn approximate_duration(millis: u64) -> String {
    match millis {
        ..MINUTE_MS => count(millis / 1000, "second"),
        MINUTE_MS..HOUR_MS => count(millis / MINUTE_MS, "minute"),
        HOUR_MS..DAY_MS => count(millis / HOUR_MS, "hour"),
        _ => count((millis + DAY_MS / 2) / DAY_MS, "day"),
    }
}

/// Renders a time relative to now, with the exact time in a tooltip. 0 means never.
pub(crate) fn when(millis: u64) -> Html {
    let now = RealClock::wall_millis();
    let text = match now.abs_diff(millis) {
        _ if millis == 0 => return html! { span.faint { "never" } },
        ..10_000 => "just now".to_owned(),
        distance if millis > now => format!("in {}", approximate_duration(distance)),
        distance => format!("{} ago", approximate_duration(distance)),
    };

    let exact = runtime::date(millis);
    html! { time datetime=(exact) title=(exact) { (text) } }
}

/// Renders the day on which a secret was read. There is no time of day, because reads are recorded per UTC day.
pub(crate) fn day_of_read(millis: u64) -> Html {
    html! {
        @match (RealClock::wall_millis() / DAY_MS).saturating_sub(millis / DAY_MS) {
            _ if millis == 0 => span.faint { "not read" },
            0 => "today",
            1 => "yesterday",
            days => { (count(days, "day")) " ago" }
        }
    }
}

/// Drops the usual kind from a service's `KIND/NAME`, as the CLI does for apps.
pub(crate) fn without_kind(consumer: &str) -> &str {
    consumer.strip_prefix("worker/").unwrap_or(consumer)
}

/// Returns a prefix that is long enough for users to distinguish ids.
pub(crate) fn short_id(id: &str) -> &str {
    id.get(..8).unwrap_or(id)
}

/// Truncates text to fit one line of a table row.
pub(crate) fn shorten(text: &str) -> String {
    match text.char_indices().nth(80) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}
