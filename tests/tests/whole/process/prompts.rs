//! Prompts on a pseudo-terminal. Input that a command leaves there would be run by the user's shell.

use std::{
    fs::File,
    io::{Read, Write},
    os::unix::process::ExitStatusExt,
    path::Path,
    process::{Child, ExitStatus},
};

use rustix::{
    io::ioctl_fionread,
    pty::{OpenptFlags, ioctl_tiocgptpeer, openpt, unlockpt},
    termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr},
};
use tests::{
    process::{Fleet, Ports, command, until},
    support::fleet::{contexts, text},
};

const SET: [&str; 4] = ["secret", "set", "default/KEY", "--wait"];

/// A command in its own terminal.
struct Terminal {
    child: Child,
    /// The side of the terminal emulator.
    window: File,
    /// The side of the command and its shell.
    device: File,
    screen: String,
}

impl Terminal {
    async fn open(fleet: &Fleet, arguments: &[&str], prompt: &str) -> Self {
        Self::open_with_contexts(&contexts(fleet), arguments, prompt).await
    }

    async fn open_with_contexts(contexts: &Path, arguments: &[&str], prompt: &str) -> Self {
        let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
        let window = File::from(openpt(flags).unwrap());
        unlockpt(&window).unwrap();
        let device = File::from(ioctl_tiocgptpeer(&window, flags).unwrap());

        let stdio = || device.try_clone().unwrap();
        let mut command = command(arguments, &[("CINNABAR_CONFIG", &text(contexts)), ("TERM", "xterm")]);
        let child = command.stdin(stdio()).stdout(stdio()).stderr(stdio()).spawn().unwrap();

        let mut terminal = Self { child, window, device, screen: String::new() };
        terminal.until_shown(prompt).await;
        terminal
    }

    async fn until_shown(&mut self, expected: &str) {
        until(expected, async || {
            let mut output = vec![0; ioctl_fionread(&self.window).unwrap() as usize];
            self.window.read_exact(&mut output).unwrap();
            self.screen += &String::from_utf8_lossy(&output);
            if self.screen.contains(expected) { Ok(()) } else { Err(self.screen.clone()) }
        })
        .await;
    }

    /// Sends `keys`, and checks that the command shows `expected`, restores the terminal and leaves no input.
    async fn finish(&mut self, keys: &str, expected: &str) -> ExitStatus {
        let mut window = self.window.try_clone().unwrap();
        let keys = keys.to_owned();
        let typist = std::thread::spawn(move || window.write_all(keys.as_bytes()).unwrap());

        self.until_shown(expected).await;
        let status =
            until("the command to exit", async || self.child.try_wait().unwrap().ok_or_else(String::new)).await;

        let mut settings = tcgetattr(&self.device).unwrap();
        assert!(settings.local_modes.contains(LocalModes::ECHO | LocalModes::ICANON | LocalModes::ISIG));
        // A shell also reads an unfinished line.
        settings.local_modes.remove(LocalModes::ICANON);
        tcsetattr(&self.device, OptionalActions::Now, &settings).unwrap();
        assert_eq!(ioctl_fionread(&self.device).unwrap(), 0, "input is left for the shell");

        typist.join().unwrap();
        status
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Returns a key that exceeds the terminal's buffer.
fn make_key() -> String {
    format!("-----BEGIN KEY-----\r{}-----END KEY-----", "s3cret-line-of-a-key\r".repeat(1000))
}

#[tokio::test(flavor = "multi_thread")]
async fn pasted_key_is_neither_stored_nor_left_to_the_shell() {
    let fleet = Fleet::start(1, 0).await;
    fleet.operator().create_bound("KEY", b"old").await;
    let key = make_key();
    let marked = format!("\x1b[200~{key}\x1b[201~");

    let pastes = [
        (&SET[..], "KEY: ", key.as_str()),
        (&SET, "KEY: ", &marked),
        (&SET, "KEY: ", "s3cret\rs3cret"),
        (&["secret", "create", "default/NEW"], "NEW: ", &key),
        (&["login"], "token", &key),
        (&["token", "recover"], "recovery key: ", &key),
    ];
    futures::future::join_all(pastes.map(async |(arguments, prompt, paste)| {
        let mut terminal = Terminal::open(&fleet, arguments, prompt).await;
        assert_eq!(terminal.finish(paste, "--file").await.code(), Some(2));
        assert!(!terminal.screen.contains("s3cret"), "{}", terminal.screen);
    }))
    .await;

    let mut interrupted = Terminal::open(&fleet, &SET, "KEY: ").await;
    assert_eq!(interrupted.finish(&format!("\x03{key}"), "\x1b[?2004l").await.signal(), Some(2));

    let mut question = Terminal::open(&fleet, &["secret", "delete", "default/KEY", "--force"], "[y/N]").await;
    assert_eq!(question.finish(&key, "nothing was done").await.code(), Some(1));

    assert_eq!(fleet.operator().set("KEY", b"new").await.0, 2, "no paste has created a version");
    fleet.cli.expect(3, &["secret", "show", "default/NEW"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn value_cannot_control_the_terminal() {
    let fleet = Fleet::start(1, 1).await;
    let operator = fleet.operator();
    operator.until_live(operator.create_bound("KEY", b"\x1b]0;title\x07end").await).await;

    let socket = text(&fleet.socket("edge-1"));
    let get = ["get", "worker/web", "KEY", "--raw", "--edge", &socket, "-a", Fleet::ACCOUNT];
    assert!(Terminal::open(&fleet, &get, "end").await.screen.starts_with(r"\u{1b}]0;title\u{7}end"));
    assert_eq!(fleet.cli.ok(&get).await.stdout, "\x1b]0;title\x07end");
}

#[tokio::test(flavor = "multi_thread")]
async fn long_line_is_stored_whole_or_rejected() {
    let fleet = Fleet::start(1, 1).await;
    fleet.operator().create_bound("KEY", b"old").await;
    let longest = "x".repeat(types::VALUE_BYTES_MAX);

    let mut terminal = Terminal::open(&fleet, &SET, "KEY: ").await;
    assert!(terminal.finish(&format!("\x1b[200~{longest}\x1b[201~\r"), "live on").await.success());

    let mut terminal = Terminal::open(&fleet, &SET, "KEY: ").await;
    assert_eq!(terminal.finish(&format!("{longest}x\r"), "longer than").await.code(), Some(2));

    let mut terminal = Terminal::open(&fleet, &[&SET[..], &["--file", "-"]].concat(), "waiting for").await;
    assert_eq!(terminal.finish(&format!("{}\r\x04", &longest[..5000]), "cut off").await.code(), Some(2));

    let mut idle = Terminal::open(&fleet, &["login", "--token-stdin", "--timeout", "2s"], "waiting for").await;
    assert_eq!(idle.finish("", "still open").await.code(), Some(7));

    assert!(fleet.reader("edge-1").get("KEY").await.unwrap().value == longest.as_bytes());
}

#[tokio::test(flavor = "multi_thread")]
async fn init_continues_only_with_the_key_that_it_has_shown() {
    let root = tempfile::tempdir().unwrap();
    let (contexts, dir) = (root.path().join("contexts.toml"), root.path().join("one"));
    let mut ports = Ports::default();
    let address = ports.claim_consecutive(6).unwrap().to_string();
    let init = ["init", "--advertise", &address, "--dir", &text(&dir)];
    let read_key = |screen: &str| screen.split_whitespace().find(|word| word.starts_with("cbr_")).unwrap().to_owned();

    let mut terminal = Terminal::open_with_contexts(&contexts, &init, "recovery key: ").await;
    let discarded = read_key(&terminal.screen);
    for _ in 0..2 {
        terminal.screen.clear();
        terminal.window.write_all(b"cbr_wrong\r").unwrap();
        terminal.until_shown("recovery key: ").await;
    }
    assert_eq!(terminal.finish("cbr_wrong\r", "discard it").await.code(), Some(1));
    assert!(!contexts.exists() || !std::fs::read_to_string(&contexts).unwrap().contains("token"));

    let mut terminal = Terminal::open_with_contexts(&contexts, &init, "recovery key: ").await;
    let key = read_key(&terminal.screen);
    assert_ne!(key, discarded);
    assert!(terminal.finish(&format!("{key}\r"), "no keeper protects").await.success());
    let found = std::process::Command::new("grep").args(["-rqF", &key]).arg(root.path()).status();
    assert_eq!(found.unwrap().code(), Some(1));
}
