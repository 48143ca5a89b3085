//! Runs `cinnabar server gateway`. SIGHUP reloads its upstreams.

use std::path::{Path, PathBuf};

use cli_core::{Failure, Global, failed, misused, read_proxy};
use gateway::GatewayConfig;
use runtime::{
    config::{self, Checks},
    process,
    signals::{listen_for_stop, wait_for_reload},
};

use super::nodes::start_telemetry;

/// Runs the gateway until it receives a shutdown signal.
pub(crate) async fn run(global: &Global, file: &Path, edge: Option<PathBuf>) -> Result<(), Failure> {
    let loaded: GatewayConfig = config::load(file).map_err(misused)?;
    let metrics = start_telemetry(&loaded.log)?;
    for warning in loaded.warnings() {
        tracing::warn!("{warning}");
    }
    let signals = listen_for_stop();

    // `CINNABAR_EDGE` applies only if neither the command line nor the file chooses an edge.
    let edge = match edge {
        None if loaded.edge == GatewayConfig::default().edge => runtime::variable("CINNABAR_EDGE").map(Into::into),
        edge => edge,
    };
    let config = GatewayConfig { edge: edge.unwrap_or_else(|| loaded.edge.clone()), ..loaded.clone() };

    let running = gateway::run(config, read_proxy(global.proxy.as_deref())?, metrics).await.map_err(failed)?;
    process::notify_ready(&format!("serving at http://{}", running.http));
    tracing::info!(http = %running.http, health = %running.health, "the gateway is serving requests");

    while signals.run_until_cancelled(wait_for_reload()).await.is_some() {
        config::reload(file, &loaded, &["upstream"], |new| running.replace_upstreams(new));
    }

    process::notify_stopping();
    running.shutdown().await;
    Ok(())
}
