//! Makes a supervised command look like the unit's main process.
//!
//! systemd accepts notifications only from the process that it started (the *front*), so that process forwards the
//! command's notifications. systemd also sets `LISTEN_PID` and `WATCHDOG_PID` to the front's PID, so each process
//! between the front and the command rewrites these variables.

use std::{
    convert::Infallible,
    ffi::{OsStr, OsString},
    fs,
    hash::{BuildHasher, RandomState},
    io::{self, IoSlice, IoSliceMut},
    mem::MaybeUninit,
    os::{
        fd::{AsFd, OwnedFd},
        unix::{ffi::OsStrExt, fs::PermissionsExt},
    },
    path::PathBuf,
};

use cli_core::Output;
use rustix::net::{
    self, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags,
    SocketAddrUnix, UCred,
};
use tokio::{io::Interest, net::UnixDatagram};

pub(super) const NOTIFY_SOCKET: &str = "NOTIFY_SOCKET";
/// The maximum size of a notification. systemd ignores longer ones.
const MESSAGE_BYTES_MAX: usize = 4096;
/// The buffer size for a message's credentials and descriptors. Linux passes at most 253 descriptors in one message.
const ANCILLARY_BYTES: usize = rustix::cmsg_space!(ScmRights(253), ScmCredentials(1));

pub(super) struct NotifyProxy {
    address: PathBuf,
    inbox: UnixDatagram,
    systemd: SocketAddrUnix,
}

impl NotifyProxy {
    /// Returns `None` unless systemd expects notifications.
    pub(super) fn bind() -> io::Result<Option<Self>> {
        let Some(systemd) = runtime::variable(NOTIFY_SOCKET) else { return Ok(None) };
        let name = format!("cinnabar-exec-{:016x}", RandomState::new().hash_one(0_u8));
        let inbox = UnixDatagram::unbound()?;
        net::sockopt::set_socket_passcred(&inbox, true)?;

        // Prefer a socket file, because some clients, such as Puma, cannot use an abstract address. An abstract address
        // is the last resort in a sandbox without a writable directory.
        let directories = runtime::variable("RUNTIME_DIRECTORY")
            .map(PathBuf::from)
            .into_iter()
            .chain([std::env::temp_dir(), "/dev/shm".into()]);
        let mut addresses = directories
            .filter(|path| path.is_absolute())
            .map(|path| path.join(&name))
            .chain([format!("@{name}").into()]);
        let address = addresses
            .find(|path| parse_address(path.as_ref()).is_ok_and(|address| net::bind(&inbox, &address).is_ok()));
        let address = address.ok_or_else(|| io::Error::other("cannot create a socket for its notifications"))?;

        if address.is_absolute() {
            fs::set_permissions(&address, fs::Permissions::from_mode(0o666))?;
        }
        Ok(Some(Self { address, inbox, systemd: parse_address(&systemd)? }))
    }

    pub(super) fn variable(&self) -> (&'static str, OsString) {
        (NOTIFY_SOCKET, self.address.clone().into())
    }

    /// Forwards the command's notifications to systemd. This is safe to cancel.
    pub(super) async fn forward(&self, out: Output) -> Infallible {
        loop {
            let received = self.inbox.async_io(Interest::READABLE, || self.receive()).await;
            let forwarded = match received {
                Ok(Some((text, files))) => self.send(&text, &files),
                Ok(None) => Ok(()),
                Err(error) => Err(error),
            };
            if let Err(error) = forwarded {
                out.warn(&format!("cannot forward a notification to systemd: {error}"));
            }
        }
    }

    /// Returns `None` for a message from outside the unit, or with nothing to forward.
    fn receive(&self) -> io::Result<Option<(Vec<u8>, Vec<OwnedFd>)>> {
        let mut text = [0; MESSAGE_BYTES_MAX];
        let mut space = [MaybeUninit::uninit(); ANCILLARY_BYTES];
        let mut ancillary = RecvAncillaryBuffer::new(&mut space);
        let length =
            net::recvmsg(&self.inbox, &mut [IoSliceMut::new(&mut text)], &mut ancillary, RecvFlags::CMSG_CLOEXEC)?
                .bytes;

        let mut files = Vec::new();
        let mut is_trusted = false;
        for message in ancillary.drain() {
            match message {
                RecvAncillaryMessage::ScmRights(passed) => files.extend(passed),
                RecvAncillaryMessage::ScmCredentials(sender) => is_trusted = is_from_unit(sender),
                _ => {}
            }
        }

        // Drop `MAINPID` and `STOPPING=`, which would make systemd stop the unit when the command is only being
        // restarted.
        let is_safe = |line: &&[u8]| !line.starts_with(b"MAINPID") && !line.starts_with(b"STOPPING=");
        let text = text[..length].split(|byte| *byte == b'\n').filter(is_safe).collect::<Vec<_>>().join(&b'\n');
        Ok((is_trusted && !text.is_empty()).then_some((text, files)))
    }

    fn send(&self, text: &[u8], files: &[OwnedFd]) -> io::Result<()> {
        let files = files.iter().map(AsFd::as_fd).collect::<Vec<_>>();
        let mut space = [MaybeUninit::uninit(); ANCILLARY_BYTES];
        let mut ancillary = SendAncillaryBuffer::new(&mut space);
        ancillary.push(SendAncillaryMessage::ScmRights(&files));

        // This socket blocks, so a busy systemd loses no message.
        let socket = std::os::unix::net::UnixDatagram::unbound()?;
        net::sendmsg_addr(socket, &self.systemd, &[IoSlice::new(text)], &mut ancillary, SendFlags::NOSIGNAL)?;
        Ok(())
    }
}

impl Drop for NotifyProxy {
    fn drop(&mut self) {
        // Ignore an error: an abstract address has no file, and a leftover file is harmless.
        let _ = fs::remove_file(&self.address);
    }
}

/// Whether the sender belongs to this systemd unit, which must be checked because any user can write to the socket. A
/// command that has switched to another user is recognised by its cgroup.
fn is_from_unit(sender: UCred) -> bool {
    let read_cgroup = |process: &str| fs::read(format!("/proc/{process}/cgroup")).ok();
    sender.uid == rustix::process::getuid()
        || read_cgroup(&sender.pid.to_string()).is_some_and(|group| Some(group) == read_cgroup("self"))
}

fn parse_address(text: &OsStr) -> io::Result<SocketAddrUnix> {
    let address = match text.as_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddrUnix::new_abstract_name(name)?,
        None => SocketAddrUnix::new(text)?,
    };
    Ok(address)
}
