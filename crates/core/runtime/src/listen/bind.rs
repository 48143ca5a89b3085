//! Binds a configured TCP address.

use std::{
    io,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
};

use rustix::{io::Errno, net::sockopt};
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

/// Binds the address configured under `key`. Returns the listener and its actual address. `[::]` means all
/// addresses of the machine, so it also works on a kernel without IPv6.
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
        Err(error)
            if address.ip() == Ipv6Addr::UNSPECIFIED && Errno::from_io_error(&error) == Some(Errno::AFNOSUPPORT) =>
        {
            TcpListener::bind((Ipv4Addr::UNSPECIFIED, address.port())).await
        }
        bound => bound,
    };

    let listener = listener.map_err(failed)?;
    let bound = listener.local_addr().map_err(failed)?;
    Ok((listener, bound))
}

/// Whether a listener on `[::]` accepts both IPv4 and IPv6. It does unless `net.ipv6.bindv6only` is set, or the kernel
/// has no IPv6.
pub fn is_dual_stack() -> bool {
    TcpSocket::new_v6().is_ok_and(|socket| sockopt::ipv6_v6only(&socket) == Ok(false))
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

#[cfg(test)]
mod tests {
    use tokio::net::TcpStream;

    use super::*;

    #[tokio::test]
    async fn ipv6_wildcard_accepts_ipv4_clients() {
        let (_listener, bound) = bind_tcp("listen", (Ipv6Addr::UNSPECIFIED, 0).into()).await.unwrap();
        let connected = TcpStream::connect((Ipv4Addr::LOCALHOST, bound.port())).await;
        assert_eq!(connected.is_ok(), is_dual_stack() || bound.is_ipv4());
    }
}
