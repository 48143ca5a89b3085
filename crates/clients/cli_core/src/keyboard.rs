//! Reads single keys from a terminal, and restores the terminal afterwards.

use std::io::{self, IsTerminal, Read};

use rustix::termios::{LocalModes, OptionalActions, SpecialCodeIndex, Termios, tcgetattr, tcsetattr};
use tokio::sync::mpsc;

/// The maximum number of queued key presses. Further presses are dropped, and the user can repeat them.
const KEYS_MAX: usize = 16;

/// Reads keys until it is dropped.
pub struct Keyboard {
    keys: mpsc::Receiver<char>,
    saved_settings: Termios,
}

impl Keyboard {
    /// Takes over the terminal's input. Returns `None` if stdin is not a terminal.
    pub fn open() -> Option<Self> {
        let stdin = io::stdin();
        if !stdin.is_terminal() {
            return None;
        }

        // Deliver each key immediately, without echo.
        let saved_settings = tcgetattr(&stdin).ok()?;
        let mut settings = saved_settings.clone();
        settings.local_modes.remove(LocalModes::ICANON | LocalModes::ECHO);
        settings.special_codes[SpecialCodeIndex::VMIN] = 1;
        settings.special_codes[SpecialCodeIndex::VTIME] = 0;
        tcsetattr(&stdin, OptionalActions::Now, &settings).ok()?;

        let (sender, keys) = mpsc::channel(KEYS_MAX);
        std::thread::Builder::new().name("keyboard".into()).spawn(move || forward_keys(&sender)).ok()?;
        Some(Self { keys, saved_settings })
    }

    /// Waits for the next key, or forever if the terminal has closed.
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
        let _ = tcsetattr(io::stdin(), OptionalActions::Now, &self.saved_settings);
    }
}

fn forward_keys(sender: &mpsc::Sender<char>) {
    let mut byte = [0];
    while io::stdin().lock().read_exact(&mut byte).is_ok() {
        if let Err(mpsc::error::TrySendError::Closed(_)) = sender.try_send(byte[0] as char) {
            return;
        }
    }
}
