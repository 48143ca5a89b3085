//! Chooses the stamp of each command, so that no single clock can spoil log time.
//!
//! `apply` takes the later of a command's stamp and log time, and knows nothing but the log. A stamp that is an hour
//! ahead would therefore stay for good, so no node may give one. Once a second, every node asks the voters what their
//! wall clocks show ([`PeerRpc::Clock`]), and judges its own clock by a quorum of them ([`judge::judge_clock`]). The
//! leader, or a node that has become the leader since, stamps a command in one of three ways ([`Voter::stamp`]):
//!
//! | the node's own clock | the stamp |
//! |---|---|
//! | agrees with a quorum of the voters | the time that it shows |
//! | differs, and a quorum agrees without it | the time that the middle clock of that quorum shows |
//! | cannot be judged: no quorum agrees, or too few clocks are known | the last log time, plus the monotonic time since |
//!
//! A leader whose clock a quorum contradicts hands leadership to a voter of that quorum. It may be elected again,
//! because it may be the only voter with the whole log. It does no harm meanwhile, since its own clock is not used.
//!
//! **Invariants**
//! 1. A stamp is ahead of a clock in some quorum by at most [`judge::TOLERANCE`] and half of the round trip that read
//!    this clock.
//! 2. The stamps of a node never stand still. If log time is ahead of the quorum, it runs more slowly until they meet.
//! 3. A node sees a step of its own clock at the next stamp, and a step of another clock within about a second. After a
//!    step of its own clock, only later readings can confirm it. Otherwise it could agree with what another clock
//!    showed a moment ago.
//!
//! **Failure**: The clock of a voter that does not answer counts as unknown. A cluster of one has nobody to ask, so it
//! follows its own clock: a machine that slept looks the same as one whose clock went wrong. Log time jumps ahead with
//! the clock. If the clock steps back, log time slows down until they meet.
//!
//! **Left out**: If a quorum of clocks is wrong in the same way, it is believed. Followers do not judge stamps: they
//! must take what a leader has appended, and `apply` may not ask a clock.

pub(crate) mod judge;
pub(crate) mod readings;

use std::{sync::Arc, time::Duration};

use futures::future::join_all;
use judge::{Reading, Stamps, Verdict, median_offset, offset, wall_time};
use openraft::{Instant as _, async_runtime::Select2};
use readings::ClockReadings;
use seams::mutation::{self, Mutation};
use state::State;
use types::{NodeId, UnixMillis};

use crate::{
    Runtime,
    network::{decode_forward, encode_forward},
    peer::PeerRpc,
    voter::{RETRIES, Voter, back_off},
};

/// The pause between two readings of the other clocks, and the first pause while too few are known.
const INTERVAL: Duration = Duration::from_secs(1);
const FIRST_INTERVAL: Duration = Duration::from_millis(100);
/// How long a response may take. A slower one says too little about the moment.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a clock must be contradicted before the node reports it and hands leadership over. This is enough for two
/// readings of each clock.
const TOLD_AFTER: Duration = Duration::from_secs(2);
/// The pause between two attempts to hand leadership over.
const HAND_OVER_INTERVAL: Duration = Duration::from_secs(5);
/// How long after its start a leader may delay a stamp to wait for the first readings. They take some milliseconds.
const KNOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// The verdict on this node's wall clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClockStatus {
    /// It agrees with the clocks of a quorum of the voters.
    Agrees,
    /// The clocks of a quorum agree with each other, but not with this one.
    Differs {
        /// How many milliseconds this clock is ahead of them. The number is negative when it is behind.
        ahead_ms: i64,
    },
    /// No quorum of clocks agrees.
    Split,
    /// Too few clocks are known because voters do not answer, or this clock was set within the last second.
    Unknown,
}

/// The clocks of the voters at one moment, as this node knows them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Clocks {
    /// The verdict on this node's own clock.
    pub standing: ClockStatus,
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
    /// Returns the stamp for the next proposal of this node. A leader that has just started first waits for readings of
    /// the other clocks. Returns none if the deadline passes meanwhile.
    pub(crate) async fn stamp(&self, deadline: R::Instant) -> Option<UnixMillis> {
        let mut backoff = RETRIES;
        while self.verdict() == Verdict::Unknown && self.leads() && self.has_just_started() {
            if R::Instant::now() >= deadline {
                return None;
            }
            back_off::<R>(&mut backoff).await;
        }
        if mutation::is_on(Mutation::OwnClockBelieved) {
            return Some(self.clock.wall());
        }
        let log_time = self.read_log_time();
        let mut known = self.clocks.lock();
        let (time, stamps) = self.next_stamp(&known, log_time);
        known.stamps = stamps;
        Some(State::make_stamp(stamps.resets, time))
    }

    /// Returns the stamp that a proposal would get now, without giving it.
    pub(crate) fn time_now(&self) -> UnixMillis {
        let log_time = self.read_log_time();
        self.next_stamp(&self.clocks.lock(), log_time).0
    }

    /// Returns the number of resets with log time. If the record of resets is corrupt, `apply` stops the node.
    fn read_log_time(&self) -> (u16, UnixMillis) {
        let state = self.core.shown.lock();
        (state.count_time_resets().unwrap_or_default(), state.last_time())
    }

    fn next_stamp(&self, known: &ClockReadings, log_time: (u16, UnixMillis)) -> (UnixMillis, Stamps) {
        let wall = self.clock.wall();
        let now = self.clock.monotonic();
        let mut stamps = known.stamps;
        stamps.follow_log(log_time, now);
        let agreed = match known.judge_own_clock(offset(wall, now)) {
            Verdict::Agrees => Some(wall),
            Verdict::Differs { quorum } => Some(wall_time(quorum, now)),
            // The log is empty, so it has no time to go on from.
            Verdict::Split | Verdict::Unknown => Some(wall).filter(|_| stamps.is_empty()),
        };
        (stamps.next(agreed, now), stamps)
    }

    fn has_just_started(&self) -> bool {
        let begun = self.clocks.lock().begun;
        self.clock.monotonic().saturating_sub(begun) < KNOWN_TIMEOUT && self.check_running().is_ok() && !self.gives_up()
    }

    pub(crate) fn verdict(&self) -> Verdict {
        let (own, _) = self.own_offset();
        let (verdict, alone) = {
            let known = self.clocks.lock();
            (known.judge_own_clock(own), known.nodes.is_empty())
        };
        if !alone {
            return verdict;
        }
        // The first membership, or new voters, may have come only a moment ago. A node that is no longer alone is not
        // its own quorum.
        let members = self.members();
        let mut known = self.clocks.lock();
        if known.nodes.is_empty() {
            known.store(self.node, &members, &[]);
        }
        known.judge_own_clock(own)
    }

    fn own_offset(&self) -> (i64, Duration) {
        let now = self.clock.monotonic();
        (offset(self.clock.wall(), now), now)
    }

    pub(crate) fn clocks_now(&self) -> Clocks {
        let verdict = self.verdict();
        let (own, _) = self.own_offset();
        let known = self.clocks.lock();
        let base = match verdict {
            Verdict::Agrees => median_offset(own, &known.others),
            Verdict::Differs { quorum } => quorum,
            Verdict::Split | Verdict::Unknown => own,
        };
        let others = known.nodes.iter().zip(&known.others).filter_map(|(node, read)| Some((*node, (*read)?.offset)));
        let ahead_ms =
            others.chain([(self.node, own)]).map(|(node, offset)| (node, offset.saturating_sub(base))).collect();
        Clocks { standing: self.convert_verdict(verdict), ahead_ms }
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

    /// Reads the clocks of the other voters, reports a wrong clock, and gives up leadership because of it. Ends with
    /// the voter.
    pub(crate) async fn watch_clocks(self: Arc<Self>) {
        let mut pause = FIRST_INTERVAL;
        loop {
            self.read_clocks().await;
            let verdict = self.verdict();
            self.report_verdict(verdict);
            if let Verdict::Differs { quorum } = verdict {
                self.give_way(quorum).await;
            }
            self.step_down_if_unreachable().await;
            pause = if verdict == Verdict::Unknown { (pause * 2).min(INTERVAL) } else { INTERVAL };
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
        let mut known = self.clocks.lock();
        known.store(self.node, &members, &read);
        known.own_then = Some(own);
        known.stamps.follow_log(log_time, now);
    }

    async fn read_clock(&self, node: NodeId, address: &str) -> Option<Reading> {
        let asked = self.clock.monotonic();
        let call = self.transport.call(node, address, PeerRpc::Clock, encode_forward(&()), REQUEST_TIMEOUT);
        let response = R::timeout(REQUEST_TIMEOUT, call).await.ok()?.ok()?;
        let wall = decode_forward("clock response", response).ok()?;
        Some(Reading::between(UnixMillis::new(wall), asked, self.clock.monotonic()))
    }

    /// Reports the verdict in the metrics, and a lasting change of it once in the log.
    fn report_verdict(&self, verdict: Verdict) {
        let (own, now) = self.own_offset();
        let mut known = self.clocks.lock();
        let wrong = matches!(verdict, Verdict::Differs { .. } | Verdict::Split);
        let base = if let Verdict::Differs { quorum } = verdict { quorum } else { median_offset(own, &known.others) };
        metrics::gauge!("cinnabar_consensus_clock_agrees").set(if wrong { 0.0 } else { 1.0 });
        metrics::gauge!("cinnabar_consensus_clock_ahead_seconds").set(own.saturating_sub(base) as f64 / 1e3);
        if wrong {
            known.wrong_since.get_or_insert(now);
        } else if verdict == Verdict::Agrees {
            known.wrong_since = None;
        }
        let lasting = known.wrong_since.is_some_and(|since| now.saturating_sub(since) >= TOLD_AFTER);
        // An unknown verdict says neither that the clock is right nor that it is wrong.
        if lasting == known.told || verdict == Verdict::Unknown {
            return;
        }
        known.told = lasting;
        drop(known);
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

    /// Hands leadership to a voter whose clock agrees with the quorum, once this node's clock has been wrong for a
    /// while.
    async fn give_way(&self, quorum: i64) {
        let now = self.clock.monotonic();
        let able = {
            let mut known = self.clocks.lock();
            let lasting = known.wrong_since.is_some_and(|since| now.saturating_sub(since) >= TOLD_AFTER);
            let lately = known.handed_over_at.is_some_and(|at| now.saturating_sub(at) < HAND_OVER_INTERVAL);
            if !lasting || lately || !self.leads() || self.gives_up() {
                return;
            }
            known.handed_over_at = Some(now);
            known.agreeing_voters(quorum)
        };
        // Skip this round while a membership change is running, and retry after the next reading.
        let Ok(_alone) = self.changing.try_lock() else { return };
        let rows = self.progress().into_iter().filter(|row| able.contains(&row.node));
        let Some(to) = rows.max_by_key(|row| (row.matched, std::cmp::Reverse((row.contact, row.node)))) else { return };
        match self.hand_over(Some(to.node), R::Instant::now()).await {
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
