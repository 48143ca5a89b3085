//! Runs `node leave`, with which an edge or relay removes itself from its cluster.

use std::path::Path;

use cli_core::{Failure, Global, Output, failed, misused};
use enrol::Layout;
use keeper::{KeyName, KeyStore};
use runtime::{
    RealClock,
    config::{self, EdgeConfig},
    tls::TlsIdentity,
};

use crate::keepers::unless_interrupted;

pub async fn run(global: &Global, config: &Path) -> Result<(), Failure> {
    let config: EdgeConfig = config::load(config).map_err(misused)?;
    let layout = Layout::edge(&config);
    let out = Output::new(global);

    let certificate = layout.tls.cert.display();
    let has_joined = layout.tls.cert.try_exists().map_err(|error| {
        Failure::failed(format!("cannot access {certificate}: {error}. Run this as the node's user"))
    })?;
    if !has_joined {
        // A machine can be shut down before it has joined, and its shutdown hook should still succeed.
        out.say(&format!("{certificate} does not exist, so this node has not joined a cluster"));
        return Ok(());
    }

    let keys = unless_interrupted(KeyStore::edge(&config).read()).await?;
    let key = keys.get(KeyName::Identity).ok_or_else(|| {
        Failure::failed(format!(
            "this node's identity key is missing. An operator can run `cinnabar node remove {}`",
            config.node.name
        ))
    })?;
    let identity = TlsIdentity::with_key(config.tls.clone(), key.expose());

    let mut endpoints = config.control.upstreams();
    if config.control.may_discover() {
        let discovered = enrol::Peers::read(&layout.discovered_peers()).map_err(failed)?;
        endpoints.extend(discovered.addresses().filter(|address| !config.control.endpoints.contains(address)));
    }

    let name = enrol::leave(&layout, &identity, &endpoints, &RealClock::new(), global.timeout).await.map_err(failed)?;
    let data = config.node.data_dir.display();
    out.say(&format!(
        "{name} has left the cluster. Stop it and delete {data}, which still holds a copy of the secrets"
    ));
    Ok(())
}
