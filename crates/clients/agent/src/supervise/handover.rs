//! Re-executes this program in another role, and passes it its input through a pipe.
//!
//! The supervisor receives its arguments through the pipe and has its own process name. `pkill` therefore matches only
//! the *front*, the process that the user started. A signal that reached both processes would look like a signal to the
//! whole process group, and would not be forwarded to the command.
//!
//! The process that becomes the command receives the command line and the values. It exists because signals must be
//! unblocked between `fork` and `exec`, where safe Rust cannot run.
//!
//! The pipe carries lists of strings. Each list and each string is prefixed with its length.

use std::{
    ffi::{OsStr, OsString},
    fs::File,
    io::{self, PipeWriter, Read, Write},
    os::{
        fd::{AsRawFd, RawFd},
        unix::{
            ffi::{OsStrExt, OsStringExt},
            process::CommandExt,
        },
    },
    process::{Command, Stdio},
};

use cli_core::{Cli, Failure, OnChange};
use rustix::{
    io::FdFlags,
    process::{Pid, Signal},
};

use super::{explain, signals, systemd};
use crate::launch::{self, HANDOVER};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Supervisor,
    Command,
    /// Like `Command`, but in a process group of its own, without input, output or a connection to systemd.
    Check,
    /// Like `Check`, and without stderr.
    SilentCheck,
}

impl Role {
    fn name(self) -> &'static str {
        match self {
            Self::Supervisor => "exec-supervisor",
            Self::Command | Self::Check | Self::SilentCheck => "exec-command",
        }
    }
}

/// The role of this process, and the descriptor of the pipe from its parent.
pub(super) struct Handover {
    role: Role,
    pipe: RawFd,
}

/// Returns the parsed arguments of this process. An intermediate process of `exec` receives them from its parent, or
/// becomes the command here.
///
/// Call this before any thread starts, because a supervisor must block signals in all threads.
pub fn read_command_line() -> Result<Cli, Failure> {
    match Handover::find() {
        None => {
            let cli = Cli::from_arguments();
            if matches!(&cli.command, cli_core::Command::Exec(exec) if exec.on_change == OnChange::Restart) {
                signals::block_all().map_err(explain)?;
            }
            Ok(cli)
        }
        Some(handover) if handover.role == Role::Supervisor => {
            let arguments = handover.receive_arguments().map_err(explain)?;
            Ok(Cli::parse_from_arguments(&arguments).unwrap_or_else(|error| error.exit()))
        }
        Some(handover) => Err(handover.become_command().unwrap_or_else(explain)),
    }
}

/// Starts a child in `role`, and sends it `lists`. Returns the child and the pipe to it.
pub(super) fn start(
    role: Role,
    lists: &[&[&OsStr]],
    variables: Vec<(&str, OsString)>,
) -> io::Result<(Pid, PipeWriter)> {
    let (reader, mut writer) = io::pipe()?;
    rustix::io::fcntl_setfd(&reader, FdFlags::empty())?;

    // This path leads to the running program even after an upgrade has replaced its file.
    let mut command = Command::new("/proc/self/exe");
    // Newer versions of systemd also identify the recipient of sockets by its pidfd, which would not match the child.
    // That check is optional, so remove its variable.
    command.arg0(role.name()).envs(variables).env_remove("LISTEN_PIDFDID");
    if matches!(role, Role::Check | Role::SilentCheck) {
        command.process_group(0).stdin(Stdio::null()).stdout(Stdio::null()).env_remove(systemd::NOTIFY_SOCKET);
    }
    if role == Role::SilentCheck {
        command.stderr(Stdio::null());
    }

    let child = command.env(HANDOVER, format!("{} {}", role.name(), reader.as_raw_fd())).spawn()?;
    drop(reader);

    // This fails only if the child has exited, which the caller detects when it waits for the child.
    let _ = lists.iter().try_for_each(|list| write_list(&mut writer, list));
    Ok((Pid::from_child(&child), writer))
}

impl Handover {
    pub(super) fn find() -> Option<Self> {
        let text = runtime::text_variable(HANDOVER)?;
        let (name, pipe) = text.split_once(' ')?;
        Some(Self {
            role: [Role::Supervisor, Role::Command].into_iter().find(|role| role.name() == name)?,
            pipe: pipe.parse().ok()?,
        })
    }

    /// Returns the pipe, and closes the inherited descriptor so that it does not leak to the command.
    pub(super) fn into_relay(self) -> io::Result<File> {
        let pipe = self.open_pipe()?;
        nix::unistd::close(self.pipe)?;
        Ok(pipe)
    }

    /// Safe Rust cannot own an inherited descriptor, so this opens the pipe again.
    fn open_pipe(&self) -> io::Result<File> {
        File::open(format!("/proc/self/fd/{}", self.pipe))
    }

    fn receive_arguments(&self) -> io::Result<Vec<OsString>> {
        nix::sys::prctl::set_name(&std::ffi::CString::new(self.role.name())?)?;
        read_list(&mut self.open_pipe()?)
    }

    /// Returns only if the command cannot be started.
    fn become_command(self) -> io::Result<Failure> {
        // Have the kernel kill the command when the supervisor dies. If the supervisor's parent is killed too, nothing
        // else would stop the command.
        rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?;

        let mut pipe = self.into_relay()?;
        let command = read_list(&mut pipe)?;
        let mut environment = read_list(&mut pipe)?;
        environment.extend(systemd::claim_pid_variables().into_iter().flat_map(|(name, pid)| [name.into(), pid]));

        signals::unblock_all()?;
        Ok(launch::become_command(
            &command,
            environment.as_chunks().0.iter().map(|[name, value]| (name.as_os_str(), value.as_os_str())),
        ))
    }
}

fn write_list(pipe: &mut impl Write, list: &[&OsStr]) -> io::Result<()> {
    pipe.write_all(&list.len().to_ne_bytes())?;
    for text in list {
        pipe.write_all(&text.len().to_ne_bytes())?;
        pipe.write_all(text.as_bytes())?;
    }
    Ok(())
}

/// Reads one list of strings and no further bytes, because relayed signals follow in the same pipe.
fn read_list(pipe: &mut impl Read) -> io::Result<Vec<OsString>> {
    let mut list = Vec::new();
    for _ in 0..read_length(pipe)? {
        let mut text = vec![0; read_length(pipe)?];
        pipe.read_exact(&mut text)?;
        list.push(OsString::from_vec(text));
    }
    Ok(list)
}

fn read_length(pipe: &mut impl Read) -> io::Result<usize> {
    let mut bytes = [0; size_of::<usize>()];
    pipe.read_exact(&mut bytes)?;
    Ok(usize::from_ne_bytes(bytes))
}
