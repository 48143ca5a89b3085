//! The dashboard shows the operations of a control node as web pages.
//!
//! It is a third front end beside gRPC and REST, and has no business logic: each page sends in-process gRPC requests to
//! its node, authenticated by the user's session. Pages are links and forms, rendered here. One stylesheet and one
//! script are part of the binary.
//!
//! | module | purpose |
//! |---|---|
//! | `serve` | accepts connections, with or without TLS |
//! | `router`, `site` | checks a request's host and origin, and reads its session cookie |
//! | `routes` | maps each URL to a page and the permission it requires |
//! | `request` | the request context: the user, their permissions and their input |
//! | `pages` | one module for each group of pages |
//! | `listing` | lists that can be searched and paged |
//! | `problem` | errors and questions, in the words of the pages |
//! | `ui` | the page layout and shared components |
//!
//! **Invariants**
//! 1. No response contains a secret value, even after a rejected form. The script sends forms in the background, so
//!    what was typed stays in the browser.
//! 2. Only a POST from the dashboard's own origin changes state. The one exception is the SSO callback, which requires
//!    the cookie of the browser that started the sign-in.
//! 3. Each form carries a request id, so submitting it is idempotent.
//! 4. One submit is one write. The node stops it at any warning that the user has not seen, so no page predicts a result.

mod api;
mod fields;
mod listing;
mod pages;
mod problem;
mod request;
mod router;
mod routes;
mod serve;
mod site;
mod ui;

pub use router::router;
pub use routes::{Route, routes};
pub use serve::{ListenError, Listener, Server};
