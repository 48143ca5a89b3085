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

/// Formats a duration in the largest unit that loses nothing: `1500 ms`, `90 min`, `24 h` or `30 days`.
pub fn exactly(millis: u64) -> String {
    let units = [(86_400_000, "days"), (3_600_000, "h"), (60_000, "min"), (1000, "s")];
    match units.into_iter().find(|(size, _)| millis.is_multiple_of(*size) && millis > *size) {
        Some((size, unit)) => format!("{} {unit}", millis / size),
        None if millis.is_multiple_of(1000) => format!("{} s", millis / 1000),
        None => format!("{millis} ms"),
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

    #[test]
    fn exact_duration_is_never_rounded() {
        let texts = [0, 1000, 1500, 5_400_000, 86_400_000, 2_592_000_000, 2_592_001_000].map(exactly);
        assert_eq!(texts, ["0 s", "1 s", "1500 ms", "90 min", "24 h", "30 days", "2592001 s"]);
    }
}
