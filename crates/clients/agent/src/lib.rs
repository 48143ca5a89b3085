//! Delivers secrets from an edge to a service: [`exec()`] as environment variables, [`render()`] as files, and [`get`],
//! [`watch`] and [`export()`] on stdout.
//!
//! `exec --on-change restart` and `render --watch` keep running beside the service. They apply new values, and report
//! the versions in use and failed rollout candidates to the edge.
//!
//! **Invariants**
//! 1. The agent reads as a consumer, and never sends an operator token to an edge.
//! 2. It needs the control plane only to exchange a login for a consumer token.

#![cfg_attr(not(target_os = "linux"), expect(dead_code, reason = "only the supervisor uses some functions"))]

mod candidate;
mod credential;
mod edge_choice;
mod edge_reader;
mod exec;
mod export;
mod github_log;
mod in_use;
mod inspect;
mod launch;
mod lookups;
mod render;
#[cfg_attr(not(target_os = "linux"), path = "no_supervisor.rs")]
mod supervise;
mod variables;

use cli_core::{AppExport, ExecArgs, Failure, Global, LookupArgs, RenderArgs, Session};
use futures::future::LocalBoxFuture;

pub use inspect::{LastChange, read_exported, read_last_change};
pub use render::{plan::Plan as RenderConfig, template::fill_template};
pub use supervise::read_command_line;

/// Starts a command with secrets in its environment.
pub fn exec(global: &Global, arguments: ExecArgs) -> LocalBoxFuture<'_, Result<(), Failure>> {
    Session::run(global, async move |session| exec::run(session, arguments).await)
}

/// Prints an app's variables with their values.
pub fn export(global: &Global, arguments: AppExport) -> LocalBoxFuture<'_, Result<(), Failure>> {
    Session::run(global, async move |session| export::run(session, arguments).await)
}

/// Writes secrets to files.
pub fn render(global: &Global, arguments: RenderArgs) -> LocalBoxFuture<'_, Result<(), Failure>> {
    Session::run(global, async move |session| render::run(session, arguments).await)
}

/// Prints a secret's value.
pub fn get(global: &Global, arguments: LookupArgs) -> LocalBoxFuture<'_, Result<(), Failure>> {
    Session::run(global, async move |session| lookups::get(session, arguments).await)
}

/// Prints a secret's value, and then each new one.
pub fn watch(global: &Global, arguments: LookupArgs) -> LocalBoxFuture<'_, Result<(), Failure>> {
    Session::run(global, async move |session| lookups::watch(session, arguments).await)
}
