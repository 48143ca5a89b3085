//! Serves [`LocalView`] to root and the edge's own user, who could read the same names from its data directory.

use std::sync::Arc;

use axum::{Router, extract::Request, http::StatusCode, routing::get};
use lookup::{Authenticator, Serving};
use runtime::{config::ConsumerPattern, listen::Peer};
use state::{Propagated, RecordError, limits::PAGE_MAX};
use types::ConsumerRef;
use wire::local::LocalView;

pub(crate) fn router(serving: Arc<Serving>, authenticator: Authenticator, owner: u32) -> Router {
    let respond = move |request: Request| {
        request.extensions().get().and_then(Peer::uid).filter(|uid| [0, owner].contains(uid)).ok_or(StatusCode::FORBIDDEN)?;
        let consumer = request.uri().query().and_then(|query| query.parse().ok()).ok_or(StatusCode::BAD_REQUEST)?;
        let view = serving.served_state().map(|served| read_view(&served.state, &consumer, authenticator.edition())).transpose();
        let view = view.inspect_err(|error| tracing::error!(%error, "cannot list the accounts"));
        view.ok().and_then(|view| serde_json::to_string(&view).ok()).ok_or(StatusCode::INTERNAL_SERVER_ERROR)
    };
    Router::new().route(LocalView::PATH, get(move |request| std::future::ready(respond(request))))
}

fn read_view(state: &Propagated, consumer: &ConsumerPattern, rules_edition: u64) -> Result<LocalView, RecordError> {
    let mut accounts = Vec::new();
    for row in state::read_all_pages(|after| state.accounts(after, PAGE_MAX, |_| true)) {
        let (account, record) = row?;
        if let ConsumerPattern::One(kind, name) = consumer
            && state.consumer(&ConsumerRef { account, kind: *kind, name: name.clone() })?.is_none()
        {
            continue;
        }
        accounts.push((account, record.name.to_string()));
    }
    Ok(LocalView { accounts, position: state.position(), rules_edition })
}
