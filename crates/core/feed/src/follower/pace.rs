//! Decides when a stream becomes *suspect*: it seems to lag or to be dead. A suspect stream stays open while the
//! follower probes the other upstreams (`failover.rs`).
//!
//! The control plane signs a time into each change set and checkpoint. The smallest difference between the local
//! monotonic clock and such a time, the *offset*, corresponds to the fastest delivery so far. With it, the follower can
//! compute the age of its newest signed time regardless of clock skew. Silence, a steady delay and a trickle of old
//! checkpoints all increase that age.
//!
//! By default, a stream is suspect when that age reaches 1.5 s (`control.silence_max` minus 1.5 s), or when data
//! arrives more than a second late. The first offset comes from the wall clock. If that is skewed, it causes one round
//! of probes per minute.
//!
//! A stream gets a grace period while it catches up, sends a snapshot or a large change, or waits in a queue, and while
//! this edge is too slow itself. An upstream can cause most of these, so each grace period is limited.

use std::time::Duration;

use types::{Position, UnixMillis, to_millis};

/// A stream is never suspected of lagging while its newest data is younger than this. The value exceeds a second,
/// because an idle, healthy stream delivers only one checkpoint per second.
const SUSPECT_AGE_MIN: Duration = Duration::from_millis(1250);
/// The time reserved for probing other upstreams. Probing starts this long before the failover deadline.
const PROBING_TIME: Duration = Duration::from_millis(1500);
/// The control plane signs a checkpoint this often.
const TICK_MS: i64 = 1000;
/// The steady delay that a stream may have without being suspected of lagging.
const LAG_TOLERATED: Duration = Duration::from_millis(500);
/// The longest grace period, during which a stream may lag because of a snapshot queue, a snapshot, a backlog of
/// changes or this edge's own slowness.
const GRACE_MAX: Duration = Duration::from_secs(120);
/// Each time a stream delivers this many bytes of bulk data, its grace period grows by one second.
const BULK_BYTES: u64 = 64 << 10;
/// An upstream is treated as unresponsive if a long transfer is slower than `BULK_BYTES / SLOWEST_FACTOR` bytes per
/// second.
const SLOWEST_FACTOR: u32 = 8;
/// The maximum number of received but unverified bytes that count as evidence that a stream is making progress.
const UNVERIFIED_BYTES_MAX: u64 = wire::FEED_MESSAGE_BYTES_MAX as u64;
/// How often the `Offset` between signed times and the local clock is estimated again.
const REVIEW_INTERVAL: Duration = Duration::from_secs(60);
/// How far the local clock and the control plane's may drift apart per `REVIEW_INTERVAL`.
const DRIFT_MS: i64 = 30;

/// The difference between the local monotonic clock and the times that the control plane signs. It is kept across
/// streams.
#[derive(Debug)]
pub(super) struct Offset {
    min_ms: i64,
    /// Extra lag that is tolerated because the probed upstreams lag just as much. It is reset every `REVIEW_INTERVAL`.
    slack_ms: i64,
    reviewed: Duration,
}

impl Offset {
    /// Takes the first estimate from the wall clock, so that an upstream that lags from the start is detected too. A
    /// wrong wall clock only causes needless probes.
    pub(super) fn new(now: Duration, wall: UnixMillis) -> Self {
        Self { min_ms: difference_ms(now, wall), slack_ms: 0, reviewed: now }
    }

    pub(super) fn review_if_due(&mut self, now: Duration, wall: impl FnOnce() -> UnixMillis) {
        if now >= self.reviewed + REVIEW_INTERVAL {
            *self = Self { min_ms: difference_ms(now, wall()).min(self.min_ms + DRIFT_MS), slack_ms: 0, reviewed: now };
        }
    }

    /// Returns the local monotonic time at which data with the control plane timestamp `time` reaches the given `age`.
    fn when_aged(&self, time: UnixMillis, age: Duration) -> Duration {
        let signed = i64::try_from(time.get()).unwrap_or(i64::MAX);
        let arrival = signed.saturating_add(self.min_ms).saturating_add(self.slack_ms);
        Duration::from_millis(u64::try_from(arrival.saturating_add_unsigned(to_millis(age))).unwrap_or(0))
    }
}

fn difference_ms(now: Duration, time: UnixMillis) -> i64 {
    0_i64.saturating_add_unsigned(to_millis(now)).saturating_sub_unsigned(time.get())
}

/// The follower's state after the core has handled some messages.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Progress {
    /// The newest time that the control plane has signed for this replica.
    pub(super) signed: UnixMillis,
    pub(super) checkpoint: Option<UnixMillis>,
    pub(super) position: Option<Position>,
    /// The number of verified chunks of an unfinished snapshot.
    pub(super) chunks: u32,
}

/// A moment at which new data clearly reduced the stream's lag.
#[derive(Clone, Copy, Debug)]
struct Gain {
    /// The difference between the monotonic clock and the signed time.
    difference_ms: i64,
    at: Duration,
}

/// The progress of one stream.
#[derive(Debug)]
pub(super) struct Pace {
    /// The stream is suspected of lagging once its newest data is this old.
    suspect_age: Duration,
    /// A multiplier for the time that a stream is allowed to lag. It grows if every upstream seems slow, because this
    /// edge or its network is then the likely cause.
    lenience: u32,
    best: Progress,
    /// When the newest signed time arrived.
    arrived_at: Option<Duration>,
    last_gain: Option<Gain>,
    /// The end of the grace period. The stream is not suspected of lagging before this time.
    grace_until: Duration,
    /// After this time, the grace period is extended only while the stream's lag is shrinking.
    grace_limit: Duration,
    /// The time of the last sign of life.
    pub(super) last_alive_at: Duration,
    /// True once the stream has delivered new data.
    pub(super) was_fresh: bool,
    /// True once the stream has delivered up-to-date data.
    pub(super) was_current: bool,
    began_empty: bool,
    has_checkpoint: bool,
    /// The bytes received since the stream last delivered new, verified data.
    unverified_bytes: u64,
}

impl Pace {
    /// Starts tracking a new stream. If the stream falls behind, the follower should fail over within `lag_timeout`.
    pub(super) fn new(held: Progress, lag_timeout: Duration, lenience: u32, now: Duration) -> Self {
        let suspect_age = lag_timeout.saturating_sub(PROBING_TIME).max(SUSPECT_AGE_MIN);
        Self {
            suspect_age,
            lenience,
            best: Progress { chunks: 0, ..held },
            arrived_at: None,
            last_gain: None,
            grace_until: now + suspect_age,
            grace_limit: now + GRACE_MAX * lenience,
            last_alive_at: now,
            was_fresh: false,
            was_current: false,
            began_empty: held.position.is_none(),
            has_checkpoint: false,
            unverified_bytes: 0,
        }
    }

    /// Returns the time at which the follower starts probing other upstreams if this stream delivers nothing more.
    pub(super) fn suspect_at(&self, offset: &Offset) -> Duration {
        let signed = self.best.signed;
        let Some(arrived_at) = self.arrived_at else {
            return offset.when_aged(signed, self.suspect_age).max(self.grace_until);
        };

        // If the newest data arrived very late, the stream stays suspected of lagging. Otherwise each checkpoint would
        // briefly clear the suspicion, and cancel the round of probes before it finishes.
        let is_late = arrived_at > offset.when_aged(signed, self.suspect_age - LAG_TOLERATED);
        let due = if is_late {
            arrived_at
        } else {
            (arrived_at + self.suspect_age).min(offset.when_aged(signed, self.suspect_age + LAG_TOLERATED))
        };
        due.max(self.grace_until)
    }

    /// Returns the latest control plane timestamp, from which this stream's lag is measured.
    pub(super) const fn signed_time(&self) -> UnixMillis {
        self.best.signed
    }

    /// Whether an empty edge is still in its initial sync.
    pub(super) fn is_in_initial_sync(&self, now: Duration) -> bool {
        self.began_empty && !self.has_checkpoint && now < self.grace_limit
    }

    /// Extends the grace period because this edge waits in the upstream's snapshot queue. Queue messages are not
    /// signed, so they count only until `grace_limit`.
    pub(super) fn record_queued(&mut self, now: Duration) {
        if now < self.grace_limit {
            self.last_alive_at = now;
            self.grace_until = self.grace_until.max(now + 2 * self.suspect_age);
        }
    }

    /// Counts the bytes of a partly received change as progress. A failover would not help: another upstream would have
    /// to resend the change from the start, over the same slow link.
    pub(super) fn record_partial(&mut self, bytes: u64, now: Duration) {
        self.unverified_bytes += bytes;
        if bytes == 0 || self.unverified_bytes > UNVERIFIED_BYTES_MAX {
            return;
        }

        let bulk = Duration::from_millis(bytes * 1000 / BULK_BYTES) * self.lenience;
        self.last_alive_at = now.min(self.last_alive_at + bulk * SLOWEST_FACTOR);
        if now < self.grace_limit {
            self.grace_until = self.grace_until.max(now + (2 * bulk).min(2 * self.suspect_age));
        }
    }

    /// Records messages that delivered new data, with `bytes` of records. Handling them took `work_time`, and finished
    /// at `now`.
    pub(super) fn record_progress(
        &mut self,
        offset: &mut Offset,
        next: Progress,
        bytes: usize,
        work_time: Duration,
        now: Duration,
    ) {
        let before = self.best;
        // An upstream could begin the same snapshot again and again, so count each chunk once.
        let has_chunks = next.position == before.position && next.chunks > before.chunks;
        if !has_chunks && next.position == before.position && next.checkpoint == before.checkpoint {
            return;
        }

        self.best = next;
        self.was_fresh = true;
        self.unverified_bytes = 0;
        self.has_checkpoint |= next.checkpoint != before.checkpoint;

        let may_extend_grace = now < self.grace_limit;
        let bulk = Duration::from_millis(bytes as u64 * 1000 / BULK_BYTES) * self.lenience;
        // Count a snapshot chunk as a sign of life. After `grace_limit`, it postpones the timeout only in proportion to
        // its size. Otherwise an upstream could stall the edge by trickling nearly empty chunks.
        self.last_alive_at =
            if has_chunks && !may_extend_grace { now.min(self.last_alive_at + bulk * SLOWEST_FACTOR) } else { now };

        // Allow extra lag for the time that this edge spent processing the messages, and for large transfers.
        let mut earned = if may_extend_grace { 2 * work_time } else { Duration::ZERO };
        if may_extend_grace && (has_chunks || !self.has_checkpoint) {
            earned += bulk;
        }
        let from = self.grace_until.max(now.saturating_sub(work_time));
        self.grace_until = self.grace_until.max((from + earned).min(now + 2 * self.suspect_age));

        if next.signed > before.signed {
            self.record_signed_time(offset, now);
        }
    }

    fn record_signed_time(&mut self, offset: &mut Offset, now: Duration) {
        let difference = difference_ms(now, self.best.signed);
        // If this delivery was faster than earlier ones, reduce the offset and the tolerated lag.
        offset.min_ms = offset.min_ms.min(difference);
        offset.slack_ms = offset.slack_ms.min(difference.saturating_sub(offset.min_ms));
        self.arrived_at = Some(now);

        // A stream is catching up if it delivers more than 1.25 seconds of history per second.
        let is_catching_up = self.last_gain.is_none_or(|last| {
            difference.saturating_add_unsigned(to_millis(now.saturating_sub(last.at)) / 4) < last.difference_ms
        });
        if is_catching_up {
            self.last_gain = Some(Gain { difference_ms: difference, at: now });
            self.grace_until = self.grace_until.max(now + self.suspect_age);
        }

        if now < offset.when_aged(self.best.signed, self.suspect_age) {
            self.was_current = true;
            self.grace_limit = now + GRACE_MAX * self.lenience;
        }
    }

    /// Adjusts the offset after probes have shown that the stream does not lag. At the monotonic time `seen`, they
    /// found no signed time later than `newest`, so `newest` was then at most a second old.
    ///
    /// A control node's response adjusts the offset permanently, and a relay's for at most `REVIEW_INTERVAL`. Does
    /// nothing while the stream is silent, because the control plane may be signing no checkpoints at all.
    pub(super) fn correct_offset(&self, offset: &mut Offset, newest: UnixMillis, seen: Duration, by_control: bool) {
        if self.arrived_at.is_none_or(|arrived_at| arrived_at + SUSPECT_AGE_MIN < seen) {
            return;
        }

        let at_least = difference_ms(seen, newest).saturating_sub(TICK_MS);
        if by_control {
            offset.min_ms = offset.min_ms.max(at_least);
        }
        offset.slack_ms = at_least.saturating_sub(offset.min_ms).max(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const WALL: UnixMillis = UnixMillis::new(1_000_000_000);

    /// Calls `step` once a second on the stream of an edge that is an hour behind. Returns the second in which the
    /// stream is first suspected of lagging.
    fn suspect_after(step: impl Fn(&mut Pace, &mut Offset, Progress, u32)) -> Option<u32> {
        let held = Progress {
            signed: UnixMillis::new(WALL.get() - 3_600_000),
            position: Some(Position::default()),
            ..Progress::default()
        };
        let mut pace = Pace::new(held, 3 * SECOND, 1, Duration::ZERO);
        let mut offset = Offset::new(Duration::ZERO, WALL);

        (1..600).find(|second| {
            let is_suspect = pace.suspect_at(&offset) <= SECOND * *second;
            step(&mut pace, &mut offset, held, *second);
            is_suspect
        })
    }

    #[test]
    fn lagging_stream_has_limited_grace_period() {
        let snapshot = |bytes, chunks: fn(u32) -> u32| {
            suspect_after(|pace, offset, held, second| {
                pace.record_progress(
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
            suspect_after(|pace, offset, held, second| {
                let signed = held.signed.plus(SECOND * second * speed);
                pace.record_progress(
                    offset,
                    Progress { signed, checkpoint: Some(signed), ..held },
                    256,
                    Duration::ZERO,
                    SECOND * second,
                );
            })
        };
        assert_eq!((checkpoints(1), checkpoints(2)), (Some(3), None), "it must gain on the clock");

        assert_eq!(suspect_after(|pace, _, _, second| pace.record_queued(SECOND * second)), Some(122));
    }
}
