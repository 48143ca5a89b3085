//! The agent that delivers secrets to a service on its machine: `exec` as environment variables, and `render` as files.
//! It needs the control plane only to exchange a login for a token.

mod candidate;
mod credential;
mod edge_choice;
pub(crate) mod edge_reader;
pub(crate) mod exec;
mod github_log;
pub(crate) mod in_use;
mod launch;
pub(crate) mod render;
pub(crate) mod supervise;
pub(crate) mod variables;

use crate::session::Session;
