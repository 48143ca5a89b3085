//! Serves [`LocalView`], which lists account names, to root and the edge's own user. Both could read these names from
//! the data directory anyway.

use std::sync::Arc;

use axum::{Router, extract::Request, http::StatusCode, routing::get};
use lookup::Authenticator;
use runtime::{config::ConsumerPattern, listen::Peer};
use state::{Propagated, RecordError, limits::PAGE_MAX};
use types::ConsumerRef;
use wire::local::{LocalConsumer, LocalView};

use crate::status::StatusSource;

pub(crate) fn router(source: Arc<StatusSource>, authenticator: Authenticator) -> Router {
    let handler = move |request: Request| async move {
        let reading = tokio::task::spawn_blocking(move || respond(&source, &authenticator, &request));
        reading.await.unwrap_or(Err(StatusCode::SERVICE_UNAVAILABLE))
    };
    Router::new().route(LocalView::PATH, get(handler))
}

fn respond(source: &StatusSource, authenticator: &Authenticator, request: &Request) -> Result<String, StatusCode> {
    let uid = request.extensions().get().and_then(Peer::uid);
    if uid != Some(0) && uid != Some(source.owner) {
        return Err(StatusCode::FORBIDDEN);
    }
    let consumer: ConsumerPattern =
        request.uri().query().and_then(|query| query.parse().ok()).ok_or(StatusCode::BAD_REQUEST)?;

    let served = source.lookup.serving().served_state();
    let view = served.map(|served| read_view(source, &served.state, &consumer, authenticator.edition()));
    match view.transpose() {
        Ok(view) => serde_json::to_string(&view).map_err(|_| StatusCode::INTERNAL_SERVER_ERROR),
        Err(error) => {
            tracing::error!(%error, "cannot list the accounts");
            Err(StatusCode::INTERNAL_SERVER_ERROR)
        }
    }
}

fn read_view(
    source: &StatusSource,
    state: &Propagated,
    consumer: &ConsumerPattern,
    rules_edition: u64,
) -> Result<LocalView, RecordError> {
    let mut accounts = Vec::new();
    let mut obstacles = Vec::new();
    let mut consumers = Vec::new();
    for row in state::read_all_pages(|after| state.accounts(after, PAGE_MAX, |_| true)) {
        let (account, record) = row?;
        if source.lookup.serving().is_revoked() {
            obstacles.push((account, "it was removed or revoked".to_owned()));
        }

        if let ConsumerPattern::One(kind, name) = consumer {
            let consumer = state.follow_rename(ConsumerRef { account, kind: *kind, name: name.clone() })?;
            let Some(found) = state.consumer(&consumer)? else { continue };
            let names = [vec![consumer.name.clone()], state.list_former_names(&consumer)?].concat();
            consumers.push(LocalConsumer { account, names, created: found.created });
            obstacles.extend(explain_missing_domain(state, source, &consumer)?.map(|why| (account, why)));
        }
        accounts.push((account, record.name.to_string()));
    }

    let has_narrow_rules = state.tracks_app_lives()?;
    Ok(LocalView { accounts, obstacles, consumers, has_narrow_rules, position: state.position(), rules_edition })
}

/// Returns an explanation if `consumer` is bound to a store in a key domain that this edge does not hold. An edge
/// learns a store's key domain only from its values, so this checks one value of each bound store.
fn explain_missing_domain(
    state: &Propagated,
    source: &StatusSource,
    consumer: &ConsumerRef,
) -> Result<Option<String>, RecordError> {
    let foreign = state.foreign_domains(source.node)?;
    for (_, binding) in state.bindings(consumer, None, PAGE_MAX, |_| true)?.items {
        let Some((id, secret)) = state.secrets(binding.target.store(), None, 1)?.items.pop() else { continue };
        let Some(entry) = secret.current_entry() else { continue };

        if let Some(value) = state.value(id, entry)?
            && foreign.contains(&value.domain)
        {
            return Ok(Some(match state.environment_of_domain(&value.domain)? {
                Some((_, name)) => format!(
                    "it is not in the environment {name}. An administrator adds it with `cinnabar environment set \
                     {name} --add-edge {}`",
                    source.name
                ),
                None => format!("it does not hold the key domain {}; see `cinnabar key domain --help`", value.domain),
            }));
        }
    }
    Ok(None)
}
