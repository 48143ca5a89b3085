//! Runs an operator's program with a secret on stdin. The program gets its own process group. The whole group is killed
//! when the program exits, or when the caller drops the future.

use std::{
    io,
    process::{ExitStatus, Stdio},
};

use rustix::process::{Pid, Signal, kill_process_group};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWriteExt},
    process::{Child, Command},
};
use zeroize::Zeroizing;

/// How many bytes from the end of the child's stderr are kept. Error messages quote the last line.
const STDERR_BYTES_KEPT: usize = 4096;
const LINE_CHARACTERS_MAX: usize = 400;

/// `command` comes from [`child::prepare`](crate::child::prepare).
pub fn spawn(command: std::process::Command) -> io::Result<Child> {
    Command::from(command)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .process_group(0)
        .kill_on_drop(true)
        .spawn()
}

struct KillGroupOnDrop(Option<Pid>);

impl Drop for KillGroupOnDrop {
    fn drop(&mut self) {
        if let Some(group) = self.0 {
            // An error means that the group has already exited.
            let _ = kill_process_group(group, Signal::KILL);
        }
    }
}

/// Writes `input` to the child's stdin. Returns its exit status, its stdout (at most `limit` bytes) and the tail of its
/// stderr.
pub async fn exchange(
    mut child: Child,
    input: &[u8],
    limit: usize,
) -> io::Result<(ExitStatus, Zeroizing<Vec<u8>>, Vec<u8>)> {
    let group = KillGroupOnDrop(child.id().and_then(|id| Pid::from_raw(id.try_into().ok()?)));
    let (Some(mut stdin), Some(stdout), Some(stderr)) = (child.stdin.take(), child.stdout.take(), child.stderr.take())
    else {
        return Err(io::ErrorKind::BrokenPipe.into());
    };

    let exited = async move {
        // Ignore a broken pipe. If the child failed without reading, its exit status is the more informative error.
        let _ = stdin.write_all(input).await;
        drop(stdin);

        let status = child.wait().await;
        // Kill the process group, because a leftover background process would keep the pipes open.
        drop(group);
        status
    };
    tokio::try_join!(exited, read_output(stdout, limit), read_tail(stderr))
}

async fn read_output(stdout: impl AsyncRead + Unpin, limit: usize) -> io::Result<Zeroizing<Vec<u8>>> {
    // Allocate the full capacity up front, because growing the buffer would leave copies of the secret in freed memory.
    let mut output = Zeroizing::new(Vec::with_capacity(2 * limit));
    if stdout.take(limit as u64 + 1).read_to_end(&mut output).await? > limit {
        return Err(io::Error::other(format!("it printed more than {limit} bytes")));
    }
    Ok(output)
}

async fn read_tail(mut stderr: impl AsyncRead + Unpin) -> io::Result<Vec<u8>> {
    let mut tail = Vec::with_capacity(2 * STDERR_BYTES_KEPT);
    while stderr.read_buf(&mut tail).await? > 0 {
        tail.drain(..tail.len().saturating_sub(STDERR_BYTES_KEPT));
    }
    Ok(tail)
}

pub fn last_line(stderr: &[u8]) -> Option<String> {
    let text = String::from_utf8_lossy(stderr);
    let line = text.lines().map(str::trim).rfind(|line| !line.is_empty())?;
    Some(types::escape_invisible(&line.chars().take(LINE_CHARACTERS_MAX).collect::<String>()).into_owned())
}
