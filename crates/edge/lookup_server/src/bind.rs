//! The listeners reserve their addresses first and serve them later. So a node fails early if an address is taken. If
//! systemd has passed a socket for an address, the listener serves that one.

use std::{io, net::SocketAddr, sync::Arc};

use futures::{FutureExt, future::BoxFuture};
use runtime::{
    TokioSpawn,
    config::{ConnectionLimits, UnixListen, VaultMounts},
    listen::{
        AcceptLimits, BindError, ListenerHealth, PassedSockets, UnixSocket, accept_tls, accept_unix, adopt_unix,
        bind_tcp, bind_unix,
    },
    tls::ServerTls,
};
use seams::{Clock, Spawn};
use tokio::net::TcpListener;

use crate::{LookupServices, Rules, credentials, dispatch::Dispatcher, grpc, turn_away, vault};

#[derive(Clone, Copy, Debug)]
pub struct ListenAddresses<'a> {
    pub unix: Option<Configured<&'a UnixListen>>,
    /// The socket from which systemd loads the credentials of units.
    pub credentials: Option<Configured<&'a UnixListen>>,
    pub tls: Option<Configured<SocketAddr>>,
    pub vault: Option<VaultAddress<'a>>,
}

/// An address with its configuration key, which errors mention.
#[derive(Clone, Copy, Debug)]
pub struct Configured<A> {
    pub key: &'static str,
    pub address: A,
}

/// Like [`Configured`], with the mounts that the Vault API serves.
#[derive(Clone, Copy, Debug)]
pub struct VaultAddress<'a> {
    pub key: &'static str,
    pub address: SocketAddr,
    pub mounts: &'a VaultMounts,
}

/// Sockets that are bound but not served yet.
pub struct Listeners {
    unix: Option<UnixSocket>,
    credentials: Option<CredentialSocket>,
    tls: Option<TlsSocket>,
    vault: Option<VaultSocket>,
    /// Sockets that systemd passed for addresses that are not in the configuration.
    unconfigured: PassedSockets,
    rules: Rules,
    listener_health: ListenerHealth,
}

struct TlsSocket {
    listener: TcpListener,
    address: SocketAddr,
}

struct VaultSocket {
    listener: TcpListener,
    mounts: VaultMounts,
}

enum CredentialSocket {
    Bound(UnixSocket),
    /// The socket is not bound yet, because there is no `[[unit]]` rule.
    Unneeded(UnixListen),
}

impl Listeners {
    /// Binds the addresses for which no socket was passed.
    pub fn bind(
        addresses: ListenAddresses<'_>,
        mut passed: PassedSockets,
        rules: Rules,
    ) -> BoxFuture<'_, Result<Self, BindError>> {
        Box::pin(async move {
            // Adopt the sockets that systemd has passed.
            let unix = addresses.unix.map_or(Ok(None), |unix| take_unix(&mut passed, unix.key, unix.address))?;
            let credentials =
                addresses.credentials.map_or(Ok(None), |unix| take_unix(&mut passed, unix.key, unix.address))?;
            let tls = addresses.tls.map_or(Ok(None), |tls| take_tcp(&mut passed, tls.key, tls.address))?;
            let vault = addresses.vault.map_or(Ok(None), |vault| take_tcp(&mut passed, vault.key, vault.address))?;

            // Warn about sockets from systemd that are not in the configuration. Do so before binding, because such a
            // socket may occupy a configured port and make the bind fail.
            for address in passed.list_addresses() {
                tracing::warn!(
                    address,
                    "systemd passed a socket that is not in the configuration; rejecting its connections. Use the \
                 same address in the socket unit and under [listen]"
                );
            }

            // Bind the remaining addresses.
            let unix = match (unix, addresses.unix) {
                (None, Some(Configured { key, address })) => {
                    Some(bind_unix(address).map_err(fail_at_path(key, address))?)
                }
                (adopted, _) => adopted,
            };
            let credentials = match (credentials, addresses.credentials) {
                (None, Some(Configured { address, .. })) if rules.watch_units().borrow().is_empty() => {
                    Some(CredentialSocket::Unneeded(address.clone()))
                }
                (None, Some(Configured { key, address })) => {
                    Some(CredentialSocket::Bound(bind_unix(address).map_err(fail_at_path(key, address))?))
                }
                (adopted, _) => adopted.map(CredentialSocket::Bound),
            };
            let tls = match (tls, addresses.tls) {
                (None, Some(Configured { key, address })) => {
                    let (listener, address) = bind_tcp(key, address).await?;
                    Some(TlsSocket { listener, address })
                }
                (adopted, _) => adopted,
            };
            let vault = match (vault, addresses.vault) {
                (Some(adopted), Some(vault)) => {
                    Some(VaultSocket { listener: adopted.listener, mounts: vault.mounts.clone() })
                }
                (None, Some(vault)) => {
                    let (listener, _) = bind_tcp(vault.key, vault.address).await?;
                    Some(VaultSocket { listener, mounts: vault.mounts.clone() })
                }
                (_, None) => None,
            };

            Ok(Self {
                unix,
                credentials,
                tls,
                vault,
                unconfigured: passed,
                rules,
                listener_health: ListenerHealth::default(),
            })
        })
    }

    /// Returns the address of the TLS listener. If the configured port is 0, it has the port that the system chose.
    pub fn address(&self) -> Option<SocketAddr> {
        self.tls.as_ref().map(|socket| socket.address)
    }

    pub fn rules(&self) -> &Rules {
        &self.rules
    }

    /// Returns a handle that reports whether connections were rejected.
    pub fn listener_health(&self) -> ListenerHealth {
        self.listener_health.clone()
    }

    /// Serves until the token of `tasks` is cancelled.
    pub fn open(
        self,
        offer: LookupServices,
        limits: &ConnectionLimits,
        tls: ServerTls,
        tasks: &TokioSpawn,
        clock: &Arc<dyn Clock>,
    ) {
        let accept = AcceptLimits { listener_health: self.listener_health, ..AcceptLimits::from(limits) };
        let service = offer.service;
        let routes = offer.routes.prepare();

        let retrying = self.rules.clone().retry_unknown_users(Arc::clone(clock));
        tasks.spawn("find users", Box::pin(tasks.token().child_token().run_until_cancelled_owned(retrying).map(drop)));

        if let Some(socket) = self.credentials {
            let accept = accept.clone();
            let service = service.clone();
            let rules = self.rules;
            let spawn = tasks.clone();
            let opening = async move {
                if let Some(socket) = spawn.token().run_until_cancelled(socket.bind_when_needed(&rules)).await.flatten()
                {
                    credentials::serve(accept_unix(socket, &accept, &spawn), service, rules, &spawn);
                }
            };
            tasks.spawn("open credentials", Box::pin(opening));
        }

        if !self.unconfigured.is_empty() {
            let unconfigured = self.unconfigured;
            let clock = Arc::clone(clock);
            let turning = async move { turn_away(&unconfigured, &*clock).await };
            tasks
                .spawn("turn away", Box::pin(tasks.token().child_token().run_until_cancelled_owned(turning).map(drop)));
        }

        let dispatcher = Dispatcher::new(service.clone(), limits, tasks, clock);
        if let Some(VaultSocket { listener, mounts }) = self.vault {
            let api = vault::VaultApi::new(service, offer.readiness, mounts);
            let accepted = accept_tls(listener, tls.clone().with_http1(), accept.clone(), tasks);
            let connections = dispatcher.with_responder(api.clone()).dispatch(accepted, Dispatcher::route_tls, tasks);
            grpc::serve("lookups_vault", api.build_router().into(), limits, connections, tasks, Arc::clone(clock));
        }

        if let Some(unix) = self.unix {
            let connections = dispatcher.dispatch(accept_unix(unix, &accept, tasks), Dispatcher::route_unix, tasks);
            grpc::serve("lookups_unix", routes.clone(), limits, connections, tasks, Arc::clone(clock));
        }
        if let Some(TlsSocket { listener, .. }) = self.tls {
            let connections = dispatcher.dispatch(
                accept_tls(listener, tls.with_http1(), accept, tasks),
                Dispatcher::route_tls,
                tasks,
            );
            grpc::serve("lookups_tls", routes, limits, connections, tasks, Arc::clone(clock));
        }
    }
}

impl CredentialSocket {
    /// Binds the credentials socket once there is a `[[unit]]` rule. If binding fails, the next configuration reload
    /// tries again.
    async fn bind_when_needed(self, rules: &Rules) -> Option<UnixSocket> {
        let listen = match self {
            Self::Bound(socket) => return Some(socket),
            Self::Unneeded(listen) => listen,
        };

        let mut units = rules.watch_units();
        loop {
            units.wait_for(|units| !units.is_empty()).await.ok()?;
            match bind_unix(&listen) {
                Ok(socket) => return Some(socket),
                Err(error) => tracing::error!(%error, "units cannot load credentials: fix the error and reload again"),
            }
            units.changed().await.ok()?;
        }
    }
}

fn fail_at_path(key: &'static str, listen: &UnixListen) -> impl FnOnce(io::Error) -> BindError {
    move |source| BindError { key, address: listen.path.display().to_string(), source }
}

fn take_unix(
    passed: &mut PassedSockets,
    key: &'static str,
    listen: &UnixListen,
) -> Result<Option<UnixSocket>, BindError> {
    let adopted =
        passed.take_unix(&listen.path).and_then(|taken| taken.map(|listener| adopt_unix(listener, listen)).transpose());
    adopted.map_err(fail_at_path(key, listen))
}

fn take_tcp(
    passed: &mut PassedSockets,
    key: &'static str,
    address: SocketAddr,
) -> Result<Option<TlsSocket>, BindError> {
    let adopted = passed.take_tcp(address).and_then(|taken| taken.map(TcpListener::from_std).transpose());
    Ok(adopted
        .map_err(|source| BindError { key, address: address.to_string(), source })?
        .map(|listener| TlsSocket { listener, address }))
}
