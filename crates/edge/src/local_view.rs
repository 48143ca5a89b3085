//! Serves [`LocalView`] to root and the edge's own user, who could read the same names from its data directory.

use std::sync::Arc;

use axum::{Router, extract::Request, http::StatusCode, routing::get};
use lookup::Authenticator;
use runtime::{config::ConsumerPattern, listen::Peer};
use state::{Propagated, RecordError, limits::PAGE_MAX};
use types::{ConsumerRef, NodeId};
use wire::local::LocalView;

use crate::status::StatusSource;

pub(crate) fn router(source: Arc<StatusSource>, authenticator: Authenticator) -> Router {
    let respond = move |request: Request| {
        request
            .extensions()
            .get()
            .and_then(Peer::uid)
            .filter(|uid| [0, source.owner].contains(uid))
            .ok_or(StatusCode::FORBIDDEN)?;
        let consumer = request.uri().query().and_then(|query| query.parse().ok()).ok_or(StatusCode::BAD_REQUEST)?;
        let view = source
            .lookup
            .serving()
            .served_state()
            .map(|served| read_view(&source, &served.state, &consumer, authenticator.edition()))
            .transpose();
        let view = view.inspect_err(|error| tracing::error!(%error, "cannot list the accounts"));
        view.ok().and_then(|view| serde_json::to_string(&view).ok()).ok_or(StatusCode::INTERNAL_SERVER_ERROR)
    };
    Router::new().route(LocalView::PATH, get(move |request| std::future::ready(respond(request))))
}

fn read_view(
    source: &StatusSource,
    state: &Propagated,
    consumer: &ConsumerPattern,
    rules_edition: u64,
) -> Result<LocalView, RecordError> {
    let mut accounts = Vec::new();
    let mut obstacles = Vec::new();
    for row in state::read_all_pages(|after| state.accounts(after, PAGE_MAX, |_| true)) {
        let (account, record) = row?;
        obstacles
            .extend(source.lookup.serving().is_revoked().then(|| (account, "it was removed or revoked".to_owned())));
        if let ConsumerPattern::One(kind, name) = consumer {
            let consumer = ConsumerRef { account, kind: *kind, name: name.clone() };
            if state.consumer(&consumer)?.is_none() {
                continue;
            }
            obstacles.extend(explain_missing_domain(state, source.node, &consumer)?.map(|why| (account, why)));
        }
        accounts.push((account, record.name.to_string()));
    }
    Ok(LocalView { accounts, obstacles, position: state.position(), rules_edition })
}

/// An edge learns a store's key domain only from its values, so this looks at one value of each bound store.
fn explain_missing_domain(
    state: &Propagated,
    node: NodeId,
    consumer: &ConsumerRef,
) -> Result<Option<String>, RecordError> {
    let foreign = state.foreign_domains(node)?;
    for (_, binding) in state.bindings(consumer, None, PAGE_MAX, |_| true)?.items {
        let Some((id, secret)) = state.secrets(binding.target.store(), None, 1)?.items.pop() else { continue };
        let value =
            secret.version(secret.current).map(|entry| state.value_inline(id, entry.value_id)).transpose()?.flatten();
        if let Some(value) = value.filter(|value| foreign.contains(&value.domain)) {
            return Ok(Some(format!(
                "it does not hold the key domain {}; see `cinnabar key domain --help`",
                value.domain
            )));
        }
    }
    Ok(None)
}
