//! Tests with one or a few processes. Each file covers one guarantee or topic.

mod access_log;
mod applications;
mod apps;
mod bad_input;
mod canary;
mod command_line;
mod demonstration;
mod durable;
mod first_minutes;
mod gateway;
mod imports;
mod joining;
mod lifecycle;
mod listeners;
mod old_tls;
mod pipes;
mod prompts;
mod reloading;
mod rendering;
mod restarts;
mod setup;
mod sign_in;
mod supervisor;
mod tables;
mod telemetry;
mod times;
