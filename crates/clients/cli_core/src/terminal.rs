//! Reads a terminal byte by byte, and leaves none of its input to the shell.
//!
//! A paste arrives like typing. Whatever a command has not read when it exits, the shell shows, runs and saves in its
//! history. Flushing the input is not enough, because the kernel holds only 4 KiB, and the rest is still on its way.

use std::{
    io::{self, IsTerminal, Write},
    time::Duration,
};

use rustix::{
    io::Errno,
    termios::{InputModes, LocalModes, OptionalActions, SpecialCodeIndex, Termios, tcgetattr, tcsetattr},
};

/// The unit of the terminal's read timeout, `VTIME`.
const TICK: Duration = Duration::from_millis(100);
/// After this much silence, a line is taken to be all of the input.
pub(crate) const SHORT_SILENCE: Duration = Duration::from_millis(200);
/// The same once more input has followed the line.
pub(crate) const LONG_SILENCE: Duration = Duration::from_secs(1);

/// The terminal on stdin without echo, line buffering and signal keys, until this is dropped.
pub(crate) struct RawTerminal {
    saved_settings: Termios,
}

impl RawTerminal {
    pub(crate) fn open() -> io::Result<Self> {
        let saved_settings = tcgetattr(io::stdin())?;
        let mut settings = saved_settings.clone();
        settings.local_modes.remove(LocalModes::ICANON | LocalModes::ECHO | LocalModes::ECHONL | LocalModes::ISIG);
        settings.input_modes.remove(InputModes::IXON);
        settings.special_codes[SpecialCodeIndex::VMIN] = 0;
        settings.special_codes[SpecialCodeIndex::VTIME] = 1;
        tcsetattr(io::stdin(), OptionalActions::Now, &settings)?;
        Ok(Self { saved_settings })
    }

    /// Returns `None` if nothing arrives within `timeout`.
    pub(crate) fn read_byte(&self, timeout: Duration) -> io::Result<Option<u8>> {
        let mut byte = [0];
        for _ in 0..timeout.as_millis() / TICK.as_millis() {
            match rustix::io::read(io::stdin(), &mut byte) {
                // A terminal that has hung up also returns nothing, but has no settings.
                Ok(0) => _ = tcgetattr(io::stdin())?,
                Ok(_) => return Ok(Some(byte[0])),
                Err(Errno::AGAIN | Errno::INTR) => std::thread::sleep(TICK),
                Err(error) => return Err(error.into()),
            }
        }
        Ok(None)
    }

    /// Writes to the terminal even if the output is redirected. Uses stderr if stdin is read-only.
    pub(crate) fn show(&self, text: &str) {
        if rustix::io::write(io::stdin(), text.as_bytes()).is_err() {
            let _ = io::stderr().write_all(text.as_bytes());
        }
    }
}

impl Drop for RawTerminal {
    fn drop(&mut self) {
        // Ignore an error: the terminal may be gone.
        let _ = tcsetattr(io::stdin(), OptionalActions::Flush, &self.saved_settings);
    }
}

/// Consumes the rest of a paste, if stdin is a terminal. Call this after reading only a part of the input.
pub fn discard_pending_input() {
    if io::stdin().is_terminal()
        && let Ok(terminal) = RawTerminal::open()
    {
        let mut silence = SHORT_SILENCE;
        while let Ok(Some(_)) = terminal.read_byte(silence) {
            silence = LONG_SILENCE;
        }
    }
}
