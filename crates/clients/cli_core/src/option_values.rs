//! Parses the values of options.

use std::time::Duration;

use rustix::process::Signal;

/// Parses a duration. The error never quotes the input, which may be a misplaced secret.
pub fn parse_duration(text: &str) -> Result<Duration, &'static str> {
    humantime::parse_duration(text)
        .map_err(|_| "invalid duration: expected a number and a unit, such as 500ms, 30s, 2m or 90d")
}

pub(crate) fn parse_fingerprint(text: &str) -> Result<types::Hash, &'static str> {
    text.trim().to_lowercase().parse().map_err(|_| "expected 64 hex digits, as in `cinnabar cluster ca show`")
}

/// Parses a number of bytes, with or without a unit.
pub(crate) fn parse_size(text: &str) -> Result<u64, &'static str> {
    let with_unit = || text.parse().ok().map(runtime::config::ByteSize::bytes);
    text.parse()
        .ok()
        .or_else(with_unit)
        .ok_or("invalid size: expected a whole number of B, KiB, MiB or GiB, such as 64MiB")
}

/// Parses a byte limit. A tiny one is a forgotten unit, or a 0 that was meant as "no limit", and would stop all growth.
pub(crate) fn parse_byte_limit(text: &str) -> Result<u64, &'static str> {
    match parse_size(text)? {
        ..65_536 => Err("the limit must be at least 64KiB: add a unit, such as MiB"),
        bytes => Ok(bytes),
    }
}

/// Parses a lifetime, which must be at least a millisecond. The API would read zero as "never expires".
pub(crate) fn parse_lifetime(text: &str) -> Result<Duration, &'static str> {
    let lifetime = parse_duration(text)?;
    if lifetime.as_millis() == 0 {
        return Err("a lifetime cannot be zero: omit the option for the default");
    }
    Ok(lifetime)
}

/// Parses a signal's name, with or without `SIG`, and returns its number.
pub(crate) fn parse_stop_signal(text: &str) -> Result<i32, &'static str> {
    let name = text.to_ascii_uppercase();
    let signal = match name.strip_prefix("SIG").unwrap_or(&name) {
        "TERM" => Signal::TERM,
        "INT" => Signal::INT,
        "QUIT" => Signal::QUIT,
        "HUP" => Signal::HUP,
        "USR1" => Signal::USR1,
        "USR2" => Signal::USR2,
        "WINCH" => Signal::WINCH,
        "KILL" => Signal::KILL,
        _ => return Err("expected TERM, INT, QUIT, HUP, USR1, USR2, WINCH or KILL"),
    };
    Ok(signal.as_raw())
}

/// Zero could mean both "at once" and "no deadline".
pub(crate) fn parse_stop_timeout(text: &str) -> Result<Duration, &'static str> {
    let timeout = parse_duration(text)?;
    if timeout.is_zero() || timeout > Duration::from_hours(365 * 24) {
        return Err("the deadline must be above zero and at most 365d: omit the option to wait without one");
    }
    Ok(timeout)
}
