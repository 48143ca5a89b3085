//! Socket activation: sockets that systemd holds and passes to a server at startup (`LISTEN_FDS`). They stay open while
//! the server restarts, so clients wait in the listen backlog instead of failing.
//!
//! A server finds its sockets by the addresses in its configuration. So their order and their names in the socket units
//! do not matter.
//!
//! **Invariant**: no program that the server starts inherits one of these sockets, or the variables that announce them.

use std::{
    fs, io,
    net::{SocketAddr, TcpListener},
    os::{
        fd::AsFd,
        unix::net::{UnixListener, UnixStream},
    },
    path::Path,
    sync::Arc,
};

use listenfd::ListenFd;

/// Maximum number of connections drained from one backlog at a time. This is Linux's default backlog length.
const QUEUE_MAX: usize = 4096;

/// The sockets from systemd that no listener has taken yet. Taking a socket does not remove it from clones.
#[derive(Clone, Debug, Default)]
pub struct PassedSockets {
    unix: Vec<Arc<UnixListener>>,
    tcp: Vec<Arc<TcpListener>>,
}

impl PassedSockets {
    /// Takes over the sockets of this process. Call it before the first thread starts, because it removes variables
    /// from the environment.
    pub fn from_environment() -> io::Result<Self> {
        let mut passed = ListenFd::from_env();
        let mut sockets = Self::default();
        for index in 0..passed.len() {
            // The `take_*` calls also set close-on-exec.
            if let Ok(Some(listener)) = passed.take_unix_listener(index) {
                check_listens(&listener)?;
                listener.set_nonblocking(true)?;
                sockets.unix.push(Arc::new(listener));
            } else {
                let listener = passed.take_tcp_listener(index).ok().flatten().ok_or_else(not_a_listener)?;
                check_listens(&listener)?;
                listener.set_nonblocking(true)?;
                sockets.tcp.push(Arc::new(listener));
            }
        }
        Ok(sockets)
    }

    pub fn is_empty(&self) -> bool {
        self.unix.is_empty() && self.tcp.is_empty()
    }

    /// Takes the socket that is bound to this path, if there is one.
    pub fn take_unix(&mut self, path: &Path) -> io::Result<Option<UnixListener>> {
        // Resolve symlinks before comparing paths, because `/var/run` is usually a link to `/run`.
        let resolve = |path: &Path| fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
        let is_match = |listener: &Arc<UnixListener>| {
            listener
                .local_addr()
                .is_ok_and(|bound| bound.as_pathname().is_some_and(|bound| resolve(bound) == resolve(path)))
        };

        self.unix.iter().position(is_match).map(|index| self.unix.remove(index).try_clone()).transpose()
    }

    /// Takes the socket that is bound to this address, if there is one. `0.0.0.0` and `[::]` count as the same, because
    /// systemd binds `[::]` if a unit gives only a port.
    pub fn take_tcp(&mut self, address: SocketAddr) -> io::Result<Option<TcpListener>> {
        let is_same = |bound: SocketAddr| {
            bound.port() == address.port()
                && (bound.ip() == address.ip() || bound.ip().is_unspecified() && address.ip().is_unspecified())
        };
        let is_match = |listener: &Arc<TcpListener>| listener.local_addr().is_ok_and(is_same);

        self.tcp.iter().position(is_match).map(|index| self.tcp.remove(index).try_clone()).transpose()
    }

    /// Lists the paths and addresses, for the log.
    pub fn list_addresses(&self) -> Vec<String> {
        let unix = self.unix.iter().filter_map(|listener| listener.local_addr().ok());
        let unix = unix
            .map(|bound| bound.as_pathname().map_or_else(|| format!("{bound:?}"), |path| path.display().to_string()));
        unix.chain(self.tcp.iter().filter_map(|listener| Some(listener.local_addr().ok()?.to_string()))).collect()
    }

    /// Closes the connections currently waiting in the TCP backlogs.
    pub fn close_waiting_tcp(&self) {
        for listener in &self.tcp {
            for connection in listener.incoming().map_while(Result::ok).take(QUEUE_MAX) {
                drop(connection);
            }
        }
    }

    /// Accepts the connections currently waiting in the UNIX sockets' backlogs.
    pub fn accept_waiting_unix(&self) -> Vec<UnixStream> {
        self.unix.iter().flat_map(|listener| listener.incoming().map_while(Result::ok).take(QUEUE_MAX)).collect()
    }
}

fn check_listens(socket: impl AsFd) -> io::Result<()> {
    if rustix::net::sockopt::socket_acceptconn(socket)? { Ok(()) } else { Err(not_a_listener()) }
}

fn not_a_listener() -> io::Error {
    io::Error::other(
        "LISTEN_FDS includes a descriptor that is not a listening socket: a socket unit needs ListenStream= and \
         Accept=no",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn systemd_socket_can_be_taken_only_once() {
        let dir = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink(dir.path(), dir.path().join("link")).unwrap();
        let tcp = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = tcp.local_addr().unwrap();
        let unix = UnixListener::bind(dir.path().join("edge.sock")).unwrap();
        let mut passed = PassedSockets { unix: vec![Arc::new(unix)], tcp: vec![Arc::new(tcp)] };

        assert!(passed.take_unix(&dir.path().join("other.sock")).unwrap().is_none());
        assert!(passed.take_unix(&dir.path().join("link/edge.sock")).unwrap().is_some());
        assert_eq!(passed.list_addresses(), [address.to_string()]);

        assert!(passed.take_tcp(SocketAddr::from(([0; 4], address.port()))).unwrap().is_none());
        assert!(passed.take_tcp(address).unwrap().is_some());
        assert!(passed.is_empty());
    }
}
