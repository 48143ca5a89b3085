//! Watches one stream, and decides when the follower changes to another upstream.
//!
//! From one stream alone, nobody can tell a bad upstream from a control plane that is down or elects a leader. So the
//! follower keeps a stream that is in doubt (`pace.rs`), and asks the other upstreams for their newest checkpoint
//! (`probe.rs`):
//!
//! | answer | decision |
//! |---|---|
//! | a checkpoint that verifies, and is newer than all that the stream has brought | change to that upstream |
//! | a later position without such a proof, as after a change of signers | change only if the stream is silent too |
//! | nothing newer | stay however long the silence lasts, and ask again after a growing pause |
//! | none | drop the stream after [`FollowerOptions::silence_max`], since the connection may be dead |
//!
//! While the stream is good, the follower probes the relays that it prefers. It returns to one that has proved twice to
//! be up to date.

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

/// The time between two probes of relays in a round.
const RELAY_STEP: Duration = Duration::from_millis(150);
/// The same for control nodes. It is longer, because one answer from them is enough.
const CONTROL_STEP: Duration = Duration::from_millis(400);
/// An edge behind a relay waits this long, at random, before it asks a control node. Another relay or a new leader may
/// make that needless.
const CONTROL_DELAY: (Duration, Duration) = (Duration::from_millis(500), Duration::from_millis(900));
/// The first pause between two rounds of probes.
const ROUND_PAUSE: Duration = Duration::from_secs(1);

/// A reason to end a stream that has not failed by itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Leave {
    /// Nothing has come for this long, and no other upstream explains it.
    Silent(Duration),
    /// This upstream has newer data.
    Overtaken(usize),
    /// This relay is preferred, and is good again.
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

/// The question that open probes are to answer.
#[derive(Clone, Copy)]
enum Question {
    /// Has anybody newer data? It holds the best denial so far.
    Newer(Option<Denial>),
    /// Has a preferred relay got as far as this checkpoint?
    Reached(UnixMillis),
}

/// An upstream had nothing newer than the stream.
#[derive(Clone, Copy)]
struct Denial {
    /// The newest signed time that it or the stream had, and when that was.
    newest: UnixMillis,
    seen: Duration,
    by_control: bool,
}

pub(super) struct Failover {
    pub(super) pace: Pace,
    /// The stream may be behind for this long if another upstream is not.
    pub(super) patience: Duration,
    own: usize,
    question: Option<Question>,
    open: FuturesUnordered<BoxFuture<'static, ProbeResponse>>,
    /// The probes of this round that have not begun, by their time.
    planned: VecDeque<(Duration, usize)>,
    rounds: u32,
    next_round: Duration,
    /// True if another upstream had nothing newer in the last round. The silence is then the control plane's.
    is_explained: bool,
    /// An upstream that claims to be at a later position.
    claim: Option<(usize, Position)>,
}

impl Failover {
    pub(super) fn new(own: usize, pace: Pace, patience: Duration) -> Self {
        let (open, planned) = Default::default();
        Self {
            pace,
            patience,
            own,
            question: None,
            open,
            planned,
            rounds: 0,
            next_round: Duration::ZERO,
            is_explained: false,
            claim: None,
        }
    }

    /// Waits for the response to a probe. Cancelling this loses nothing.
    pub(super) async fn next_response(&mut self) -> ProbeResponse {
        match self.open.next().await {
            Some(response) => response,
            None => std::future::pending().await,
        }
    }

    /// Begins the probes that are due. Returns the time at which it must be called again at the latest.
    pub(super) fn look(&mut self, context: &mut FailoverContext<'_>, now: Duration) -> Result<Duration, Leave> {
        context.offset.review_if_due(now, || context.parts.clock.wall());
        let held = context.core.synced().map(|synced| synced.position);
        self.claim.take_if(|(_, head)| Some(*head) <= held);
        let give_up_at = match self.claim {
            Some(_) => self.pace.heard + self.patience,
            None if self.is_explained => Duration::MAX,
            None => self.pace.heard + context.options.silence_max,
        };
        if now >= give_up_at {
            return Err(self
                .claim
                .map_or(Leave::Silent(now.saturating_sub(self.pace.heard)), |(peer, _)| Leave::Overtaken(peer)));
        }
        context.upstreams.grow(context.parts.dial.peers());
        if !context.upstreams.has_others() {
            return Ok(give_up_at);
        }
        if now >= self.pace.doubt_at(context.offset) {
            return Ok(self.ask_others(context, now).min(give_up_at));
        }
        if self.question.take_if(|question| matches!(question, Question::Newer(_))).is_some() {
            self.planned.clear();
            self.open.clear();
            self.next_round = now + ROUND_PAUSE / 2;
        }
        (self.rounds, self.is_explained, self.claim) = (0, false, None);
        self.next_round = self.next_round.min(now + ROUND_PAUSE);
        Ok(self.ask_preferred(context, now).min(self.pace.doubt_at(context.offset)).min(give_up_at))
    }

    /// Goes on with the round of probes, or begins one. Returns the time of the next step.
    fn ask_others(&mut self, context: &mut FailoverContext<'_>, now: Duration) -> Duration {
        self.end_round_if_answered(context, now);
        if !matches!(self.question, Some(Question::Newer(_))) {
            // The round that has just ended may have settled the doubt.
            let due = self.next_round.max(self.pace.doubt_at(context.offset));
            if now < due {
                return due;
            }
            self.plan_round(context, now);
        }
        while let Some((_, peer)) = self.planned.front().copied().filter(|(at, _)| *at <= now) {
            self.planned.pop_front();
            self.begin_probe(context, peer);
        }
        // The round may be empty, because all the others have asked the follower to stay away.
        self.end_round_if_answered(context, now);
        let after_plan = if self.question.is_some() { Duration::MAX } else { self.next_round };
        self.planned.front().map_or(after_plan, |(at, _)| *at)
    }

    fn plan_round(&mut self, context: &mut FailoverContext<'_>, now: Duration) {
        self.open.clear();
        self.question = Some(Question::Newer(None));
        let is_behind_relay = context.upstreams.is_relay(self.own);
        let mut control_at = now;
        if is_behind_relay {
            control_at += jitter_between(CONTROL_DELAY.0, CONTROL_DELAY.1, context.parts.entropy.number());
        }
        let mut at = now;
        for peer in context.upstreams.list_others(self.own, now) {
            if context.upstreams.is_relay(peer) {
                self.planned.push_back((at, peer));
                at += RELAY_STEP;
            } else if !(is_behind_relay && self.pace.is_filling(now)) {
                // Empty edges come in crowds, and a relay is then slow. They must not all turn to the control plane.
                at = at.max(control_at);
                self.planned.push_back((at, peer));
                at += CONTROL_STEP;
            }
        }
    }

    fn end_round_if_answered(&mut self, context: &mut FailoverContext<'_>, now: Duration) {
        let Some(Question::Newer(denial)) = self.question else { return };
        if !self.open.is_empty() || !self.planned.is_empty() {
            return;
        }
        if let Some(Denial { newest, seen, by_control }) = denial {
            self.pace.correct_offset(context.offset, newest, seen, by_control);
        }
        let pause = Backoff::new(ROUND_PAUSE, context.options.backoff_max.max(ROUND_PAUSE)).pause_after(self.rounds);
        self.next_round = now + jitter_between(pause / 2, pause, context.parts.entropy.number());
        (self.question, self.is_explained, self.rounds) = (None, denial.is_some(), self.rounds.saturating_add(1));
    }

    /// Probes a preferred relay if one is due. Returns the time of the next such probe.
    fn ask_preferred(&mut self, context: &mut FailoverContext<'_>, now: Duration) -> Duration {
        let may_ask = self.question.is_none() && self.pace.was_current;
        let (Some((due, peer)), Some(checkpoint), true) =
            (context.upstreams.next_return(self.own), context.core.checkpoint_time(), may_ask)
        else {
            return Duration::MAX;
        };
        if now < due {
            return due;
        }
        self.question = Some(Question::Reached(checkpoint));
        self.begin_probe(context, peer);
        Duration::MAX
    }

    fn begin_probe(&mut self, context: &FailoverContext<'_>, peer: usize) {
        self.open.push(probe(context.parts, peer, context.upward.make_probe(context.core), self.patience));
    }

    /// Judges the response to a probe.
    pub(super) fn judge(
        &mut self,
        context: &mut FailoverContext<'_>,
        response: ProbeResponse,
        now: Duration,
    ) -> Result<(), Leave> {
        let ProbeResponse { peer, welcome, checkpoint } = response;
        let proven =
            checkpoint.filter(|_| welcome.is_some()).and_then(|encoded| context.core.read_checkpoint_time(&encoded));
        match &mut self.question {
            Some(Question::Reached(time)) => {
                let passed = proven >= Some(*time);
                self.question = None;
                if context.upstreams.record_probe(peer, passed, now, context.parts.entropy.number()) {
                    return Err(Leave::Return(peer));
                }
            }
            Some(Question::Newer(denial)) => {
                let Some(head) = welcome.and_then(|welcome| welcome.head).map(Position::from) else { return Ok(()) };
                if proven > Some(self.pace.signed_time()) {
                    return if now >= self.pace.doubt_at(context.offset) {
                        Err(Leave::Overtaken(peer))
                    } else {
                        Ok(())
                    };
                }
                let is_ahead = Some(head) > context.core.synced().map(|synced| synced.position);
                if is_ahead && self.claim.is_none_or(|(other, _)| context.upstreams.is_shunned(other, now)) {
                    self.claim = Some((peer, head));
                }
                // An upstream without a checkpoint explains nothing, unless this edge has none either.
                if proven.is_some() || !is_ahead && context.core.checkpoint_time().is_none() {
                    let by_control = !context.upstreams.is_relay(peer) && proven >= context.core.checkpoint_time();
                    if by_control {
                        self.planned.retain(|(_, other)| context.upstreams.is_relay(*other));
                    }
                    if denial.is_none_or(|before| !before.by_control) {
                        *denial = Some(Denial {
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
