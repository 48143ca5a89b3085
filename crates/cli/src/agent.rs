//! The agent that delivers secrets to a service on its machine: `exec` as environment variables, and `render` as files. It talks only to
//! an edge, never to the control plane.

mod candidate;
pub(crate) mod edge_reader;
pub(crate) mod exec;
mod in_use;
mod launch;
pub(crate) mod render;
pub(crate) mod supervise;
pub(crate) mod variables;

use crate::session::Session;
