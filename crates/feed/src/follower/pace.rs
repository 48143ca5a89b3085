//! Decides from when on a stream is in doubt. A stream in doubt is not dropped: the follower asks the other upstreams
//! (`failover.rs`).
//!
//! The control plane signs a time into each change set and checkpoint. The smallest difference between the monotonic
//! clock here and such a time, the *offset*, belongs to the quickest delivery so far. With it the follower knows how
//! old its newest signed time is, whatever the skew between the clocks. Silence, a steady delay and a trickle of old
//! checkpoints all make that age grow.
//!
//! Old data is excused while the stream catches up, sends a snapshot or a large change, or waits in a queue, and while
//! this edge is too slow itself. An upstream can cause most of these, so each excuse has a limit.

use std::time::Duration;

use types::{Position, UnixMillis, to_millis};

/// A healthy stream brings a checkpoint each second, so its age reaches a second all the time.
const DOUBT_MIN: Duration = Duration::from_millis(1250);
/// The doubt begins this long before the follower must have left. That leaves time for the probes.
const PROBING: Duration = Duration::from_millis(1500);
/// The control plane signs a checkpoint this often.
const TICK_MS: i64 = 1000;
/// A stream that is steadily a little late may get this much older before it is in doubt.
const LAG_TOLERATED: Duration = Duration::from_millis(500);
/// A queue, a snapshot, a long run of old changes and this edge's own slowness excuse a stream for this long.
const ALLOWANCE: Duration = Duration::from_secs(120);
/// A stream that delivers bulk data earns a second for this many bytes.
const BULK_BYTES: u64 = 64 << 10;
/// A long snapshot counts as silence if it is this many times slower than that.
const SLOWEST_FACTOR: u32 = 8;
/// This many bytes may count as progress before any of them are verified.
const UNVERIFIED_BYTES_MAX: u64 = wire::FEED_MESSAGE_BYTES_MAX as u64;
/// The offset is reviewed this often.
const REVIEW_INTERVAL: Duration = Duration::from_secs(60);
/// The clocks may drift apart by this much between two reviews.
const DRIFT_MS: i64 = 30;

/// Relates signed times to the monotonic clock. It outlives the streams.
#[derive(Debug)]
pub(super) struct Offset {
    least_ms: i64,
    /// This much lag is normal until the next review, because no other upstream has less.
    slack_ms: i64,
    reviewed: Duration,
}

impl Offset {
    /// Begins with the wall clock, so that an upstream which is late from the start is in doubt too. A wrong clock
    /// costs only probes.
    pub(super) fn new(now: Duration, wall: UnixMillis) -> Self {
        Self { least_ms: difference_ms(now, wall), slack_ms: 0, reviewed: now }
    }

    pub(super) fn review_if_due(&mut self, now: Duration, wall: impl FnOnce() -> UnixMillis) {
        if now >= self.reviewed + REVIEW_INTERVAL {
            *self =
                Self { least_ms: difference_ms(now, wall()).min(self.least_ms + DRIFT_MS), slack_ms: 0, reviewed: now };
        }
    }

    /// Returns the monotonic time at which the signed `time` is `age` old.
    fn when_aged(&self, time: UnixMillis, age: Duration) -> Duration {
        let signed = i64::try_from(time.get()).unwrap_or(i64::MAX);
        let arrival = signed.saturating_add(self.least_ms).saturating_add(self.slack_ms);
        Duration::from_millis(u64::try_from(arrival.saturating_add_unsigned(to_millis(age))).unwrap_or(0))
    }
}

fn difference_ms(now: Duration, time: UnixMillis) -> i64 {
    0_i64.saturating_add_unsigned(to_millis(now)).saturating_sub_unsigned(time.get())
}

/// The follower's state after the core has handled some messages.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Progress {
    /// The newest time that the control plane has signed for the held state.
    pub(super) signed: UnixMillis,
    pub(super) checkpoint: Option<UnixMillis>,
    pub(super) position: Option<Position>,
    /// The number of proven chunks of an unfinished snapshot.
    pub(super) chunks: u32,
}

/// The progress of one stream.
#[derive(Debug)]
pub(super) struct Pace {
    /// The stream is in doubt at this age.
    doubt: Duration,
    /// A factor for the excuses. It grows if every upstream seems too slow, since the cause is then here.
    lenience: u32,
    best: Progress,
    /// The newest signed time came at this time.
    came: Option<Duration>,
    /// The last arrival that had clearly gained on the clock: its difference to the clock, and when it came.
    gained: Option<(i64, Duration)>,
    excused_until: Duration,
    allowed_until: Duration,
    /// The time of the last sign of life.
    pub(super) heard: Duration,
    /// True once the stream has brought something new.
    pub(super) was_fresh: bool,
    /// True once the stream has brought something that was not old.
    pub(super) was_current: bool,
    began_empty: bool,
    has_checkpoint: bool,
    /// The bytes that have arrived since the stream last brought something new.
    unverified_bytes: u64,
}

impl Pace {
    /// Begins a stream that must be left within `patience` if it falls behind.
    pub(super) fn new(held: Progress, patience: Duration, lenience: u32, now: Duration) -> Self {
        let doubt = patience.saturating_sub(PROBING).max(DOUBT_MIN);
        Self {
            doubt,
            lenience,
            best: Progress { chunks: 0, ..held },
            came: None,
            gained: None,
            excused_until: now + doubt,
            allowed_until: now + ALLOWANCE * lenience,
            heard: now,
            was_fresh: false,
            was_current: false,
            began_empty: held.position.is_none(),
            has_checkpoint: false,
            unverified_bytes: 0,
        }
    }

    /// Returns the time from which the stream is in doubt, if nothing more comes.
    pub(super) fn doubt_at(&self, offset: &Offset) -> Duration {
        let signed = self.best.signed;
        let Some(came) = self.came else { return offset.when_aged(signed, self.doubt).max(self.excused_until) };
        // A stream this late would be in doubt before each of its checkpoints. Keep it in doubt, so that a round of
        // probes can finish.
        let is_late = came > offset.when_aged(signed, self.doubt - LAG_TOLERATED);
        let due =
            if is_late { came } else { (came + self.doubt).min(offset.when_aged(signed, self.doubt + LAG_TOLERATED)) };
        due.max(self.excused_until)
    }

    /// Returns the newest signed time that counts for this stream.
    pub(super) const fn signed_time(&self) -> UnixMillis {
        self.best.signed
    }

    /// Tells if an empty edge is still getting its first copy.
    pub(super) fn is_filling(&self, now: Duration) -> bool {
        self.began_empty && !self.has_checkpoint && now < self.allowed_until
    }

    /// Records that the upstream has put this edge into its queue. Nobody signs that.
    pub(super) fn record_queued(&mut self, now: Duration) {
        if now < self.allowed_until {
            self.heard = now;
            self.excused_until = self.excused_until.max(now + 2 * self.doubt);
        }
    }

    /// Records bytes of a change that is still arriving. Another upstream would have to send it from the start, over
    /// the same slow link.
    pub(super) fn record_partial(&mut self, bytes: u64, now: Duration) {
        self.unverified_bytes += bytes;
        if bytes == 0 || self.unverified_bytes > UNVERIFIED_BYTES_MAX {
            return;
        }

        let bulk = Duration::from_millis(bytes * 1000 / BULK_BYTES) * self.lenience;
        self.heard = now.min(self.heard + bulk * SLOWEST_FACTOR);
        if now < self.allowed_until {
            self.excused_until = self.excused_until.max(now + (2 * bulk).min(2 * self.doubt));
        }
    }

    /// Records messages with `bytes` of records that brought something new. The core has worked on them for `worked`,
    /// until `now`.
    pub(super) fn record_news(
        &mut self,
        offset: &mut Offset,
        next: Progress,
        bytes: usize,
        worked: Duration,
        now: Duration,
    ) {
        let before = self.best;
        // An upstream could begin the same snapshot again and again, so count each chunk once.
        let has_chunks = next.position == before.position && next.chunks > before.chunks;
        if !has_chunks && next.position == before.position && next.checkpoint == before.checkpoint {
            return;
        }
        (self.best, self.was_fresh) = (next, true);
        self.unverified_bytes = 0;
        self.has_checkpoint |= next.checkpoint != before.checkpoint;
        let is_allowed = now < self.allowed_until;
        let bulk = Duration::from_millis(bytes as u64 * 1000 / BULK_BYTES) * self.lenience;
        // A chunk may be empty. So in the end, chunks are a sign of life only by their size. That also limits an empty
        // edge's wait.
        self.heard = if has_chunks && !is_allowed { now.min(self.heard + bulk * SLOWEST_FACTOR) } else { now };
        let mut earned = if is_allowed { 2 * worked } else { Duration::ZERO };
        if is_allowed && (has_chunks || !self.has_checkpoint) {
            earned += bulk;
        }
        let from = self.excused_until.max(now.saturating_sub(worked));
        self.excused_until = self.excused_until.max((from + earned).min(now + 2 * self.doubt));
        if next.signed > before.signed {
            self.record_signed_time(offset, now);
        }
    }

    fn record_signed_time(&mut self, offset: &mut Offset, now: Duration) {
        let difference = difference_ms(now, self.best.signed);
        // Take back slack that is no longer needed.
        offset.least_ms = offset.least_ms.min(difference);
        offset.slack_ms = offset.slack_ms.min(difference.saturating_sub(offset.least_ms));
        self.came = Some(now);
        // A stream catches up if signed times pass at least a quarter faster than the clock.
        let gains = |(before, then): (i64, Duration)| {
            difference.saturating_add_unsigned(to_millis(now.saturating_sub(then)) / 4) < before
        };
        if self.gained.is_none_or(gains) {
            self.gained = Some((difference, now));
            self.excused_until = self.excused_until.max(now + self.doubt);
        }
        if now < offset.when_aged(self.best.signed, self.doubt) {
            self.was_current = true;
            self.allowed_until = now + ALLOWANCE * self.lenience;
        }
    }

    /// Learns that nobody had more than `newest` at the time `seen`, so that this was at most a tick old. If a control
    /// node says so, the offset was wrong. Relays are believed only until the next review. While the stream is silent,
    /// there may be no ticks at all.
    pub(super) fn correct_offset(&self, offset: &mut Offset, newest: UnixMillis, seen: Duration, by_control: bool) {
        if self.came.is_none_or(|came| came + DOUBT_MIN < seen) {
            return;
        }
        let at_least = difference_ms(seen, newest).saturating_sub(TICK_MS);
        if by_control {
            offset.least_ms = offset.least_ms.max(at_least);
        }
        offset.slack_ms = at_least.saturating_sub(offset.least_ms).max(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const WALL: UnixMillis = UnixMillis::new(1_000_000_000);

    /// Calls `step` once a second on the stream of an edge that is an hour behind. Returns the second in which the
    /// doubt begins.
    fn doubted_after(step: impl Fn(&mut Pace, &mut Offset, Progress, u32)) -> Option<u32> {
        let held = Progress {
            signed: UnixMillis::new(WALL.get() - 3_600_000),
            position: Some(Position::default()),
            ..Progress::default()
        };
        let mut pace = Pace::new(held, 3 * SECOND, 1, Duration::ZERO);
        let mut offset = Offset::new(Duration::ZERO, WALL);
        (1..600).find(|second| {
            let is_doubted = pace.doubt_at(&offset) <= SECOND * *second;
            step(&mut pace, &mut offset, held, *second);
            is_doubted
        })
    }

    #[test]
    fn old_data_is_excused_by_catching_up_and_for_a_while_by_a_snapshot_or_a_queue() {
        let snapshot = |bytes, chunks: fn(u32) -> u32| {
            doubted_after(|pace, offset, held, second| {
                pace.record_news(
                    offset,
                    Progress { chunks: chunks(second), ..held },
                    bytes,
                    Duration::ZERO,
                    SECOND * second,
                );
            })
        };
        assert_eq!(snapshot(256 << 10, |second| second), Some(122));
        assert_eq!(snapshot(1 << 10, |second| second), Some(2), "a trickle");
        assert_eq!(snapshot(256 << 10, |second| second % 5), Some(7), "the same chunks again and again");
        let checkpoints = |speed: u32| {
            doubted_after(|pace, offset, held, second| {
                let signed = held.signed.plus(SECOND * second * speed);
                pace.record_news(
                    offset,
                    Progress { signed, checkpoint: Some(signed), ..held },
                    256,
                    Duration::ZERO,
                    SECOND * second,
                );
            })
        };
        assert_eq!((checkpoints(1), checkpoints(2)), (Some(3), None), "it must gain on the clock");
        assert_eq!(doubted_after(|pace, _, _, second| pace.record_queued(SECOND * second)), Some(122));
    }
}
