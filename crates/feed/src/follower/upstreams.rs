//! The follower's memory of its upstreams. It decides which one to dial next, and when to try a better one again.
//!
//! Relays come first, in their order. Control nodes are equals, and take turns. After a failure the follower dials the
//! best upstream that it has not tried since it was last up to date. It pauses only when it has tried them all.

use std::time::Duration;

use types::{Backoff, jitter_between};
use wire::internal::RefusedKind;

use crate::FeedError;

/// A peer can ask the follower to stay away, but for no longer than this.
const ASKED_MAX: Duration = Duration::from_secs(60);
/// The pauses before a relay is probed again that could not be reached, or was still behind.
const AFTER_MISS: Backoff = Backoff::new(Duration::from_secs(4), Duration::from_secs(30));
/// The pauses for a relay that has failed while it was followed. Each return to it may cost a gap, so they grow much
/// longer.
const AFTER_STRIKE: Backoff = Backoff::new(Duration::from_secs(8), Duration::from_secs(600));
/// A stream that lasts this long clears its upstream's record.
const PROVEN_AFTER: Duration = Duration::from_secs(60);
/// A relay must pass this many probes in a row. One that is a little late passes some by chance.
const PASSES: u32 = 2;

#[derive(Clone, Debug, Default)]
struct Peer {
    tried: bool,
    /// The peer has asked the follower to stay away until this time.
    away_until: Duration,
    /// The peer has lied or lagged, so it comes last until this time.
    shunned_until: Duration,
    /// The follower may try to return from this time on.
    probe_at: Duration,
    misses: u32,
    strikes: u32,
    passes: u32,
}

/// The facts about a stream that has ended.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct StreamRecord {
    pub(super) lasted: Duration,
    /// It has brought something new.
    pub(super) was_fresh: bool,
    /// It has brought something that was not old.
    pub(super) was_current: bool,
}

/// Counters and deadlines that outlive a stream. All times are monotonic.
#[derive(Debug, Default)]
pub(super) struct UpstreamSelector {
    peers: Vec<Peer>,
    relays: usize,
    /// The control node whose turn it is, counted from the first one.
    control_turn: usize,
    /// The number of times in a row that all peers were tried in vain.
    rounds: u32,
    /// The number of streams in a row that were left as too slow, and were never up to date.
    slow: u32,
    /// No peer is dialled until this time, because one gave a reason that applies to all.
    all_away: Duration,
}

impl UpstreamSelector {
    /// The first `relays` peers are relays. If one fails, `random` spreads its edges over the control nodes.
    pub(super) fn new(peers: usize, relays: usize, random: u64) -> Self {
        let control_turn = if relays == 0 { 0 } else { usize::from(random as u16) };
        let mut upstreams = Self { relays, control_turn, ..Self::default() };
        upstreams.resize(peers);
        upstreams
    }

    pub(super) fn resize(&mut self, peers: usize) {
        self.peers.resize(peers.max(self.relays).max(1), Peer::default());
    }

    /// Adds the peers that were discovered during a stream. Open probes refer to peers by number, so none is removed.
    pub(super) fn grow(&mut self, peers: usize) {
        self.resize(peers.max(self.peers.len()));
    }

    pub(super) const fn is_relay(&self, peer: usize) -> bool {
        peer < self.relays
    }

    /// Returns all peers in the order of preference.
    fn ranked(&self) -> impl Iterator<Item = usize> {
        let controls = self.peers.len() - self.relays;
        (0..self.relays).chain((0..controls).map(move |step| self.relays + (self.control_turn + step) % controls))
    }

    /// Returns the peer to dial now.
    pub(super) fn choose(&self, now: Duration) -> usize {
        let drawbacks =
            |peer: &usize| (self.peers[*peer].away_until > now, self.peers[*peer].tried, self.is_shunned(*peer, now));
        self.ranked().min_by_key(drawbacks).unwrap_or_default()
    }

    pub(super) fn is_shunned(&self, peer: usize, now: Duration) -> bool {
        self.peers[peer].shunned_until > now
    }

    /// Returns the peers to ask when the stream from `own` is in doubt, the best first. Another control node leads each
    /// time.
    pub(super) fn list_others(&mut self, own: usize, now: Duration) -> Vec<usize> {
        let mut others: Vec<usize> =
            self.ranked().filter(|peer| *peer != own && self.peers[*peer].away_until <= now).collect();
        others.sort_by_key(|peer| self.is_shunned(*peer, now));
        self.control_turn += 1;
        others
    }

    /// Returns the next relay to probe among those that are better than `own`, and the time for it.
    pub(super) fn next_return(&self, own: usize) -> Option<(Duration, usize)> {
        let better = self.peers.iter().take(own.min(self.relays));
        better.enumerate().map(|(index, peer)| (peer.probe_at.max(peer.away_until), index)).min()
    }

    /// Records the probe of a better relay. Returns true if the follower should return to it now.
    pub(super) fn record_probe(&mut self, peer: usize, passed: bool, now: Duration, random: u64) -> bool {
        let peer = &mut self.peers[peer];
        if !passed {
            peer.passes = 0;
            peer.probe_at = now + take_pause(AFTER_MISS, &mut peer.misses, random);
            return false;
        }
        peer.passes += 1;
        // Probe again at another moment between two checkpoints.
        peer.probe_at = now + jitter_between(Duration::from_millis(250), Duration::from_millis(1250), random);
        peer.passes >= PASSES
    }

    /// Records that a stream from `index`, which has ended now, was up to date.
    pub(super) fn record_success(&mut self, index: usize, stream: StreamRecord) {
        (self.slow, self.rounds) = (0, 0);
        self.peers.iter_mut().for_each(|peer| peer.tried = false);
        let peer = &mut self.peers[index];
        (peer.misses, peer.passes) = (0, 0);
        if stream.lasted >= PROVEN_AFTER {
            peer.strikes = 0;
        }
    }

    /// Records how a stream from `index` ended. Returns how often all peers have failed in turn, or zero while there is
    /// another one to try.
    pub(super) fn record_end(
        &mut self,
        index: usize,
        error: &FeedError,
        stream: StreamRecord,
        now: Duration,
        random: u64,
    ) -> u32 {
        let is_slow = matches!(error, FeedError::Silent { .. } | FeedError::Behind { .. });
        if stream.was_current {
            self.record_success(index, stream);
        } else {
            self.slow = self.slow.saturating_add(u32::from(is_slow));
        }
        if stream.was_fresh {
            self.rounds = 0;
        }
        if let Some(control) = index.checked_sub(self.relays) {
            self.control_turn = control + 1;
        }
        let away_until = now + Duration::from_millis(error.retry_after_ms()).min(ASKED_MAX);
        if holds_everywhere(error, self.is_relay(index)) {
            self.all_away = away_until;
        }
        self.peers[index].record_end(error, stream, now, random);
        self.peers[index].away_until = away_until;
        if self.peers.iter().any(|peer| !peer.tried && peer.away_until <= now) {
            return 0;
        }
        self.peers.iter_mut().for_each(|peer| peer.tried = false);
        self.rounds = self.rounds.saturating_add(u32::from(!stream.was_fresh));
        self.rounds
    }

    /// Returns how long no peer may be dialled, because the peers asked for it.
    pub(super) fn requested_wait(&self, now: Duration) -> Duration {
        let soonest = self.peers.iter().map(|peer| peer.away_until).min().unwrap_or_default();
        self.all_away.max(soonest).saturating_sub(now)
    }

    /// Returns a factor for the follower's patience. It doubles whenever all peers were too slow, since this edge's own
    /// link may be so.
    pub(super) fn lenience(&self) -> u32 {
        1 << (self.slow as usize / self.peers.len()).min(8)
    }

    pub(super) fn has_others(&self) -> bool {
        self.peers.len() > 1
    }
}

impl Peer {
    fn record_end(&mut self, error: &FeedError, stream: StreamRecord, now: Duration, random: u64) {
        // A stream that was only silent is no strike: while the control plane is down, every upstream is silent.
        let has_failed = matches!(error, FeedError::Behind { .. } | FeedError::Fault(_));
        let pause = if has_failed || stream.was_current || self.passes >= PASSES {
            take_pause(AFTER_STRIKE, &mut self.strikes, random)
        } else {
            take_pause(AFTER_MISS, &mut self.misses, random)
        };
        (self.tried, self.passes, self.probe_at) = (true, 0, now + pause);
        if has_failed {
            self.shunned_until = self.probe_at;
        }
    }
}

/// Counts a failure, and returns a random time between half and all of its pause.
fn take_pause(pauses: Backoff, failures: &mut u32, random: u64) -> Duration {
    let pause = pauses.pause_after(*failures);
    *failures = failures.saturating_add(1);
    jitter_between(pause / 2, pause, random)
}

/// Tells if any other peer would reject this node for the same reason. One faulty peer must not keep an edge from the
/// others. So a revocation needs a proof, and only a control node is believed that a second machine uses this identity.
fn holds_everywhere(error: &FeedError, is_relay: bool) -> bool {
    match error {
        FeedError::Revoked { .. } => true,
        FeedError::Rejected { kind, .. } => !is_relay && *kind == RefusedKind::Duplicate.as_str_name(),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const FRUITLESS: StreamRecord = StreamRecord { lasted: SECOND, was_fresh: false, was_current: false };
    const GOOD: StreamRecord = StreamRecord { lasted: SECOND, was_fresh: true, was_current: true };

    fn rejected(kind: RefusedKind, retry_after_ms: u64) -> FeedError {
        FeedError::Rejected { peer: "a".into(), kind: kind.as_str_name(), message: String::new(), retry_after_ms }
    }

    #[test]
    fn turns_go_by_rank_and_wait_only_when_all_peers_have_failed() {
        let mut upstreams = UpstreamSelector::new(4, 2, 1);
        let mut fail = |stream| {
            let peer = upstreams.choose(SECOND);
            (peer, upstreams.record_end(peer, &rejected(RefusedKind::Behind, 0), stream, SECOND, 0))
        };
        assert_eq!([FRUITLESS; 8].map(&mut fail), [(0, 0), (1, 0), (3, 0), (2, 1), (0, 0), (1, 0), (3, 0), (2, 2)]);
        assert_eq!(
            [GOOD; 3].map(&mut fail),
            [(0, 0), (1, 0), (0, 0)],
            "relays that die in turn send nobody to a control node"
        );
    }

    #[test]
    fn turns_believe_a_rejection_for_all_peers_only_with_a_proof_or_from_a_control_node() {
        let wait = |peer, error: FeedError| {
            let mut upstreams = UpstreamSelector::new(3, 1, 0);
            upstreams.record_end(peer, &error, FRUITLESS, SECOND, 0);
            assert_ne!(upstreams.choose(SECOND), peer);
            upstreams.requested_wait(SECOND).as_secs()
        };
        assert_eq!(wait(0, rejected(RefusedKind::Duplicate, 10_000)), 0);
        assert_eq!(wait(1, rejected(RefusedKind::Duplicate, 10_000)), 10);
        assert_eq!(wait(1, rejected(RefusedKind::Revoked, 60_000)), 0);
        assert_eq!(
            wait(0, FeedError::Revoked { peer: "a".into(), node: types::NodeId::new(1), retry_after_ms: 60_000 }),
            60
        );
    }

    #[test]
    fn turns_wait_for_the_first_peer_when_all_have_asked_for_a_pause() {
        let mut upstreams = UpstreamSelector::new(2, 0, 0);
        upstreams.record_end(0, &rejected(RefusedKind::Fork, 60_000), FRUITLESS, SECOND, 0);
        upstreams.record_end(1, &rejected(RefusedKind::Fork, 60_000), FRUITLESS, 11 * SECOND, 0);
        assert_eq!((upstreams.requested_wait(11 * SECOND), upstreams.choose(61 * SECOND)), (50 * SECOND, 0));
    }

    #[test]
    fn turns_grow_lenient_when_all_peers_are_too_slow() {
        let mut upstreams = UpstreamSelector::new(2, 0, 0);
        let silent = FeedError::Silent { peer: "a".into(), silent_ms: 3000 };
        let grown = [FRUITLESS, FRUITLESS, FRUITLESS, FRUITLESS, GOOD].map(|stream| {
            upstreams.record_end(0, &silent, stream, SECOND, 0);
            upstreams.lenience()
        });
        assert_eq!(grown, [1, 2, 2, 4, 1]);
    }
}
