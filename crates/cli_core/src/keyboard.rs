//! Reads single keys from a terminal, and restores the terminal afterwards.

use std::io::{self, IsTerminal, Read};

use rustix::termios::{LocalModes, OptionalActions, SpecialCodeIndex, Termios, tcgetattr, tcsetattr};
use tokio::sync::mpsc;

/// Queue at most this many keys, and drop further ones. A person can press a key again.
const KEYS_MAX: usize = 16;

/// Reads keys until it is dropped.
pub struct Keyboard {
    keys: mpsc::Receiver<char>,
    before: Termios,
}

impl Keyboard {
    /// Takes over the terminal's input. Returns `None` if stdin is not a terminal.
    pub fn open() -> Option<Self> {
        let stdin = io::stdin();
        if !stdin.is_terminal() {
            return None;
        }
        let before = tcgetattr(&stdin).ok()?;
        let mut single = before.clone();
        single.local_modes.remove(LocalModes::ICANON | LocalModes::ECHO);
        single.special_codes[SpecialCodeIndex::VMIN] = 1;
        single.special_codes[SpecialCodeIndex::VTIME] = 0;
        tcsetattr(&stdin, OptionalActions::Now, &single).ok()?;
        let (send, keys) = mpsc::channel(KEYS_MAX);
        std::thread::Builder::new()
            .name("keyboard".into())
            .spawn(move || {
                let mut byte = [0];
                while io::stdin().lock().read_exact(&mut byte).is_ok() {
                    if let Err(mpsc::error::TrySendError::Closed(_)) = send.try_send(byte[0] as char) {
                        return;
                    }
                }
            })
            .ok()?;
        Some(Self { keys, before })
    }

    /// Waits for the next key. If the terminal is gone, it waits for ever.
    pub async fn next_key(&mut self) -> char {
        match self.keys.recv().await {
            Some(key) => key,
            None => std::future::pending().await,
        }
    }
}

impl Drop for Keyboard {
    fn drop(&mut self) {
        // Ignore an error: the terminal may be gone.
        let _ = tcsetattr(io::stdin(), OptionalActions::Now, &self.before);
    }
}
