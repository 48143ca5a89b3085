//! The dashboard shows the operations of a control node as web pages.

mod serve;

pub use serve::{ListenError, Listener, Server};

pub fn router(_origin: &str, _operations: axum::Router) -> axum::Router {
    axum::Router::new()
}
