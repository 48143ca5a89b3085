//! Durations in messages for people.

use std::time::Duration;

/// Formats a duration in its largest useful unit, rounded down: `700 ms`, `45 s`, `90 min`, `30 h` or `8 days`.
pub fn roughly(duration: Duration) -> String {
    let seconds = duration.as_secs();
    match seconds {
        0..2 => format!("{} ms", duration.as_millis()),
        2..120 => format!("{seconds} s"),
        120..7200 => format!("{} min", seconds / 60),
        7200..172_800 => format!("{} h", seconds / 3600),
        _ => format!("{} days", seconds / 86_400),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_shown_in_a_readable_unit() {
        for (millis, text) in [
            (0, "0 ms"),
            (1999, "1999 ms"),
            (45_900, "45 s"),
            (5_400_000, "90 min"),
            (108_000_000, "30 h"),
            (691_262_953, "8 days"),
        ] {
            assert_eq!(roughly(Duration::from_millis(millis)), text);
        }
    }
}
