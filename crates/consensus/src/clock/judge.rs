//! Judges this node's clock by those of the voters, and derives the stamp. This module is pure: readings go in, a
//! verdict and a stamp come out.
//!
//! A clock is held as its *offset*: how far the wall clock is ahead of this node's monotonic time. So a reading of
//! another clock stays right while time passes, and a step of the own clock shows at once, without another call.

use std::time::Duration;

use types::{UnixMillis, to_millis};

/// Two clocks agree if they differ by at most this, plus half of the round trip of a reading. `feed` has the same limit
/// for the ticks that a voter signs.
pub(crate) const TOLERANCE: Duration = Duration::from_secs(1);
/// When log time is ahead of the quorum, it runs this many times more slowly until they meet. It never stands still, so
/// that a grace period always ends. They still meet nearly as soon as if it stood still.
const SLOW: u32 = 10;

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
    /// The reading may be off by this much in either direction. It is half of the time from question to answer.
    pub(crate) unsure: Duration,
}

impl Reading {
    /// Takes a wall clock that was read at some moment between two monotonic times of this node.
    pub(crate) fn between(wall: UnixMillis, asked: Duration, answered: Duration) -> Self {
        let unsure = answered.saturating_sub(asked) / 2;
        Self { offset: offset(wall, asked + unsure), unsure }
    }

    pub(crate) fn agrees_with(&self, other: Offset, unsure: Duration) -> bool {
        self.offset.abs_diff(other) <= to_millis(TOLERANCE + self.unsure + unsure)
    }
}

/// The verdict on this node's clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// It agrees with a quorum, which includes this node if it votes.
    Agrees,
    /// A quorum agrees on this offset, without this node's clock.
    Differs { quorum: Offset },
    /// Enough clocks are known for a quorum, but no quorum agrees.
    Split,
    /// The clocks of too few voters are known.
    Unknown,
}

/// Judges this node's clock. `votes` tells whether this node is a voter. `others` has an entry for each other voter,
/// which is none if its clock could not be read lately.
pub(crate) fn judge_clock(own: Offset, votes: bool, others: &[Option<Reading>]) -> Verdict {
    let voters = others.len() + usize::from(votes);
    let quorum_size = voters / 2 + 1;
    let known = others.iter().flatten();
    let agreeing =
        known.clone().filter(|reading| reading.agrees_with(own, Duration::ZERO)).count() + usize::from(votes);
    if voters > 0 && agreeing >= quorum_size {
        return Verdict::Agrees;
    }
    if voters == 0 || known.clone().count() + usize::from(votes) < quorum_size {
        return Verdict::Unknown;
    }
    let mut known: Vec<Reading> = known.copied().collect();
    known.sort_unstable_by_key(|reading| reading.offset);
    // For each clock, collect it and all later ones that agree with it. The largest of these groups counts.
    let group = |(nth, first): (usize, &Reading)| {
        let later = known[nth..].iter().filter(|reading| reading.agrees_with(first.offset, first.unsure));
        later.map(|reading| reading.offset).collect::<Vec<_>>()
    };
    let largest = known.iter().enumerate().map(group).max_by_key(Vec::len).filter(|group| group.len() >= quorum_size);
    match largest {
        Some(group) => Verdict::Differs { quorum: group[(group.len() - 1) / 2] },
        None => Verdict::Split,
    }
}

/// Returns the middle of all known clocks, including this node's own.
pub(crate) fn median_offset(own: Offset, others: &[Option<Reading>]) -> Offset {
    let mut known: Vec<Offset> = others.iter().flatten().map(|reading| reading.offset).chain([own]).collect();
    known.sort_unstable();
    known[(known.len() - 1) / 2]
}

/// The stamps that this node gives. They go back only with a reset of log time. If they are ahead of the trusted
/// clocks, they slow down until the clocks catch up.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Stamps {
    /// The last stamp that was given here or seen in the log.
    last: UnixMillis,
    /// The monotonic time to which `last` belongs.
    at: Duration,
    /// How often log time had been reset when `last` was determined.
    pub(crate) resets: u16,
}

impl Stamps {
    /// Starts over at log time after an operator has moved it back. A time that was read before that is ignored.
    pub(crate) fn follow_log(&mut self, (resets, log_time): (u16, UnixMillis), now: Duration) {
        if resets > self.resets {
            *self = Self { last: log_time, at: now, resets };
        } else if resets == self.resets {
            self.note_log_time(log_time, now);
        }
    }

    /// Notes log time. Call this about once a second, so that the time since then is counted from there.
    fn note_log_time(&mut self, log_time: UnixMillis, now: Duration) {
        if log_time > self.last {
            (self.last, self.at) = (log_time, now);
        }
    }

    /// Returns true until the first log time is known.
    pub(crate) fn is_empty(&self) -> bool {
        self.last == UnixMillis::new(0)
    }

    /// Returns the stamp of this moment. `agreed` is the time that a quorum agrees on, if one does.
    pub(crate) fn next(&mut self, agreed: Option<UnixMillis>, now: Duration) -> UnixMillis {
        let elapsed = now.saturating_sub(self.at);
        match agreed {
            Some(time) if time >= self.last => (self.last, self.at) = (time, now),
            Some(_) => self.advance(elapsed / SLOW, SLOW),
            None => self.advance(elapsed, 1),
        }
        self.last
    }

    /// Advances by whole milliseconds. The rest counts the next time.
    fn advance(&mut self, by: Duration, slower: u32) {
        let whole = Duration::from_millis(to_millis(by));
        self.last = self.last.plus(whole);
        self.at += whole * slower;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Offset = 3_600_000;
    const YEAR: Offset = 365 * 24 * HOUR;

    fn read(offset: Offset) -> Option<Reading> {
        Some(Reading { offset, unsure: Duration::from_millis(5) })
    }

    #[test]
    fn own_clock_is_judged_by_a_quorum_of_the_voters() {
        let differs = |quorum| Verdict::Differs { quorum };
        for (situation, own, votes, others, verdict) in [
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
            assert_eq!(judge_clock(own, votes, &others), verdict, "{situation}");
        }
    }

    #[test]
    fn slow_answer_leaves_more_room() {
        let slow = Reading::between(UnixMillis::new(10_000), Duration::from_secs(1), Duration::from_secs(3));
        assert_eq!(slow, Reading { offset: 8_000, unsure: Duration::from_secs(1) });
        assert_eq!(judge_clock(10_000, true, &[Some(slow), None]), Verdict::Agrees);
        assert_eq!(judge_clock(10_001, true, &[Some(slow), None]), Verdict::Split);
    }

    #[test]
    fn offsets_survive_absurd_clocks() {
        let far = offset(UnixMillis::new(u64::MAX), Duration::ZERO);
        assert_eq!(wall_time(far, Duration::from_secs(1)), UnixMillis::new(i64::MAX as u64));
        assert_eq!(wall_time(-5, Duration::ZERO), UnixMillis::new(0));
        assert_eq!(judge_clock(far, true, &[read(-1), read(0)]), Verdict::Differs { quorum: -1 });
    }

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn time(seconds: u64) -> UnixMillis {
        UnixMillis::new(seconds * 1_000)
    }

    #[test]
    fn stamp_is_the_agreed_time() {
        let mut stamps = Stamps::default();
        assert!(stamps.is_empty());
        assert_eq!(stamps.next(Some(time(1_000)), at(1)), time(1_000));
        // The machine slept for a week, and monotonic time stood still.
        assert_eq!(stamps.next(Some(time(605_800)), at(1)), time(605_800));
    }

    #[test]
    fn stamp_without_an_agreed_time_goes_on_from_the_log() {
        let mut stamps = Stamps::default();
        stamps.note_log_time(time(1_000), at(10));
        stamps.note_log_time(time(900), at(11));
        assert_eq!(stamps.next(None, at(15)), time(1_005));
        stamps.note_log_time(time(1_100), at(20));
        assert_eq!(stamps.next(None, at(21)), time(1_101));
    }

    #[test]
    fn stamp_ahead_of_the_agreed_time_slows_down_until_they_meet() {
        let mut stamps = Stamps::default();
        stamps.note_log_time(time(1_090), at(0));
        assert_eq!(stamps.next(Some(time(1_010)), at(10)), time(1_091));
        assert_eq!(stamps.next(Some(time(1_090)), at(90)), time(1_099));
        assert_eq!(stamps.next(Some(time(1_101)), at(101)), time(1_101));
    }

    #[test]
    fn stamps_in_quick_succession_lose_no_time() {
        for agreed in [None, Some(time(0))] {
            let mut stamps = Stamps::default();
            stamps.note_log_time(time(1_000), at(0));
            let last = (1..=100_000).map(|step| stamps.next(agreed, Duration::from_micros(100) * step)).last();
            let gone = if agreed.is_some() { 1 } else { 10 };
            assert_eq!(last, Some(time(1_000 + gone)));
        }
    }
}
