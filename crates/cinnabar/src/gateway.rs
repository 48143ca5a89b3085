//! Runs `cinnabar gateway run`. SIGHUP makes it load its upstreams anew.

use std::path::{Path, PathBuf};

use cli_core::{Failure, failed, misused};
use gateway::GatewayConfig;
use runtime::{
    config::{self, Checks},
    process::{self, Hangup, Hangups},
};

use crate::servers::start_telemetry;

/// Runs the gateway until a signal comes.
pub(crate) async fn run(file: &Path, edge: Option<PathBuf>) -> Result<(), Failure> {
    let mut hangups = Hangups::listen().map_err(failed)?;
    let loaded: GatewayConfig = config::load(file).map_err(misused)?;
    let metrics = start_telemetry(&loaded.log)?;
    loaded.doubts().iter().for_each(|doubt| tracing::warn!("{doubt}"));
    let signals = process::cancelled_by_signals(Hangup::Reloads).map_err(failed)?;
    let edge = edge.or_else(|| {
        runtime::variable("CINNABAR_EDGE").filter(|_| loaded.edge == GatewayConfig::default().edge).map(Into::into)
    });
    let config = GatewayConfig { edge: edge.unwrap_or_else(|| loaded.edge.clone()), ..loaded.clone() };
    let running = gateway::run(config, metrics).await.map_err(failed)?;
    process::notify_ready(&format!("serving at http://{}", running.http));
    tracing::info!(http = %running.http, health = %running.health, "the gateway is serving requests");
    while signals.run_until_cancelled(hangups.wait()).await.is_some() {
        config::reload(file, &loaded, |new| running.replace_upstreams(new));
    }
    process::notify_stopping();
    running.shutdown().await;
    Ok(())
}
