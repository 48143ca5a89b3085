//! Tests with one or a few processes. Each file covers one guarantee or topic.

mod canary;
mod client_only;
mod holders;
mod hostile;
mod packages;
mod rendering;
mod restarts;
mod root_rotation;
mod services;
