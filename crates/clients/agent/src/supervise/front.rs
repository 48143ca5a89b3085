//! The process that the user started. It represents the command to a shell, systemd or a container runtime.

use std::{ffi::OsStr, io, io::Write};

use cli_core::Output;
use futures::future::OptionFuture;
use rustix::process::{Signal, WaitStatus};

use super::{
    handover,
    signals::{self, SignalInbox},
    systemd::NotifyProxy,
    tree::{ProcessTree, list_children},
};

/// Starts the supervisor, and relays all signals to it. Returns its exit status.
pub(super) async fn run(out: Output) -> io::Result<WaitStatus> {
    let mut tree = ProcessTree::new(out, None)?;
    let inbox = SignalInbox::new()?;

    let arguments: Vec<_> = std::env::args_os().collect();
    let arguments: Vec<&OsStr> = arguments.iter().map(AsRef::as_ref).collect();
    let inherited = list_children();
    let proxy = NotifyProxy::bind()?;
    let (supervisor, mut relay) = handover::start_supervisor(&arguments, proxy.as_ref().map(NotifyProxy::variable))?;
    tree.watch_child(supervisor);

    loop {
        // A supervisor that exited normally has already stopped the command's processes. Clean up only if it was
        // killed. Do not wait for children that this process inherited, such as the calling script's logger.
        if let Some(status) = tree.child_status()
            && (status.exited() || list_children().is_subset(&inherited))
        {
            return Ok(status);
        }

        tokio::select! {
            biased;
            signal = inbox.next() => {
                // This fails only if the supervisor has exited.
                let _ = relay.write_all(&[u8::try_from(signal.as_raw()).unwrap_or(0)]);
                if signal == Signal::TSTP {
                    signals::suspend_process()?;
                }
            }
            exited = tree.advance(true) => if let Some(status) = exited {
                return Ok(status);
            },
            Some(never) = OptionFuture::from(proxy.as_ref().map(|proxy| proxy.forward(out))) => never,
        }
    }
}
