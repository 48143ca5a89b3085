//! Binds a configured TCP address.

use std::{io, net::SocketAddr};

use tokio::net::TcpListener;

#[derive(Debug, thiserror::Error)]
#[error("cannot listen on {address} ({key})")]
pub struct BindError {
    /// The key of the address in the configuration.
    pub key: &'static str,
    /// The address, or the path of the socket.
    pub address: String,
    pub source: io::Error,
}

/// Binds the TCP address of a key in the configuration. Returns the listener and its actual address.
pub async fn bind_tcp(key: &'static str, address: SocketAddr) -> Result<(TcpListener, SocketAddr), BindError> {
    let failed = |source| BindError { key, address: address.to_string(), source };
    let listener = TcpListener::bind(address).await.map_err(failed)?;
    let bound = listener.local_addr().map_err(failed)?;
    Ok((listener, bound))
}
