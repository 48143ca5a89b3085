//! The follower's memory of failed streams. It decides which peer to dial next, and when.

use std::time::Duration;

use crate::FeedError;

/// A peer can ask the follower to stay away, but for no longer than this.
const ASKED_MAX: Duration = Duration::from_secs(300);

/// Counters and deadlines that outlive a stream. The number of peers limits their size.
#[derive(Debug, Default)]
pub(super) struct PeerTurns {
    /// The number of streams in a row that brought nothing new.
    fruitless: u32,
    /// The number of streams in a row that ended in silence, and were not refused or lost.
    silent: u32,
    peers: u32,
    /// The peers that asked the follower to stay away, each with the monotonic time at which that ends.
    away: Vec<(String, Duration)>,
    /// The monotonic time until which no peer is dialled, because one gave a reason that applies to all.
    all_away: Duration,
}

impl PeerTurns {
    pub(super) fn new(peers: usize) -> Self {
        Self { peers: u32::try_from(peers).unwrap_or(u32::MAX).max(1), ..Self::default() }
    }

    /// Records how a stream to `peer` ended at `now`. `fresh` tells if it had brought something new.
    pub(super) fn record_end(&mut self, error: &FeedError, peer: Option<String>, fresh: bool, now: Duration) {
        self.fruitless = if fresh { 0 } else { self.fruitless.saturating_add(1) };
        let silent = matches!(error, FeedError::Silent { .. });
        self.silent = if silent && !fresh { self.silent.saturating_add(1) } else { 0 };
        self.away.retain(|(_, until)| *until > now);
        let asked = Duration::from_millis(error.retry_after_ms()).min(ASKED_MAX);
        let until = now.saturating_add(asked);
        match (peer, holds_everywhere(error)) {
            _ if asked.is_zero() => {}
            (_, true) | (None, _) => self.all_away = until,
            (Some(peer), false) => {
                self.away.retain(|(other, _)| *other != peer);
                self.away.push((peer, until));
            }
        }
    }

    /// Returns how often all peers have failed in turn. It is zero while there is another peer to try, so that this one is tried at once.
    pub(super) const fn failures(&self) -> u32 {
        if self.fruitless.is_multiple_of(self.peers) { self.fruitless / self.peers } else { 0 }
    }

    /// Returns how long no peer may be dialled, because the peers asked for it.
    pub(super) fn requested_wait(&self, now: Duration) -> Duration {
        let soonest = self.away.iter().map(|(_, until)| *until).min().unwrap_or_default();
        let nobody_left = self.away.len() >= self.peers as usize;
        self.all_away.max(if nobody_left { soonest } else { Duration::ZERO }).saturating_sub(now)
    }

    /// Tells if a peer has asked the follower to stay away, and that time is not over at `now`.
    pub(super) fn is_away(&self, peer: &str, now: Duration) -> bool {
        self.away.iter().any(|(other, until)| other == peer && *until > now)
    }

    /// Returns how long a stream may bring nothing new. With several peers it is `quiet`, which doubles each time that all of them were
    /// silent, up to `silence`.
    pub(super) fn silence_limit(&self, quiet: Duration, silence: Duration) -> Duration {
        match self.peers {
            0 | 1 => silence,
            peers => quiet.saturating_mul(1 << (self.silent / peers).min(8)).min(silence),
        }
    }
}

/// Tells if any other peer would refuse this node for the same reason. That is not so for a revocation without a proof: one faulty control
/// node must not keep an edge from the others.
fn holds_everywhere(error: &FeedError) -> bool {
    match error {
        FeedError::Revoked { .. } => true,
        FeedError::Refused { kind, .. } => *kind == wire::internal::RefusedKind::Duplicate.as_str_name(),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use types::Position;
    use wire::internal::RefusedKind;

    use super::*;
    use crate::Fault;

    const SECOND: Duration = Duration::from_secs(1);

    fn refused(kind: RefusedKind, retry_after_ms: u64) -> FeedError {
        FeedError::Refused { peer: "a".into(), kind: kind.as_str_name(), message: String::new(), retry_after_ms }
    }

    fn fork() -> FeedError {
        Fault::Fork { at: Position::default(), detail: String::new(), retry_after_ms: 60_000 }.into()
    }

    #[test]
    fn turns_wait_only_when_all_peers_have_failed_in_turn() {
        let mut turns = PeerTurns::new(3);
        let waits: Vec<u32> = (0..7)
            .map(|_| {
                turns.record_end(&refused(RefusedKind::Behind, 0), Some("a".into()), false, SECOND);
                turns.failures()
            })
            .collect();
        assert_eq!(waits, [0, 0, 1, 0, 0, 2, 0]);
        turns.record_end(&refused(RefusedKind::Behind, 0), Some("a".into()), true, SECOND);
        assert_eq!(turns.failures(), 0);
        let mut alone = PeerTurns::new(1);
        alone.record_end(&refused(RefusedKind::Behind, 0), Some("a".into()), false, SECOND);
        assert_eq!(alone.failures(), 1);
    }

    #[test]
    fn turns_leave_alone_who_asks_for_it_and_wait_when_all_do() {
        let mut turns = PeerTurns::new(2);
        turns.record_end(&fork(), Some("a".into()), false, SECOND);
        assert!(turns.is_away("a", SECOND) && !turns.is_away("b", SECOND));
        assert_eq!(turns.requested_wait(SECOND), Duration::ZERO, "b is left");
        turns.record_end(&fork(), Some("b".into()), false, 11 * SECOND);
        assert_eq!(turns.requested_wait(11 * SECOND), 50 * SECOND);
        assert!(!turns.is_away("a", 61 * SECOND) && turns.is_away("b", 61 * SECOND));
        let mut revoked = PeerTurns::new(2);
        revoked.record_end(&refused(RefusedKind::Revoked, 60_000), Some("a".into()), false, SECOND);
        assert_eq!(revoked.requested_wait(SECOND), Duration::ZERO, "what is not proved is asked of b");
        let proved = FeedError::Revoked { peer: "b".into(), node: types::NodeId::new(1), retry_after_ms: 60_000 };
        revoked.record_end(&proved, Some("b".into()), false, SECOND);
        assert_eq!(revoked.requested_wait(SECOND), 60 * SECOND, "what is proved, all would say");
    }

    #[test]
    fn turns_grow_patient_when_all_are_silent() {
        let mut turns = PeerTurns::new(2);
        let silent = FeedError::Silent { peer: "a".into(), silent_ms: 3000 };
        let patience = |turns: &PeerTurns| turns.silence_limit(3 * SECOND, 10 * SECOND).as_secs();
        let grown: Vec<u64> = (0..6)
            .map(|_| {
                turns.record_end(&silent, Some("a".into()), false, SECOND);
                patience(&turns)
            })
            .collect();
        assert_eq!(grown, [3, 6, 6, 10, 10, 10]);
        turns.record_end(&silent, Some("a".into()), true, SECOND);
        assert_eq!(patience(&turns), 3);
        let mut alone = PeerTurns::new(1);
        alone.record_end(&silent, Some("a".into()), false, SECOND);
        assert_eq!(patience(&alone), 10);
    }
}
