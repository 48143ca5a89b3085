//! Upstream selection: which upstream to dial next, and when to retry a preferred one.
//!
//! Relays come first, in their configured order, then control nodes, round-robin. After a failure, the follower dials
//! the best upstream that it has not tried since it was last up to date. It backs off only after trying them all.
//!
//! One faulty upstream must not keep an edge from the others. So a rejection applies to all of them only for a signed
//! revocation, or if a control node has detected two machines with the same identity.

use std::time::Duration;

use types::{Backoff, jitter_between};
use wire::internal::RefusedKind;

use crate::FeedError;

/// The longest backoff that a peer can request.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(60);
/// The backoff before a relay is probed again after a *miss*, which means that it was unreachable or still lagging.
const MISS_BACKOFF: Backoff = Backoff::new(Duration::from_secs(4), Duration::from_secs(30));
/// The backoff after a *strike*: a relay failed while the edge replicated from it. Each switch back to such a relay may
/// stall replication again, so this backoff grows much longer than `MISS_BACKOFF`.
const STRIKE_BACKOFF: Backoff = Backoff::new(Duration::from_secs(8), Duration::from_secs(600));
/// A stream that lasts this long resets its upstream's `STRIKE_BACKOFF`.
const PROVEN_AFTER: Duration = Duration::from_secs(60);
/// How many probes in a row a preferred relay must pass before the follower switches back. A relay that lags slightly
/// can pass a single probe by chance.
const PASSES_REQUIRED: u32 = 2;

#[derive(Clone, Debug, Default)]
struct Peer {
    tried: bool,
    /// The peer has requested a backoff until this time.
    retry_at: Duration,
    /// Until this time, the peer is chosen last, because it has sent invalid data or has lagged.
    penalised_until: Duration,
    /// The earliest time to probe whether the follower can switch back.
    probe_at: Duration,
    misses: u32,
    strikes: u32,
    passes: u32,
}

/// A summary of a closed stream.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct StreamRecord {
    pub(super) lasted: Duration,
    /// Whether the stream delivered new data.
    pub(super) was_fresh: bool,
    /// Whether the stream delivered up-to-date data.
    pub(super) was_current: bool,
}

/// Chooses the next upstream, from the failures and backoffs of earlier streams. All times are monotonic.
#[derive(Debug, Default)]
pub(super) struct UpstreamSelector {
    peers: Vec<Peer>,
    relays: usize,
    /// The round-robin counter for control nodes.
    control_turn: usize,
    /// How many times in a row all peers have failed.
    rounds: u32,
    /// The number of consecutive streams that the follower closed for being too slow before they had caught up.
    slow_streams: u32,
    /// No peer is dialled until this time. It is set after a rejection that every peer would repeat, such as a
    /// revocation.
    all_retry_at: Duration,
}

impl UpstreamSelector {
    /// The first `relays` peers are relays. `random` picks the first control node to try, so that the edges of a failed
    /// relay spread over all control nodes.
    pub(super) fn new(peers: usize, relays: usize, random: u64) -> Self {
        let control_turn = if relays == 0 { 0 } else { usize::from(random as u16) };
        let mut upstreams = Self { relays, control_turn, ..Self::default() };
        upstreams.resize(peers);
        upstreams
    }

    pub(super) fn resize(&mut self, peers: usize) {
        self.peers.resize(peers.max(self.relays).max(1), Peer::default());
    }

    /// Adds the peers discovered during a stream. Probes in flight refer to peers by index, so none is removed.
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
            |peer: &usize| (self.peers[*peer].retry_at > now, self.peers[*peer].tried, self.is_penalised(*peer, now));
        self.ranked().min_by_key(drawbacks).unwrap_or_default()
    }

    /// Returns the first control node after the peer `after`, round-robin, other than `current`.
    pub(super) fn find_next_control(&self, after: usize, current: usize) -> Option<usize> {
        (self.relays..self.peers.len()).filter(|peer| *peer != current).min_by_key(|peer| *peer <= after)
    }

    pub(super) fn is_penalised(&self, peer: usize, now: Duration) -> bool {
        self.peers[peer].penalised_until > now
    }

    /// Returns the peers to probe when the stream from `current` seems to lag, best first. Each call starts the control
    /// nodes at a different one, to spread the load.
    pub(super) fn list_others(&mut self, current: usize, now: Duration) -> Vec<usize> {
        let mut others: Vec<usize> =
            self.ranked().filter(|peer| *peer != current && self.peers[*peer].retry_at <= now).collect();
        others.sort_by_key(|peer| self.is_penalised(*peer, now));
        self.control_turn += 1;
        others
    }

    /// Returns the time and peer index of the next probe of a relay that is preferred over `current`.
    pub(super) fn next_return(&self, current: usize) -> Option<(Duration, usize)> {
        let better = self.peers.iter().take(current.min(self.relays));
        better.enumerate().map(|(index, peer)| (peer.probe_at.max(peer.retry_at), index)).min()
    }

    /// Records the result of probing a relay that is preferred over the current upstream. Returns true if the follower
    /// should switch to that relay now.
    pub(super) fn record_probe(&mut self, peer: usize, passed: bool, now: Duration, random: u64) -> bool {
        let peer = &mut self.peers[peer];
        if !passed {
            peer.passes = 0;
            peer.probe_at = now + next_backoff(MISS_BACKOFF, &mut peer.misses, random);
            return false;
        }

        peer.passes += 1;
        // Probe again after a random delay, so that the next probe falls at a different point of the checkpoint
        // interval.
        peer.probe_at = now + jitter_between(Duration::from_millis(250), Duration::from_millis(1250), random);
        peer.passes >= PASSES_REQUIRED
    }

    /// Resets the failure counts, because the stream from the peer `index` delivered up-to-date data before it closed.
    pub(super) fn record_success(&mut self, index: usize, stream: StreamRecord) {
        self.slow_streams = 0;
        self.rounds = 0;
        self.clear_tried();

        let peer = &mut self.peers[index];
        peer.misses = 0;
        peer.passes = 0;
        if stream.lasted >= PROVEN_AFTER {
            peer.strikes = 0;
        }
    }

    /// Records why the stream from the peer `index` closed. Returns zero if some peer has not been tried yet. Otherwise
    /// returns how many times in a row every peer has failed.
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
            self.slow_streams = self.slow_streams.saturating_add(u32::from(is_slow));
        }
        if stream.was_fresh {
            self.rounds = 0;
        }
        if let Some(control) = index.checked_sub(self.relays) {
            self.control_turn = control + 1;
        }

        let retry_at = now + Duration::from_millis(error.retry_after_ms()).min(RETRY_AFTER_MAX);
        if applies_to_all_peers(error, self.is_relay(index)) {
            self.all_retry_at = retry_at;
        }
        self.peers[index].record_end(error, stream, now, random);
        self.peers[index].retry_at = retry_at;

        if self.peers.iter().any(|peer| !peer.tried && peer.retry_at <= now) {
            return 0;
        }
        self.clear_tried();
        self.rounds = self.rounds.saturating_add(u32::from(!stream.was_fresh));
        self.rounds
    }

    fn clear_tried(&mut self) {
        for peer in &mut self.peers {
            peer.tried = false;
        }
    }

    /// Returns the time until some peer can be dialled, given the backoffs that the peers have requested.
    pub(super) fn requested_wait(&self, now: Duration) -> Duration {
        let soonest = self.peers.iter().map(|peer| peer.retry_at).min().unwrap_or_default();
        self.all_retry_at.max(soonest).saturating_sub(now)
    }

    /// Returns a multiplier for the follower's timeouts. It doubles whenever all peers were too slow, since this edge's
    /// own link may be the cause.
    pub(super) fn lenience(&self) -> u32 {
        1 << (self.slow_streams as usize / self.peers.len()).min(8)
    }

    pub(super) fn has_others(&self) -> bool {
        self.peers.len() > 1
    }
}

impl Peer {
    fn record_end(&mut self, error: &FeedError, stream: StreamRecord, now: Duration, random: u64) {
        // Silence alone is not held against an upstream, because every upstream is silent while the control plane is
        // down.
        let has_failed = matches!(error, FeedError::Behind { .. } | FeedError::VerifyError(_));
        let pause = if has_failed || stream.was_current || self.passes >= PASSES_REQUIRED {
            next_backoff(STRIKE_BACKOFF, &mut self.strikes, random)
        } else {
            next_backoff(MISS_BACKOFF, &mut self.misses, random)
        };

        self.tried = true;
        self.passes = 0;
        self.probe_at = now + pause;
        if has_failed {
            self.penalised_until = self.probe_at;
        }
    }
}

/// Counts a failure, and returns a random delay between half and all of its backoff.
fn next_backoff(backoff: Backoff, failures: &mut u32, random: u64) -> Duration {
    let pause = backoff.pause_after(*failures);
    *failures = failures.saturating_add(1);
    jitter_between(pause / 2, pause, random)
}

/// Whether every other peer would reject this node for the same reason. One faulty peer must not keep an edge from the
/// others, so this is true only for a signed revocation, and for a duplicate identity that a control node reports.
fn applies_to_all_peers(error: &FeedError, is_relay: bool) -> bool {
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
    const NO_DATA: StreamRecord = StreamRecord { lasted: SECOND, was_fresh: false, was_current: false };
    const GOOD: StreamRecord = StreamRecord { lasted: SECOND, was_fresh: true, was_current: true };

    fn rejected(kind: RefusedKind, retry_after_ms: u64) -> FeedError {
        FeedError::Rejected { peer: "a".into(), kind: kind.as_str_name(), message: String::new(), retry_after_ms }
    }

    #[test]
    fn peers_are_tried_by_rank_before_backing_off() {
        let mut upstreams = UpstreamSelector::new(4, 2, 1);
        let mut fail = |stream| {
            let peer = upstreams.choose(SECOND);
            (peer, upstreams.record_end(peer, &rejected(RefusedKind::Behind, 0), stream, SECOND, 0))
        };

        assert_eq!([NO_DATA; 8].map(&mut fail), [(0, 0), (1, 0), (3, 0), (2, 1), (0, 0), (1, 0), (3, 0), (2, 2)]);
        assert_eq!(
            [GOOD; 3].map(&mut fail),
            [(0, 0), (1, 0), (0, 0)],
            "relays that fail alternately cause no failover to a control node"
        );
    }

    /// The follower trusts a signed revocation, and a control node's report of a duplicate identity.
    #[test]
    fn trusted_rejection_pauses_dialling_of_all_peers() {
        let wait = |peer, error: FeedError| {
            let mut upstreams = UpstreamSelector::new(3, 1, 0);
            upstreams.record_end(peer, &error, NO_DATA, SECOND, 0);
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
    fn dialling_resumes_when_earliest_requested_backoff_expires() {
        let mut upstreams = UpstreamSelector::new(2, 0, 0);
        upstreams.record_end(0, &rejected(RefusedKind::Fork, 60_000), NO_DATA, SECOND, 0);
        upstreams.record_end(1, &rejected(RefusedKind::Fork, 60_000), NO_DATA, 11 * SECOND, 0);

        assert_eq!((upstreams.requested_wait(11 * SECOND), upstreams.choose(61 * SECOND)), (50 * SECOND, 0));
    }

    #[test]
    fn timeouts_double_when_all_peers_are_too_slow() {
        let mut upstreams = UpstreamSelector::new(2, 0, 0);
        let silent = FeedError::Silent { peer: "a".into(), silent_ms: 3000 };

        let grown = [NO_DATA, NO_DATA, NO_DATA, NO_DATA, GOOD].map(|stream| {
            upstreams.record_end(0, &silent, stream, SECOND, 0);
            upstreams.lenience()
        });
        assert_eq!(grown, [1, 2, 2, 4, 1]);
    }
}
