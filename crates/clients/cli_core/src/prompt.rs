//! The hidden prompt for values, tokens and keys.
//!
//! It takes one line. A longer paste is consumed and rejected: terminals change line breaks, and not all of them mark
//! the end of a paste, so it could not be stored reliably.

use std::{io, time::Duration};

use zeroize::Zeroizing;

use crate::{
    Failure,
    terminal::{LONG_SILENCE, RawTerminal, SHORT_SILENCE},
};

/// Asks the terminal to mark the start and the end of each paste (bracketed paste).
const MARK_PASTES: &str = "\x1b[?2004h";
const STOP_MARKING_PASTES: &str = "\x1b[?2004l";
const PASTE_START: &[u8] = b"[200~";
const PASTE_END: &[u8] = b"[201~";
/// How long to wait for the rest of a PEM block.
const STALL_MAX: Duration = Duration::from_secs(10);

const CTRL_C: u8 = 0x03;
const CTRL_D: u8 = 0x04;
const BACKSPACE: u8 = 0x08;
const CTRL_U: u8 = 0x15;
const CTRL_W: u8 = 0x17;
const CTRL_Z: u8 = 0x1a;
const ESCAPE: u8 = 0x1b;
const DELETE: u8 = 0x7f;

/// Reads a line from the terminal on stdin, without showing it.
pub(crate) fn read_hidden_line(prompt: &str) -> Result<Zeroizing<Vec<u8>>, Failure> {
    let input = read_input(prompt).map_err(|error| Failure::usage(format!("cannot read the terminal: {error}")))?;

    if input.is_interrupted {
        // Exit by the signal, as without the prompt, unless it is ignored or handled.
        runtime::signals::interrupt();
        return Err(Failure::with_code(130, "interrupted, so nothing was done"));
    }
    if input.has_more_lines() || input.is_incomplete() {
        return Err(Failure::usage(
            "the prompt takes one line, so the paste was discarded and nothing was done. Pass it on stdin, as in \
             `cinnabar … < FILE`, or with --file if it is a secret's value",
        ));
    }
    Ok(input.line)
}

fn read_input(prompt: &str) -> io::Result<Input> {
    let terminal = RawTerminal::open()?;
    let knows_escapes = runtime::variable("TERM").is_some_and(|name| name != "dumb");
    if knows_escapes {
        terminal.show(MARK_PASTES);
    }
    terminal.show(&format!("{prompt}: "));

    let mut input = Input::default();
    let result = input.read_until_silence(&terminal);

    if knows_escapes {
        terminal.show(STOP_MARKING_PASTES);
    }
    terminal.show("\n");
    result.map(|()| input)
}

/// What has arrived at the prompt so far.
#[derive(Default)]
struct Input {
    line: Zeroizing<Vec<u8>>,
    /// Everything after the line, once that has ended.
    rest: Option<Zeroizing<Vec<u8>>>,
    /// The bytes after the ESC of an unfinished escape sequence.
    escape: Option<Vec<u8>>,
    is_in_paste: bool,
    is_interrupted: bool,
}

impl Input {
    fn read_until_silence(&mut self, terminal: &RawTerminal) -> io::Result<()> {
        let mut silence = Duration::ZERO;
        while silence < self.required_silence() {
            while let Some(byte) = terminal.read_byte(SHORT_SILENCE)? {
                self.push(byte);
                silence = Duration::ZERO;
            }
            silence += SHORT_SILENCE;
        }
        Ok(())
    }

    fn required_silence(&self) -> Duration {
        match self.rest {
            None => Duration::MAX,
            Some(_) if self.is_interrupted && self.is_incomplete() => LONG_SILENCE,
            Some(_) if self.is_in_paste => Duration::MAX,
            Some(_) if self.is_incomplete() => STALL_MAX,
            Some(_) if self.has_more_lines() => LONG_SILENCE,
            Some(_) => SHORT_SILENCE,
        }
    }

    fn has_more_lines(&self) -> bool {
        self.rest.as_ref().is_some_and(|rest| !rest.trim_ascii().is_empty())
    }

    /// Whether a paste or a PEM block has begun but not ended. The latter helps where pastes are not marked.
    fn is_incomplete(&self) -> bool {
        let count = |marker: &[u8]| {
            let parts = self.rest.iter().chain([&self.line]);
            parts.flat_map(|part| part.windows(marker.len())).filter(|window| *window == marker).count()
        };
        self.is_in_paste || count(b"-----BEGIN ") > count(b"-----END ")
    }

    fn push(&mut self, byte: u8) {
        if self.continue_escape(byte) {
            return;
        }

        match (byte, &mut self.rest) {
            (ESCAPE, _) => self.escape = Some(Vec::new()),
            (CTRL_C | CTRL_Z, rest) => {
                rest.get_or_insert_default();
                self.is_interrupted = true;
            }
            (CTRL_D, Some(_)) => {}
            (_, Some(rest)) => rest.push(byte),
            (b'\r' | b'\n', None) => self.rest = Some(Zeroizing::default()),
            (_, None) if self.is_in_paste => self.line.push(byte),
            (CTRL_D, None) if self.line.is_empty() => self.rest = Some(Zeroizing::default()),
            (_, None) => self.edit_line(byte),
        }
    }

    /// Returns whether the byte belongs to an escape sequence, such as that of an arrow key.
    fn continue_escape(&mut self, byte: u8) -> bool {
        let Some(mut sequence) = self.escape.take() else { return false };
        sequence.push(byte);

        match sequence.as_slice() {
            PASTE_START => self.is_in_paste = true,
            PASTE_END => self.is_in_paste = false,
            [start @ .., _] if self.is_in_paste && !PASTE_END.starts_with(&sequence) => {
                // This is pasted text, and not a key.
                self.rest.as_mut().unwrap_or(&mut self.line).extend([ESCAPE].iter().chain(start));
                return false;
            }
            [b'[' | b'O'] | [_, .., b' '..=b'?'] => self.escape = Some(sequence),
            [_, .., b'@'..=b'~'] => {}
            _ => return false,
        }
        true
    }

    fn edit_line(&mut self, key: u8) {
        match key {
            BACKSPACE | DELETE => {
                let last_character = self.line.iter().rposition(|byte| !matches!(byte, 0x80..=0xbf));
                self.line.truncate(last_character.unwrap_or(0));
            }
            CTRL_W => {
                let space = self.line.trim_ascii_end().iter().rposition(u8::is_ascii_whitespace);
                self.line.truncate(space.map_or(0, |space| space + 1));
            }
            CTRL_U => self.line.clear(),
            b'\t' | b' '.. => self.line.push(key),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn type_keys(keys: &str) -> Input {
        let mut input = Input::default();
        keys.bytes().for_each(|byte| input.push(byte));
        input
    }

    #[test]
    fn line_can_be_edited_but_a_paste_is_literal() {
        for (keys, line) in [
            ("ab€\x7fc\n", "abc"),
            ("\x08wrong\x15right\r\n", "right"),
            ("one two \x17three\n", "one three"),
            ("a\x1b[1;5Db\x1bOAc\x1bd\x1b\n", "abcd"),
            ("a\tb\x04\n\x04", "a\tb"),
            ("\x04", ""),
            ("\x1b[200~a\x1b[21m\x1b\x1b[201~\n", "a\x1b[21m\x1b"),
            ("\x1b[200~a\x15b\x1b[201~c\n", "a\x15bc"),
            ("\x1b[200~token\n\n\x1b[201~", "token"),
        ] {
            let input = type_keys(keys);
            assert_eq!(*input.line, line.as_bytes(), "{keys:?}");
            assert_eq!(input.required_silence(), SHORT_SILENCE, "{keys:?}");
        }
    }

    #[test]
    fn prompt_waits_for_the_rest_of_a_stalled_paste() {
        for (keys, silence) in [
            ("\x1b[200~one\x1b[201~", Duration::MAX),
            ("\x1b[200~one\n", Duration::MAX),
            ("\x1b[200~one\n\x03", LONG_SILENCE),
            ("-----BEGIN KEY-----\n", STALL_MAX),
            ("-----BEGIN KEY-----\nabc\n-----END KEY-----", LONG_SILENCE),
            ("-----BEGIN KEY-----\\nabc\\n-----END KEY-----\n", SHORT_SILENCE),
            ("\ntwo", LONG_SILENCE),
        ] {
            assert_eq!(type_keys(keys).required_silence(), silence, "{keys:?}");
        }
    }
}
