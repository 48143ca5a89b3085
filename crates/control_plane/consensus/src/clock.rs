//! Chooses each command's timestamp (its *stamp*), so that one wrong clock cannot corrupt log time.
//!
//! `apply` sees only the log, and takes the later of a command's stamp and the current log time. A stamp that is an
//! hour ahead would therefore be permanent, so no node may issue one. Once a second, every node reads the voters' wall
//! clocks ([`PeerRpc::Clock`]) and checks its own against a quorum of them ([`agreement::compare_clock`]). The leader,
//! even a newly elected one, then stamps a command in one of three ways ([`Voter::stamp`]):
//!
//! | local clock | stamp |
//! |---|---|
//! | agrees with a quorum of the voters | the local time |
//! | differs, and a quorum agrees without it | the median time of that quorum |
//! | no quorum agrees, or too few clocks are known | the last log time, plus the monotonic time since |
//!
//! A leader whose clock differs from a quorum transfers leadership to a voter in that quorum. It may be elected again,
//! because it may be the only voter with the whole log. That is harmless, since its own clock is not used.
//!
//! **Invariants**
//! 1. A stamp is ahead of a clock in some quorum by at most [`agreement::TOLERANCE`] plus half the round-trip time of
//!    reading that clock.
//! 2. A node's stamps always advance. If log time is ahead of the quorum, it slows to one tenth speed until the quorum
//!    catches up.
//! 3. A node detects a jump of its own clock at the next stamp, and of another clock within about a second. After its
//!    own clock jumps, only later readings can confirm it. Otherwise it could agree with a stale reading.
//!
//! **Failure**: The clock of a voter that does not respond counts as unknown. A single-node cluster follows its own
//! clock, because a suspended machine is indistinguishable from one with a wrong clock. Log time then jumps ahead with
//! the clock. If the clock jumps back, log time slows down until the clock catches up.
//!
//! **Out of scope**: A quorum of clocks that are wrong in the same way is trusted. Followers do not validate stamps:
//! they must accept what a leader has appended, and `apply` must not read a clock.

pub(crate) mod agreement;
pub(crate) mod readings;

use std::{sync::Arc, time::Duration};

use agreement::{LogTime, Reading, Stamps, Verdict, median_offset, offset, wall_time};
use futures::future::join_all;
use openraft::{Instant as _, async_runtime::Select2};
use readings::ClockReadings;
use seams::mutation::{self, Mutation};
use state::State;
use types::{NodeId, UnixMillis};

use crate::{
    Runtime,
    network::{decode_forward, encode_forward},
    peer::PeerRpc,
    voter::{RETRY_BACKOFF, Voter, back_off},
};

/// How often the other clocks are read.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The first interval between readings of the other clocks. It doubles while too few clocks are known.
const FIRST_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The timeout for reading a peer's clock. A slower response would be too imprecise to use.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the local clock must be wrong before the node logs it and transfers leadership. The delay is long enough to
/// read each peer's clock twice.
const REPORT_DELAY: Duration = Duration::from_secs(2);
const TRANSFER_RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// How long after startup a leader may delay a command to wait for its first readings of the other voters' clocks,
/// which take a few milliseconds.
const FIRST_READINGS_TIMEOUT: Duration = Duration::from_secs(2);

/// How this node's wall clock compares with the voters' clocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClockStatus {
    /// It agrees with the clocks of a quorum of the voters.
    Agrees,
    /// The clocks of a quorum agree with each other, but not with this one.
    Differs {
        /// How many milliseconds the local clock is ahead of the quorum's clocks. Negative if it is behind.
        ahead_ms: i64,
    },
    /// No quorum of clocks agrees.
    Split,
    /// Too few voters respond, or the local clock was set within the last second.
    Unknown,
}

/// The clocks of the voters at one moment, as this node knows them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Clocks {
    /// How this node's own clock compares with the voters' clocks.
    pub status: ClockStatus,
    /// The members whose clocks are known, including this node, and how many milliseconds each clock is ahead. They are
    /// compared with the time that the quorum agrees on, or with this node's clock if no quorum agrees.
    pub ahead_ms: Vec<(NodeId, i64)>,
}

impl Clocks {
    /// Returns how many milliseconds the clock of `node` is ahead, if it is known.
    pub fn ahead_ms(&self, node: NodeId) -> Option<i64> {
        self.ahead_ms.iter().find(|row| row.0 == node).map(|row| row.1)
    }
}

impl<R: Runtime> Voter<R> {
    /// Returns the timestamp for this node's next proposal. A leader that has just started first waits for readings of
    /// the other clocks. Returns `None` if the deadline passes meanwhile.
    pub(crate) async fn stamp(&self, deadline: R::Instant) -> Option<UnixMillis> {
        let mut backoff = RETRY_BACKOFF;
        while self.verdict() == Verdict::Unknown && self.is_leader() && self.has_just_started() {
            if R::Instant::now() >= deadline {
                return None;
            }
            back_off::<R>(&mut backoff).await;
        }

        if mutation::is_on(Mutation::OwnClockBelieved) {
            return Some(self.clock.wall());
        }

        let log_time = self.read_log_time();
        let mut readings = self.clocks.lock();
        let (time, stamps) = self.next_stamp(&readings, log_time);
        readings.stamps = stamps;
        Some(State::make_stamp(stamps.resets, time))
    }

    /// Returns the time that a proposal would be stamped with now, without recording it.
    pub(crate) fn time_now(&self) -> UnixMillis {
        let log_time = self.read_log_time();
        self.next_stamp(&self.clocks.lock(), log_time).0
    }

    /// Returns the state's log time and reset count. A corrupt count is read as 0, because `apply` stops the node in
    /// that case anyway.
    fn read_log_time(&self) -> LogTime {
        let state = self.core.visible.lock();
        LogTime { resets: state.count_time_resets().unwrap_or_default(), time: state.last_time() }
    }

    fn next_stamp(&self, readings: &ClockReadings, log_time: LogTime) -> (UnixMillis, Stamps) {
        let wall = self.clock.wall();
        let now = self.clock.monotonic();
        let mut stamps = readings.stamps;
        stamps.follow_log(log_time, now);

        let agreed = match readings.compare_own_clock(offset(wall, now)) {
            Verdict::Agrees => Some(wall),
            Verdict::Differs { quorum } => Some(wall_time(quorum, now)),
            // An empty log has no time to continue from, so fall back to the local clock.
            Verdict::Split | Verdict::Unknown if stamps.is_empty() => Some(wall),
            Verdict::Split | Verdict::Unknown => None,
        };
        (stamps.next(agreed, now), stamps)
    }

    fn has_just_started(&self) -> bool {
        let started_at = self.clocks.lock().started_at;
        self.clock.monotonic().saturating_sub(started_at) < FIRST_READINGS_TIMEOUT
            && self.check_running().is_ok()
            && !self.is_shutting_down()
    }

    pub(crate) fn verdict(&self) -> Verdict {
        let (own, _) = self.own_offset();
        let (verdict, alone) = {
            let readings = self.clocks.lock();
            (readings.compare_own_clock(own), readings.nodes.is_empty())
        };
        if !alone {
            return verdict;
        }

        // Voters may have joined since the clocks were last read. Check the membership again, so that a node that used
        // to be the only voter stops trusting its own clock alone.
        let members = self.members();
        let mut readings = self.clocks.lock();
        if readings.nodes.is_empty() {
            readings.store(self.node, &members, &[]);
        }
        readings.compare_own_clock(own)
    }

    fn own_offset(&self) -> (i64, Duration) {
        let now = self.clock.monotonic();
        (offset(self.clock.wall(), now), now)
    }

    pub(crate) fn clocks_now(&self) -> Clocks {
        let verdict = self.verdict();
        let (own, _) = self.own_offset();
        let readings = self.clocks.lock();

        let base = match verdict {
            Verdict::Agrees => median_offset(own, &readings.others),
            Verdict::Differs { quorum } => quorum,
            Verdict::Split | Verdict::Unknown => own,
        };

        let others =
            readings.nodes.iter().zip(&readings.others).filter_map(|(node, read)| Some((*node, (*read)?.offset)));
        let ahead_ms =
            others.chain([(self.node, own)]).map(|(node, offset)| (node, offset.saturating_sub(base))).collect();
        Clocks { status: self.convert_verdict(verdict), ahead_ms }
    }

    pub(crate) fn convert_verdict(&self, verdict: Verdict) -> ClockStatus {
        match verdict {
            Verdict::Agrees => ClockStatus::Agrees,
            Verdict::Differs { quorum } => {
                ClockStatus::Differs { ahead_ms: self.own_offset().0.saturating_sub(quorum) }
            }
            Verdict::Split => ClockStatus::Split,
            Verdict::Unknown => ClockStatus::Unknown,
        }
    }

    /// Polls the other voters' clocks until this voter stops. If the local clock is wrong, logs that and steps down.
    pub(crate) async fn watch_clocks(self: Arc<Self>) {
        let mut pause = FIRST_POLL_INTERVAL;
        loop {
            self.read_clocks().await;
            let verdict = self.verdict();
            self.report_verdict(verdict);

            if let Verdict::Differs { quorum } = verdict {
                self.step_down_for_wrong_clock(quorum).await;
            }
            self.step_down_if_unreachable().await;

            pause = if verdict == Verdict::Unknown { (pause * 2).min(POLL_INTERVAL) } else { POLL_INTERVAL };
            if let Select2::First(_) = R::select2(self.core.stopped.wait(), self.clock.sleep(pause)).await {
                return;
            }
        }
    }

    async fn read_clocks(&self) {
        let members = self.members();
        let (own, _) = self.own_offset();
        let others = members.voters.iter().filter(|(node, _)| *node != self.node);
        let read = join_all(others.map(async |(node, address)| (*node, self.read_clock(*node, address).await))).await;

        let now = self.clock.monotonic();
        let log_time = self.read_log_time();
        let mut readings = self.clocks.lock();
        readings.store(self.node, &members, &read);
        readings.own_offset_at_reading = Some(own);
        readings.stamps.follow_log(log_time, now);
    }

    async fn read_clock(&self, node: NodeId, address: &str) -> Option<Reading> {
        let sent_at = self.clock.monotonic();
        let call = self.transport.call(node, address, PeerRpc::Clock, encode_forward(&()), REQUEST_TIMEOUT);
        let response = R::timeout(REQUEST_TIMEOUT, call).await.ok()?.ok()?;
        let wall = decode_forward("clock response", response).ok()?;
        Some(Reading::between(UnixMillis::new(wall), sent_at, self.clock.monotonic()))
    }

    /// Exports the result of the clock comparison as metrics. Logs once when the local clock has been wrong for a
    /// while, and once when it recovers.
    fn report_verdict(&self, verdict: Verdict) {
        let (own, now) = self.own_offset();
        let mut readings = self.clocks.lock();
        let wrong = matches!(verdict, Verdict::Differs { .. } | Verdict::Split);
        let base =
            if let Verdict::Differs { quorum } = verdict { quorum } else { median_offset(own, &readings.others) };
        metrics::gauge!("cinnabar_consensus_clock_agrees").set(if wrong { 0.0 } else { 1.0 });
        metrics::gauge!("cinnabar_consensus_clock_ahead_seconds").set(own.saturating_sub(base) as f64 / 1e3);

        if wrong {
            readings.wrong_since.get_or_insert(now);
        } else if verdict == Verdict::Agrees {
            readings.wrong_since = None;
        }
        let is_persistent = readings.wrong_since.is_some_and(|since| now.saturating_sub(since) >= REPORT_DELAY);

        // An unknown verdict says neither that the clock is right nor that it is wrong.
        if is_persistent == readings.is_reported || verdict == Verdict::Unknown {
            return;
        }
        readings.is_reported = is_persistent;
        drop(readings);

        match verdict {
            Verdict::Differs { quorum } => {
                let ahead_ms = own.saturating_sub(quorum);
                tracing::error!(
                    ahead_ms,
                    "this node's clock is wrong; ignoring it and giving up leadership. Check time synchronisation \
                     on this machine"
                );
            }
            Verdict::Split => {
                tracing::error!(
                    "no quorum of control nodes agrees on the time. Check time synchronisation on each node, and \
                     start any that are down"
                );
            }
            Verdict::Agrees | Verdict::Unknown => {
                tracing::info!("this node's clock agrees with a quorum of voters again")
            }
        }
    }

    /// Transfers leadership to a voter whose clock agrees with the quorum, once the local clock has been wrong for
    /// [`REPORT_DELAY`].
    async fn step_down_for_wrong_clock(&self, quorum: i64) {
        let now = self.clock.monotonic();
        let candidates = {
            let mut readings = self.clocks.lock();
            let is_persistent = readings.wrong_since.is_some_and(|since| now.saturating_sub(since) >= REPORT_DELAY);
            let tried_recently =
                readings.transfer_attempted_at.is_some_and(|at| now.saturating_sub(at) < TRANSFER_RETRY_INTERVAL);
            if !is_persistent || tried_recently || !self.is_leader() || self.is_shutting_down() {
                return;
            }
            readings.transfer_attempted_at = Some(now);
            readings.agreeing_voters(quorum)
        };

        // Skip this round while a membership change is running, and retry after the next reading.
        let Ok(_change_guard) = self.change_lock.try_lock() else { return };
        let rows = self.progress().into_iter().filter(|row| candidates.contains(&row.node));
        let Some(to) = rows.max_by_key(|row| (row.matched, std::cmp::Reverse((row.contact, row.node)))) else { return };

        match self.transfer_leadership(Some(to.node), R::Instant::now()).await {
            Ok(_) => tracing::warn!(to = %to.node, "stepped down as leader because this node's clock is wrong"),
            Err(error) => {
                tracing::warn!(
                    to = %to.node,
                    reason = error.into_reason(),
                    "this node's clock is wrong, but the leadership transfer failed; retrying"
                );
            }
        }
    }
}
