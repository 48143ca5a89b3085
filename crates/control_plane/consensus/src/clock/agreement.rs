//! Pure functions that compare the local clock with the voters' clocks and derive the next command's timestamp.
//!
//! A clock is represented by its *offset*: how far it is ahead of this node's monotonic time. A reading of another
//! clock therefore stays valid as time passes, and a jump of the local clock is visible immediately, without an RPC.

use std::time::Duration;

use types::{UnixMillis, to_millis};

/// The largest difference at which two clocks still agree. Half the round-trip time of reading the remote clock is
/// allowed on top. The `feed` crate uses the same limit for the ticks that a voter signs.
pub(crate) const TOLERANCE: Duration = Duration::from_secs(1);
/// The factor by which log time slows down while it is ahead of the quorum's clocks. Log time never stops completely,
/// because grace periods must still expire.
const SLOWDOWN: u32 = 10;

/// The milliseconds by which a wall clock is ahead of this node's monotonic time.
pub(crate) type Offset = i64;

/// Returns the offset of a wall clock that was read at this monotonic time.
pub(crate) fn offset(wall: UnixMillis, monotonic: Duration) -> Offset {
    signed(wall.get()).saturating_sub(signed(to_millis(monotonic)))
}

/// Returns what a clock with this offset shows at this monotonic time.
pub(crate) fn wall_time(offset: Offset, monotonic: Duration) -> UnixMillis {
    UnixMillis::new(signed(to_millis(monotonic)).saturating_add(offset).max(0).unsigned_abs())
}

fn signed(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

/// Another voter's clock, as this node has read it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Reading {
    pub(crate) offset: Offset,
    /// The maximum error in either direction: half the round-trip time.
    pub(crate) uncertainty: Duration,
}

impl Reading {
    /// Creates a reading from a wall time that was sampled between two local monotonic times.
    pub(crate) fn between(wall: UnixMillis, sent_at: Duration, received_at: Duration) -> Self {
        let uncertainty = received_at.saturating_sub(sent_at) / 2;
        Self { offset: offset(wall, sent_at + uncertainty), uncertainty }
    }

    pub(crate) fn agrees_with(&self, other: Offset, uncertainty: Duration) -> bool {
        self.offset.abs_diff(other) <= to_millis(TOLERANCE + self.uncertainty + uncertainty)
    }
}

/// The result of comparing this node's clock with the voters' clocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// The local clock agrees with the clocks of a quorum. If this node is a voter, it counts towards that quorum.
    Agrees,
    /// A quorum of the other clocks agrees on the offset `quorum`, and the local clock differs from it.
    Differs { quorum: Offset },
    /// Enough clocks are known for a quorum, but no quorum agrees.
    Split,
    /// The clocks of too few voters are known.
    Unknown,
}

/// Compares the local clock with a quorum. `others` has an entry for each other voter, which is `None` if there is no
/// recent reading of its clock.
pub(crate) fn compare_clock(own: Offset, is_voter: bool, others: &[Option<Reading>]) -> Verdict {
    let voters = others.len() + usize::from(is_voter);
    let quorum_size = voters / 2 + 1;

    let known = others.iter().flatten();
    let agreeing =
        known.clone().filter(|reading| reading.agrees_with(own, Duration::ZERO)).count() + usize::from(is_voter);
    if voters > 0 && agreeing >= quorum_size {
        return Verdict::Agrees;
    }
    if voters == 0 || known.clone().count() + usize::from(is_voter) < quorum_size {
        return Verdict::Unknown;
    }

    let mut known: Vec<Reading> = known.copied().collect();
    known.sort_unstable_by_key(|reading| reading.offset);
    // Group each clock with all later ones that agree with it, and take the largest group.
    let group = |(nth, first): (usize, &Reading)| {
        let later = known[nth..].iter().filter(|reading| reading.agrees_with(first.offset, first.uncertainty));
        later.map(|reading| reading.offset).collect::<Vec<_>>()
    };
    let largest = known.iter().enumerate().map(group).max_by_key(Vec::len).filter(|group| group.len() >= quorum_size);
    match largest {
        Some(group) => Verdict::Differs { quorum: group[(group.len() - 1) / 2] },
        None => Verdict::Split,
    }
}

/// Returns the median of all known clocks, including the local one.
pub(crate) fn median_offset(own: Offset, others: &[Option<Reading>]) -> Offset {
    let mut known: Vec<Offset> = others.iter().flatten().map(|reading| reading.offset).chain([own]).collect();
    known.sort_unstable();
    known[(known.len() - 1) / 2]
}

/// The log time of a state, and how often an operator has reset it.
#[derive(Clone, Copy)]
pub(crate) struct LogTime {
    pub(crate) resets: u16,
    pub(crate) time: UnixMillis,
}

/// Issues the timestamps of this node's commands. They go backwards only when log time is reset. If they are ahead of
/// the trusted clocks, they slow down until the clocks catch up.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Stamps {
    /// The last stamp that was issued here or seen in the log.
    last: UnixMillis,
    /// The monotonic time at which `last` was the current timestamp.
    at: Duration,
    /// How often log time had been reset when `last` was determined.
    pub(crate) resets: u16,
}

impl Stamps {
    /// Updates the last timestamp from log time. After an operator resets log time, the timestamp can move backwards.
    /// Ignores `log` if it was read before the latest reset.
    pub(crate) fn follow_log(&mut self, log: LogTime, now: Duration) {
        if log.resets > self.resets {
            *self = Self { last: log.time, at: now, resets: log.resets };
        } else if log.resets == self.resets {
            self.observe_log_time(log.time, now);
        }
    }

    /// Advances the last timestamp to `log_time`, if that is later. Call this about once a second, so that elapsed time
    /// is measured from a recent log time.
    fn observe_log_time(&mut self, log_time: UnixMillis, now: Duration) {
        if log_time > self.last {
            self.last = log_time;
            self.at = now;
        }
    }

    /// Returns true until the first log time is known.
    pub(crate) fn is_empty(&self) -> bool {
        self.last == UnixMillis::new(0)
    }

    /// Returns the next stamp. `agreed` is the time that a quorum agrees on, if any.
    pub(crate) fn next(&mut self, agreed: Option<UnixMillis>, now: Duration) -> UnixMillis {
        let elapsed = now.saturating_sub(self.at);
        match agreed {
            Some(time) if time >= self.last => {
                self.last = time;
                self.at = now;
            }
            Some(_) => self.advance(elapsed / SLOWDOWN, SLOWDOWN),
            None => self.advance(elapsed, 1),
        }
        self.last
    }

    /// Advances by whole milliseconds, and carries the remainder over to the next call.
    fn advance(&mut self, by: Duration, slowdown: u32) {
        let whole = Duration::from_millis(to_millis(by));
        self.last = self.last.plus(whole);
        self.at += whole * slowdown;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Offset = 3_600_000;
    const YEAR: Offset = 365 * 24 * HOUR;

    fn read(offset: Offset) -> Option<Reading> {
        Some(Reading { offset, uncertainty: Duration::from_millis(5) })
    }

    #[test]
    fn local_clock_is_compared_with_quorum() {
        let differs = |quorum| Verdict::Differs { quorum };
        for (situation, own, is_voter, others, verdict) in [
            ("alone", YEAR, true, vec![], Verdict::Agrees),
            ("no member of anything yet", 0, false, vec![], Verdict::Unknown),
            ("three, all right", 0, true, vec![read(300), read(-400)], Verdict::Agrees),
            ("three, own ahead", HOUR, true, vec![read(0), read(100)], differs(0)),
            ("three, own behind", -HOUR, true, vec![read(0), read(100)], differs(0)),
            ("three, another a year ahead", 0, true, vec![read(YEAR), read(100)], Verdict::Agrees),
            ("three, another down", 0, true, vec![None, read(-100)], Verdict::Agrees),
            ("three, one down and one wrong", 0, true, vec![None, read(HOUR)], Verdict::Split),
            ("three, all different", 0, true, vec![read(-HOUR), read(HOUR)], Verdict::Split),
            ("three, nobody read", 0, true, vec![None, None], Verdict::Unknown),
            ("two, agreed", 0, true, vec![read(5)], Verdict::Agrees),
            ("two, apart", 0, true, vec![read(HOUR)], Verdict::Split),
            ("two, not read", 0, true, vec![None], Verdict::Unknown),
            ("at the bound", 1_005, true, vec![read(0), read(0)], Verdict::Agrees),
            ("over the bound", 1_006, true, vec![read(0), read(0)], differs(0)),
            (
                "five, own and another ahead alike",
                HOUR,
                true,
                vec![read(HOUR), read(0), read(10), read(20)],
                differs(10),
            ),
            ("five, two wrong", 0, true, vec![read(YEAR), read(-HOUR), read(10), read(20)], Verdict::Agrees),
            ("five, two down and own wrong", HOUR, true, vec![None, None, read(10), read(20)], Verdict::Split),
            (
                "five, three of four others agree",
                HOUR,
                true,
                vec![read(-YEAR), read(0), read(900), read(1_000)],
                differs(900),
            ),
            ("five, two known", 0, true, vec![None, None, None, read(20)], Verdict::Unknown),
            ("learner that agrees", 0, false, vec![read(0), read(10), read(HOUR)], Verdict::Agrees),
            ("learner with one voter of three", 0, false, vec![read(0), None, None], Verdict::Unknown),
            ("learner that is wrong", HOUR, false, vec![read(0)], differs(0)),
        ] {
            assert_eq!(compare_clock(own, is_voter, &others), verdict, "{situation}");
        }
    }

    #[test]
    fn slow_clock_response_widens_the_allowed_difference() {
        let slow = Reading::between(UnixMillis::new(10_000), Duration::from_secs(1), Duration::from_secs(3));
        assert_eq!(slow, Reading { offset: 8_000, uncertainty: Duration::from_secs(1) });
        assert_eq!(compare_clock(10_000, true, &[Some(slow), None]), Verdict::Agrees);
        assert_eq!(compare_clock(10_001, true, &[Some(slow), None]), Verdict::Split);
    }

    #[test]
    fn extreme_clock_offsets_saturate() {
        let far = offset(UnixMillis::new(u64::MAX), Duration::ZERO);
        assert_eq!(wall_time(far, Duration::from_secs(1)), UnixMillis::new(i64::MAX as u64));
        assert_eq!(wall_time(-5, Duration::ZERO), UnixMillis::new(0));
        assert_eq!(compare_clock(far, true, &[read(-1), read(0)]), Verdict::Differs { quorum: -1 });
    }

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn time(seconds: u64) -> UnixMillis {
        UnixMillis::new(seconds * 1_000)
    }

    #[test]
    fn timestamps_follow_the_clocks_of_the_quorum() {
        let mut stamps = Stamps::default();
        assert!(stamps.is_empty());
        assert_eq!(stamps.next(Some(time(1_000)), at(1)), time(1_000));
        // The machine slept for a week, and monotonic time stood still.
        assert_eq!(stamps.next(Some(time(605_800)), at(1)), time(605_800));
    }

    #[test]
    fn timestamps_continue_from_log_time_when_clocks_disagree() {
        let mut stamps = Stamps::default();
        stamps.observe_log_time(time(1_000), at(10));
        stamps.observe_log_time(time(900), at(11));
        assert_eq!(stamps.next(None, at(15)), time(1_005));
        stamps.observe_log_time(time(1_100), at(20));
        assert_eq!(stamps.next(None, at(21)), time(1_101));
    }

    #[test]
    fn timestamps_slow_down_while_ahead_of_quorum_clocks() {
        let mut stamps = Stamps::default();
        stamps.observe_log_time(time(1_090), at(0));
        assert_eq!(stamps.next(Some(time(1_010)), at(10)), time(1_091));
        assert_eq!(stamps.next(Some(time(1_090)), at(90)), time(1_099));
        assert_eq!(stamps.next(Some(time(1_101)), at(101)), time(1_101));
    }

    #[test]
    fn rapid_timestamps_lose_no_time_to_rounding() {
        for agreed in [None, Some(time(0))] {
            let mut stamps = Stamps::default();
            stamps.observe_log_time(time(1_000), at(0));

            let last = (1..=100_000).map(|step| stamps.next(agreed, Duration::from_micros(100) * step)).last();
            let elapsed = if agreed.is_some() { 1 } else { 10 };
            assert_eq!(last, Some(time(1_000 + elapsed)));
        }
    }
}
