//! Binds a configured TCP address.

use std::{io, net::SocketAddr};

use rustix::net::sockopt;
use tokio::net::{TcpListener, TcpSocket};

#[derive(Debug, thiserror::Error)]
#[error("cannot listen on {address} ({key})")]
pub struct BindError {
    /// The configuration key that sets the address.
    pub key: &'static str,
    /// The address, or the path of the socket.
    pub address: String,
    pub source: io::Error,
}

/// Binds the address configured under `key`. Returns the listener and its actual address.
pub async fn bind_tcp(key: &'static str, address: SocketAddr) -> Result<(TcpListener, SocketAddr), BindError> {
    let failed = |source| BindError { key, address: address.to_string(), source };
    let listener = match TcpListener::bind(address).await {
        Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable && crate::process::is_systemd_service() => {
            tracing::warn!(
                key,
                %address,
                "this machine does not have this address yet; the listener is unreachable until it does"
            );
            bind_unassigned(address)
        }
        bound => bound,
    };

    let listener = listener.map_err(failed)?;
    let bound = listener.local_addr().map_err(failed)?;
    Ok((listener, bound))
}

/// Binds an IP address that is not yet assigned to this machine. This lets the server start before the network
/// interface is up.
fn bind_unassigned(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_reuseaddr(true)?;
    // Linux applies this option to IPv6 sockets too.
    sockopt::set_ip_freebind(&socket, true)?;
    socket.bind(address)?;
    socket.listen(1024)
}
