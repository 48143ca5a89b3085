//! Parses times in common formats, and formats them as RFC 3339 in UTC. Every option and field that takes a time uses
//! [`parse_time`].

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use jiff::{
    SignedDuration, Timestamp, civil,
    fmt::{rfc2822, temporal::Pieces},
    tz::Offset,
};
use types::UnixMillis;

/// An invalid time. The message is meant to follow the name of the option or field. It omits the input, which may be a
/// secret value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TimeError {
    #[error("is not a time: use a format such as 2035-11-22, 2035-11-22T09:30:00Z or 2035-11-22 09:30+02:00")]
    Unreadable,
    #[error("is invalid: the month, day, time of day or offset is out of range")]
    Impossible,
}

impl From<jiff::Error> for TimeError {
    fn from(error: jiff::Error) -> Self {
        if error.is_range() { Self::Impossible } else { Self::Unreadable }
    }
}

/// Parses a date, with an optional time, in ISO 8601, RFC 3339 or RFC 2822 format. A time without an offset is in UTC,
/// so it means the same on every machine. Times before 1970 are clamped to the UNIX epoch, because no record is older.
pub fn parse_time(text: &str) -> Result<UnixMillis, TimeError> {
    let text = text.trim().to_ascii_uppercase();
    // Tell the formats apart by word count: only RFC 2822, such as `22 Nov 2035 09:30 GMT`, has five or more.
    let since_1970 = if text.split_whitespace().count() >= 5 { parse_rfc2822(&text)? } else { parse_iso8601(&text)? };
    Ok(UnixMillis::new(u64::try_from(since_1970.as_millis()).unwrap_or(0)))
}

fn parse_rfc2822(text: &str) -> Result<SignedDuration, TimeError> {
    // Reject other zone names, such as CEST, because jiff would treat an unknown name as UTC.
    let zone = text.split_whitespace().next_back().unwrap_or_default();
    if !zone.starts_with(['+', '-']) && !["GMT", "UT", "UTC"].contains(&zone) {
        return Err(TimeError::Unreadable);
    }

    Ok(rfc2822::DateTimeParser::new().parse_timestamp(text)?.duration_since(Timestamp::UNIX_EPOCH))
}

fn parse_iso8601(text: &str) -> Result<SignedDuration, TimeError> {
    // Also accept what Git, Ruby and others write: a space before the offset, or `UTC` instead of an offset.
    let text = normalise_fraction(text).replace(" +", "+").replace(" -", "-").replace(" UTC", "Z");
    let pieces = Pieces::parse(&text)?;

    let offset = match pieces.to_numeric_offset() {
        Some(offset) => offset.duration_since(Offset::UTC),
        // A zone name such as `[Europe/Berlin]` cannot be resolved without a time zone database.
        None if pieces.time_zone_annotation().is_some() => return Err(TimeError::Unreadable),
        None => SignedDuration::ZERO,
    };
    if offset.abs() >= SignedDuration::from_hours(24) {
        return Err(TimeError::Impossible);
    }

    // People write 9999-12-31 to mean "never". That date is outside the range of jiff's `Timestamp`, so calculate with
    // a civil date instead.
    let local = pieces.date().to_datetime(pieces.time().unwrap_or(civil::Time::midnight()));
    Ok(local.duration_since(civil::date(1970, 1, 1).at(0, 0, 0, 0)) - offset)
}

/// Pads or truncates fractional seconds to three digits. RFC 3339 allows any number, but jiff at most nine.
fn normalise_fraction(text: &str) -> String {
    let Some((seconds, fraction)) = text.split_once('.') else { return text.to_owned() };
    let rest = fraction.trim_start_matches(|c: char| c.is_ascii_digit());
    let digits = &fraction[..fraction.len() - rest.len()];
    format!("{seconds}.{digits:0<3.3}{rest}")
}

/// Formats milliseconds since the UNIX epoch to the second, such as `2026-12-22T06:20:36Z`.
pub fn date(millis: u64) -> String {
    humantime::format_rfc3339_seconds(to_system_time(millis)).to_string()
}

/// Like [`date`], but with milliseconds.
pub fn date_in_millis(millis: u64) -> String {
    humantime::format_rfc3339_millis(to_system_time(millis)).to_string()
}

/// Clamps to the end of the year 9999, the limit of RFC 3339, because humantime panics on later times.
fn to_system_time(millis: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_millis(millis.min(253_402_300_799_999))
}

#[cfg(test)]
mod tests {
    use super::*;

    // The time formats of common tools are tested through REST and the CLI, in `tests/tests/whole/process/times.rs`.
    #[test]
    fn parse_time_handles_boundary_values() {
        for (text, millis) in [
            ("1970-01-01", 0),
            ("1969-12-31", 0),
            ("0000-01-01", 0),
            ("1970-01-01T01:00:00+02:00", 0),
            ("1969-12-31T23:00:01-01:00", 1000),
            ("2024-02-29", 1_709_164_800_000),
            ("1999-12-31T23:59:60Z", 946_684_799_000),
            ("9999-12-31T23:59:59.999Z", 253_402_300_799_999),
            ("1970-01-01T00:00:00.25Z", 250),
            ("1970-01-01T00:00:00.123999999999999Z", 123),
            ("1970-01-01T00:00:01.Z", 1000),
            ("1970-01-01T01:00:01+01:00[Europe/Berlin]", 1000),
        ] {
            assert_eq!(parse_time(text), Ok(UnixMillis::new(millis)), "{text}");
        }
    }

    #[test]
    fn invalid_time_is_rejected_with_reason() {
        for text in [
            "",
            "2026",
            "2026-1-1",
            "22.11.2026",
            "11/22/2026",
            "2026-11-22T",
            "2026-11-22T09:30:00+1:00",
            "2026-11-22T09:30:00ZZ",
            "2026-11-22T-9:30:00Z",
            "2026-11-22T09:30[Europe/Berlin]",
            "2026-11-22 09:30:00 CET",
            "Sun, 22 Nov 2026 09:30:00 CET",
            "Mon, 22 Nov 2026 09:30:00 +0000",
            "２026-11-22",
            "tomorrow",
        ] {
            assert_eq!(parse_time(text), Err(TimeError::Unreadable), "{text}");
        }

        for text in [
            "2026-13-01",
            "2026-00-01",
            "2026-02-29",
            "2026-11-31",
            "2026-11-00",
            "2026-11-22T24:00:00Z",
            "2026-11-22T09:60:00Z",
            "2026-11-22T09:30:00+24:00",
            "30 Feb 2026 09:30:00 +0000",
        ] {
            assert_eq!(parse_time(text), Err(TimeError::Impossible), "{text}");
        }
    }

    #[test]
    fn formatting_clamps_to_year_9999() {
        assert_eq!(
            (date(0), date_in_millis(1_005)),
            ("1970-01-01T00:00:00Z".to_owned(), "1970-01-01T00:00:01.005Z".to_owned())
        );
        assert_eq!(
            (date(u64::MAX), date_in_millis(u64::MAX)),
            ("9999-12-31T23:59:59Z".to_owned(), "9999-12-31T23:59:59.999Z".to_owned())
        );
    }
}
