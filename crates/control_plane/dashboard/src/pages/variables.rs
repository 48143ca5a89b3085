//! Shows the values of plain variables.

use std::collections::BTreeMap;

use maud::{Html, html};
use wire::v1;

use crate::{problem::Problem, request::PageRequest, ui};

/// Returns the values of the plain variables among these ids or names, keyed by name.
pub(super) async fn fetch(
    request: &PageRequest,
    store: &str,
    variables: Vec<String>,
) -> Result<BTreeMap<String, Vec<u8>>, Problem> {
    if variables.is_empty() {
        return Ok(BTreeMap::new());
    }

    let reply = request.call(v1::ReadVariablesRequest { store: Some(request.store_named(store)), variables }).await?;
    Ok(reply.variables.into_iter().map(|variable| (variable.name, variable.value)).collect())
}

pub(super) async fn fetch_one(request: &PageRequest, secret: &v1::Secret) -> Result<Option<Vec<u8>>, Problem> {
    if !secret.plain {
        return Ok(None);
    }

    let mut values = fetch(request, &secret.store_id, vec![secret.id.clone()]).await?;
    Ok(values.remove(&secret.name))
}

pub(super) fn render_short(value: &[u8]) -> Html {
    html! { code.value { (types::escape_invisible(&ui::shorten(&String::from_utf8_lossy(value)))) } }
}

pub(super) fn render_card(value: &[u8]) -> Html {
    let lines = String::from_utf8_lossy(value).split('\n').map(types::escape_invisible).collect::<Vec<_>>().join("\n");
    let copy = html! { @if lines.as_bytes() == value { (ui::copy_button("the value")) } };
    ui::card("Plain value", html! {}, html! { div.fields { div.command.lines { code { (lines) } (copy) } } })
}
