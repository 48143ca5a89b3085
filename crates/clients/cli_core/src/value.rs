//! Reads a secret's value from a file, a pipe or a hidden prompt.

use std::{
    fs,
    io::{self, IsTerminal, Read, Write},
    path::Path,
    sync::mpsc::{RecvTimeoutError, sync_channel},
    time::Duration,
};

use import_file::locked;
use rustix::termios::{QueueSelector, tcflush};
use types::{CURLY_QUOTES, describe_invisible, is_visible, prefixes};
use zeroize::Zeroizing;

use crate::{Failure, SourceArgs, arguments::explain_unreadable, discard_pending_input, prompt::read_hidden_line};

/// The read limit: the longest value, plus CRLF, plus one byte, so that an oversized value is rejected instead of
/// truncated.
const READ_BYTES_MAX: usize = types::VALUE_BYTES_MAX + 3;

/// Reads or generates a secret's value, depending on the arguments. `notify` receives messages for the user.
pub fn read_or_generate(
    arguments: &SourceArgs,
    prompt: &str,
    timeout: Duration,
    notify: impl Fn(&str),
) -> Result<Zeroizing<Vec<u8>>, Failure> {
    if let Some(length) = arguments.generate {
        return Ok(display::generate_value(length.into()));
    }

    let value = read_secret(arguments.file.as_deref(), arguments.raw, prompt, timeout, &notify)?;
    if let Some(warning) = locked::describe_locked(&value) {
        notify(&format!("{warning}. The value is stored unchanged"));
    }
    Ok(value)
}

/// Reads a secret's value. A file is read byte for byte. Text from stdin loses the line break that `echo` adds, unless
/// `raw` is set. `notify` receives messages for the user.
///
/// # Errors
/// [`Failure`] with exit code 2 if the input is empty or exceeds the hard limit, and 7 on timeout.
pub fn read_secret(
    file: Option<&Path>,
    raw: bool,
    prompt: &str,
    timeout: Duration,
    notify: impl Fn(&str),
) -> Result<Zeroizing<Vec<u8>>, Failure> {
    let mut value = read_or_prompt(file, prompt, timeout)?;

    let is_file = file.is_some_and(|file| file != Path::new("-"));
    if !is_file && !raw && is_text(&value) && strip_line_break(&mut value) {
        notify("removed the trailing line break; --raw keeps it");
    } else if is_file && !raw && is_text(&value) && is_one_line(&value) {
        // A one-line file is usually a password with an unintended line break. Files are never altered, so only warn.
        notify(
            "the value includes the file's trailing line break. To strip it, pass the file on stdin: `cinnabar … \
             < FILE`",
        );
    }

    if let Some(warning) = find_hidden_part(&value) {
        notify(&format!("{warning}. The value is stored unchanged"));
    }
    check_length(value, &describe_empty(file))
}

fn describe_empty(file: Option<&Path>) -> String {
    match file {
        Some(file) if file != Path::new("-") => format!("{} is empty", file.display()),
        _ => "the value is empty: pipe it in, as in `printf %s \"$VALUE\" | cinnabar …`, or use --file".to_owned(),
    }
}

/// Reads a key or a token verbatim.
///
/// # Errors
/// [`Failure`] with exit code 2 if the input is empty or exceeds the hard limit, and 7 on timeout.
pub fn read(file: Option<&Path>, prompt: &str, timeout: Duration) -> Result<Zeroizing<Vec<u8>>, Failure> {
    let missing = match file {
        Some(file) if file != Path::new("-") => describe_empty(Some(file)),
        _ => format!("no {prompt} was given: pipe it in, or specify a file"),
    };
    check_length(read_or_prompt(file, prompt, timeout)?, &missing)
}

/// Reads a text file, such as a certificate or a token.
pub fn read_text(what: &str, file: &Path, timeout: Duration) -> Result<Zeroizing<String>, Failure> {
    let bytes = read_with_timeout(timeout, file, FILE_BYTES_MAX, what)?;
    decode(what, &bytes)
}

/// Decodes a credential or certificate, which an editor or PowerShell may have saved with a byte-order mark.
pub fn decode(what: &str, bytes: &[u8]) -> Result<Zeroizing<String>, Failure> {
    types::decode_text(bytes)
        .map(Zeroizing::new)
        .map_err(|error| Failure::usage(format!("the {what} is not text: {error}")))
}

/// Reads an operator token from stdin or a hidden prompt, and trims whitespace. With `from_stdin`, reads stdin even if
/// it is a terminal.
pub fn read_token(from_stdin: bool, prompt: &str, timeout: Duration) -> Result<Zeroizing<String>, Failure> {
    let source = from_stdin.then_some(Path::new("-"));
    let bytes = check_length(
        read_or_prompt(source, prompt, timeout)?,
        "no token was given: pipe it in, as in `cinnabar … < FILE`",
    )?;
    check_token(&bytes)
}

/// Asks for an operator token in a terminal. Returns `None` if the user enters nothing.
pub fn prompt_for_optional_token(prompt: &str, timeout: Duration) -> Result<Option<Zeroizing<String>>, Failure> {
    let token = check_token(&read_or_prompt(None, prompt, timeout)?)?;
    Ok(if token.is_empty() { None } else { Some(token) })
}

fn check_token(bytes: &[u8]) -> Result<Zeroizing<String>, Failure> {
    let text = Zeroizing::new(decode("token", bytes)?.trim().to_owned());

    // Reject other kinds of credential, such as a recovery key, so that they are never saved or sent to a server.
    match OTHER_KEYS.iter().find(|(start, _)| text.starts_with(start)) {
        Some((_, what)) => Err(Failure::usage(format!(
            "this is {what}, but this command needs an operator token, which begins with {}",
            prefixes::OPERATOR_TOKEN
        ))),
        None => Ok(text),
    }
}

/// Reads a JWT from a file, a pipe or a hidden prompt.
pub fn read_signed_token(file: Option<&Path>, timeout: Duration) -> Result<String, Failure> {
    check_signed_token(&read(file, "JWT", timeout)?)
}

/// Checks that the input looks like a JWT, so that another secret passed by mistake is not sent to a server.
pub(crate) fn check_signed_token(bytes: &[u8]) -> Result<String, Failure> {
    let text = decode("JWT", bytes)?;
    if !text.trim().starts_with(prefixes::SIGNED_TOKEN) {
        let message = format!("this is not a JWT: expected a token that begins with {}", prefixes::SIGNED_TOKEN);
        return Err(Failure::usage(message));
    }
    Ok(text.trim().to_owned())
}

/// Credentials that users may confuse with an operator token.
const OTHER_KEYS: [(&str, &str); 3] = [
    (prefixes::RECOVERY_KEY, "a recovery key"),
    (prefixes::CONSUMER_TOKEN, "a consumer token"),
    (prefixes::JOIN_TOKEN, "a join token"),
];

fn read_or_prompt(file: Option<&Path>, prompt: &str, timeout: Duration) -> Result<Zeroizing<Vec<u8>>, Failure> {
    if file.is_none() && io::stdin().is_terminal() {
        return read_hidden_line(prompt);
    }
    read_with_timeout(timeout, file.unwrap_or(Path::new("-")), READ_BYTES_MAX, prompt)
}

/// Linux silently drops the rest of a longer line that is typed or pasted.
const TERMINAL_LINE_BYTES: usize = 4095;
/// How long to wait for input before printing what the command is waiting for.
const NOTICE_DELAY: Duration = Duration::from_secs(1);

/// Reads a file, or stdin for `-`. Stdin or a named pipe may stay open without any input, as under some CI runners, so
/// the read runs in a thread that is abandoned on timeout.
fn read_with_timeout(
    timeout: Duration,
    path: &Path,
    bytes_max: usize,
    what: &str,
) -> Result<Zeroizing<Vec<u8>>, Failure> {
    let source = path.to_owned();
    let shown = if path == Path::new("-") { "stdin".to_owned() } else { path.display().to_string() };
    let (sender, receiver) = sync_channel(1);
    std::thread::spawn(move || sender.send(read_path(&source, bytes_max)));

    let notice_delay = NOTICE_DELAY.min(timeout);
    let mut read = receiver.recv_timeout(notice_delay);
    if matches!(read, Err(RecvTimeoutError::Timeout)) && timeout > notice_delay {
        let _ = writeln!(io::stderr(), "waiting for the {what} from {shown} (until end of input)");
        read = receiver.recv_timeout(timeout - notice_delay);
    }

    if read.is_err() && path == Path::new("-") {
        // An unfinished line would go to the shell. This fails if stdin is no terminal.
        let _ = tcflush(io::stdin(), QueueSelector::IFlush);
    }

    match read {
        Ok(read) => read.map_err(|error| explain_unreadable(&format!("the {what}"), path, &error)),
        Err(_) => Err(Failure::deadline(format!(
            "{shown} was still open after {}, so nothing was done: pipe the {what} in, or increase --timeout",
            humantime::format_duration(timeout)
        ))),
    }
}

fn read_path(path: &Path, bytes_max: usize) -> io::Result<Zeroizing<Vec<u8>>> {
    if path == Path::new("-") {
        read_source(io::stdin().lock(), bytes_max)
    } else {
        read_source(fs::File::open(path)?, bytes_max)
    }
}

fn read_source(mut source: impl Read + IsTerminal, bytes_max: usize) -> io::Result<Zeroizing<Vec<u8>>> {
    // The buffer has its final size from the start, because a growing one would leave copies of the value in memory.
    let mut bytes = Zeroizing::new(Vec::with_capacity(bytes_max));
    source.by_ref().take(bytes_max as u64).read_to_end(&mut bytes)?;
    if !source.is_terminal() {
        return Ok(bytes);
    }

    if bytes.len() == bytes_max {
        discard_pending_input();
    }
    if bytes.split(|byte| *byte == b'\n').any(|line| line.len() == TERMINAL_LINE_BYTES) {
        return Err(io::Error::other("the terminal cut off a long line: use a file or a pipe"));
    }
    Ok(bytes)
}

/// Describes content that is hard to see and almost never intended, such as a byte-order mark. It would make services
/// reject a token that looks correct. Returns `None` for binary values.
pub fn find_hidden_part(value: &[u8]) -> Option<String> {
    let Ok(text) = std::str::from_utf8(value) else {
        // Only UTF-16 with a byte-order mark decodes here. Anything else is binary.
        let advice = "the value is UTF-16 text, which most services cannot read. Save the file as UTF-8";
        return types::decode_text(value).ok().map(|_| advice.to_owned());
    };

    if let Some(warning) = locked::describe_mask(value) {
        return Some(warning);
    }

    let hidden = |(_, c): &(usize, char)| !is_visible(*c) && !matches!(c, '\t' | '\r' | '\n');
    // Treat a value with many invisible characters as a binary key that happens to be valid text.
    if text.chars().enumerate().filter(hidden).count() * 4 > text.chars().count() {
        return None;
    }
    if let Some((at, character)) = text.chars().enumerate().find(hidden) {
        return Some(describe_invisible(at, character));
    }

    if text.contains("-----BEGIN ") && text.contains('\r') {
        return Some(
            "the key has Windows line breaks, which some programs reject. Save the file with Unix line breaks"
                .to_owned(),
        );
    }
    if text.starts_with(CURLY_QUOTES) && text.trim_end().ends_with(CURLY_QUOTES) {
        return Some("the value is enclosed in typographic quotes. Remove them".to_owned());
    }
    None
}

/// Checks the length of a value. `empty` is the message for a value without any bytes.
fn check_length(value: Zeroizing<Vec<u8>>, empty: &str) -> Result<Zeroizing<Vec<u8>>, Failure> {
    if value.is_empty() {
        return Err(Failure::usage(empty));
    }
    if value.len() > types::VALUE_BYTES_MAX {
        return Err(Failure::usage(format!(
            "the value is longer than the hard limit of {} bytes",
            types::VALUE_BYTES_MAX
        )));
    }
    Ok(value)
}

/// The size limit of an import file. It equals the size limit of one write to the cluster.
const FILE_BYTES_MAX: usize = 8 << 20;

/// Reads a whole file of secrets, or stdin for `-`.
///
/// # Errors
/// [`Failure`] with exit code 2 if the file cannot be read or is larger than 8 MiB, and 7 on timeout.
pub fn read_file(path: &Path, timeout: Duration) -> Result<Zeroizing<Vec<u8>>, Failure> {
    read_whole_file("secrets", path, timeout)
}

/// Like [`read_file`], for a file that messages call `what`.
pub fn read_whole_file(what: &str, path: &Path, timeout: Duration) -> Result<Zeroizing<Vec<u8>>, Failure> {
    let bytes = read_with_timeout(timeout, path, FILE_BYTES_MAX + 1, what)?;
    if bytes.len() > FILE_BYTES_MAX {
        return Err(Failure::usage(format!("the file is larger than the limit of {} MiB", FILE_BYTES_MAX >> 20)));
    }
    Ok(bytes)
}

/// Whether the value is text. Only text has its trailing line break removed, because the last byte of a binary key may
/// happen to be `\n`.
fn is_text(value: &[u8]) -> bool {
    std::str::from_utf8(value)
        .is_ok_and(|text| !text.contains(|c: char| c.is_control() && !matches!(c, '\t' | '\r' | '\n')))
}

/// Returns whether the value is a single line that ends in a line break.
fn is_one_line(value: &[u8]) -> bool {
    value.len() > b"\r\n".len() && value.iter().position(|byte| *byte == b'\n') == Some(value.len() - 1)
}

/// Removes the line break at the end. Returns whether there was one.
fn strip_line_break(value: &mut Vec<u8>) -> bool {
    let length = value.strip_suffix(b"\n").map(|line| line.strip_suffix(b"\r").unwrap_or(line).len());
    value.truncate(length.unwrap_or(value.len()));
    length.is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(60);

    #[test]
    fn read_from_idle_pipe_times_out() {
        let dir = tempfile::tempdir().unwrap();
        let pipe = dir.path().join("pipe");
        assert!(std::process::Command::new("mkfifo").arg(&pipe).status().unwrap().success());

        let failure = read(Some(&pipe), "value", Duration::from_millis(50)).unwrap_err();
        assert!(failure.code() == 7 && failure.to_string().contains("still open after 50ms"), "{failure}");
    }

    #[test]
    fn hidden_characters_and_wrong_encodings_are_detected() {
        for (value, part) in [
            ("\u{feff}tok-123".as_bytes(), "character 1 of the value is invisible: \\u{feff}"),
            ("tok\u{200b}".as_bytes(), "character 4 of the value is invisible: \\u{200b}"),
            (b"\xff\xfet\0o\0", "UTF-16"),
            (b"tok\x1b[0m-123", "character 4 of the value is invisible: \\u{1b}"),
            ("tok-123\u{85}".as_bytes(), "character 8"),
            (b"-----BEGIN KEY-----\r\nabc\r\n-----END KEY-----\r\n", "Windows line breaks"),
            ("\u{201c}tok\u{201d}".as_bytes(), "typographic quotes"),
        ] {
            assert!(find_hidden_part(value).unwrap().contains(part), "{:?}", find_hidden_part(value));
        }

        for value in ["tok-123".as_bytes(), b"a\tb\r\n", "\u{e4} \u{20ac}".as_bytes(), b"\x01\x02\xff", b"\xff\xfe\x01"]
        {
            assert_eq!(find_hidden_part(value), None, "{value:?}");
        }
    }

    #[test]
    fn token_saved_on_windows_reads_like_a_clean_one() {
        let saved = "\u{feff}cbo_token\r\n";
        let utf16: Vec<u8> = saved.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [saved.as_bytes(), &utf16] {
            assert_eq!(check_token(bytes).unwrap().as_str(), "cbo_token");
        }
        assert!(check_token(&utf16[2..]).unwrap_err().to_string().contains("UTF-16"));
    }

    #[test]
    fn value_from_a_file_is_taken_byte_for_byte() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("v");

        for content in [&b"s3cret\n"[..], b"\n", b"\r\n", b"\x01\x02\xff\n", b"\0", b"a\r\nb\r\n"] {
            fs::write(&path, content).unwrap();
            for raw in [false, true] {
                let warned = std::cell::Cell::new(false);
                assert_eq!(
                    read_secret(Some(&path), raw, "value", TIMEOUT, |_| warned.set(true)).unwrap().as_slice(),
                    content
                );
                assert_eq!(warned.get(), !raw && content == b"s3cret\n", "a one-line password gets a warning");
            }
        }
    }

    #[test]
    fn trailing_line_break_is_stripped_only_from_text() {
        let shortened = |value: &[u8]| {
            let mut value = value.to_vec();
            is_text(&value) && strip_line_break(&mut value)
        };

        for text in [&b"s3cret\n"[..], b"s3cret\r\n", b"two\nlines\n", "\u{e4}\n".as_bytes(), b"\n"] {
            assert!(shortened(text), "{text:?}");
        }
        for other in [&b"s3cret"[..], b"\x01\x02\xff\n", b"\x01\x02\n", b"key\0\n", b"\x7f\n", b""] {
            assert!(!shortened(other), "{other:?}");
        }

        let mut value = b"a\n\r\n".to_vec();
        strip_line_break(&mut value);
        assert_eq!(value, b"a\n", "only one line break is stripped");
    }

    #[test]
    fn empty_or_oversized_value_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("v");
        fs::write(&path, "").unwrap();
        assert!(read(Some(&path), "value", TIMEOUT).unwrap_err().to_string().contains("empty"));

        fs::write(&path, vec![b'x'; types::VALUE_BYTES_MAX]).unwrap();
        assert_eq!(read(Some(&path), "value", TIMEOUT).unwrap().len(), types::VALUE_BYTES_MAX);

        for more in ["x", "\n", "\r\nxyz"] {
            fs::write(&path, format!("{}{more}", "x".repeat(types::VALUE_BYTES_MAX))).unwrap();
            assert!(read(Some(&path), "value", TIMEOUT).unwrap_err().to_string().contains("longer than"), "{more:?}");
        }
    }
}
