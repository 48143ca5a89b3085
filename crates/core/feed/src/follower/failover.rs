//! Monitors one stream, and decides when the follower switches to another upstream.
//!
//! From one stream alone, a bad upstream is indistinguishable from a control plane that is down or electing a leader.
//! So the follower keeps a suspect stream (`pace.rs`) open, and probes the other upstreams for their newest checkpoint
//! (`probe.rs`):
//!
//! | response | decision |
//! |---|---|
//! | a valid checkpoint that is newer than anything from the stream | switch to that upstream |
//! | a later position without a valid checkpoint, as after a change of signers | switch if the stream is silent too |
//! | nothing newer | stay however long the silence lasts, and probe again with backoff |
//! | none | close the stream after [`FollowerOptions::silence_max`], since the connection may be dead |
//!
//! While the stream is healthy, the follower probes the relays that it prefers. It switches back to one that has proved
//! twice to be up to date.
//!
//! An empty edge behind a relay does not probe control nodes, because many such edges tend to start together. It cannot
//! verify probes, so it continues any snapshot download that is progressing.

use std::{collections::VecDeque, time::Duration};

use futures::{StreamExt, stream::FuturesUnordered};
use seams::BoxFuture;
use types::{Backoff, Position, UnixMillis, jitter_between};

use super::{
    FollowerCore, FollowerOptions, FollowerParts,
    pace::{Offset, Pace},
    probe::{GRACE, ProbeResponse, probe},
    upstreams::UpstreamSelector,
    upward::Upward,
};

/// The delay between probing one relay and probing the next upstream.
const RELAY_STEP: Duration = Duration::from_millis(150);
/// The delay between probing one control node and probing the next. It is longer than for relays, because the first
/// control node's response usually makes further probes unnecessary.
const CONTROL_STEP: Duration = Duration::from_millis(400);
/// An edge behind a relay waits for a random time in this range before it probes a control node. Another relay or a new
/// leader may make the probe unnecessary.
const CONTROL_DELAY_MIN: Duration = Duration::from_millis(500);
const CONTROL_DELAY_MAX: Duration = Duration::from_millis(900);
/// The first pause between two rounds of probes.
const ROUND_PAUSE: Duration = Duration::from_secs(1);

/// Why the follower decides to disconnect from its current upstream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Leave {
    /// Nothing has arrived for this long. The connection may be dead, because no probe has shown that other upstreams
    /// receive nothing either.
    Silent(Duration),
    /// The upstream with this index has newer data than the current one.
    Overtaken(usize),
    /// The preferred relay with this index is healthy again.
    Return(usize),
}

/// The parts of the follower that failover uses.
pub(super) struct FailoverContext<'a> {
    pub(super) options: &'a FollowerOptions,
    pub(super) parts: &'a FollowerParts,
    pub(super) core: &'a FollowerCore,
    pub(super) upward: &'a Upward,
    pub(super) upstreams: &'a mut UpstreamSelector,
    pub(super) offset: &'a mut Offset,
}

/// What the probes in flight are meant to find out.
#[derive(Clone, Copy)]
enum ProbeGoal {
    /// Find an upstream with newer data than the current one. The field records a probed upstream that had nothing
    /// newer, preferring a control node to a relay.
    Newer(Option<NothingNewer>),
    /// Find out whether a preferred relay has received the checkpoint with this timestamp.
    Reached(UnixMillis),
}

/// The result of probing an upstream that had nothing newer than the current stream.
#[derive(Clone, Copy)]
struct NothingNewer {
    /// The latest control plane timestamp from either the probed upstream or the current stream, as of the monotonic
    /// time `seen`.
    newest: UnixMillis,
    seen: Duration,
    by_control: bool,
}

/// A probed upstream's claim to be ahead of this edge, which no valid signature confirms.
#[derive(Clone, Copy)]
struct AheadClaim {
    peer: usize,
    head: Position,
}

pub(super) struct Failover {
    pub(super) pace: Pace,
    /// How long the stream may lag before the follower switches to an upstream that has newer data.
    pub(super) lag_timeout: Duration,
    pub(super) current_peer: usize,
    goal: Option<ProbeGoal>,
    in_flight: FuturesUnordered<BoxFuture<'static, ProbeResponse>>,
    /// The start times and peers of this round's remaining probes.
    planned: VecDeque<(Duration, usize)>,
    rounds: u32,
    next_round: Duration,
    /// Whether the last round of probes found that another upstream has no new data either. The cause is then the
    /// control plane and not the current upstream, so the stream stays open.
    is_explained: bool,
    claim: Option<AheadClaim>,
}

impl Failover {
    pub(super) fn new(current_peer: usize, pace: Pace, lag_timeout: Duration) -> Self {
        Self {
            pace,
            lag_timeout,
            current_peer,
            goal: None,
            in_flight: FuturesUnordered::new(),
            planned: VecDeque::new(),
            rounds: 0,
            next_round: Duration::ZERO,
            is_explained: false,
            claim: None,
        }
    }

    /// Waits for the response to a probe. Safe to cancel.
    pub(super) async fn next_response(&mut self) -> ProbeResponse {
        match self.in_flight.next().await {
            Some(response) => response,
            None => std::future::pending().await,
        }
    }

    /// Starts the probes that are due. Returns the deadline for the next call.
    pub(super) fn poll(&mut self, context: &mut FailoverContext<'_>, now: Duration) -> Result<Duration, Leave> {
        context.offset.review_if_due(now, || context.parts.clock.wall());

        // Leave a stream that has been silent for too long.
        let held = context.core.synced().map(|synced| synced.position);
        self.claim.take_if(|claim| Some(claim.head) <= held);
        let give_up_at = match self.claim {
            Some(_) => self.pace.last_alive_at + self.lag_timeout,
            None if self.is_explained => Duration::MAX,
            None => self.pace.last_alive_at + context.options.silence_max,
        };
        if now >= give_up_at {
            return Err(match self.claim {
                Some(claim) => Leave::Overtaken(claim.peer),
                None => Leave::Silent(now.saturating_sub(self.pace.last_alive_at)),
            });
        }

        // If the stream seems to lag, search for a better upstream.
        context.upstreams.grow(context.parts.dial.peers());
        if !context.upstreams.has_others() {
            return Ok(give_up_at);
        }
        if now >= self.pace.suspect_at(context.offset) {
            return Ok(self.probe_others(context, now).min(give_up_at));
        }

        // The stream is healthy: cancel the search, and probe preferred relays instead.
        if self.goal.take_if(|goal| matches!(goal, ProbeGoal::Newer(_))).is_some() {
            self.planned.clear();
            self.in_flight.clear();
            self.next_round = now + ROUND_PAUSE / 2;
        }
        self.rounds = 0;
        self.is_explained = false;
        self.claim = None;
        self.next_round = self.next_round.min(now + ROUND_PAUSE);
        Ok(self.probe_preferred(context, now).min(self.pace.suspect_at(context.offset)).min(give_up_at))
    }

    /// Starts or continues a round of probes. Returns the time of the next step.
    fn probe_others(&mut self, context: &mut FailoverContext<'_>, now: Duration) -> Duration {
        self.finish_round_if_complete(context, now);
        if !matches!(self.goal, Some(ProbeGoal::Newer(_))) {
            // Check the deadline again, because the round that has just finished may have shown that the stream does
            // not lag.
            let due = self.next_round.max(self.pace.suspect_at(context.offset));
            if now < due {
                return due;
            }
            self.plan_round(context, now);
        }

        while let Some((_, peer)) = self.planned.front().copied().filter(|(at, _)| *at <= now) {
            self.planned.pop_front();
            self.begin_probe(context, peer);
        }

        // The round may be complete already: no probes are planned if every other upstream has requested a backoff.
        self.finish_round_if_complete(context, now);
        let after_plan = if self.goal.is_some() { Duration::MAX } else { self.next_round };
        self.planned.front().map_or(after_plan, |(at, _)| *at)
    }

    fn plan_round(&mut self, context: &mut FailoverContext<'_>, now: Duration) {
        self.in_flight.clear();
        self.goal = Some(ProbeGoal::Newer(None));

        let is_behind_relay = context.upstreams.is_relay(self.current_peer);
        let mut control_at = now;
        if is_behind_relay {
            control_at += jitter_between(CONTROL_DELAY_MIN, CONTROL_DELAY_MAX, context.parts.entropy.number());
        }

        let mut at = now;
        for peer in context.upstreams.list_others(self.current_peer, now) {
            if context.upstreams.is_relay(peer) {
                self.planned.push_back((at, peer));
                at += RELAY_STEP;
            } else if !(is_behind_relay && self.pace.is_in_initial_sync(now)) {
                // An edge skips the control nodes during its initial sync from a relay. Many new edges often start
                // together and slow the relay down, and they would overload the control nodes if they all failed over.
                at = at.max(control_at);
                self.planned.push_back((at, peer));
                at += CONTROL_STEP;
            }
        }
    }

    fn finish_round_if_complete(&mut self, context: &mut FailoverContext<'_>, now: Duration) {
        let Some(ProbeGoal::Newer(negative)) = self.goal else { return };
        if !self.in_flight.is_empty() || !self.planned.is_empty() {
            return;
        }

        if let Some(NothingNewer { newest, seen, by_control }) = negative {
            self.pace.correct_offset(context.offset, newest, seen, by_control);
        }

        let pause = Backoff::new(ROUND_PAUSE, context.options.backoff_max.max(ROUND_PAUSE)).pause_after(self.rounds);
        self.next_round = now + jitter_between(pause / 2, pause, context.parts.entropy.number());
        self.goal = None;
        self.is_explained = negative.is_some();
        self.rounds = self.rounds.saturating_add(1);
    }

    /// Probes a preferred relay if one is due. Returns the time of the next such probe.
    fn probe_preferred(&mut self, context: &mut FailoverContext<'_>, now: Duration) -> Duration {
        if self.goal.is_some() || !self.pace.was_current {
            return Duration::MAX;
        }
        let Some((due, peer)) = context.upstreams.next_return(self.current_peer) else { return Duration::MAX };
        let Some(checkpoint) = context.core.checkpoint_time() else { return Duration::MAX };
        if now < due {
            return due;
        }

        self.goal = Some(ProbeGoal::Reached(checkpoint));
        self.begin_probe(context, peer);
        Duration::MAX
    }

    fn begin_probe(&mut self, context: &FailoverContext<'_>, peer: usize) {
        self.in_flight.push(probe(context.parts, peer, context.upward.make_probe(context.core), self.lag_timeout));
    }

    /// Handles the response to a probe. Returns an error if the follower should leave its stream.
    pub(super) fn handle_response(
        &mut self,
        context: &mut FailoverContext<'_>,
        response: ProbeResponse,
        now: Duration,
    ) -> Result<(), Leave> {
        let ProbeResponse { peer, welcome, checkpoint } = response;
        let proven = match checkpoint {
            Some(encoded) if welcome.is_some() => context.core.read_checkpoint_time(&encoded),
            _ => None,
        };

        match &mut self.goal {
            Some(ProbeGoal::Reached(time)) => {
                let passed = proven >= Some(*time);
                self.goal = None;
                if context.upstreams.record_probe(peer, passed, now, context.parts.entropy.number()) {
                    return Err(Leave::Return(peer));
                }
            }
            Some(ProbeGoal::Newer(negative)) => {
                let Some(head) = welcome.and_then(|welcome| welcome.head).map(Position::from) else { return Ok(()) };
                if proven > Some(self.pace.signed_time()) {
                    return if now >= self.pace.suspect_at(context.offset) {
                        Err(Leave::Overtaken(peer))
                    } else {
                        Ok(())
                    };
                }

                let is_ahead = Some(head) > context.core.synced().map(|synced| synced.position);
                if is_ahead && self.claim.is_none_or(|claim| context.upstreams.is_penalised(claim.peer, now)) {
                    self.claim = Some(AheadClaim { peer, head });
                }

                // The probed upstream has no newer data. Believe that only if it sent a valid checkpoint, or if this
                // edge has no checkpoint yet and the upstream does not claim to be ahead.
                if proven.is_some() || !is_ahead && context.core.checkpoint_time().is_none() {
                    let by_control = !context.upstreams.is_relay(peer) && proven >= context.core.checkpoint_time();
                    if by_control {
                        self.planned.retain(|(_, other)| context.upstreams.is_relay(*other));
                    }
                    if negative.is_none_or(|before| !before.by_control) {
                        *negative = Some(NothingNewer {
                            newest: self.pace.signed_time(),
                            seen: now.saturating_sub(GRACE),
                            by_control,
                        });
                    }
                }
            }
            None => {}
        }
        Ok(())
    }
}
