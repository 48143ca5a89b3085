//! The dashboard shows the operations of a control node as web pages.
//!
//! It is a third front end beside gRPC and REST, and has no rule of its own: each page sends gRPC requests to its node, within the process
//! and in the name of the visitor's session. Pages are links and forms, rendered here. One stylesheet and one script are part of the
//! binary.
//!
//! | module | what happens there |
//! |---|---|
//! | `serve` | connections are accepted, with or without TLS |
//! | `entrance`, `site` | a request is checked for host and origin, and gets its session from a cookie |
//! | `routes` | each address has a page, and names the operation that a visitor needs for it |
//! | `visit` | a page learns who visits, what they may do, and what they sent |
//! | `pages` | one module for each group of pages |
//! | `ui` | the frame of a page, and the parts that pages are made of |
//!
//! **Invariants**
//! 1. No answer repeats a value, not even the answer to a refused form. The script sends forms in the background, so what was typed stays
//!    in the browser.
//! 2. Only a POST changes something, and only if it comes from the dashboard's own origin. The one exception is the return from a
//!    provider, which needs the cookie of the browser that began that sign-in.
//! 3. Each form carries a request id, so sending it twice makes one change.

mod api;
mod entrance;
mod fields;
mod pages;
mod problem;
mod routes;
mod serve;
mod site;
mod ui;
mod visit;

pub use entrance::router;
pub use routes::{Route, routes};
pub use serve::{ListenError, Listener, Server};
