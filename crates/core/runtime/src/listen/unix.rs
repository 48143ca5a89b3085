//! UNIX sockets. The file appears with its final mode, so that nobody else can connect even for a moment. It is removed
//! when the server stops, unless systemd holds the socket.

use std::{
    fs, io,
    os::unix::fs::{MetadataExt, PermissionsExt},
    path::{Path, PathBuf},
    time::Duration,
};

use rustix::{
    io::Errno,
    net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType},
};
use seams::Spawn;
use tokio::{net::UnixListener, sync::mpsc};
use tokio_stream::wrappers::ReceiverStream;

use super::{
    AcceptLimits, Connection, READY_MAX, Transport, UnixConnection, accept_with_retries, count_rejection,
    slots::{SlotOwner, Slots},
};
use crate::{TokioSpawn, config::UnixListen};

/// A bound UNIX socket. Its file is removed on drop, unless the socket came from systemd.
#[derive(Debug)]
pub struct UnixSocket {
    // Declared before `listener`, so that the file is removed before the socket closes. Otherwise a new server could
    // bind the path in between, and its file would be removed.
    file: SocketFile,
    listener: UnixListener,
    listen: UnixListen,
    group: Option<u32>,
    /// True if the file has disappeared and cannot be created again.
    is_lost: bool,
}

#[derive(Debug)]
struct SocketFile {
    path: PathBuf,
    id: FileId,
    /// Whether the socket came from systemd, which keeps it open for the next server. If so, the file must not be
    /// removed.
    is_passed: bool,
}

impl SocketFile {
    /// True if the path still leads to this socket.
    fn is_current(&self) -> bool {
        file_id(&self.path).is_ok_and(|id| id == self.id)
    }
}

#[derive(Debug, PartialEq, Eq)]
struct FileId {
    device: u64,
    inode: u64,
}

fn file_id(path: &Path) -> io::Result<FileId> {
    fs::symlink_metadata(path).map(|metadata| FileId { device: metadata.dev(), inode: metadata.ino() })
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        if !self.is_passed && self.is_current() {
            // Ignore errors, because the server replaces a stale socket file when it next starts.
            let _ = fs::remove_file(&self.path);
        }
    }
}

impl UnixSocket {
    /// Recreates the socket if its file was removed, for example by a temp file cleaner. Returns false on failure.
    fn restore(&mut self) -> bool {
        if self.file.is_current() {
            self.is_lost = false;
            return true;
        }

        let path = self.listen.path.display().to_string();
        match bind_unix_for_group(&self.listen, self.group) {
            Ok(new) => {
                tracing::warn!(path, "recreated a missing UNIX socket file");
                *self = new;
                true
            }
            Err(error) => {
                // This is tried every few seconds, so log only the first failure.
                if !std::mem::replace(&mut self.is_lost, true) {
                    tracing::error!(
                        path,
                        %error,
                        "the UNIX socket file is missing and cannot be recreated; local services cannot connect"
                    );
                }
                false
            }
        }
    }
}

/// How often the server checks that the file still exists.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Binds a socket with the configured mode. Replaces a stale socket file, but not one that a server is listening on.
///
/// The socket is bound under a temporary name, gets its mode, and is then renamed, so users that the mode excludes can
/// never connect.
///
/// # Errors
/// `AddrInUse` if another server is listening on the path, and other OS errors.
pub fn bind_unix(listen: &UnixListen) -> io::Result<UnixSocket> {
    bind_unix_for_group(listen, None)
}

/// Like [`bind_unix`], but optionally sets the socket's group. The current user must be a member of that group.
pub fn bind_unix_for_group(listen: &UnixListen, group: Option<u32>) -> io::Result<UnixSocket> {
    let path = &listen.path;
    let with_context = |error: io::Error| explain_bind_error(path, &error);

    match connect_nonblocking(path) {
        Ok(()) => {
            return Err(io::Error::new(
                io::ErrorKind::AddrInUse,
                format!("another server is listening on {}", path.display()),
            ));
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        // Connecting to a regular file fails like connecting to a dead socket. So check the type, because other files
        // must not be replaced.
        Err(_) => reject_other_files(path)?,
    }

    let mut temp_path = path.clone().into_os_string();
    temp_path.push(".new");
    let temp_path = PathBuf::from(temp_path);
    let _ = fs::remove_file(&temp_path);
    let listener = UnixListener::bind(&temp_path).map_err(with_context)?;

    if let Some(id) = group {
        let advise = |error| io::Error::other(format!("{error}; this user must be a member of the group {id}"));
        std::os::unix::fs::chown(&temp_path, None, group).map_err(|error| with_context(advise(error)))?;
    }
    fs::set_permissions(&temp_path, fs::Permissions::from_mode(listen.mode.bits())).map_err(with_context)?;
    fs::rename(&temp_path, path).map_err(with_context)?;

    let file = SocketFile { path: path.clone(), id: file_id(path).map_err(with_context)?, is_passed: false };
    Ok(UnixSocket { file, listener, listen: listen.clone(), group, is_lost: false })
}

fn explain_bind_error(path: &Path, error: &io::Error) -> io::Error {
    let reason = if error.kind() == io::ErrorKind::NotFound {
        "its directory does not exist".to_owned()
    } else {
        error.to_string()
    };
    io::Error::new(error.kind(), format!("cannot bind the socket {}: {reason}", path.display()))
}

/// Serves a socket that systemd has passed, and gives its file the configured mode. If the file no longer leads to the
/// socket, this binds a new one.
///
/// # Errors
/// Those of [`bind_unix`].
pub fn adopt_unix(listener: std::os::unix::net::UnixListener, listen: &UnixListen) -> io::Result<UnixSocket> {
    let path = &listen.path;
    let mode = listen.mode;
    if !is_bound(path)? {
        tracing::warn!(
            path = %path.display(),
            "the systemd socket file is missing, so lookups will fail during restarts: restart the socket unit"
        );
        return bind_unix(listen);
    }

    if fs::metadata(path)?.mode() & 0o777 != mode.bits() {
        fs::set_permissions(path, fs::Permissions::from_mode(mode.bits())).map_err(|error| {
            io::Error::new(
                error.kind(),
                format!("cannot set the socket mode to {mode}: {error}; set SocketMode={mode} in its socket unit"),
            )
        })?;
    }

    let file = SocketFile { path: path.clone(), id: file_id(path)?, is_passed: true };
    Ok(UnixSocket {
        file,
        listener: UnixListener::from_std(listener)?,
        listen: listen.clone(),
        group: None,
        is_lost: false,
    })
}

/// Whether an open socket is bound to `path`. This connects with a datagram socket, so the server never sees a
/// connection. The attempt fails with a type mismatch if a stream socket is bound there, and with `ENOENT` or
/// `ECONNREFUSED` if none is.
fn is_bound(path: &Path) -> io::Result<bool> {
    let probe = rustix::net::socket_with(AddressFamily::UNIX, SocketType::DGRAM, SocketFlags::CLOEXEC, None)?;
    Ok(!matches!(rustix::net::connect(&probe, &SocketAddrUnix::new(path)?), Err(Errno::NOENT | Errno::CONNREFUSED)))
}

/// Succeeds if a server is listening, even with a full backlog, on which a blocking `connect` could wait forever.
fn connect_nonblocking(path: &Path) -> io::Result<()> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = rustix::net::socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
    match rustix::net::connect(&socket, &SocketAddrUnix::new(path)?) {
        Err(Errno::AGAIN) => Ok(()),
        connected => Ok(connected?),
    }
}

fn reject_other_files(path: &Path) -> io::Result<()> {
    use std::os::unix::fs::FileTypeExt;
    match fs::symlink_metadata(path) {
        Ok(metadata) if !metadata.file_type().is_socket() => Err(io::Error::new(
            io::ErrorKind::AlreadyExists,
            format!("{} exists and is not a socket; remove it or choose another path", path.display()),
        )),
        _ => Ok(()),
    }
}

/// Accepts connections on a UNIX socket until the token of `tasks` is cancelled.
///
/// An accepted connection is yielded even if the server stops meanwhile. Its client would otherwise see a clean EOF,
/// which systemd treats as an empty credential. Clients still in the backlog see a reset, or wait for the next server
/// if systemd holds the socket.
pub fn accept_unix(
    socket: UnixSocket,
    limits: &AcceptLimits,
    tasks: &TokioSpawn,
) -> ReceiverStream<io::Result<UnixConnection>> {
    let (ready, receiver) = mpsc::channel(READY_MAX);
    let slots = Slots::new(socket.listen.path.display().to_string(), limits);
    let listener_health = limits.listener_health.clone();
    let cancel = tasks.token().child_token();

    let accepting = async move {
        // Move the whole socket into the task, not only its listener. So its file is removed when the loop ends.
        let mut socket = socket;
        while let Some(Ok(permit)) = cancel.run_until_cancelled(ready.reserve()).await {
            let next =
                tokio::time::timeout(POLL_INTERVAL, accept_with_retries(&cancel, &slots, || socket.listener.accept()))
                    .await;
            let stream = match next {
                Ok(Some((stream, _))) => stream,
                Ok(None) => break,
                Err(_) => {
                    // The listener is idle, so check that its file still exists.
                    let was_lost = socket.is_lost;
                    let is_lost = !socket.restore();
                    listener_health.record_socket_check(was_lost, is_lost);
                    continue;
                }
            };

            // Skip a peer whose credentials cannot be read, because it has already disconnected.
            let Ok(credentials) = stream.peer_cred() else { continue };
            // `admit` waits for about a second at most, so there is no need to cancel it at shutdown.
            let Some(slot) = slots.admit(SlotOwner::User(credentials.uid())).await else {
                count_rejection(
                    "full",
                    &format_args!("unix uid={}", credentials.uid()),
                    &io::Error::other("all connections are in use"),
                );
                continue;
            };

            slot.finish_handshake();
            let transport = Transport::Unix { uid: credentials.uid(), pid: credentials.pid() };
            permit.send(Ok(Connection::new(stream, transport, slot, None)));
        }
    };

    tasks.spawn("accept_unix", Box::pin(accepting));
    ReceiverStream::new(receiver)
}
