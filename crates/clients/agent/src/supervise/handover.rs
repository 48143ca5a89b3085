//! Starts the supervisor as a second copy of this program, and passes it its arguments through a pipe.
//!
//! The supervisor thus has its own command line and process name, and `pkill` matches only the *front*, the process
//! that the user started. A signal that reached both processes would look like a signal to the whole process group, and
//! would not be forwarded to the command.
//!
//! The pipe carries a list of strings, and then the relayed signals. The list and each string are prefixed with their
//! length.

use std::{
    ffi::{CString, OsStr, OsString},
    fs::File,
    io::{self, PipeWriter, Read, Write},
    os::{
        fd::{AsRawFd, RawFd},
        unix::ffi::{OsStrExt, OsStringExt},
    },
};

use cli_core::{Cli, Failure, OnChange};
use rustix::{io::FdFlags, process::Pid};

use super::{explain, signals};

const PROCESS_NAME: &str = "exec-supervisor";
/// Marks the supervisor, and holds the descriptor of its pipe. The command must not inherit it.
pub(super) const PIPE_VARIABLE: &str = "CINNABAR_EXEC_BELOW_SUPERVISOR";

/// The descriptor of the pipe from the front.
pub(super) struct Handover(RawFd);

/// Returns the parsed arguments of this process. A supervisor receives them from its parent.
///
/// Call this before any thread starts, because a supervisor must block signals in all threads.
pub fn read_command_line() -> Result<Cli, Failure> {
    if let Some(handover) = Handover::find() {
        let arguments = handover.receive_arguments().map_err(explain)?;
        return Ok(Cli::parse_from_arguments(&arguments).unwrap_or_else(|error| error.exit()));
    }

    let cli = Cli::from_arguments();
    if matches!(&cli.command, cli_core::Command::Exec(exec) if exec.on_change == OnChange::Restart) {
        signals::block_all().map_err(explain)?;
    }
    Ok(cli)
}

/// Returns the supervisor and the pipe to it.
pub(super) fn start_supervisor(
    arguments: &[&OsStr],
    variable: Option<(&str, OsString)>,
) -> io::Result<(Pid, PipeWriter)> {
    let (reader, mut writer) = io::pipe()?;
    rustix::io::fcntl_setfd(&reader, FdFlags::empty())?;

    let mut command = runtime::child::prepare_own(PROCESS_NAME)?;
    // Newer versions of systemd also identify the recipient of sockets by its pidfd, which would not match the child.
    // That check is optional, so remove its variable.
    command.envs(variable).env_remove("LISTEN_PIDFDID");
    let child = command.env(PIPE_VARIABLE, reader.as_raw_fd().to_string()).spawn()?;
    drop(reader);

    // This fails only if the child has exited, which the caller detects when it waits for the child.
    let _ = write_list(&mut writer, arguments);
    Ok((Pid::from_child(&child), writer))
}

impl Handover {
    pub(super) fn find() -> Option<Self> {
        runtime::text_variable(PIPE_VARIABLE)?.parse().ok().map(Self)
    }

    /// Returns the pipe, and closes the inherited descriptor so that it does not leak to the command.
    pub(super) fn into_relay(self) -> io::Result<File> {
        let pipe = self.open_pipe()?;
        nix::unistd::close(self.0)?;
        Ok(pipe)
    }

    /// Safe Rust cannot own an inherited descriptor, so this opens the pipe again.
    fn open_pipe(&self) -> io::Result<File> {
        File::open(format!("/proc/self/fd/{}", self.0))
    }

    fn receive_arguments(&self) -> io::Result<Vec<OsString>> {
        nix::sys::prctl::set_name(&CString::new(PROCESS_NAME)?)?;
        read_list(&mut self.open_pipe()?)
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
