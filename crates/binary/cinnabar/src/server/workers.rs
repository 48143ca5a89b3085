//! Runs `cinnabar worker run` and `cinnabar worker config`.

use std::{path::Path, sync::Arc};

use cli_core::{Failure, Global, Output, WorkerRun, failed, misused};
use runtime::{
    RealClock,
    config::{self, WorkersConfig},
    process,
    signals::{listen_for_stop, wait_for_reload},
};
use workers::EdgeSocket;

use super::nodes::start_telemetry;

/// Runs Workers until the process receives a shutdown signal.
pub(crate) async fn run(arguments: WorkerRun) -> Result<(), Failure> {
    let WorkerRun { config: file, edge, workerd } = arguments;
    let loaded: WorkersConfig = match &file {
        Some(file) => config::load(file).map_err(misused)?,
        None => WorkersConfig::default(),
    };
    let mut config = loaded.clone();
    config.edge.socket = edge.unwrap_or(config.edge.socket);
    config.workerd.program = workerd.unwrap_or(config.workerd.program);

    let metrics = start_telemetry(&config.log)?;
    let signals = listen_for_stop();
    let running = workers::run(config, Arc::new(RealClock::new()), metrics).await.map_err(failed)?;
    process::notify_ready(&format!("serving at http://{}", running.http));
    tracing::info!(http = %running.http, health = %running.health, "Workers are serving requests");

    while signals.run_until_cancelled(wait_for_reload()).await.is_some() {
        match &file {
            Some(file) => config::reload(file, &loaded, &["route", "account"], |new| running.replace_routes(new)),
            None => tracing::info!("there is no configuration file to reload"),
        }
    }

    process::notify_stopping();
    running.shutdown().await;
    Ok(())
}

/// Prints the configuration for an externally managed `workerd`.
pub(crate) async fn config(global: &Global, consumer: &str, edge: &Path) -> Result<(), Failure> {
    let parsed = types::ConsumerRef::parse(types::AccountId::from_bytes([0; 16]), consumer)
        .map_err(|error| Failure::usage(error.to_string()))?;
    let consumer = format!("{}/{}", parsed.kind, parsed.name);

    let edge = std::path::absolute(edge).map_err(failed)?;
    let socket = EdgeSocket::new(&edge, Arc::new(RealClock::new()));
    let listed = socket.get(&format!("/v1/consumers/{consumer}/secrets")).await.map_err(failed)?;
    let listed: serde_json::Value = serde_json::from_slice(&listed).map_err(failed)?;

    let names = listed["secrets"].as_array().into_iter().flatten().filter_map(|secret| secret["name"].as_str());
    // Skip the secrets of a store binding. They are listed with a `/`, and have no names of their own in `env`.
    let names: Vec<String> = names.filter(|name| !name.contains('/')).map(str::to_owned).collect();

    Output::new(global).line(workers::render_consumer_config(&consumer, &names, &edge).trim_end())
}
