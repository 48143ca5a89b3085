//! The one way to start another program. The program starts as if whoever started us had started it directly, but
//! without our credentials.
//!
//! This process changes its own umask, limits and signal mask, and Rust changes SIGPIPE. Those changes must be undone
//! between `fork` and `exec`, where safe Rust cannot run. So a child begins as a second copy of this program, the
//! *launcher*, which undoes them and then becomes the program.
//!
//! **Invariants**
//! 1. A child inherits no token and no proxy password. It gets only those that the caller sets explicitly.
//! 2. A child has the ignored signals, the signal mask, the limits and the descriptors that this process was given.
//!    Only [`Role::Confidential`] is stricter.

mod inherited;

use std::{
    collections::BTreeMap,
    ffi::{OsStr, OsString},
    io::{self, Write},
    os::unix::process::{CommandExt, parent_id},
    path::{Path, PathBuf},
    process::Command,
    sync::OnceLock,
};

use serde::{Deserialize, Serialize};

use self::inherited::Inherited;
use crate::{platform, text_variable};

/// The variables that hold a credential of this process.
const TOKEN_VARIABLES: [&str; 5] =
    ["CINNABAR_CONTEXT_TOKEN", "CINNABAR_CONSUMER_TOKEN", "CINNABAR_ID_TOKEN", "CINNABAR_TOKEN", "CINNABAR_TOKEN_FILE"];
const PROXY_VARIABLES: [&str; 2] = ["CINNABAR_PROXY", "CINNABAR_CONTEXT_PROXY"];
/// With these, a child could act as this service towards systemd.
const SYSTEMD_VARIABLES: [&str; 6] =
    ["NOTIFY_SOCKET", "LISTEN_PID", "LISTEN_FDS", "LISTEN_FDNAMES", "WATCHDOG_PID", "WATCHDOG_USEC"];
/// Carries a [`Handover`] to another copy of this program.
const HANDOVER_VARIABLE: &str = "CINNABAR_HANDOVER";
/// The C library's default when `PATH` is unset.
const DEFAULT_PATH: &str = "/bin:/usr/bin";

/// Shells use these exit codes when a program does not exist or cannot be run.
pub const NOT_FOUND: u8 = 127;
pub const NOT_RUNNABLE: u8 = 126;

/// Unset in a program that only links this crate, such as a test. Its children start directly.
static INHERITED: OnceLock<Inherited> = OnceLock::new();

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Role {
    /// The user's service. It takes this process's place towards systemd, and is killed if this process dies.
    Service,
    /// A command such as `on_change`. It may leave a daemon behind.
    Hook,
    /// A program that handles keys or passwords for this process. It too dumps no core and creates private files. It is
    /// killed if this process dies.
    Confidential,
}

#[derive(Serialize, Deserialize)]
struct Handover {
    inherited: Inherited,
    parent: u32,
    /// Set if the receiver is a launcher.
    role: Option<Role>,
}

/// Records what children must inherit. Call this first in `main`. In a launcher, it does not return.
pub fn initialize() {
    let handover = text_variable(HANDOVER_VARIABLE).and_then(|text| serde_json::from_str(&text).ok());
    let Some(Handover { inherited, parent, role }) = handover else {
        INHERITED.get_or_init(Inherited::capture);
        return;
    };

    INHERITED.get_or_init(|| inherited);
    if let Some(role) = role {
        let words: Vec<_> = std::env::args_os().skip(1).collect();
        let error = launch(role, parent, &words);
        let program = words.first().cloned().unwrap_or_default();
        let _ = writeln!(io::stderr(), "cinnabar: cannot run {}: {error}", program.display());
        std::process::exit(choose_exit_code(&error).into());
    }
}

/// Returns a command for `program`, with `variables` added to the environment. The caller adds arguments and streams.
///
/// # Errors
/// Fails if there is no such executable file. After any later error, the child prints it and exits as a shell would.
pub fn prepare(
    program: impl AsRef<OsStr>,
    role: Role,
    variables: impl IntoIterator<Item = (impl AsRef<OsStr>, impl AsRef<OsStr>)>,
) -> io::Result<Command> {
    let program = program.as_ref();
    let mut command = Command::new(program);
    if INHERITED.get().is_some() {
        command = copy_self("launcher", Some(role))?;
        command.arg(program);
    }

    remove_credentials(&mut command);
    if role != Role::Service {
        for name in SYSTEMD_VARIABLES {
            command.env_remove(name);
        }
    }
    command.envs(variables.into_iter().filter(|(name, _)| name.as_ref() != HANDOVER_VARIABLE));

    find_program(program, read_search_path(&command))?;
    Ok(command)
}

/// Like [`prepare`], without further variables.
pub fn prepare_plain(program: impl AsRef<OsStr>, role: Role) -> io::Result<Command> {
    prepare(program, role, BTreeMap::<&str, &str>::new())
}

/// Keeps a prepared command from inheriting any variable. `Command::env_clear` would also remove the launcher's input.
pub fn clear_variables(command: &mut Command) {
    for (name, _) in std::env::vars_os().filter(|(name, _)| name != HANDOVER_VARIABLE) {
        command.env_remove(name);
    }
}

/// Returns a command that runs this program again under the name `name`, with its credentials.
pub fn prepare_own(name: &str) -> io::Result<Command> {
    copy_self(name, None)
}

/// Replaces this process with a program. `set_variables` may change its environment. Returns only on failure.
pub fn become_program(words: &[OsString], set_variables: impl FnOnce(&mut Command)) -> io::Error {
    let mut environment = Command::new("");
    remove_credentials(&mut environment);
    set_variables(&mut environment);
    let Err(error) = replace_process(words, &environment, Role::Service);
    error
}

pub fn choose_exit_code(error: &io::Error) -> u8 {
    if error.kind() == io::ErrorKind::NotFound { NOT_FOUND } else { NOT_RUNNABLE }
}

/// Finds a program as a shell does. `dirs` has the form of `PATH`, and defaults to that of this process.
pub fn find_program(program: &OsStr, dirs: Option<&OsStr>) -> io::Result<PathBuf> {
    if program.as_encoded_bytes().contains(&b'/') {
        return check_runnable(program.as_ref()).map(|()| program.into());
    }

    let dirs = dirs.map(OsStr::to_owned).or_else(|| std::env::var_os("PATH")).unwrap_or_else(|| DEFAULT_PATH.into());
    let mut error = io::Error::new(io::ErrorKind::NotFound, "program not found in PATH");
    for dir in std::env::split_paths(&dirs) {
        // An empty entry means the current directory.
        let path = Path::new(".").join(dir).join(program);
        match check_runnable(&path) {
            Ok(()) => return Ok(path),
            Err(denied) if path.is_file() => error = denied,
            Err(_) => {}
        }
    }
    Err(error)
}

pub fn check_runnable(path: &Path) -> io::Result<()> {
    rustix::fs::access(path, rustix::fs::Access::EXEC_OK)?;
    if path.is_file() { Ok(()) } else { Err(io::ErrorKind::PermissionDenied.into()) }
}

/// Whether this process was started with the signal ignored, as under `nohup`.
pub fn was_ignored(signal: i32) -> bool {
    INHERITED.get().is_some_and(|inherited| inherited.ignores(signal))
}

/// Returns the systemd variables that hold the parent's PID, rewritten to this process's PID.
pub fn claim_pid_variables() -> Vec<(&'static str, String)> {
    let parent = Some(parent_id().to_string());
    let names = ["LISTEN_PID", "WATCHDOG_PID"].into_iter().filter(|name| text_variable(name) == parent);
    names.map(|name| (name, std::process::id().to_string())).collect()
}

fn copy_self(name: &str, role: Option<Role>) -> io::Result<Command> {
    let mut command = Command::new(platform::find_own_program()?);
    command.arg0(name);
    if let Some(inherited) = INHERITED.get().cloned() {
        let handover = Handover { inherited, parent: std::process::id(), role };
        command.env(HANDOVER_VARIABLE, serde_json::to_string(&handover)?);
    }
    Ok(command)
}

fn remove_credentials(command: &mut Command) {
    for name in TOKEN_VARIABLES {
        command.env_remove(name);
    }
    for name in PROXY_VARIABLES {
        if text_variable(name).is_some_and(|url| url.contains('@')) {
            command.env_remove(name);
        }
    }
}

fn read_search_path(command: &Command) -> Option<&OsStr> {
    command.get_envs().find(|(name, _)| *name == "PATH")?.1
}

/// Does the work of a launcher, whose environment is already that of the program.
fn launch(role: Role, parent: u32, words: &[OsString]) -> io::Error {
    if role != Role::Hook
        && let Err(error) = platform::die_with_parent()
    {
        return error;
    }
    if parent_id() != parent {
        return io::Error::other("the process that started it has exited");
    }

    let mut environment = Command::new("");
    environment.envs(claim_pid_variables());
    let Err(error) = replace_process(words, &environment, role);
    error
}

/// `environment` has the changes to this process's environment.
fn replace_process(words: &[OsString], environment: &Command, role: Role) -> io::Result<!> {
    let program = words.first().ok_or(io::ErrorKind::NotFound)?;
    let path = find_program(program, read_search_path(environment))?;

    let mut variables: BTreeMap<_, _> = std::env::vars_os().collect();
    variables.remove(OsStr::new(HANDOVER_VARIABLE));
    for (name, value) in environment.get_envs() {
        match value {
            Some(value) => variables.insert(name.to_owned(), value.to_owned()),
            None => variables.remove(name),
        };
    }

    INHERITED.get().map_or(Ok(()), |inherited| inherited.restore(role))?;
    #[cfg(target_os = "linux")]
    if was_ignored(nix::libc::SIGPIPE) {
        return execute_with_sigpipe_ignored(&path, words, &variables);
    }
    Err(Command::new(path).arg0(program).args(&words[1..]).env_clear().envs(variables).exec())
}

/// Rust's runtime has ignored SIGPIPE, and only `Command` sets it back.
#[cfg(target_os = "linux")]
fn execute_with_sigpipe_ignored(
    path: &Path,
    words: &[OsString],
    variables: &BTreeMap<OsString, OsString>,
) -> io::Result<!> {
    let to_c = |parts: &[&OsStr]| std::ffi::CString::new(parts.join(OsStr::new("=")).into_encoded_bytes());
    let words = words.iter().map(|word| to_c(&[word])).collect::<Result<Vec<_>, _>>()?;
    let variables = variables.iter().map(|(name, value)| to_c(&[name, value])).collect::<Result<Vec<_>, _>>()?;
    nix::unistd::execvpe(&to_c(&[path.as_ref()])?, &words, &variables).map_err(io::Error::from)
}
