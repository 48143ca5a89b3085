//! The newest change sets, kept in memory for subscribers that are only a little behind.
//!
//! The window holds change sets with consecutive revisions, as encoded bytes that all streams share. It does not keep
//! the decoded records, because old values would then be in memory twice. For some change sets it also has the
//! resulting state root. A batch's signature covers the state root, so a batch can end only at one of these change
//! sets. A relay cannot sign, so its window keeps the signed statements that it received.
//!
//! The window holds at most `limits.window_bytes`. Beyond the newest 4 MiB, change sets are dropped after five seconds,
//! unless a subscriber is catching up. A subscriber that is further behind gets a snapshot, and so does an empty one
//! once the window has more than 256 KiB.
//!
//! The window also keeps *chain points*, which are pairs of revision and chain hash. They reveal an edge on a fork,
//! however far behind it is. Every 1,024th revision has a *regular* chain point, which is kept forever. After a window
//! starts, every revision up to the next regular chain point gets one too (a *dense run*). If a control node was
//! restored from a disk copy, its history diverges from the edges' in that range.
//!
//! **Invariants**
//! 1. The change sets form one chain: each names the hash of the one before, and the last one's hash is that of the
//!    tip.
//! 2. The window stays within its limits. Only the change sets of the last push may exceed them, until they expire.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use state::ChangeSet;
use types::{Hash, Position, Revision, UnixMillis, debug_invariant};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WindowLimits {
    /// The maximum size of the encoded change sets.
    pub bytes_max: usize,
    pub sets_max: usize,
    /// This many bytes of the newest change sets are kept regardless of age, so that an edge that was offline needs no
    /// snapshot.
    pub bytes_kept: usize,
    /// Change sets beyond `bytes_kept` are dropped at this age. They are kept longer while a subscriber is catching up.
    pub age_max: Duration,
    /// The interval, in revisions, at which a chain hash is kept for fork detection. Each takes about 48 bytes.
    pub chain_point_every: u64,
}

/// The interval at which control nodes and edges keep a chain hash for fork detection. That takes 47 KB per million
/// revisions.
pub(crate) const CHAIN_POINT_INTERVAL_REVISIONS: u64 = 1024;

/// How many *dense runs* are kept for fork detection. A dense run has the chain hash of every revision from the start
/// of a window to the next multiple of `chain_point_every`.
const DENSE_RUNS_KEPT: usize = 16;

/// The most bytes of change sets that are sent under one signature, because an edge must buffer them unverified until
/// it arrives. A subscriber that would need more gets a snapshot.
const UNSIGNED_BYTES_MAX: usize = 16 << 20;

impl Default for WindowLimits {
    fn default() -> Self {
        Self {
            bytes_max: 64 << 20,
            sets_max: 65_536,
            bytes_kept: 4 << 20,
            age_max: Duration::from_secs(5),
            chain_point_every: CHAIN_POINT_INTERVAL_REVISIONS,
        }
    }
}

/// The result of comparing a subscriber's position with the window, which determines what to send next.
pub(crate) enum After {
    /// The next change sets to send: as many as fit the byte limit, ending at a position that can be signed.
    Tail(Tail),
    /// The subscriber is up to date.
    Current,
    /// The window no longer has the next change set, so the subscriber needs a snapshot.
    Behind,
    /// The subscriber is ahead of this node.
    Ahead,
    /// The subscriber is on a fork: this node has a different chain hash at the same position.
    Fork,
    OtherGeneration,
}

/// The next change sets for a subscriber. They end at a position whose state root is known, so they can be signed as a
/// batch.
pub(crate) struct Tail {
    /// The encoded change sets in order, without a gap; at least one.
    pub(crate) sets: Vec<Bytes>,
    /// The position and hashes after the last change set, which the batch's signature covers.
    pub(crate) end: SigningPoint,
    /// The signed statement, if this node has received one.
    pub(crate) signature: Option<Bytes>,
}

/// A position at which a batch can end, with the hashes that the batch's signature covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SigningPoint {
    pub(crate) position: Position,
    pub(crate) chain_hash: Hash,
    pub(crate) state_root: Hash,
    /// The version of the signer set that is current at `position`.
    pub(crate) signer_set: u32,
}

/// The parts of a [`SigningPoint`] that come from the state after a change set.
#[derive(Clone, Copy)]
struct Signable {
    state_root: Hash,
    signer_set: u32,
}

/// A change set as bytes, with the header fields that the window needs.
struct Entry {
    position: Position,
    /// The hash of the change set before it.
    previous: Hash,
    hash: Hash,
    encoded: Bytes,
    /// The data needed to sign a batch that ends at this change set. Set only for the last change set of each `push`
    /// call, and only if this node is allowed to sign.
    signable: Option<Signable>,
    /// On a relay, the signed statement that it received for this position.
    signature: Option<Bytes>,
    time: UnixMillis,
}

/// The buffer of recent change sets. It is not synchronised, so the owner must hold a lock around it.
pub(crate) struct Window {
    limits: WindowLimits,
    entries: VecDeque<Entry>,
    bytes: usize,
    tip: SigningPoint,
    chain_points: BTreeMap<Revision, Hash>,
    /// The chain hash of every revision up to this one is added to `chain_points`.
    dense_until: u64,
}

impl Window {
    /// An empty window at the tip of a chain.
    pub(crate) fn new(limits: WindowLimits, tip: SigningPoint) -> Self {
        let mut window =
            Self { limits, entries: VecDeque::new(), bytes: 0, tip, chain_points: BTreeMap::new(), dense_until: 0 };
        window.begin_at_tip();
        window
    }

    /// Adds applied change sets. `tip` describes the state after the last of them. If they do not follow the newest
    /// buffered change set, the buffer is cleared first. That happens after a snapshot was installed, or when consensus
    /// replays its log.
    ///
    /// A batch can end at `tip` only if `may_sign` is true.
    pub(crate) fn push(&mut self, sets: &[Arc<ChangeSet>], tip: SigningPoint, may_sign: bool) {
        if tip.position.generation != self.tip.position.generation {
            // Drop the old generation's chain hashes, because the same revisions stand for other change sets in the new
            // one.
            self.chain_points.clear();
        }

        // A replay may repeat change sets that the window has already.
        let old_tip = self.tip.position;
        for set in sets.iter().skip_while(|set| set.header.position <= old_tip) {
            self.append(set);
        }

        if tip.chain_hash != self.tip.chain_hash {
            // No change set leads to `tip`: the whole state was replaced.
            self.clear_entries();
            self.tip = tip;
            self.begin_at_tip();
        }
        self.tip = tip;

        if may_sign && let Some(last) = self.entries.back_mut() {
            last.signable = Some(Signable { state_root: tip.state_root, signer_set: tip.signer_set });
        }
        self.trim(sets.len());
    }

    /// Appends one change set. If it does not follow the tip, all earlier entries are dropped.
    fn append(&mut self, set: &ChangeSet) {
        let position = set.header.position;
        let previous = set.header.previous;
        if previous != self.tip.chain_hash {
            self.clear_entries();
        }

        debug_invariant!(
            self.entries.back().is_none_or(|last| last.hash == previous && last.position < position),
            "the window has a gap"
        );
        self.bytes += set.encoded().len();
        self.add_chain_point_if_due(position, set.hash);
        self.tip.position = position;
        self.tip.chain_hash = set.hash;

        self.entries.push_back(Entry {
            position,
            previous,
            hash: set.hash,
            encoded: set.encoded().clone(),
            signable: None,
            signature: None,
            time: set.header.time,
        });
    }

    fn clear_entries(&mut self) {
        self.entries.clear();
        self.bytes = 0;
    }

    /// Stores the signed statement for the tip.
    pub(crate) fn set_signature(&mut self, signature: Bytes) {
        if let Some(last) = self.entries.back_mut() {
            last.signature = Some(signature);
        }
    }

    /// Drops the change sets that are too old at the log time `now`.
    pub(crate) fn drop_old(&mut self, now: UnixMillis) {
        while self.bytes > self.limits.bytes_kept
            && self.entries.front().is_some_and(|first| now.since(first.time) > self.limits.age_max)
        {
            self.drop_first();
        }

        if self.entries.capacity() > 4 * self.entries.len().max(1024) {
            self.entries.shrink_to(2 * self.entries.len());
        }
    }

    /// Returns the two newest chain hashes at multiples of `chain_point_every`, up to `position`, oldest first.
    pub(crate) fn chain_points_until(&self, position: Position) -> Vec<(Position, Hash)> {
        let generation = position.generation;
        if generation != self.tip.position.generation {
            return Vec::new();
        }

        let every = self.limits.chain_point_every.max(1);
        let until = self.chain_points.range(..=position.revision).rev();
        // Return only revisions that are multiples of `every`. All control nodes keep the hashes of those revisions, so
        // any of them can compare the result.
        let sparse = until.filter(|(revision, _)| revision.get().is_multiple_of(every)).take(2);

        let mut chain_points: Vec<_> =
            sparse.map(|(revision, hash)| (Position::new(generation, *revision), *hash)).collect();
        chain_points.reverse();
        chain_points
    }

    /// Returns the newest position, with its chain hash, state root and signer set.
    pub(crate) fn tip(&self) -> SigningPoint {
        self.tip
    }

    /// Returns the size of all change sets in the window.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns all positions and chain hashes that are kept for fork detection, oldest first. The caller stores them
    /// across restarts.
    pub(crate) fn chain_points(&self) -> impl Iterator<Item = (Position, Hash)> {
        let generation = self.tip.position.generation;
        self.chain_points.iter().map(move |(revision, hash)| (Position::new(generation, *revision), *hash))
    }

    /// Adds chain points from before a restart. It ignores those of another generation or beyond the tip.
    pub(crate) fn restore_chain_points(&mut self, chain_points: impl IntoIterator<Item = (Position, Hash)>) {
        let tip = self.tip.position;
        let ours =
            chain_points.into_iter().filter(|(position, _)| position.generation == tip.generation && *position <= tip);
        for (position, hash) in ours {
            self.chain_points.entry(position.revision).or_insert(hash);
        }
    }

    /// Returns what to send to a subscriber that is at `position` with the chain hash `hash`. Change sets are limited
    /// to about `bytes_max` bytes, but always extend to the first position that can be signed.
    pub(crate) fn after(&self, position: Position, hash: Hash, bytes_max: usize) -> After {
        // A subscriber that holds nothing may start in any generation.
        let is_empty = position.revision == Revision::new(0) && hash == Hash::ZERO;
        let position = if is_empty { Position::new(self.tip.position.generation, Revision::new(0)) } else { position };

        if position.generation != self.tip.position.generation {
            return After::OtherGeneration;
        }
        if position > self.tip.position {
            return After::Ahead;
        }
        if self.contradicts(position, hash) {
            return After::Fork;
        }
        if position == self.tip.position {
            return After::Current;
        }

        let Some(first) = self.entries.front() else { return After::Behind };
        let next_revision = position.revision.get() + 1;
        let Some(skip) = next_revision.checked_sub(first.position.revision.get()) else { return After::Behind };
        self.collect_tail(skip as usize, bytes_max).map_or(After::Behind, After::Tail)
    }

    /// Whether this node has a different chain hash at `position`.
    pub(crate) fn contradicts(&self, position: Position, hash: Hash) -> bool {
        let is_known = position.generation == self.tip.position.generation && position <= self.tip.position;
        is_known && self.hash_at(position.revision).is_some_and(|ours| ours != hash)
    }

    /// Whether the window still has everything that follows `position`.
    pub(crate) fn reaches(&self, position: Position, hash: Hash) -> bool {
        matches!(self.after(position, hash, 0), After::Tail(_) | After::Current)
    }

    fn collect_tail(&self, skip: usize, bytes_max: usize) -> Option<Tail> {
        let mut bytes = 0;
        let mut take = 0;
        let mut end = None;
        for (index, entry) in (skip..).zip(self.entries.range(skip.min(self.entries.len())..)) {
            bytes += entry.encoded.len();
            // A batch must end at a position that can be signed, so it may exceed `bytes_max` to reach the first one.
            let limit = if end.is_some() { bytes_max } else { UNSIGNED_BYTES_MAX };
            if bytes > limit {
                break;
            }

            if let Some(Signable { state_root, signer_set }) = entry.signable {
                take = index + 1;
                end = Some(SigningPoint { position: entry.position, chain_hash: entry.hash, state_root, signer_set });
            }
        }

        let end = end?;
        let sets = self.entries.range(skip..take).map(|entry| entry.encoded.clone()).collect();
        Some(Tail { sets, end, signature: self.entries[take - 1].signature.clone() })
    }

    /// Returns the chain hash at a revision, if the window or a chain point has it.
    fn hash_at(&self, revision: Revision) -> Option<Hash> {
        if revision == self.tip.position.revision {
            return Some(self.tip.chain_hash);
        }
        self.hash_in_entries(revision).or_else(|| self.chain_points.get(&revision).copied())
    }

    fn hash_in_entries(&self, revision: Revision) -> Option<Hash> {
        let front = self.entries.front()?;
        let first = front.position.revision.get();
        match revision.get().checked_sub(first) {
            Some(index) => self.entries.get(usize::try_from(index).ok()?).map(|entry| entry.hash),
            None if revision.get() + 1 == first => Some(front.previous),
            None => None,
        }
    }

    fn add_chain_point_if_due(&mut self, position: Position, hash: Hash) {
        let revision = position.revision.get();
        if revision > 0
            && (revision.is_multiple_of(self.limits.chain_point_every.max(1)) || revision <= self.dense_until)
        {
            self.chain_points.insert(position.revision, hash);
        }
    }

    /// Starts a dense run: keeps the tip's chain hash, and makes [`Window::add_chain_point_if_due`] keep that of every
    /// revision up to the next multiple of `chain_point_every`. Drops the oldest such runs if there are too many.
    pub(crate) fn begin_at_tip(&mut self) {
        let every = self.limits.chain_point_every.max(1);
        let tip = self.tip.position.revision.get();
        if tip == 0 {
            // The chain is empty, so there is no earlier history from which it could have forked.
            return;
        }

        self.drop_old_dense_runs(every);
        self.dense_until = (tip / every).saturating_add(1).saturating_mul(every);
        self.add_chain_point_if_due(self.tip.position, self.tip.chain_hash);
    }

    /// Thins out old chain hashes. Hashes at multiples of `every` are always kept. The runs of per-revision hashes
    /// between them are dropped, except for the newest `DENSE_RUNS_KEPT` runs.
    fn drop_old_dense_runs(&mut self, every: u64) {
        let mut runs: Vec<u64> = self
            .chain_points
            .keys()
            .filter(|revision| !revision.get().is_multiple_of(every))
            .map(|revision| revision.get() / every)
            .collect();
        runs.dedup();

        if let Some(oldest) = runs.len().checked_sub(DENSE_RUNS_KEPT).and_then(|excess| runs.get(excess)) {
            self.chain_points
                .retain(|revision, _| revision.get().is_multiple_of(every) || revision.get() / every >= *oldest);
        }
    }

    /// Drops the oldest change sets until the window is within its limits, but keeps the newest `kept`.
    fn trim(&mut self, kept: usize) {
        while (self.bytes > self.limits.bytes_max || self.entries.len() > self.limits.sets_max)
            && self.entries.len() > kept
        {
            self.drop_first();
        }
    }

    fn drop_first(&mut self) {
        self.bytes -= self.entries.pop_front().map_or(0, |entry| entry.encoded.len());
    }
}

#[cfg(test)]
mod tests;
