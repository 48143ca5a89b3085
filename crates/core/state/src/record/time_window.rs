//! A weekly time window in UTC, such as `Mon-Fri 22:00-02:00`. A window that passes midnight belongs to the day on which
//! it opens.

use std::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};
use types::UnixMillis;

const DAYS: [&str; 7] = ["Mon", "Tue", "Wed", "Thu", "Fri", "Sat", "Sun"];
const EVERY_DAY: u8 = 0x7f;
/// The index in [`DAYS`] of 1 January 1970.
const FIRST_DAY: u64 = 3;
const DAY_MINUTES: u16 = 24 * 60;
const MINUTE_MS: u64 = 60_000;
const DAY_MS: u64 = DAY_MINUTES as u64 * MINUTE_MS;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimeWindow {
    /// One bit for each of [`DAYS`].
    days: u8,
    /// In minutes after midnight.
    opens: u16,
    minutes: u16,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("must be a time of day in UTC, such as `02:00-04:00` or `Mon-Thu,Sat 22:00-01:00`")]
pub struct InvalidWindow;

impl TimeWindow {
    /// Returns `from` if the window is open then, and otherwise the time at which it next opens.
    pub fn next_open(self, from: UnixMillis) -> UnixMillis {
        let today = from.get() / DAY_MS;
        for day in today.saturating_sub(1)..=today + 7 {
            let opens = day.saturating_mul(DAY_MS).saturating_add(u64::from(self.opens) * MINUTE_MS);
            let closes = opens.saturating_add(u64::from(self.minutes) * MINUTE_MS);
            if self.has_day((day + FIRST_DAY) % 7) && from.get() < closes {
                return from.max(UnixMillis::new(opens));
            }
        }
        from
    }

    fn has_day(self, index: u64) -> bool {
        self.days & (1 << index) != 0
    }
}

impl FromStr for TimeWindow {
    type Err = InvalidWindow;

    fn from_str(text: &str) -> Result<Self, InvalidWindow> {
        let (days, times) = match text.trim().rsplit_once(' ') {
            Some((days, times)) => (parse_days(days)?, times),
            None => (EVERY_DAY, text.trim()),
        };

        let (opens, closes) = times.split_once('-').ok_or(InvalidWindow)?;
        let opens = parse_time(opens)?;
        let closes = parse_time(closes)?;
        if opens == closes || opens == DAY_MINUTES {
            return Err(InvalidWindow);
        }

        let minutes = if closes > opens { closes - opens } else { closes + DAY_MINUTES - opens };
        Ok(Self { days, opens, minutes })
    }
}

fn parse_days(text: &str) -> Result<u8, InvalidWindow> {
    let find_day = |name: &str| DAYS.iter().position(|day| day.eq_ignore_ascii_case(name.trim())).ok_or(InvalidWindow);

    let mut days = 0;
    for range in text.split(',') {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        let first = find_day(first)?;
        let later_days = (find_day(last)? + 7 - first) % 7;
        for day in first..=first + later_days {
            days |= 1 << (day % 7);
        }
    }
    Ok(days)
}

/// Parses `HH:MM`, up to `24:00`, into minutes after midnight.
fn parse_time(text: &str) -> Result<u16, InvalidWindow> {
    let (hour, minute) = text.split_once(':').ok_or(InvalidWindow)?;
    match (hour.parse::<u16>(), minute.parse::<u16>()) {
        (Ok(hour @ 0..24), Ok(minute @ 0..60)) => Ok(hour * 60 + minute),
        (Ok(24), Ok(0)) => Ok(DAY_MINUTES),
        _ => Err(InvalidWindow),
    }
}

impl fmt::Display for TimeWindow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.days != EVERY_DAY {
            let days: Vec<_> = (0..).zip(DAYS).filter(|(index, _)| self.has_day(*index)).map(|(_, day)| day).collect();
            write!(f, "{} ", days.join(","))?;
        }

        let mut closes = self.opens + self.minutes;
        if closes > DAY_MINUTES {
            closes -= DAY_MINUTES;
        }
        write!(f, "{:02}:{:02}-{:02}:{:02}", self.opens / 60, self.opens % 60, closes / 60, closes % 60)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A time in the week that began on Monday, 5 January 1970.
    fn at(day: u64, hour: u64) -> UnixMillis {
        UnixMillis::new((4 + day) * DAY_MS + hour * 60 * MINUTE_MS)
    }

    #[test]
    fn window_opens_on_its_days_and_passes_midnight() {
        let window: TimeWindow = "Mon,Fri 22:00-02:00".parse().unwrap();
        for (from, open) in [
            (at(0, 21), at(0, 22)),
            (at(0, 23), at(0, 23)),
            (at(1, 1), at(1, 1)),
            (at(1, 2), at(4, 22)),
            (at(5, 3), at(7, 22)),
        ] {
            assert_eq!(window.next_open(from), open);
        }
    }

    #[test]
    fn window_is_shown_as_it_can_be_typed() {
        for (typed, shown) in [
            ("2:00-4:30", "02:00-04:30"),
            ("sat-MON 23:00-01:00", "Mon,Sat,Sun 23:00-01:00"),
            (" Tue, Thu 00:00-24:00 ", "Tue,Thu 00:00-24:00"),
        ] {
            let window: TimeWindow = typed.parse().unwrap();
            assert_eq!(window.to_string(), shown);
            assert_eq!(shown.parse(), Ok(window));
        }
    }

    #[test]
    fn malformed_window_is_rejected() {
        for text in ["", "Mon", "02:00", "02:00-02:00", "24:00-01:00", "02:60-03:00", "Mo 02:00-03:00", "2-4"] {
            assert_eq!(text.parse::<TimeWindow>(), Err(InvalidWindow), "{text}");
        }
    }
}
