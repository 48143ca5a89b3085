//! Shows moments as RFC 3339 writes them, in UTC.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Returns a moment in milliseconds since 1970 as a date with seconds, such as `2026-12-22T06:20:36Z`.
pub fn date(millis: u64) -> String {
    humantime::format_rfc3339_seconds(to_system_time(millis)).to_string()
}

/// Like [`date`], but with milliseconds.
pub fn date_in_millis(millis: u64) -> String {
    humantime::format_rfc3339_millis(to_system_time(millis)).to_string()
}

/// RFC 3339 ends with the year 9999, and the library panics behind it. So a later moment is shown as the last one.
fn to_system_time(millis: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_millis(millis.min(253_402_300_799_999))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn moment_behind_the_year_9999_is_shown_as_the_last_one() {
        assert_eq!((date(0), date_in_millis(1_005)), ("1970-01-01T00:00:00Z".to_owned(), "1970-01-01T00:00:01.005Z".to_owned()));
        assert_eq!((date(u64::MAX), date_in_millis(u64::MAX)), ("9999-12-31T23:59:59Z".to_owned(), "9999-12-31T23:59:59.999Z".to_owned()));
    }
}
