//! Masks values in the log of a GitHub Actions job.
//!
//! The Actions runner hides a value once a step prints `::add-mask::VALUE`. That line contains the secret, so printing
//! it normally could leak it through a redirection such as `2>&1 | tee test.log`. This module writes the line directly
//! to the pipe between the step's first process and the Actions runner. Masks apply to the whole job, so a background
//! process can use the pipe of whichever step is running.
//!
//! `GITHUB_ACTIONS=true` alone proves nothing. The runner also sets it in service containers, whose output it copies
//! into the job's log without following commands.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{self, Write},
    os::fd::AsFd,
    path::PathBuf,
    thread::sleep,
    time::Duration,
};

use cli_core::Output;
use parking_lot::Mutex;
use wire::v1;

const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The maximum number of polls while waiting for the Actions runner's pipe to appear, or to be drained.
const POLLS_MAX: u32 = 200;

pub(crate) struct GitHubLog {
    out: Output,
    masked_tags: Mutex<BTreeSet<u64>>,
}

impl GitHubLog {
    /// Returns `None` outside a GitHub Actions job, or if the user has turned masking off.
    pub(crate) fn open(out: Output) -> Option<Self> {
        runtime::text_variable("GITHUB_ACTIONS").filter(|value| value == "true")?;
        if runtime::text_variable("CINNABAR_GITHUB_MASK").is_some_and(|value| value == "off") {
            return None;
        }
        if !runtime::platform::HAS_PROC {
            out.warn("values are not masked in the job's log: that needs a Linux runner");
            return None;
        }

        Some(Self { out, masked_tags: Mutex::default() })
    }

    pub(crate) fn mask<'a>(&self, values: impl IntoIterator<Item = &'a v1::Found>) -> io::Result<()> {
        let new = values
            .into_iter()
            .filter(|found| !found.value.trim_ascii().is_empty() && self.masked_tags.lock().insert(found.tag));
        // One command per value is enough, because the Actions runner also masks each line of a multi-line value.
        let escape =
            |value| String::from_utf8_lossy(value).replace('%', "%25").replace('\r', "%0D").replace('\n', "%0A");
        let commands: Vec<_> = new.map(|found| format!("::add-mask::{}\n", escape(&found.value))).collect();
        if commands.is_empty() {
            return Ok(());
        }

        let Some(mut pipe) = wait_for_runner_pipe() else {
            self.out.warn("values are not masked in the job's log: no step's output leads to the runner");
            return Ok(());
        };

        // Start with a newline. The Actions runner would print an `::add-mask::` in the middle of a line instead of
        // executing it.
        pipe.write_all(format!("\n{}", commands.concat()).as_bytes())
            .inspect_err(|_| self.masked_tags.lock().clear())?;

        // Wait until the Actions runner has read the masks. It reads stdout and stderr independently, so it could
        // otherwise log a value first.
        wait_until_drained(&pipe);
        Ok(())
    }
}

fn wait_for_runner_pipe() -> Option<File> {
    // Only the processes of a step have this variable. Others need not wait for a pipe.
    runtime::variable("RUNNER_TEMP")?;

    for _ in 0..POLLS_MAX {
        if let Some(pipe) = open_runner_pipe() {
            return Some(pipe);
        }
        sleep(POLL_INTERVAL);
    }
    None
}

fn wait_until_drained(pipe: &File) {
    for _ in 0..POLLS_MAX {
        let has_unread_bytes = rustix::io::ioctl_fionread(pipe).is_ok_and(|bytes| bytes > 0);
        if !has_unread_bytes {
            break;
        }
        sleep(POLL_INTERVAL);
    }

    // Give the runner time to process what it has read.
    sleep(POLL_INTERVAL);
}

fn open_runner_pipe() -> Option<File> {
    let own = std::process::id();
    let ancestors: Vec<u32> = std::iter::successors(Some(own), |pid| find_parent(*pid)).collect();
    let own_step = ancestors.into_iter().rfind(|pid| is_in_actions(*pid));

    open_step_output(own_step.unwrap_or(own)).or_else(open_any_step_output)
}

fn open_any_step_output() -> Option<File> {
    // Each runner has its own temporary directory and runs one job at a time, so the directory identifies the job.
    let job = runtime::text_variable("RUNNER_TEMP")?;
    let is_in_job = |pid| read_variable(pid, "RUNNER_TEMP").as_ref() == Some(&job) && is_in_actions(pid);

    let is_step = |pid: &u32| {
        is_in_job(*pid) && !std::iter::successors(find_parent(*pid), |pid| find_parent(*pid)).any(is_in_job)
    };
    list_processes().filter(is_step).find_map(open_step_output)
}

fn open_step_output(step: u32) -> Option<File> {
    let runner = find_parent(step)?;
    if !is_started_by_runner(step, runner) {
        return None;
    }

    let runner_files = fs::read_dir(format!("/proc/{runner}/fd")).into_iter().flatten().flatten();
    let runner_files: BTreeSet<_> = runner_files.flat_map(|entry| entry.path().read_link()).collect();

    [2, 1].into_iter().find_map(|fd| open_if_read_by_runner(step, fd, runner, &runner_files))
}

/// Whether `step` is the first process of a step, whose output the runner scans for commands.
fn is_started_by_runner(step: u32, parent: u32) -> bool {
    if parent != 0 {
        return fs::read_to_string(format!("/proc/{parent}/comm")).is_ok_and(|name| name.trim_end() == "Runner.Worker");
    }

    // In a container the runner is invisible, but it mounts the step's output file. A container that merely inherited
    // the job's variables lacks that file.
    let Some(output_file) = read_variable(step, "GITHUB_OUTPUT").map(PathBuf::from) else { return false };

    // A container's first process is a step only in a Docker action. Any other writes to the container's log.
    let is_docker_action = output_file.starts_with("/github/file_commands");
    output_file.is_file() && (step != 1 || is_docker_action)
}

/// Opens the step's descriptor `fd` if it leads directly to the runner.
fn open_if_read_by_runner(step: u32, fd: u32, runner: u32, runner_files: &BTreeSet<PathBuf>) -> Option<File> {
    let link = format!("/proc/{step}/fd/{fd}");
    // In a container job the Actions runner's process is not visible, so check instead that no filter such as `tee`
    // reads the pipe.
    let is_filtered = |file: &PathBuf| {
        list_processes().any(|pid| fs::read_link(format!("/proc/{pid}/fd/0")).is_ok_and(|stdin| stdin == *file))
    };
    let file = fs::read_link(&link).ok()?;
    let leads_to_runner = (runner == 0 && !is_filtered(&file)) || runner_files.contains(&file);
    if !leads_to_runner || fs::metadata(&link).ok()?.is_file() || file.ends_with("null") {
        return None;
    }

    // If this process's stderr already is the Actions runner's pipe, duplicate stderr. Opening the pipe through `/proc`
    // fails if it is a socket or belongs to another user.
    if fs::read_link("/proc/self/fd/2").ok()? == file {
        return io::stderr().as_fd().try_clone_to_owned().ok().map(File::from);
    }
    File::options().append(true).open(link).ok()
}

fn list_processes() -> impl Iterator<Item = u32> {
    fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

fn find_parent(pid: u32) -> Option<u32> {
    fs::read_to_string(format!("/proc/{pid}/status"))
        .ok()?
        .lines()
        .find_map(|line| line.strip_prefix("PPid:")?.trim().parse().ok())
}

fn is_in_actions(pid: u32) -> bool {
    read_variable(pid, "GITHUB_ACTIONS").is_some_and(|value| value == "true")
}

fn read_variable(pid: u32, name: &str) -> Option<String> {
    let environment = fs::read(format!("/proc/{pid}/environ")).ok()?;
    String::from_utf8_lossy(&environment)
        .split('\0')
        .find_map(|entry| entry.strip_prefix(name)?.strip_prefix('='))
        .map(str::to_owned)
}
