//! The doors reserve their addresses first and serve them later. So a node fails early if an address is taken.

use std::{io, net::SocketAddr, sync::Arc};

use runtime::{
    TokioSpawn,
    config::{ConnectionLimits, UnitRule, UnixListen},
    listen::{AcceptLimits, Entrance, UnixSocket, accept_tls, accept_unix, bind_unix},
    tls::ServerTls,
};
use seams::Clock;
use tokio::net::TcpListener;

use crate::{Offer, credentials, grpc, socket};

#[derive(Debug, thiserror::Error)]
#[error("cannot listen on {address} ({key})")]
pub struct BindError {
    /// The key of the address in the configuration.
    pub key: &'static str,
    /// The address, or the path of the socket.
    pub address: String,
    pub source: io::Error,
}

/// Sockets that are bound but not served yet.
pub struct Doors {
    unix: Option<UnixSocket>,
    /// The socket for systemd, and the units that may load credentials from it.
    credentials: Option<(UnixSocket, Vec<UnitRule>)>,
    tls: Option<(TcpListener, SocketAddr)>,
    entrance: Entrance,
}

impl Doors {
    /// Binds the configured addresses. Each comes with its key in the configuration.
    pub async fn bind(unix: Option<(&'static str, &UnixListen)>, tls: Option<(&'static str, SocketAddr)>) -> Result<Self, BindError> {
        let unix = unix.map(|(key, listen)| bind_socket(key, listen)).transpose()?;
        let tls = match tls {
            Some((key, address)) => Some(bind_tcp(key, address).await?),
            None => None,
        };
        Ok(Self { unix, credentials: None, tls, entrance: Entrance::default() })
    }

    /// Binds the socket for systemd if the configuration has units that load credentials.
    pub fn with_credentials(self, key: &'static str, listen: &UnixListen, units: &[UnitRule]) -> Result<Self, BindError> {
        let socket = (!units.is_empty()).then(|| bind_socket(key, listen)).transpose()?;
        Ok(Self { credentials: socket.map(|socket| (socket, units.to_vec())), ..self })
    }

    /// Returns the address of the TLS door. If the configured port is 0, it has the port that the system chose.
    pub fn address(&self) -> Option<SocketAddr> {
        self.tls.as_ref().map(|(_, address)| *address)
    }

    /// Returns a handle that tells if callers were turned away.
    pub fn entrance(&self) -> Entrance {
        self.entrance.clone()
    }

    /// Serves until the token of `tasks` is cancelled.
    pub fn open(self, offer: Offer, limits: &ConnectionLimits, tls: ServerTls, tasks: &TokioSpawn, clock: &Arc<dyn Clock>) {
        let accept = AcceptLimits { entrance: self.entrance, ..AcceptLimits::from(limits) };
        let (service, routes) = (offer.service, offer.routes.prepare());
        if let Some((socket, units)) = self.credentials {
            credentials::serve(accept_unix(socket, &accept, tasks), service.clone(), units, tasks);
        }
        if let Some(unix) = self.unix {
            let connections = socket::split_protocols(accept_unix(unix, &accept, tasks), service, limits, tasks, clock);
            grpc::serve("lookups_unix", routes.clone(), limits, connections, tasks, Arc::clone(clock));
        }
        if let Some((listener, _)) = self.tls {
            grpc::serve("lookups_tls", routes, limits, accept_tls(listener, tls.with_http1(), accept, tasks), tasks, Arc::clone(clock));
        }
    }
}

fn bind_socket(key: &'static str, listen: &UnixListen) -> Result<UnixSocket, BindError> {
    bind_unix(listen).map_err(|source| BindError { key, address: listen.path.display().to_string(), source })
}

/// Binds the TCP address of a key in the configuration. Returns the listener and its actual address.
pub async fn bind_tcp(key: &'static str, address: SocketAddr) -> Result<(TcpListener, SocketAddr), BindError> {
    let failed = |source| BindError { key, address: address.to_string(), source };
    let listener = TcpListener::bind(address).await.map_err(failed)?;
    let bound = listener.local_addr().map_err(failed)?;
    Ok((listener, bound))
}
