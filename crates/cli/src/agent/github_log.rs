//! Masks values in the log of a GitHub Actions job.
//!
//! The runner takes `::add-mask::VALUE` lines from a step's output. Such a line contains the value, so it must not follow a redirection
//! such as `2>&1 | tee test.log`. It is therefore written to the pipe that the step's first process shares with the runner.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{self, Write},
    path::PathBuf,
    time::Duration,
};

use parking_lot::Mutex;
use wire::v1;

use crate::Output;

pub(super) struct GitHubLog {
    pipe: File,
    masked_tags: Mutex<BTreeSet<u64>>,
}

impl GitHubLog {
    /// Returns none outside a job.
    pub(super) fn open(out: Output) -> Option<Self> {
        runtime::text_variable("GITHUB_ACTIONS").filter(|value| value == "true")?;
        let warn = |error| out.warn(&format!("values will not be masked in the job's log: {error}"));
        Some(Self { pipe: open_runner_pipe().map_err(warn).ok()?, masked_tags: Mutex::default() })
    }

    pub(super) fn mask<'a>(&self, values: impl IntoIterator<Item = &'a v1::Found>) -> io::Result<()> {
        let new = values.into_iter().filter(|found| !found.value.trim_ascii().is_empty() && self.masked_tags.lock().insert(found.tag));
        // The runner also masks each line of a value.
        let escape = |value| String::from_utf8_lossy(value).replace('%', "%25").replace('\r', "%0D").replace('\n', "%0A");
        let commands: Vec<_> = new.map(|found| format!("::add-mask::{}\n", escape(&found.value))).collect();
        if !commands.is_empty() {
            // After an unfinished line, the runner would print the command instead of following it.
            (&self.pipe).write_all(format!("\n{}", commands.concat()).as_bytes())?;
            // It reads stdout and stderr independently, so a value could overtake its mask.
            let is_unread = |_: &u32| rustix::io::ioctl_fionread(&self.pipe).is_ok_and(|bytes| bytes > 0);
            (0..100).take_while(is_unread).chain([0]).for_each(|_| std::thread::sleep(Duration::from_millis(20)));
        }
        Ok(())
    }
}

fn open_runner_pipe() -> io::Result<File> {
    let find_parent = |pid: &u32| {
        let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
        status.lines().find_map(|line| line.strip_prefix("PPid:")?.trim().parse().ok())
    };
    let is_in_step = |pid: &u32| {
        fs::read(format!("/proc/{pid}/environ")).is_ok_and(|all| all.split(|byte| *byte == 0).any(|entry| entry == b"GITHUB_ACTIONS=true"))
    };
    let own = std::process::id();
    let step = std::iter::successors(Some(own), find_parent).filter(is_in_step).last().unwrap_or(own);
    // In a container job, the runner is not visible.
    let runner_files = find_parent(&step).and_then(|runner| fs::read_dir(format!("/proc/{runner}/fd")).ok());
    let runner_files: Option<BTreeSet<PathBuf>> =
        runner_files.map(|all| all.flatten().flat_map(|entry| entry.path().read_link()).collect());
    let leads_to_runner =
        |file: PathBuf| !file.is_file() && !file.ends_with("null") && runner_files.as_ref().is_none_or(|all| all.contains(&file));
    let output = [2, 1].map(|fd| format!("/proc/{step}/fd/{fd}")).into_iter().find(|link| fs::read_link(link).is_ok_and(leads_to_runner));
    let output = output.ok_or_else(|| io::Error::other("the step has redirected all of its output"))?;
    // Another user's pipe cannot be opened, but this process may have inherited it.
    if fs::read_link(&output)? == fs::read_link("/proc/self/fd/2")? {
        return Ok(std::os::fd::AsFd::as_fd(&io::stderr()).try_clone_to_owned()?.into());
    }
    File::options().append(true).open(output)
}
