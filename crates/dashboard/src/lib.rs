//! The dashboard shows the operations of a control node as web pages.
//!
//! It is a third front end beside gRPC and REST, and has no business logic: each page sends in-process gRPC requests to
//! its node, authenticated by the user's session. Pages are links and forms, rendered here. One stylesheet and one
//! script are part of the binary.
//!
//! | module | what happens there |
//! |---|---|
//! | `serve` | connections are accepted, with or without TLS |
//! | `entrance`, `site` | a request is checked for host and origin, and gets its session from a cookie |
//! | `routes` | each URL maps to a page and the permission it requires |
//! | `request` | the request context: the user, their permissions and their input |
//! | `pages` | one module for each group of pages |
//! | `ui` | the frame of a page, and the parts that pages are made of |
//!
//! **Invariants**
//! 1. No response contains a secret value, even after a rejected form. The script sends forms in the background, so
//!    what was typed stays in the browser.
//! 2. Only a POST changes something, and only if it comes from the dashboard's own origin. The one exception is the
//!    return from a provider, which needs the cookie of the browser that began that sign-in.
//! 3. Each form carries a request id, so sending it twice makes one change.

mod api;
mod entrance;
mod fields;
mod pages;
mod problem;
mod request;
mod routes;
mod serve;
mod site;
mod ui;

pub use entrance::router;
pub use routes::{Route, routes};
pub use serve::{ListenError, Listener, Server};
