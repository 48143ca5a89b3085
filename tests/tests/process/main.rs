//! Tests with one or a few processes. Each file has one promise or topic.

mod access_log;
mod applications;
mod at_rest;
mod bad_input;
mod benches;
mod canary;
mod command_line;
mod durable;
pub(crate) mod first_minutes;
mod gateway;
mod hostile;
mod imports;
mod joining;
mod life;
mod listeners;
mod old_tls;
mod packages;
mod pipes;
pub(crate) mod released;
mod reloading;
mod rendering;
mod restarts;
mod root_rotation;
mod setup;
mod sign_in;
mod supervisor;
mod times;
